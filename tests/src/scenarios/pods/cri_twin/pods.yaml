apiVersion: v1
kind: ConfigMap
metadata: {name: words}
data: {colour: blue, "1st.odd-key": "$(colour)", empty: ""}
binaryData: {bytes: AAE=}
---
apiVersion: v1
kind: Secret
metadata: {name: registry}
type: kubernetes.io/dockerconfigjson
stringData:
  .dockerconfigjson: |
    {"Auths": {
      "localhost:1": {"username": "plain", "password": "a", "email": "user@example.com"},
      "http://localhost:1/v1/": {"Username": "capitals", "Password": "b"},
      "https://user@localhost:1/v2/team": {"username": "overridden", "auth": "dW5wYWRkZWQ6Yw"},
      "local*:1/te": {"auth": "d3JhcHBl\nZDpkOmU="},
      "localhost": {"username": "other-port"},
      "localhost:1/te/": {"username": "other-path"},
      "*.localhost:1": {"username": "other-host"}
    }}
---
apiVersion: v1
kind: Service
metadata: {name: linked-service}
spec: {clusterIP: 10.96.0.77, ports: [{name: web-ui, port: 80}, {name: dns, port: 53, protocol: UDP}]}
---
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata: {name: heavy}
handler: runc
overhead: {podFixed: {cpu: 20m, memory: 16Mi}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: shared, annotations: {pv.beta.kubernetes.io/gid: "77"}}
spec:
  capacity: {storage: 1Mi}
  accessModes: [ReadWriteOnce]
  hostPath: {path: /var/shared, type: DirectoryOrCreate}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: shared}
spec: {volumeName: shared, storageClassName: "", accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: plain}
spec:
  terminationGracePeriodSeconds: 10
  containers: [{name: c, image: "corten.local/test-web:v1"}]
---
apiVersion: v1
kind: Pod
metadata: {name: private, annotations: {note: text}}
spec:
  imagePullSecrets: [{name: registry}]
  containers: [{name: c, image: "localhost:1/team/web"}]
---
apiVersion: v1
kind: Pod
metadata: {name: rich, labels: {app: rich}, annotations: {note: text}}
spec:
  terminationGracePeriodSeconds: 300
  hostname: own
  subdomain: group
  setHostnameAsFQDN: true
  hostAliases: [{ip: 192.0.2.1, hostnames: [alias]}]
  dnsConfig: {nameservers: [192.0.2.53], searches: [example.com], options: [{name: ndots, value: "2"}]}
  volumes:
  - {name: scratch, emptyDir: {}}
  - {name: memory, emptyDir: {medium: Memory}}
  - {name: words, configMap: {name: words}}
  - {name: secret, secret: {secretName: registry}}
  - {name: facts, downwardAPI: {items: [{path: name, fieldRef: {fieldPath: metadata.name}}]}}
  - {name: host, hostPath: {path: /var/log}}
  initContainers:
  - name: side
    image: "corten.local/test-web:v1"
    args: [sleep]
    restartPolicy: Always
    ports: [{containerPort: 9000, hostPort: 9000}]
  containers:
  - name: c
    image: "corten.local/test-web:v1"
    command: [/test-web]
    args: [serve, --text, "$(colour) $$(colour) $(missing) $(KUBERNETES_SERVICE_PORT) $ $( $()"]
    workingDir: /scratch
    terminationMessagePath: /scratch/message
    terminationMessagePolicy: FallbackToLogsOnError
    ports:
    - {name: web, containerPort: 8080, hostPort: 8080}
    - {containerPort: 53, hostPort: 5353, hostIP: 127.0.0.1, protocol: UDP}
    - {containerPort: 81}
    envFrom: [{configMapRef: {name: words}}, {prefix: P_, configMapRef: {name: words}}]
    env:
    - {name: CODE, value: "0"}
    - {name: NESTED, value: "$(CODE) $(colour) $(NAME)"}
    - {name: EMPTY}
    - {name: NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
    - {name: NOTE, valueFrom: {fieldRef: {fieldPath: "metadata.annotations['note']"}}}
    - {name: IPS, valueFrom: {fieldRef: {fieldPath: status.podIPs}}}
    - {name: HOST, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
    - {name: REQUEST, valueFrom: {resourceFieldRef: {resource: requests.cpu}}}
    - {name: ABSENT, valueFrom: {configMapKeyRef: {name: words, key: absent, optional: true}}}
    - {name: LINKED_SERVICE_PORT, value: overridden}
    volumeMounts:
    - {name: scratch, mountPath: /scratch}
    - {name: scratch, mountPath: /own, subPathExpr: $(NAME)/logs}
    - {name: memory, mountPath: relative}
    - {name: words, mountPath: /colour, subPath: colour}
    - {name: secret, mountPath: /secret}
    - {name: facts, mountPath: /facts}
    - {name: host, mountPath: /host, readOnly: true, recursiveReadOnly: IfPossible}
    - {name: host, mountPath: /follows, mountPropagation: HostToContainer}
    readinessProbe:
      exec: {command: [/test-web, write, /scratch/probe, "$(CODE) $(NESTED) <$(NAME)> $(colour) $$(CODE)"]}
      periodSeconds: 1
      timeoutSeconds: 20
  - name: hooks
    image: "corten.local/test-web:v1"
    args: [sleep]
    env: [{name: CODE, value: "0"}]
    lifecycle:
      postStart: {exec: {command: [/test-web, write, /dev/null, $(CODE)]}}
      preStop: {exec: {command: [/test-web, exit, "0"]}}
---
apiVersion: v1
kind: Pod
metadata: {name: confined}
spec:
  enableServiceLinks: false
  automountServiceAccountToken: false
  shareProcessNamespace: true
  dnsPolicy: None
  dnsConfig: {nameservers: [192.0.2.53]}
  securityContext:
    runAsUser: 1000
    runAsGroup: 2000
    runAsNonRoot: true
    fsGroup: 3000
    supplementalGroups: [4000]
    seccompProfile: {type: RuntimeDefault}
    seLinuxOptions: {level: "s0:c1,c2"}
    sysctls: [{name: net/ipv4/tcp_syncookies, value: "1"}]
  volumes: [{name: shared, persistentVolumeClaim: {claimName: shared, readOnly: true}}]
  containers:
  - name: inherits
    image: "corten.local/test-web:v1"
    volumeMounts: [{name: shared, mountPath: /shared}]
  - name: overrides
    image: "corten.local/test-web:v1"
    args: [sleep]
    securityContext:
      runAsUser: 1001
      runAsGroup: 0
      readOnlyRootFilesystem: true
      allowPrivilegeEscalation: false
      capabilities: {drop: [ALL], add: [NET_BIND_SERVICE]}
      seccompProfile: {type: Unconfined}
      appArmorProfile: {type: Unconfined}
---
apiVersion: v1
kind: Pod
metadata: {name: host}
spec:
  hostNetwork: true
  hostPID: true
  hostIPC: true
  dnsPolicy: ClusterFirstWithHostNet
  priorityClassName: system-node-critical
  volumes: [{name: logs, hostPath: {path: /var/log}}, {name: hosts, hostPath: {path: /etc/hosts}}]
  containers:
  - name: privileged
    image: "corten.local/test-web:v1"
    args: [sleep]
    ports: [{containerPort: 9100}]
    securityContext: {privileged: true}
    volumeMounts: [{name: logs, mountPath: /logs, mountPropagation: Bidirectional}, {name: hosts, mountPath: /etc/hosts}]
---
apiVersion: v1
kind: Pod
metadata: {name: sized}
spec:
  terminationGracePeriodSeconds: 10
  runtimeClassName: heavy
  initContainers:
  - {name: first, image: "corten.local/test-web:v1", args: [exit, "0"], resources: {requests: {cpu: 300m}}}
  containers:
  - name: live
    image: "corten.local/test-web:v1"
    resources: {requests: {cpu: 1m, memory: 200M}, limits: {cpu: 1, memory: 300M}}
  - name: restarted
    image: "corten.local/test-web:v1"
    args: [sleep]
    env: [{name: LIMIT, valueFrom: {resourceFieldRef: {resource: limits.memory, divisor: 1M}}}]
    resources: {requests: {memory: 32Mi}, limits: {memory: 64Mi}}
    resizePolicy: [{resourceName: memory, restartPolicy: RestartContainer}]
---
apiVersion: v1
kind: Pod
metadata: {name: guaranteed, annotations: {kubernetes.io/config.source: file}}
spec:
  dnsPolicy: Default
  containers: [{name: c, image: "corten.local/test-web:v1", resources: {limits: {cpu: 300m, memory: 64Mi}}}]
---
apiVersion: v1
kind: Pod
metadata: {name: pod-level-requests}
spec:
  resources: {requests: {cpu: 10m, memory: 32Mi}}
  containers:
  - name: c
    image: "corten.local/test-web:v1"
    resources: {requests: {cpu: 10m, memory: 32Mi}, limits: {cpu: 1, memory: 64Mi}}
---
apiVersion: v1
kind: Pod
metadata: {name: pod-level-empty}
spec:
  resources: {}
  containers: [{name: c, image: "corten.local/test-web:v1", resources: {requests: {cpu: 10m}}}]
---
apiVersion: v1
kind: Pod
metadata: {name: interactive}
spec:
  restartPolicy: Never
  resources: {requests: {cpu: 100m, memory: 200Mi}, limits: {cpu: 1, memory: 256Mi}}
  containers:
  - {name: once, image: "corten.local/test-web:v1", args: [echo], stdin: true, stdinOnce: true}
  - {name: terminal, image: "corten.local/test-web:v1", stdin: true, tty: true}
