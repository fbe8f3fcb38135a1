# One object of each kind that controllers write to and that the script does not have.
apiVersion: v1
kind: ReplicationController
metadata: {name: controller}
spec:
  replicas: 1
  selector: {app: controller}
  template:
    metadata: {labels: {app: controller}}
    spec: {containers: [{name: c, image: "example.com/c:1"}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: recreated, annotations: {example.com/why: copied}}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: recreated}}
  template:
    metadata: {labels: {app: recreated}}
    spec: {containers: [{name: c, image: "example.com/c:1"}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: paused}
spec:
  paused: true
  selector: {matchLabels: {app: paused}}
  template:
    metadata: {labels: {app: paused}}
    spec: {containers: [{name: c, image: "example.com/c:1"}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: stuck}
spec:
  replicas: 2
  selector: {matchLabels: {app: stuck}}
  template:
    metadata: {labels: {app: stuck}}
    spec: {nodeSelector: {example.com/there: none}, containers: [{name: c, image: "example.com/c:1"}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: stores}
spec:
  replicas: 2
  serviceName: stores
  podManagementPolicy: Parallel
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete, whenScaled: Retain}
  selector: {matchLabels: {app: stores}}
  template:
    metadata: {labels: {app: stores}}
    spec: {containers: [{name: c, image: "example.com/c:1", volumeMounts: [{name: data, mountPath: /data}]}]}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {storageClassName: "", accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: agents}
spec:
  updateStrategy: {type: OnDelete}
  selector: {matchLabels: {app: agents}}
  template:
    metadata: {labels: {app: agents}}
    spec: {hostNetwork: true, containers: [{name: c, image: "example.com/c:1"}]}
---
apiVersion: batch/v1
kind: Job
metadata: {name: late}
spec:
  activeDeadlineSeconds: 1
  template:
    spec: {restartPolicy: Never, schedulerName: nobody, containers: [{name: c, image: "example.com/c:1"}]}
---
apiVersion: batch/v1
kind: Job
metadata: {name: suspended}
spec:
  suspend: true
  template:
    spec: {restartPolicy: Never, containers: [{name: c, image: "example.com/c:1"}]}
---
apiVersion: batch/v1
kind: Job
metadata: {name: plain}
spec:
  completions: 2
  template:
    spec: {restartPolicy: Never, containers: [{name: c, image: "example.com/c:1"}]}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: yearly}
spec:
  schedule: 0 0 1 1 *
  jobTemplate:
    spec:
      template:
        spec: {restartPolicy: Never, containers: [{name: c, image: "example.com/c:1"}]}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: recreated}
spec:
  maxReplicas: 3
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: recreated}
  metrics: [{type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 50}}}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: nobody}
spec: {minAvailable: 1, selector: {matchLabels: {app: nobody}}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: stuck}
spec: {minAvailable: 50%, selector: {matchLabels: {app: stuck}}}
---
apiVersion: v1
kind: ResourceQuota
metadata: {name: best-effort}
spec: {hard: {pods: "20"}, scopes: [BestEffort]}
---
apiVersion: v1
kind: Service
metadata: {name: stores, labels: {example.com/why: copied}}
spec: {clusterIP: None, publishNotReadyAddresses: true, selector: {app: stores}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: agents}
spec: {selector: {app: agents}, ports: [{name: a, port: 80}, {name: b, port: 81, targetPort: 8081}]}
---
apiVersion: v1
kind: Service
metadata: {name: outside}
spec: {ports: [{port: 5432}]}
---
apiVersion: v1
kind: Endpoints
metadata: {name: outside, labels: {example.com/why: copied}}
subsets: [{addresses: [{ip: 192.0.2.7}], ports: [{port: 5432}]}]
---
# Cluster-scoped objects are named after the namespace so that snapshots include them.
apiVersion: v1
kind: PersistentVolume
metadata: {name: kinds}
spec:
  storageClassName: kinds
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce]
  hostPath: {path: /kinds}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: bound}
spec: {storageClassName: kinds, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: gated}
spec: {schedulingGates: [{name: example.com/wait}], containers: [{name: c, image: "example.com/c:1"}]}
---
apiVersion: v1
kind: Pod
metadata: {name: user}
spec:
  containers: [{name: c, image: "example.com/c:1", volumeMounts: [{name: data, mountPath: /data}]}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: bound}}]
