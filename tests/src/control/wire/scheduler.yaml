apiVersion: kubescheduler.config.k8s.io/v1
kind: KubeSchedulerConfiguration
clientConnection: {kubeconfig: "{folder}/kube-scheduler.conf"}
extenders:
- urlPrefix: $hook/extender/
  enableHTTPS: true
  tlsConfig: {caData: $ca}
  filterVerb: filter
  prioritizeVerb: prioritize
  bindVerb: bind
  weight: 100
  nodeCacheCapable: true
  httpTimeout: 30s
