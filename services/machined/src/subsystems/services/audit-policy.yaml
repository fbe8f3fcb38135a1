# The default audit policy: logs the metadata of writes, Secret reads and access to pods. Bodies may be secret and are
# omitted. So are other reads: monitoring tools would fill the log within hours, and an attacker could use them to
# rotate evidence away.
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
  - level: Metadata
    resources:
      - group: ""
        resources: [secrets, pods/exec, pods/attach, pods/portforward, pods/proxy, services/proxy, nodes/proxy]
  - level: None
    verbs: [get, list, watch]
  # Heartbeats and leader election of the system components.
  - level: None
    users:
      - system:kube-controller-manager
      - system:kube-scheduler
      - system:metal-controller-manager
      - system:machined
      - system:telemetry
    resources: [{group: coordination.k8s.io, resources: [leases]}]
  # Kubelets also delegate authentication and authorization of their clients.
  - level: None
    userGroups: [system:nodes]
    resources:
      - {group: coordination.k8s.io, resources: [leases]}
      - {group: authentication.k8s.io, resources: [tokenreviews]}
      - {group: authorization.k8s.io, resources: [subjectaccessreviews]}
  # Events are a log themselves.
  - level: None
    resources:
      - {group: "", resources: [events]}
      - {group: events.k8s.io, resources: [events]}
  - level: Metadata
