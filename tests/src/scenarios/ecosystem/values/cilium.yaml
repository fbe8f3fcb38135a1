# The images are imported, and have neither Envoy nor Hubble.
image: &image {useDigest: false, pullPolicy: IfNotPresent}
envoy: {enabled: false}
l7Proxy: false
hubble: {enabled: false}

# The rest allows for emulated machines with one processor each. Health checking must stay on: unlike a pod, the health
# endpoint has no limit of 90 seconds for the first compilation of the program that pods use.
startupProbe: {periodSeconds: 10, failureThreshold: 360}
livenessProbe: {periodSeconds: 60, failureThreshold: 60}
readinessProbe: {periodSeconds: 15, failureThreshold: 40}
crdWaitTimeout: 30m
apiRateLimit: '{"endpoint-create": "auto-adjust:false,rate-limit:5/s,max-wait-duration:10m"}'
extraConfig:
  hive-start-timeout: 30m
  k8s-sync-timeout: 30m
  k8s-heartbeat-timeout: 0s
  status-collector-interval: 20s
  status-collector-warning-threshold: 5m
  status-collector-failure-threshold: 15m
  status-collector-probe-check-timeout: 30m
bpf: {ctTcpMax: 16384, ctAnyMax: 8192, natMax: 16384, neighMax: 16384, lbMapMax: 4096, policyMapMax: 1024}
operator:
  image: *image
  replicas: 1
  # The chart fixes the operator's probes, so it must not compete with the API server.
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms: [{matchExpressions: [{key: node-role.kubernetes.io/control-plane, operator: DoesNotExist}]}]
  resources: {requests: {cpu: 300m}}
  extraArgs: [--leader-election-lease-duration=75s, --leader-election-renew-deadline=60s]
