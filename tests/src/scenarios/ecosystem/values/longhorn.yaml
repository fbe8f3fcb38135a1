# The images are imported, and those of the UI and of smartctl are missing.
image: {pullPolicy: IfNotPresent}
longhornUI: {replicas: 0}

# The rest allows for two emulated machines with one processor each.
persistence: {defaultClassReplicaCount: 2}
longhornGlobalManager: {replicas: 1}
csi: {attacherReplicaCount: 1, provisionerReplicaCount: 1, resizerReplicaCount: 1, snapshotterReplicaCount: 1}
defaultSettings:
  systemManagedPodsImagePullPolicy: if-not-present
  nodeDiskHealthMonitoring: false
  upgradeChecker: false
  allowCollectingLonghornUsageMetrics: false
  allowVolumeCreationWithDegradedAvailability: false
  engineReplicaTimeout: '{"v1":"30","v2":"30"}'
  replicaFileSyncHttpClientTimeout: 120
  instanceManagerPodLivenessProbeTimeout: 60
  engineImagePodLivenessProbePeriod: 60
  engineImagePodLivenessProbeTimeout: 60
  engineImagePodLivenessProbeFailureThreshold: 60
