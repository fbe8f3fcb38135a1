# The images are imported, and the timeouts allow for an emulated machine.
image: {pullPolicy: IfNotPresent}
operator: &probes
  livenessProbe: {timeoutSeconds: 30, failureThreshold: 30}
  readinessProbe: {timeoutSeconds: 30}
metricsServer: *probes
webhooks: *probes
env:
  - {name: KEDA_OPERATOR_LEADER_ELECTION_LEASE_DURATION, value: 60s}
  - {name: KEDA_OPERATOR_LEADER_ELECTION_RENEW_DEADLINE, value: 50s}
