apiVersion: v1
kind: Pod
metadata: {name: echo}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: main, image: "corten.local/test-web:v1", args: [echo], stdin: true, stdinOnce: true}]
---
apiVersion: v1
kind: Pod
metadata: {name: sized}
spec:
  containers:
  - name: main
    image: corten.local/test-web:v1
    args: [sleep]
    resources: {requests: {memory: 16Mi}, limits: {memory: 64Mi}}
---
apiVersion: v1
kind: Pod
metadata: {name: unready}
spec:
  containers:
  - name: main
    image: corten.local/test-web:v1
    args: [sleep]
    readinessProbe: {exec: {command: [/test-web, cat, /missing]}, timeoutSeconds: 10}
---
apiVersion: v1
kind: Pod
metadata: {name: image-volume}
spec:
  containers: [{name: main, image: "corten.local/test-web:v1", volumeMounts: [{name: image, mountPath: /image}]}]
  volumes: [{name: image, image: {reference: "corten.local/test-web:v1"}}]
---
apiVersion: v1
kind: Pod
metadata: {name: user-namespace}
spec:
  hostUsers: false
  containers: [{name: main, image: "corten.local/test-web:v1"}]
