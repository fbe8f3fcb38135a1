# The timeouts allow for an emulated machine, which also has no time for metrics.
nodeplugin:
  httpMetrics: {enabled: false}
provisioner:
  replicaCount: 1
  # The worker is fenced later.
  nodeSelector: {node-role.kubernetes.io/control-plane: ""}
  # It serves only the recovery from a disaster, and has no setting for its lease.
  deployController: false
  httpMetrics: {enabled: false}
  provisioner: &timeouts
    extraArgs:
      - timeout=180s
      - leader-election=false
  attacher: *timeouts
  resizer: *timeouts
  snapshotter: *timeouts
