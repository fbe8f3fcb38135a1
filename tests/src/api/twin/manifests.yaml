# Realistic manifests with many optional fields. Both servers must agree when any field is omitted or empty.
---
apiVersion: v1
kind: Pod
metadata:
  name: pod
  labels: {app.kubernetes.io/name: web, tier: front}
  annotations: {example.com/note: "a b", kubectl.kubernetes.io/default-container: main}
spec:
  nodeSelector: {kubernetes.io/os: linux}
  nodeName: n1
  hostname: web
  subdomain: all
  setHostnameAsFQDN: true
  terminationGracePeriodSeconds: 20
  activeDeadlineSeconds: 600
  dnsPolicy: None
  dnsConfig: {nameservers: [192.0.2.53], searches: [example.com], options: [{name: ndots, value: "2"}]}
  hostAliases: [{ip: 192.0.2.1, hostnames: [a.example.com]}]
  imagePullSecrets: [{name: registry}]
  restartPolicy: Always
  enableServiceLinks: false
  shareProcessNamespace: true
  automountServiceAccountToken: false
  preemptionPolicy: PreemptLowerPriority
  readinessGates: [{conditionType: example.com/ready}]
  securityContext:
    runAsUser: 1000
    runAsGroup: 1000
    runAsNonRoot: true
    fsGroup: 2000
    fsGroupChangePolicy: OnRootMismatch
    supplementalGroups: [3000]
    supplementalGroupsPolicy: Merge
    seccompProfile: {type: RuntimeDefault}
    appArmorProfile: {type: RuntimeDefault}
    seLinuxOptions: {level: "s0:c1,c2"}
    sysctls: [{name: net.ipv4.ip_unprivileged_port_start, value: "0"}]
  tolerations:
  - {key: dedicated, operator: Equal, value: web, effect: NoExecute, tolerationSeconds: 60}
  - {operator: Exists}
  topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: topology.kubernetes.io/zone
    whenUnsatisfiable: DoNotSchedule
    labelSelector: {matchLabels: {tier: front}}
    matchLabelKeys: [app.kubernetes.io/name]
    minDomains: 2
    nodeAffinityPolicy: Honor
    nodeTaintsPolicy: Ignore
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms: [{matchExpressions: [{key: zone, operator: In, values: [a]}], matchFields: [{key: metadata.name, operator: In, values: [n1]}]}]
      preferredDuringSchedulingIgnoredDuringExecution: [{weight: 5, preference: {matchExpressions: [{key: cores, operator: Gt, values: ["4"]}]}}]
    podAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
      - {topologyKey: zone, namespaces: [default], labelSelector: {matchExpressions: [{key: tier, operator: Exists}]}}
    podAntiAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
      - {weight: 100, podAffinityTerm: {topologyKey: kubernetes.io/hostname, namespaceSelector: {matchLabels: {a: b}}, labelSelector: {matchLabels: {tier: front}}}}
  initContainers:
  - {name: setup, image: "busybox:1", command: [sh, -c, "true"], resources: {requests: {cpu: 10m}}}
  - {name: side, image: "busybox:1", restartPolicy: Always, startupProbe: {exec: {command: ["true"]}}}
  containers:
  - name: main
    image: registry.example.com/web:v1.2
    imagePullPolicy: IfNotPresent
    command: [/web]
    args: [--listen, ":8080"]
    workingDir: /srv
    stdin: true
    tty: true
    terminationMessagePath: /dev/termination-log
    terminationMessagePolicy: FallbackToLogsOnError
    ports:
    - {name: http, containerPort: 8080, protocol: TCP}
    - {containerPort: 9090, hostPort: 9090, hostIP: 192.0.2.9}
    env:
    - {name: PLAIN, value: x}
    - {name: EMPTY, value: ""}
    - {name: IP, valueFrom: {fieldRef: {apiVersion: v1, fieldPath: status.podIP}}}
    - {name: CPU, valueFrom: {resourceFieldRef: {containerName: main, resource: limits.cpu, divisor: 1m}}}
    - {name: KEY, valueFrom: {configMapKeyRef: {name: settings, key: k, optional: true}}}
    - {name: PASSWORD, valueFrom: {secretKeyRef: {name: login, key: password}}}
    envFrom: [{prefix: S_, configMapRef: {name: settings, optional: true}}, {secretRef: {name: login}}]
    resources: {requests: {cpu: 100m, memory: 64Mi}, limits: {cpu: "1", memory: 128Mi, ephemeral-storage: 1Gi}}
    resizePolicy: [{resourceName: cpu, restartPolicy: NotRequired}]
    livenessProbe: {httpGet: {path: /live, port: http, scheme: HTTP, host: 127.0.0.1, httpHeaders: [{name: X-A, value: b}]}, initialDelaySeconds: 5, periodSeconds: 10, timeoutSeconds: 2, failureThreshold: 3, successThreshold: 1, terminationGracePeriodSeconds: 5}
    readinessProbe: {tcpSocket: {port: 8080, host: 127.0.0.1}, successThreshold: 2}
    startupProbe: {grpc: {port: 9090, service: health}, failureThreshold: 30}
    lifecycle: {postStart: {exec: {command: ["true"]}}, preStop: {sleep: {seconds: 3}}}
    securityContext:
      runAsUser: 1001
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      privileged: false
      procMount: Default
      capabilities: {add: [NET_BIND_SERVICE], drop: [ALL]}
      seccompProfile: {type: Localhost, localhostProfile: web.json}
    volumeMounts:
    - {name: empty, mountPath: /tmp, subPath: a, readOnly: false}
    - {name: settings, mountPath: /etc/settings, readOnly: true, recursiveReadOnly: IfPossible, mountPropagation: None}
    - {name: claim, mountPath: /data, subPathExpr: $(PLAIN)}
    volumeDevices: [{name: block, devicePath: /dev/xvda}]
  volumes:
  - {name: empty, emptyDir: {medium: Memory, sizeLimit: 10Mi}}
  - {name: settings, configMap: {name: settings, defaultMode: 288, optional: true, items: [{key: k, path: p, mode: 256}]}}
  - {name: login, secret: {secretName: login, defaultMode: 256, items: [{key: password, path: p}], optional: false}}
  - {name: claim, persistentVolumeClaim: {claimName: data, readOnly: true}}
  - {name: block, persistentVolumeClaim: {claimName: block}}
  - {name: host, hostPath: {path: /var/log, type: DirectoryOrCreate}}
  - {name: info, downwardAPI: {defaultMode: 420, items: [{path: labels, fieldRef: {fieldPath: metadata.labels}}, {path: cpu, mode: 256, resourceFieldRef: {containerName: main, resource: requests.cpu}}]}}
  - name: all
    projected:
      defaultMode: 288
      sources:
      - serviceAccountToken: {path: token, audience: vault, expirationSeconds: 3600}
      - configMap: {name: settings, items: [{key: k, path: q}], optional: true}
      - secret: {name: login}
      - downwardAPI: {items: [{path: name, fieldRef: {fieldPath: metadata.name}}]}
  - {name: nfs, nfs: {server: nfs.example.com, path: /x, readOnly: true}}
  - {name: csi, csi: {driver: csi.example.com, fsType: ext4, readOnly: true, volumeAttributes: {a: b}, nodePublishSecretRef: {name: login}}}
  - {name: scratch, ephemeral: {volumeClaimTemplate: {metadata: {labels: {a: b}}, spec: {accessModes: [ReadWriteOnce], storageClassName: fast, resources: {requests: {storage: 1Gi}}}}}}
  - {name: art, image: {reference: "registry.example.com/art:1", pullPolicy: IfNotPresent}}
  - {name: iscsi, iscsi: {targetPortal: "192.0.2.7:3260", iqn: "iqn.2001-04.com.example:storage", lun: 0, fsType: ext4, portals: ["192.0.2.8:3260"]}}
  - {name: fc, fc: {targetWWNs: ["500a0982991b8dc5"], lun: 2}}
---
apiVersion: v1
kind: Pod
metadata: {name: host}
spec:
  hostNetwork: true
  hostPID: true
  hostIPC: true
  dnsPolicy: ClusterFirstWithHostNet
  serviceAccountName: default
  serviceAccount: default
  schedulerName: mine
  os: {name: linux}
  schedulingGates: [{name: example.com/wait}]
  resources: {requests: {cpu: "1", memory: 2Gi}, limits: {cpu: "2", memory: 4Gi}}
  restartPolicy: Never
  containers:
  - name: c
    image: i
    ports: [{containerPort: 80, hostPort: 80}]
    securityContext: {privileged: true, windowsOptions: null}
    lifecycle: {preStop: {httpGet: {path: /stop, port: 80}}}
    restartPolicyRules: [{action: Restart, exitCodes: {operator: In, values: [42]}}]
    restartPolicy: Never
---
apiVersion: v1
kind: Service
metadata: {name: plain, labels: {a: b}}
spec:
  selector: {app: web}
  type: ClusterIP
  clusterIP: None
  clusterIPs: [None]
  ipFamilies: [IPv4]
  ipFamilyPolicy: SingleStack
  publishNotReadyAddresses: true
  sessionAffinity: ClientIP
  sessionAffinityConfig: {clientIP: {timeoutSeconds: 100}}
  internalTrafficPolicy: Local
  ports:
  - {name: http, port: 80, targetPort: http, protocol: TCP, appProtocol: kubernetes.io/h2c}
  - {name: dns, port: 53, targetPort: 5353, protocol: UDP}
---
apiVersion: v1
kind: Service
metadata: {name: balanced, annotations: {service.kubernetes.io/topology-mode: Auto}}
spec:
  type: LoadBalancer
  selector: {app: web}
  externalTrafficPolicy: Local
  healthCheckNodePort: 31999
  allocateLoadBalancerNodePorts: true
  loadBalancerClass: example.com/lb
  loadBalancerIP: 192.0.2.80
  loadBalancerSourceRanges: [192.0.2.0/24]
  externalIPs: [198.51.100.1]
  trafficDistribution: PreferClose
  ports: [{name: https, port: 443, targetPort: 8443, nodePort: 31998}]
---
apiVersion: v1
kind: Service
metadata: {name: outside}
spec: {type: ExternalName, externalName: db.example.com, ports: [{port: 5432}], selector: {a: b}}
---
apiVersion: v1
kind: Endpoints
metadata: {name: by-hand}
subsets:
- addresses: [{ip: 192.0.2.10, hostname: a, nodeName: n1, targetRef: {kind: Pod, name: p, namespace: default}}]
  notReadyAddresses: [{ip: 192.0.2.11}]
  ports: [{name: http, port: 80, protocol: TCP, appProtocol: http}, {name: s, port: 443}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: settings}
data: {k: v, empty: "", file.conf: "a=b\n"}
binaryData: {b: AAE=}
immutable: false
---
apiVersion: v1
kind: Secret
metadata: {name: login}
type: kubernetes.io/basic-auth
data: {username: dQ==}
stringData: {password: p}
immutable: false
---
apiVersion: v1
kind: Secret
metadata: {name: registry}
type: kubernetes.io/dockerconfigjson
data: {.dockerconfigjson: eyJhdXRocyI6e319}
---
apiVersion: v1
kind: Secret
metadata: {name: token, annotations: {kubernetes.io/service-account.name: default}}
type: kubernetes.io/service-account-token
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: robot}
secrets: [{name: login}]
imagePullSecrets: [{name: registry}]
automountServiceAccountToken: false
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec:
  accessModes: [ReadWriteOnce]
  volumeMode: Filesystem
  storageClassName: fast
  volumeName: ""
  resources: {requests: {storage: 10Gi}, limits: {storage: 20Gi}}
  selector: {matchLabels: {a: b}, matchExpressions: [{key: c, operator: In, values: [d]}]}
  dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: s}
  volumeAttributesClassName: gold
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: disk}
spec:
  capacity: {storage: 10Gi}
  accessModes: [ReadWriteOnce]
  volumeMode: Filesystem
  persistentVolumeReclaimPolicy: Retain
  storageClassName: fast
  mountOptions: [hard]
  claimRef: {namespace: default, name: data, kind: PersistentVolumeClaim, apiVersion: v1}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: zone, operator: In, values: [a]}]}]}}
  csi: {driver: csi.example.com, volumeHandle: h, fsType: ext4, readOnly: false, volumeAttributes: {a: b}, nodeStageSecretRef: {name: s, namespace: default}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: local}
spec:
  capacity: {storage: 10Gi}
  accessModes: [ReadWriteOnce]
  local: {path: /mnt/disk, fsType: ext4}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [n1]}]}]}}
---
apiVersion: v1
kind: Namespace
metadata: {name: team, labels: {pod-security.kubernetes.io/enforce: baseline}}
spec: {finalizers: [kubernetes]}
---
apiVersion: v1
kind: Node
metadata: {name: n9, labels: {zone: a}}
spec: {podCIDR: 10.9.0.0/24, podCIDRs: [10.9.0.0/24], providerID: "x://n9", unschedulable: true, taints: [{key: a, value: b, effect: NoSchedule}]}
---
apiVersion: v1
kind: LimitRange
metadata: {name: limits}
spec:
  limits:
  - {type: Container, default: {memory: 500Mi}, defaultRequest: {memory: 100Mi}, min: {memory: 1k}, max: {memory: 2Gi}, maxLimitRequestRatio: {memory: "10"}}
  - {type: PersistentVolumeClaim, min: {storage: 1Gi}, max: {storage: 10Gi}}
---
apiVersion: v1
kind: ResourceQuota
metadata: {name: quota}
spec:
  hard: {requests.cpu: "10", pods: "20"}
  scopes: [NotTerminating]
  scopeSelector: {matchExpressions: [{scopeName: PriorityClass, operator: In, values: [high]}]}
---
apiVersion: v1
kind: ReplicationController
metadata: {name: old}
spec:
  replicas: 2
  minReadySeconds: 5
  selector: {a: b}
  template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: i}]}}
---
apiVersion: v1
kind: PodTemplate
metadata: {name: template}
template: {metadata: {labels: {a: b}, annotations: {c: d}}, spec: {restartPolicy: Always, containers: [{name: c, image: i}]}}
---
apiVersion: v1
kind: Event
metadata: {name: happened, namespace: default}
involvedObject: {apiVersion: v1, kind: Pod, name: p, namespace: default, uid: u, fieldPath: "spec.containers{c}"}
reason: Started
message: Started container
source: {component: kubelet, host: n1}
type: Normal
count: 1
firstTimestamp: "2026-01-02T03:04:05Z"
lastTimestamp: "2026-01-02T03:04:05Z"
---
apiVersion: events.k8s.io/v1
kind: Event
metadata: {name: noted, namespace: default}
regarding: {apiVersion: v1, kind: Pod, name: p, namespace: default}
related: {apiVersion: v1, kind: Node, name: n1}
eventTime: "2026-01-02T03:04:05.000006Z"
reason: Started
action: Starting
note: Started container
type: Normal
reportingController: example.com/c
reportingInstance: c-1
series: {count: 2, lastObservedTime: "2026-01-02T03:04:05.000006Z"}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, labels: {app: web}, annotations: {deployment.kubernetes.io/revision: "3"}}
spec:
  replicas: 3
  revisionHistoryLimit: 5
  minReadySeconds: 10
  progressDeadlineSeconds: 300
  paused: false
  selector: {matchLabels: {app: web}, matchExpressions: [{key: app, operator: Exists}]}
  strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 25%, maxUnavailable: 1}}
  template:
    metadata: {labels: {app: web}, annotations: {a: b}}
    spec:
      restartPolicy: Always
      serviceAccountName: default
      containers: [{name: c, image: i, resources: {}, ports: [{containerPort: 80}]}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: agent}
spec:
  minReadySeconds: 1
  revisionHistoryLimit: 3
  selector: {matchLabels: {app: agent}}
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 0, maxSurge: 10%}}
  template: {metadata: {labels: {app: agent}}, spec: {containers: [{name: c, image: i}]}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  replicas: 2
  serviceName: db
  podManagementPolicy: Parallel
  revisionHistoryLimit: 3
  minReadySeconds: 1
  ordinals: {start: 1}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete, whenScaled: Retain}
  selector: {matchLabels: {app: db}}
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 1, maxUnavailable: 1}}
  template:
    metadata: {labels: {app: db}}
    spec: {terminationGracePeriodSeconds: 10, containers: [{name: c, image: i, volumeMounts: [{name: data, mountPath: /data}]}]}
  volumeClaimTemplates:
  - {metadata: {name: data, labels: {a: b}}, spec: {accessModes: [ReadWriteOnce], storageClassName: fast, resources: {requests: {storage: 1Gi}}}}
---
apiVersion: apps/v1
kind: ReplicaSet
metadata: {name: set}
spec:
  replicas: 0
  minReadySeconds: 1
  selector: {matchLabels: {a: b}}
  template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: i}]}}
---
apiVersion: apps/v1
kind: ControllerRevision
metadata: {name: revision}
revision: 1
data: {spec: {template: {a: b}}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: indexed}
spec:
  parallelism: 2
  completions: 4
  completionMode: Indexed
  backoffLimitPerIndex: 1
  maxFailedIndexes: 2
  backoffLimit: 8
  activeDeadlineSeconds: 600
  ttlSecondsAfterFinished: 60
  suspend: true
  podReplacementPolicy: Failed
  managedBy: example.com/jobs
  podFailurePolicy:
    rules:
    - {action: FailIndex, onExitCodes: {containerName: c, operator: In, values: [42]}}
    - {action: Ignore, onPodConditions: [{type: DisruptionTarget, status: "True"}]}
  template: {metadata: {labels: {a: b}}, spec: {restartPolicy: Never, containers: [{name: c, image: i}]}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: simple}
spec:
  manualSelector: true
  selector: {matchLabels: {a: b}}
  template: {metadata: {labels: {a: b}}, spec: {restartPolicy: OnFailure, containers: [{name: c, image: i}]}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: nightly}
spec:
  schedule: "0 4 * * *"
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 100
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 2
  suspend: false
  jobTemplate:
    metadata: {labels: {a: b}, annotations: {c: d}}
    spec: {backoffLimit: 2, completions: 1, template: {metadata: {labels: {a: b}}, spec: {restartPolicy: OnFailure, containers: [{name: c, image: i}]}}}
---
apiVersion: autoscaling/v1
kind: HorizontalPodAutoscaler
metadata: {name: first}
spec: {minReplicas: 2, maxReplicas: 5, targetCPUUtilizationPercentage: 60, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: second}
spec:
  minReplicas: 1
  maxReplicas: 10
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}
  metrics:
  - {type: Resource, resource: {name: memory, target: {type: AverageValue, averageValue: 100Mi}}}
  - {type: ContainerResource, containerResource: {container: c, name: cpu, target: {type: Utilization, averageUtilization: 60}}}
  - {type: Pods, pods: {metric: {name: packets, selector: {matchLabels: {a: b}}}, target: {type: AverageValue, averageValue: "10"}}}
  - {type: Object, object: {describedObject: {apiVersion: networking.k8s.io/v1, kind: Ingress, name: i}, metric: {name: hits}, target: {type: Value, value: 2k}}}
  - {type: External, external: {metric: {name: queue}, target: {type: AverageValue, averageValue: 30}}}
  behavior:
    scaleDown: {stabilizationWindowSeconds: 300, selectPolicy: Min, policies: [{type: Percent, value: 100, periodSeconds: 15}], tolerance: "0.05"}
    scaleUp: {stabilizationWindowSeconds: 0, policies: [{type: Pods, value: 4, periodSeconds: 15}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: site, annotations: {kubernetes.io/ingress.class: nginx}}
spec:
  tls: [{hosts: [example.com], secretName: cert}]
  defaultBackend: {resource: {apiGroup: example.com, kind: Bucket, name: b}}
  rules:
  - host: example.com
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}, {pathType: ImplementationSpecific, backend: {service: {name: web, port: {name: http}}}}]}
  - http: {paths: [{path: /x, pathType: Exact, backend: {service: {name: web, port: {number: 80}}}}]}
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: nginx, annotations: {ingressclass.kubernetes.io/is-default-class: "true"}}
spec: {controller: example.com/nginx, parameters: {apiGroup: example.com, kind: Settings, name: s, namespace: default, scope: Namespace}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: closed}
spec:
  podSelector: {matchLabels: {app: web}}
  policyTypes: [Ingress, Egress]
  ingress:
  - from: [{podSelector: {matchLabels: {a: b}}, namespaceSelector: {}}, {ipBlock: {cidr: 192.0.2.0/24, except: [192.0.2.8/29]}}]
    ports: [{port: 80, protocol: TCP}, {port: 8000, endPort: 8010}, {port: http}]
  egress: [{to: [{namespaceSelector: {matchLabels: {a: b}}}], ports: [{protocol: UDP, port: 53}]}, {}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: budget}
spec: {maxUnavailable: 50%, unhealthyPodEvictionPolicy: AlwaysAllow, selector: {matchLabels: {app: web}, matchExpressions: [{key: a, operator: DoesNotExist}]}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: reader}
rules: [{apiGroups: [""], resources: [pods, pods/log], resourceNames: [p], verbs: [get]}, {apiGroups: [apps], resources: ["*"], verbs: ["*"]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: readers}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: reader}
subjects:
- {kind: ServiceAccount, name: robot, namespace: default, apiGroup: ""}
- {kind: User, name: jane, apiGroup: rbac.authorization.k8s.io}
- {kind: Group, name: staff, apiGroup: rbac.authorization.k8s.io}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: collected, labels: {a: b}}
aggregationRule: {clusterRoleSelectors: [{matchLabels: {a: b}}]}
rules: [{nonResourceURLs: [/metrics, "/x/*"], verbs: [get]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: robots}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}
subjects: [{kind: ServiceAccount, name: robot, namespace: default}, {kind: Group, name: staff, apiGroup: rbac.authorization.k8s.io}]
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: fast, annotations: {storageclass.kubernetes.io/is-default-class: "false"}}
provisioner: csi.example.com
parameters: {type: ssd}
reclaimPolicy: Delete
allowVolumeExpansion: true
volumeBindingMode: WaitForFirstConsumer
mountOptions: [discard]
allowedTopologies: [{matchLabelExpressions: [{key: topology.kubernetes.io/zone, values: [a]}]}]
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: csi.example.com}
spec:
  attachRequired: true
  podInfoOnMount: true
  storageCapacity: true
  fsGroupPolicy: File
  requiresRepublish: false
  seLinuxMount: true
  volumeLifecycleModes: [Persistent, Ephemeral]
  tokenRequests: [{audience: vault, expirationSeconds: 3600}]
  nodeAllocatableUpdatePeriodSeconds: 60
---
apiVersion: storage.k8s.io/v1
kind: CSINode
metadata: {name: n1}
spec: {drivers: [{name: csi.example.com, nodeID: n1, topologyKeys: [zone], allocatable: {count: 10}}]}
---
apiVersion: storage.k8s.io/v1
kind: CSIStorageCapacity
metadata: {name: capacity}
storageClassName: fast
capacity: 100Gi
maximumVolumeSize: 10Gi
nodeTopology: {matchLabels: {zone: a}}
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttachment
metadata: {name: attached}
spec: {attacher: csi.example.com, nodeName: n1, source: {persistentVolumeName: disk}}
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata: {name: gold}
driverName: csi.example.com
parameters: {iops: "4000"}
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata: {name: high}
value: 1000
globalDefault: false
preemptionPolicy: Never
description: important
---
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata: {name: gvisor}
handler: runsc
overhead: {podFixed: {cpu: 10m, memory: 20Mi}}
scheduling: {nodeSelector: {runtime: gvisor}, tolerations: [{key: gvisor, operator: Exists, effect: NoSchedule}]}
---
apiVersion: coordination.k8s.io/v1
kind: Lease
metadata: {name: leader}
spec:
  holderIdentity: a
  leaseDurationSeconds: 15
  leaseTransitions: 1
  acquireTime: "2026-01-02T03:04:05.000006Z"
  renewTime: "2026-01-02T03:04:05.000006Z"
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: slice, labels: {kubernetes.io/service-name: web, endpointslice.kubernetes.io/managed-by: me}}
addressType: IPv4
ports: [{name: http, port: 80, protocol: TCP, appProtocol: http}, {name: ""}]
endpoints:
- {addresses: [192.0.2.1], conditions: {ready: true, serving: true, terminating: false}, hostname: a, nodeName: n1, zone: a, targetRef: {kind: Pod, name: p, namespace: default}, hints: {forZones: [{name: a}]}}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: checks}
webhooks:
- name: check.example.com
  admissionReviewVersions: [v1]
  sideEffects: None
  failurePolicy: Ignore
  matchPolicy: Exact
  timeoutSeconds: 5
  namespaceSelector: {matchLabels: {a: b}}
  objectSelector: {matchLabels: {a: b}}
  clientConfig: {service: {name: s, namespace: default, path: /x, port: 8443}, caBundle: Cg==}
  # Uses an unserved group; otherwise upstream would wait for these objects.
  rules: [{apiGroups: [twin.example.com], apiVersions: [v1], operations: [CREATE], resources: [pods], scope: Namespaced}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: changes}
webhooks:
- name: change.example.com
  admissionReviewVersions: [v1, v1beta1]
  sideEffects: NoneOnDryRun
  reinvocationPolicy: IfNeeded
  failurePolicy: Ignore
  clientConfig: {url: "https://hook.example.com/x"}
  rules: [{apiGroups: [twin.example.com], apiVersions: ["*"], operations: ["*"], resources: ["*/*"]}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: rule}
spec:
  failurePolicy: Fail
  paramKind: {apiVersion: v1, kind: ConfigMap}
  matchConstraints: {matchPolicy: Equivalent, resourceRules: [{apiGroups: [apps], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [deployments]}]}
  validations: [{expression: object.spec.replicas <= 5, message: too many, reason: Invalid}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: rule}
spec:
  policyName: rule
  validationActions: [Deny, Audit]
  paramRef: {name: settings, namespace: default, parameterNotFoundAction: Deny}
  matchResources: {namespaceSelector: {matchLabels: {a: b}}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: things.twin.example.com}
spec:
  group: twin.example.com
  scope: Namespaced
  preserveUnknownFields: false
  names: {plural: things, singular: thing, kind: Thing, listKind: ThingList, shortNames: [th], categories: [all]}
  conversion: {strategy: None}
  versions:
  - name: v1
    served: true
    storage: true
    deprecated: true
    deprecationWarning: old
    schema:
      openAPIV3Schema:
        type: object
        description: a thing
        required: [spec]
        properties:
          spec: {type: object, properties: {size: {type: integer, minimum: 1, default: 3}, names: {type: array, items: {type: string, maxLength: 5}, x-kubernetes-list-type: set}}}
          status: {type: object, x-kubernetes-preserve-unknown-fields: true}
    subresources: {status: {}, scale: {specReplicasPath: .spec.size, statusReplicasPath: .status.size, labelSelectorPath: .status.selector}}
    additionalPrinterColumns: [{name: Size, type: integer, jsonPath: .spec.size, description: how big, priority: 1, format: int32}]
    selectableFields: [{jsonPath: .spec.size}]
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1.twin2.example.com}
spec: {group: twin2.example.com, version: v1, groupPriorityMinimum: 100, versionPriority: 10, insecureSkipTLSVerify: true, service: {name: s, namespace: default, port: 8443}}
---
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: FlowSchema
metadata: {name: flow}
spec:
  matchingPrecedence: 500
  distinguisherMethod: {type: ByUser}
  priorityLevelConfiguration: {name: level}
  rules:
  - subjects: [{kind: ServiceAccount, serviceAccount: {name: robot, namespace: default}}, {kind: Group, group: {name: staff}}, {kind: User, user: {name: jane}}]
    resourceRules: [{verbs: [get], apiGroups: [""], resources: [pods], namespaces: [default], clusterScope: true}]
    nonResourceRules: [{verbs: [get], nonResourceURLs: [/x]}]
---
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: PriorityLevelConfiguration
metadata: {name: level}
spec:
  type: Limited
  limited: {nominalConcurrencyShares: 5, lendablePercent: 50, borrowingLimitPercent: 100, limitResponse: {type: Queue, queuing: {queues: 16, handSize: 4, queueLengthLimit: 10}}}
---
apiVersion: resource.k8s.io/v1
kind: DeviceClass
metadata: {name: gpu}
spec:
  selectors: [{cel: {expression: device.driver == "gpu.example.com"}}]
  config: [{opaque: {driver: gpu.example.com, parameters: {a: b}}}]
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaim
metadata: {name: claim}
spec:
  devices:
    requests:
    - {name: one, exactly: {deviceClassName: gpu, allocationMode: ExactCount, count: 2, selectors: [{cel: {expression: "true"}}], tolerations: [{key: a, operator: Exists, effect: NoSchedule}]}}
    - {name: any, firstAvailable: [{name: big, deviceClassName: gpu}, {name: all, deviceClassName: gpu, allocationMode: All}]}
    constraints: [{requests: [one], matchAttribute: gpu.example.com/model}]
    config: [{requests: [one], opaque: {driver: gpu.example.com, parameters: {a: b}}}]
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaimTemplate
metadata: {name: template}
spec: {metadata: {labels: {a: b}}, spec: {devices: {requests: [{name: one, exactly: {deviceClassName: gpu}}]}}}
---
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: slice}
spec:
  driver: gpu.example.com
  nodeName: n1
  pool: {name: n1, generation: 1, resourceSliceCount: 1}
  devices: [{name: d0, attributes: {model: {string: a}, size: {int: 3}, v: {version: 1.2.3}, ok: {bool: true}}, capacity: {memory: {value: 1Gi}}, taints: [{key: a, effect: NoSchedule}]}]
---
apiVersion: authorization.k8s.io/v1
kind: SubjectAccessReview
metadata: {name: ""}
spec: {user: jane, groups: [staff], uid: u, extra: {a: [b]}, resourceAttributes: {namespace: default, verb: get, group: "", version: v1, resource: pods, subresource: log, name: p}}
---
apiVersion: authorization.k8s.io/v1
kind: SelfSubjectAccessReview
spec: {nonResourceAttributes: {path: /x, verb: get}}
---
apiVersion: authorization.k8s.io/v1
kind: LocalSubjectAccessReview
metadata: {namespace: default}
spec: {user: jane, resourceAttributes: {namespace: default, verb: get, resource: pods}}
