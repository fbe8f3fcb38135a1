# No value changes these probes and leases, whose timeouts of a few seconds are too short for emulated machines. The
# objects are listed in the order in which they appear. A patch that is a list is a JSON patch.
- target: daemonset/longhorn-manager
  patch:
    spec:
      template:
        spec:
          containers:
            - {name: longhorn-manager, readinessProbe: {timeoutSeconds: 30, periodSeconds: 15, failureThreshold: 20}}
- target: deployment/longhorn-global-manager
  patch:
    spec:
      template:
        spec:
          containers:
            - name: longhorn-global-manager
              livenessProbe: {timeoutSeconds: 30, periodSeconds: 60, failureThreshold: 20}
              readinessProbe: {timeoutSeconds: 30, periodSeconds: 15, failureThreshold: 20}
- target: daemonset --selector=longhorn.io/component=engine-image
  patch:
    - {op: replace, path: /spec/template/spec/containers/0/readinessProbe/timeoutSeconds, value: 60}
    - {op: replace, path: /spec/template/spec/containers/0/readinessProbe/periodSeconds, value: 30}
- target: deployment/csi-resizer
  patch: {spec: {replicas: 0}}
- target: deployment/csi-snapshotter
  patch: {spec: {replicas: 0}}
- target: deployment/csi-attacher
  patch:
    - op: add
      path: /spec/template/spec/containers/0/command
      value: [/csi-attacher, --leader-election-lease-duration=120s, --leader-election-renew-deadline=100s]
- target: deployment/csi-provisioner
  patch:
    - op: add
      path: /spec/template/spec/containers/0/command
      value: [/csi-provisioner, --leader-election-lease-duration=120s, --leader-election-renew-deadline=100s]
- target: daemonset/longhorn-csi-plugin
  patch:
    spec:
      template:
        spec:
          containers:
            - name: longhorn-csi-plugin
              startupProbe: {timeoutSeconds: 30, periodSeconds: 15, failureThreshold: 80}
              livenessProbe: {timeoutSeconds: 30, periodSeconds: 60, failureThreshold: 20}
            - {name: longhorn-liveness-probe, command: [/livenessprobe, --probe-timeout=25s]}
            - {name: node-driver-registrar, command: [/csi-node-driver-registrar, --timeout=60s]}
