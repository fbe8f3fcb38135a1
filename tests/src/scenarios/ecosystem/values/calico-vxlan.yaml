# The timeouts allow for emulated machines, on which each probe takes seconds.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: calico-node, namespace: kube-system}
spec:
  template:
    spec:
      containers:
        - name: calico-node
          env:
            # By default, nodes on the same subnet would not use the tunnel.
            - {name: CALICO_IPV4POOL_VXLAN, value: Always}
            - {name: FELIX_HEALTHTIMEOUTOVERRIDES, value: "InternalDataplaneMainLoop=10m,CalculationGraph=10m"}
            - {name: FELIX_NETLINKTIMEOUTSECS, value: "60"}
            - {name: FELIX_USAGEREPORTINGENABLED, value: "false"}
            # Only a build without libbpf needs this.
            - {name: FELIX_DebugSkipCTLBCleanup, value: "true"}
          livenessProbe: {initialDelaySeconds: 600, periodSeconds: 120, timeoutSeconds: 60}
          readinessProbe: {periodSeconds: 30, timeoutSeconds: 60, failureThreshold: 10}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: calico-kube-controllers, namespace: kube-system}
spec:
  template:
    spec:
      containers:
        - name: calico-kube-controllers
          livenessProbe: {initialDelaySeconds: 600, periodSeconds: 120, timeoutSeconds: 60}
          readinessProbe: {periodSeconds: 20, timeoutSeconds: 60, failureThreshold: 10}
