# Quirky real-world manifests: re-applied exports, obsolete fields and slightly wrong types. If one server rejects a
# manifest, the other must too.
--- # exported with everything that the server had filled in
apiVersion: v1
kind: ConfigMap
metadata: {name: exported, namespace: default, uid: 6f6b7c1e-0000-4000-8000-000000000000, creationTimestamp: "2026-01-02T03:04:05Z", selfLink: /api/v1/x, generation: 7, managedFields: [], ownerReferences: [], finalizers: []}
data: {k: v}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: version-zero, resourceVersion: "0"}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: version-empty, resourceVersion: "", uid: "", namespace: "", generateName: "", labels: null, annotations: null}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: version-kept, resourceVersion: "123"}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: version-odd, resourceVersion: abc}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: elsewhere, namespace: other}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: null-data}
data: {a: null, b: ""}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: number-data}
data: {port: 80}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: number-label, labels: {version: 2}}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: null-label, labels: {version: null}, annotations: {a: null}}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: empty-label, labels: {version: ""}, annotations: {a: ""}}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: other-fields, clusterName: c, initializers: {pending: []}}
extra: 1
---
apiVersion: v1
kind: ConfigMap
metadata: {name: ended, deletionTimestamp: "2026-01-02T03:04:05Z", deletionGracePeriodSeconds: 30}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: finalized, finalizers: [foregroundDeletion, orphan]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: odd-finalizer, finalizers: [plain]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: owned, ownerReferences: [{apiVersion: apps/v1, kind: Deployment, name: d, uid: u, controller: true, blockOwnerDeletion: true}]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: half-owned, ownerReferences: [{kind: Deployment, name: d}]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: twice-owned, ownerReferences: [{apiVersion: v1, kind: Pod, name: a, uid: a, controller: true}, {apiVersion: v1, kind: Pod, name: b, uid: b, controller: true}]}
---
apiVersion: v1
kind: Secret
metadata: {name: null-value}
data: {a: null}
stringData: {b: null}
---
apiVersion: v1
kind: Secret
metadata: {name: not-base64}
data: {a: "plain text"}
---
apiVersion: v1
kind: Secret
metadata: {name: folded}
data: {a: "cGxh\naW4=\n"}
---
apiVersion: v1
kind: Secret
metadata: {name: tls}
type: kubernetes.io/tls
data: {tls.crt: "", tls.key: ""}
---
apiVersion: v1
kind: Secret
metadata: {name: half-tls}
type: kubernetes.io/tls
data: {tls.crt: ""}
---
apiVersion: v1
kind: Secret
metadata: {name: ssh}
type: kubernetes.io/ssh-auth
data: {}
---
apiVersion: v1
kind: Secret
metadata: {name: old-docker}
type: kubernetes.io/dockercfg
stringData: {.dockercfg: "{}"}
---
apiVersion: v1
kind: Secret
metadata: {name: bootstrap-token-abcdef, namespace: default}
type: bootstrap.kubernetes.io/token
---
apiVersion: v1
kind: Pod
metadata:
  name: old-annotations
  annotations:
    container.apparmor.security.beta.kubernetes.io/c: runtime/default
    seccomp.security.alpha.kubernetes.io/pod: runtime/default
    container.seccomp.security.alpha.kubernetes.io/c: docker/default
    scheduler.alpha.kubernetes.io/critical-pod: ""
    pod.beta.kubernetes.io/init-containers: "[]"
    pod.beta.kubernetes.io/hostname: h
    security.alpha.kubernetes.io/sysctls: a=b
spec: {containers: [{name: c, image: i}]}
---
apiVersion: v1
kind: Pod
metadata: {name: apparmor-odd, annotations: {container.apparmor.security.beta.kubernetes.io/c: odd}}
spec: {containers: [{name: c, image: i}]}
---
apiVersion: v1
kind: Pod
metadata: {name: apparmor-nobody, annotations: {container.apparmor.security.beta.kubernetes.io/other: runtime/default}}
spec: {containers: [{name: c, image: i}]}
---
apiVersion: v1
kind: Pod
metadata: {name: deletion-cost, annotations: {controller.kubernetes.io/pod-deletion-cost: "1.5"}}
spec: {containers: [{name: c, image: i}]}
---
apiVersion: v1
kind: Pod
metadata: {name: tolerations, annotations: {scheduler.alpha.kubernetes.io/tolerations: "[]", scheduler.alpha.kubernetes.io/affinity: "{}"}}
spec: {containers: [{name: c, image: i}]}
---
apiVersion: v1
kind: Pod
metadata: {name: with-status}
spec: {containers: [{name: c, image: i}]}
status: {phase: Running, podIP: 192.0.2.1, conditions: [{type: Ready, status: "True"}], qosClass: Guaranteed}
---
apiVersion: v1
kind: Pod
metadata: {name: exported-pod, labels: {pod-template-hash: a}, generateName: a-}
spec:
  nodeName: n1
  serviceAccountName: default
  serviceAccount: default
  priority: 0
  preemptionPolicy: PreemptLowerPriority
  tolerations: [{effect: NoExecute, key: node.kubernetes.io/not-ready, operator: Exists, tolerationSeconds: 300}]
  containers: [{name: c, image: i, volumeMounts: [{mountPath: /var/run/secrets/kubernetes.io/serviceaccount, name: kube-api-access-abcde, readOnly: true}]}]
  volumes: [{name: kube-api-access-abcde, projected: {defaultMode: 420, sources: [{serviceAccountToken: {expirationSeconds: 3607, path: token}}, {configMap: {items: [{key: ca.crt, path: ca.crt}], name: kube-root-ca.crt}}]}}]
---
apiVersion: v1
kind: Pod
metadata: {name: priority}
spec: {priority: 100, containers: [{name: c, image: i}]}
---
apiVersion: v1
kind: Pod
metadata: {name: priority-class}
spec: {priorityClassName: system-node-critical, containers: [{name: c, image: i}]}
---
apiVersion: v1
kind: Pod
metadata: {name: empty-parts}
spec:
  affinity: {}
  securityContext: {}
  dnsConfig: {}
  tolerations: []
  volumes: []
  initContainers: []
  ephemeralContainers: []
  imagePullSecrets: [{}]
  nodeSelector: {}
  hostAliases: []
  readinessGates: []
  topologySpreadConstraints: []
  overhead: {}
  resourceClaims: []
  containers: [{name: c, image: i, command: [], args: [], env: [], envFrom: [], ports: [], resources: {}, volumeMounts: [], lifecycle: {}, securityContext: {}}]
---
apiVersion: v1
kind: Pod
metadata: {name: null-parts}
spec:
  affinity: null
  securityContext: null
  restartPolicy: null
  dnsPolicy: null
  containers: [{name: c, image: i, command: null, env: null, ports: null, resources: {limits: null, requests: null}, imagePullPolicy: null, livenessProbe: null}]
---
apiVersion: v1
kind: Pod
metadata: {name: empty-texts}
spec:
  restartPolicy: ""
  dnsPolicy: ""
  serviceAccountName: ""
  schedulerName: ""
  priorityClassName: ""
  nodeName: ""
  hostname: ""
  containers: [{name: c, image: i, imagePullPolicy: "", terminationMessagePolicy: "", terminationMessagePath: "", workingDir: ""}]
---
apiVersion: v1
kind: Pod
metadata: {name: empty-probes}
spec: {containers: [{name: c, image: i, livenessProbe: {}}]}
---
apiVersion: v1
kind: Pod
metadata: {name: empty-volume}
spec: {containers: [{name: c, image: i}], volumes: [{name: v}, {name: w, emptyDir: null}, {name: x, emptyDir: {}}]}
---
apiVersion: v1
kind: Pod
metadata: {name: empty-affinity}
spec: {containers: [{name: c, image: i}], affinity: {nodeAffinity: {}, podAffinity: {requiredDuringSchedulingIgnoredDuringExecution: []}, podAntiAffinity: {preferredDuringSchedulingIgnoredDuringExecution: null}}}
---
apiVersion: v1
kind: Pod
metadata: {name: loose-affinity}
spec: {containers: [{name: c, image: i}], affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: kubernetes.io/hostname}]}, nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{}]}}}}
---
apiVersion: v1
kind: Pod
metadata: {name: numbers}
spec: {containers: [{name: c, image: i, resources: {limits: {cpu: 0.5, memory: 1e6}, requests: {cpu: 0.1, memory: 128974848}}}]}
---
apiVersion: v1
kind: Pod
metadata: {name: odd-quantities}
spec: {containers: [{name: c, image: i, resources: {limits: {cpu: 500.5m, memory: 1.5Gi}, requests: {cpu: "", memory: 0}}}]}
---
apiVersion: v1
kind: Pod
metadata: {name: small-letters}
spec: {containers: [{name: c, image: i, resources: {limits: {memory: 128mb}}}]}
---
apiVersion: v1
kind: Pod
metadata: {name: milli-memory}
spec: {containers: [{name: c, image: i, resources: {limits: {memory: 100m}}}]}
---
apiVersion: v1
kind: Pod
metadata: {name: more-than-allowed}
spec: {containers: [{name: c, image: i, resources: {limits: {cpu: 1}, requests: {cpu: 2}}}]}
---
apiVersion: v1
kind: Pod
metadata: {name: bool-env}
spec: {containers: [{name: c, image: i, env: [{name: DEBUG, value: true}]}]}
---
apiVersion: v1
kind: Pod
metadata: {name: odd-env}
spec: {containers: [{name: c, image: i, env: [{name: my.var-1, value: x}, {name: 1ST}, {name: A, value: x}, {name: A, value: y}]}]}
---
apiVersion: v1
kind: Pod
metadata: {name: text-port}
spec: {containers: [{name: c, image: i, ports: [{containerPort: "80"}]}]}
---
apiVersion: v1
kind: Pod
metadata: {name: twice-port}
spec: {containers: [{name: c, image: i, ports: [{containerPort: 80}, {containerPort: 80}, {name: a, containerPort: 81}, {name: a, containerPort: 82}]}]}
---
apiVersion: v1
kind: Pod
metadata: {name: text-command}
spec: {containers: [{name: c, image: i, command: "sleep 1"}]}
---
apiVersion: v1
kind: Pod
metadata: {name: number-args}
spec: {containers: [{name: c, image: i, args: [80]}]}
---
apiVersion: v1
kind: Pod
metadata: {name: spaced-image}
spec: {containers: [{name: c, image: "i "}]}
---
apiVersion: v1
kind: Pod
metadata: {name: Upper}
spec: {containers: [{name: c, image: i}]}
---
apiVersion: v1
kind: Pod
metadata: {name: named.with.dots}
spec: {containers: [{name: c, image: i}]}
---
apiVersion: v1
kind: Pod
metadata: {name: grace-negative}
spec: {terminationGracePeriodSeconds: -1, containers: [{name: c, image: i}]}
---
apiVersion: v1
kind: Pod
metadata: {name: grace-text}
spec: {terminationGracePeriodSeconds: "30", containers: [{name: c, image: i}]}
---
apiVersion: v1
kind: Pod
metadata: {name: grace-float}
spec: {terminationGracePeriodSeconds: 30.0, activeDeadlineSeconds: 1e2, containers: [{name: c, image: i}]}
---
apiVersion: v1
kind: Pod
metadata: {name: user-float}
spec: {securityContext: {runAsUser: 1.5}, containers: [{name: c, image: i}]}
---
apiVersion: v1
kind: Pod
metadata: {name: toleration-odd}
spec: {tolerations: [{key: "", operator: Equal}, {key: a, operator: Exists, value: b}], containers: [{name: c, image: i}]}
---
apiVersion: v1
kind: Pod
metadata: {name: toleration-all}
spec: {tolerations: [{operator: Exists}, {key: a}, {effect: NoSchedule, operator: Exists, tolerationSeconds: null}], containers: [{name: c, image: i}]}
---
apiVersion: v1
kind: Pod
metadata: {name: mount-twice}
spec: {containers: [{name: c, image: i, volumeMounts: [{name: v, mountPath: /a}, {name: v, mountPath: /a/}]}], volumes: [{name: v, emptyDir: {}}]}
---
apiVersion: v1
kind: Pod
metadata: {name: mount-relative}
spec: {containers: [{name: c, image: i, volumeMounts: [{name: v, mountPath: a/b}]}], volumes: [{name: v, emptyDir: {}}]}
---
apiVersion: v1
kind: Pod
metadata: {name: mount-missing}
spec: {containers: [{name: c, image: i, volumeMounts: [{name: v, mountPath: /a}]}]}
---
apiVersion: v1
kind: Pod
metadata: {name: volume-upper}
spec: {containers: [{name: c, image: i}], volumes: [{name: My_Volume, emptyDir: {}}]}
---
apiVersion: v1
kind: Pod
metadata: {name: host-ports}
spec: {hostNetwork: true, containers: [{name: c, image: i, ports: [{containerPort: 80, hostPort: 81}]}]}
---
apiVersion: v1
kind: Pod
metadata: {name: git}
spec: {containers: [{name: c, image: i}], volumes: [{name: v, gitRepo: {repository: "https://example.com/r.git"}}, {name: w, glusterfs: {endpoints: e, path: p}}, {name: x, rbd: {monitors: [m], image: i}}, {name: y, cephfs: {monitors: [m]}}, {name: z, azureDisk: {diskName: d, diskURI: u}}]}
---
apiVersion: v1
kind: Service
metadata: {name: text-port}
spec: {ports: [{port: 80, targetPort: "8080"}]}
---
apiVersion: v1
kind: Service
metadata: {name: empty-target}
spec: {selector: {a: b}, ports: [{port: 80, targetPort: ""}]}
---
apiVersion: v1
kind: Service
metadata: {name: zero-target}
spec: {selector: {a: b}, ports: [{port: 80, targetPort: 0, nodePort: 0}]}
---
apiVersion: v1
kind: Service
metadata: {name: unnamed-ports}
spec: {selector: {a: b}, ports: [{port: 80}, {port: 81}]}
---
apiVersion: v1
kind: Service
metadata: {name: no-ports}
spec: {selector: {a: b}}
---
apiVersion: v1
kind: Service
metadata: {name: headless-no-ports}
spec: {clusterIP: None, selector: {a: b}, ports: []}
---
apiVersion: v1
kind: Service
metadata: {name: empty-address}
spec: {type: "", clusterIP: "", clusterIPs: [], sessionAffinity: "", externalName: "", loadBalancerIP: "", ports: [{port: 80, protocol: ""}]}
---
apiVersion: v1
kind: Service
metadata: {name: null-address}
spec: {type: null, clusterIP: null, selector: null, ports: [{port: 80, name: null, nodePort: null}]}
---
apiVersion: v1
kind: Service
metadata: {name: tolerate-unready, annotations: {service.alpha.kubernetes.io/tolerate-unready-endpoints: "true", service.beta.kubernetes.io/external-traffic: OnlyLocal, service.kubernetes.io/topology-aware-hints: auto}}
spec: {type: NodePort, selector: {a: b}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: policy-on-clusterip}
spec: {externalTrafficPolicy: Cluster, selector: {a: b}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: ranges-annotated, annotations: {service.beta.kubernetes.io/load-balancer-source-ranges: "10.0.0.0/8, 192.0.2.0/24"}}
spec: {type: LoadBalancer, ports: [{port: 80}], loadBalancerSourceRanges: [" 10.0.0.0/8 "]}
---
apiVersion: v1
kind: Service
metadata: {name: external-with-address}
spec: {type: ExternalName, externalName: db.example.com., clusterIP: ""}
---
apiVersion: v1
kind: Service
metadata: {name: external-ip-name}
spec: {type: ExternalName, externalName: 192.0.2.1}
---
apiVersion: v1
kind: Service
metadata: {name: 1st}
spec: {ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: with-status}
spec: {type: LoadBalancer, ports: [{port: 80}]}
status: {loadBalancer: {ingress: [{ip: 192.0.2.1}]}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: old-class, annotations: {volume.beta.kubernetes.io/storage-class: slow, volume.beta.kubernetes.io/storage-provisioner: x, pv.kubernetes.io/bind-completed: "yes"}}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
status: {phase: Bound}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: no-size}
spec: {accessModes: [ReadWriteOnce]}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: zero-size}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 0}}, storageClassName: ""}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: two-classes, annotations: {volume.beta.kubernetes.io/storage-class: slow}}
spec: {accessModes: [ReadWriteOnce], storageClassName: slow, resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: old-class, annotations: {volume.beta.kubernetes.io/storage-class: slow, volume.beta.kubernetes.io/mount-options: hard}}
spec: {capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], hostPath: {path: /x}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: with-status}
spec: {capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], nfs: {server: a, path: /x}, persistentVolumeReclaimPolicy: Recycle}
status: {phase: Available}
---
apiVersion: v1
kind: Namespace
metadata: {name: exported, labels: {kubernetes.io/metadata.name: exported}}
spec: {finalizers: []}
status: {phase: Active}
---
apiVersion: v1
kind: Namespace
metadata: {name: mislabelled, labels: {kubernetes.io/metadata.name: other}}
---
apiVersion: v1
kind: Node
metadata: {name: old-node}
spec: {externalID: x}
status: {capacity: {cpu: 4}, conditions: [], addresses: [{type: InternalIP, address: 192.0.2.1}]}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: exported}
secrets: [{name: exported-token-abcde}, {}]
imagePullSecrets: [{name: ""}]
---
apiVersion: v1
kind: LimitRange
metadata: {name: default-only}
spec: {limits: [{type: Container, default: {memory: 512Mi}}, {type: Pod, max: {cpu: 1}}]}
---
apiVersion: v1
kind: LimitRange
metadata: {name: empty}
spec: {limits: []}
---
apiVersion: v1
kind: ResourceQuota
metadata: {name: all-kinds}
spec: {hard: {cpu: 1, memory: 1Gi, pods: 10, services.loadbalancers: 1, count/deployments.apps: 3, requests.nvidia.com/gpu: 1, fast.storageclass.storage.k8s.io/requests.storage: 1Gi}}
---
apiVersion: v1
kind: ResourceQuota
metadata: {name: empty}
spec: {}
---
apiVersion: v1
kind: Endpoints
metadata: {name: empty}
subsets: []
---
apiVersion: v1
kind: Endpoints
metadata: {name: half-empty}
subsets: [{addresses: [{ip: 192.0.2.1}]}, {addresses: [], notReadyAddresses: [{ip: 192.0.2.1}], ports: [{port: 80}]}]
---
apiVersion: v1
kind: Event
metadata: {name: bare}
involvedObject: {}
---
apiVersion: v1
kind: Event
metadata: {name: elsewhere, namespace: default}
involvedObject: {kind: Node, name: n1}
reason: r
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: exported, annotations: {deployment.kubernetes.io/revision: "1", kubectl.kubernetes.io/last-applied-configuration: "{}"}, creationTimestamp: null, generation: 1}
spec:
  strategy: {}
  selector: {matchLabels: {a: b}}
  template: {metadata: {creationTimestamp: null, labels: {a: b}}, spec: {containers: [{image: i, name: c, resources: {}}], securityContext: {}, dnsPolicy: ClusterFirst}}
status: {}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: no-selector}
spec: {template: {metadata: {labels: {a: b}}, spec: {containers: [{image: i, name: c}]}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: empty-selector}
spec: {selector: {}, template: {metadata: {labels: {a: b}}, spec: {containers: [{image: i, name: c}]}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: other-labels}
spec: {selector: {matchLabels: {a: c}}, template: {metadata: {labels: {a: b}}, spec: {containers: [{image: i, name: c}]}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: null-replicas}
spec: {replicas: null, selector: {matchLabels: {a: b}}, strategy: {type: Recreate, rollingUpdate: null}, template: {metadata: {labels: {a: b}}, spec: {containers: [{image: i, name: c}]}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: recreate-rolling}
spec: {selector: {matchLabels: {a: b}}, strategy: {type: Recreate, rollingUpdate: {}}, template: {metadata: {labels: {a: b}}, spec: {containers: [{image: i, name: c}]}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: text-surge}
spec: {selector: {matchLabels: {a: b}}, strategy: {rollingUpdate: {maxSurge: "1", maxUnavailable: "0"}}, template: {metadata: {labels: {a: b}}, spec: {containers: [{image: i, name: c}]}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: nothing-moves}
spec: {selector: {matchLabels: {a: b}}, strategy: {rollingUpdate: {maxSurge: 0, maxUnavailable: 0%}}, template: {metadata: {labels: {a: b}}, spec: {containers: [{image: i, name: c}]}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: old-fields}
spec: {rollbackTo: {revision: 1}, selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}, name: x, namespace: y}, spec: {restartPolicy: "", containers: [{image: i, name: c}]}}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: old-strategy}
spec: {selector: {matchLabels: {a: b}}, updateStrategy: {type: OnDelete}, templateGeneration: 3, template: {metadata: {labels: {a: b}}, spec: {containers: [{image: i, name: c}]}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: claims-exported}
spec:
  selector: {matchLabels: {a: b}}
  template: {metadata: {labels: {a: b}}, spec: {containers: [{image: i, name: c}]}}
  volumeClaimTemplates: [{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: d, creationTimestamp: null}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}, status: {phase: Pending}}, {metadata: {name: e, annotations: {volume.beta.kubernetes.io/storage-class: x}}, spec: {}}]
---
apiVersion: batch/v1
kind: Job
metadata: {name: exported, labels: {controller-uid: u, job-name: exported}}
spec:
  selector: {matchLabels: {controller-uid: u}}
  template: {metadata: {labels: {controller-uid: u, job-name: exported}}, spec: {restartPolicy: Never, containers: [{image: i, name: c}]}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: no-policy}
spec: {template: {spec: {containers: [{image: i, name: c}]}}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: work-queue}
spec: {completions: null, parallelism: 3, template: {spec: {restartPolicy: Never, containers: [{image: i, name: c}]}}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: macro}
spec: {schedule: "@hourly", timeZone: null, jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{image: i, name: c}]}}}}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: zoned}
spec: {schedule: "TZ=UTC 0 0 * * *", jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{image: i, name: c}]}}}}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: empty-zone}
spec: {schedule: "0 0 * * *", timeZone: "", jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{image: i, name: c}]}}}}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: star, annotations: {nginx.ingress.kubernetes.io/rewrite-target: /}}
spec: {ingressClassName: "", rules: [{host: "*.example.com", http: {paths: [{pathType: Prefix, backend: {service: {name: s, port: {number: 80}}}}]}}, {host: "", http: null}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: old-backend}
spec: {rules: [{http: {paths: [{path: /, backend: {serviceName: s, servicePort: 80}}]}}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: no-path-type}
spec: {rules: [{http: {paths: [{path: /, backend: {service: {name: s, port: {number: 80}}}}]}}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: relative}
spec: {tls: [{}], rules: [{http: {paths: [{path: a, pathType: ImplementationSpecific, backend: {service: {name: s, port: {name: http}}}}]}}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: deny}
spec: {podSelector: {}, policyTypes: [Ingress], ingress: [], egress: null}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: allow}
spec: {podSelector: null, ingress: [{}], egress: [{to: [], ports: []}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: empty-peer}
spec: {podSelector: {}, ingress: [{from: [{}]}]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: both-empty}
spec: {selector: {matchLabels: {a: b}}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: text-number}
spec: {minAvailable: "1", selector: null}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: local-account}
roleRef: {kind: Role, name: r, apiGroup: ""}
subjects: [{kind: ServiceAccount, name: robot}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: local-account}
roleRef: {kind: ClusterRole, name: r}
subjects: [{kind: ServiceAccount, name: robot}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: nobody}
roleRef: {kind: Role, name: r}
subjects: null
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: named-user}
roleRef: {kind: Role, name: r}
subjects: [{kind: User, name: jane, namespace: default}, {kind: Group, name: "system:serviceaccounts:default"}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: "system:x:y"}
rules: null
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: no-groups}
rules: [{resources: [pods], verbs: [get]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: mixed}
rules: [{apiGroups: [""], resources: [pods], nonResourceURLs: [], verbs: [get]}, {nonResourceURLs: [metrics], verbs: [get]}]
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: bare}
provisioner: kubernetes.io/no-provisioner
parameters: null
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: empty-modes}
provisioner: x
reclaimPolicy: ""
volumeBindingMode: null
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata: {name: no-value}
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata: {name: system-mine}
value: 2
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: zero}
spec: {minReplicas: 0, maxReplicas: 1, scaleTargetRef: {kind: Deployment, name: d}}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: empty-metrics}
spec: {maxReplicas: 1, metrics: [], behavior: {}, scaleTargetRef: {kind: Deployment, name: d, apiVersion: extensions/v1beta1}}
status: {currentReplicas: 1, desiredReplicas: 1, currentMetrics: null, conditions: null}
---
apiVersion: coordination.k8s.io/v1
kind: Lease
metadata: {name: bare}
---
apiVersion: coordination.k8s.io/v1
kind: Lease
metadata: {name: empty-holder}
spec: {holderIdentity: "", leaseDurationSeconds: 1, renewTime: null}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: exports.twin.example.com, annotations: {controller-gen.kubebuilder.io/version: v0.2.5}, creationTimestamp: null}
spec:
  group: twin.example.com
  names: {kind: Export, plural: exports}
  scope: Namespaced
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, properties: {a: {x-kubernetes-int-or-string: true}, b: {anyOf: [{type: integer}, {type: string}], x-kubernetes-int-or-string: true}, c: {type: string, nullable: true, format: date-time}}}}}]
status: {acceptedNames: {kind: "", plural: ""}, conditions: [], storedVersions: []}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: olds.twin.example.com}
spec: {group: twin.example.com, version: v1, names: {kind: Old, plural: olds}, scope: Namespaced, validation: {openAPIV3Schema: {type: object}}, versions: [{name: v1, served: true, storage: true}]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: empty}
webhooks: null
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: bare}
webhooks: [{name: a.example.com, admissionReviewVersions: [v1beta1], sideEffects: None, clientConfig: {service: {name: s, namespace: n}, caBundle: Cg==}}]
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1beta1.metrics.example.com}
spec: {group: metrics.example.com, version: v1beta1, groupPriorityMinimum: 100, versionPriority: 100, insecureSkipTLSVerify: true, caBundle: null, service: {name: metrics, namespace: kube-system}}
--- # Burstable: a request of zero does not default to the limit.
apiVersion: v1
kind: Pod
metadata: {name: zero-request}
spec: {containers: [{name: c, image: i, resources: {requests: {cpu: 0}, limits: {cpu: 1, memory: 1Gi}}}]}
