//! One row per gate. The alpha and beta gates are those of Kubernetes 1.35. The stable and deprecated ones are those
//! of 1.34, a few of which 1.35 has dropped. A comment marks each state that differs from upstream's default.

use State::{Internal, Off, On, Stage, Switchable};

use crate::Switch;

pub(crate) enum State {
    /// Corten always behaves as upstream does with the gate on.
    On,
    /// Corten lacks the feature, or a part of it.
    Off,
    /// A [`Switch`] selects the behaviour.
    Switchable,
    /// The gate selects between two implementations within upstream, which serve the same API. Both values hold.
    Internal,
    /// The gate stands for all gates of a stage.
    Stage,
}

/// Lets the API server compress large responses.
pub const API_RESPONSE_COMPRESSION: Switch = Switch { name: "APIResponseCompression", default: true };
/// Lets the API server serve and apply MutatingAdmissionPolicies.
pub const MUTATING_ADMISSION_POLICY: Switch = Switch { name: "MutatingAdmissionPolicy", default: false };
/// Makes the kubelet restart containers after 1 to 60 seconds instead of 10 to 300.
pub const REDUCE_DEFAULT_CRASH_LOOP_BACK_OFF_DECAY: Switch =
    Switch { name: "ReduceDefaultCrashLoopBackOffDecay", default: false };
/// Lets the API server serve StorageVersionMigrations, and the controller manager carry them out.
pub const STORAGE_VERSION_MIGRATOR: Switch = Switch { name: "StorageVersionMigrator", default: false };
/// Has the status of a CustomResourceDefinition name the generation that it describes.
pub const CRD_OBSERVED_GENERATION_TRACKING: Switch = Switch { name: "CRDObservedGenerationTracking", default: false };
/// Lets a watch ask the API server for initial events.
pub const WATCH_LIST: Switch = Switch { name: "WatchList", default: true };

pub(crate) const GATES: &[(&str, State)] = &[
    (API_RESPONSE_COMPRESSION.name, Switchable),
    ("APIServerIdentity", On),
    ("APIServerTracing", Off), // on upstream
    ("APIServingWithRoutine", Internal),
    ("AggregatedDiscoveryRemoveBetaType", On),
    ("AllAlpha", Stage),
    ("AllBeta", Stage),
    ("AllowDNSOnlyNodeCSR", Off),
    ("AllowInsecureKubeletCertificateSigningRequests", Off),
    ("AllowOverwriteTerminationGracePeriodSeconds", Off),
    ("AllowParsingUserUIDFromCertAuth", On),
    ("AllowServiceLBStatusOnNonLB", Off),
    ("AllowUnsafeMalformedObjectDeletion", Off),
    ("AnonymousAuthConfigurableEndpoints", On),
    ("AnyVolumeDataSource", On),
    ("AuthorizeNodeWithSelectors", On),
    ("AuthorizePodWebsocketUpgradeCreatePermission", On),
    ("AuthorizeWithSelectors", On),
    ("BtreeWatchCache", Internal),
    ("CBORServingAndStorage", Off),
    ("CPUManagerPolicyAlphaOptions", On), // off upstream
    ("CPUManagerPolicyBetaOptions", On),
    ("CPUManagerPolicyOptions", On),
    (CRD_OBSERVED_GENERATION_TRACKING.name, Switchable),
    ("CRDValidationRatcheting", Off), // on upstream
    ("CSIMigrationPortworx", Off),    // on upstream
    ("CSIServiceAccountTokenSecrets", On),
    ("CSIVolumeHealth", Off),
    ("ClearingNominatedNodeNameAfterBinding", On),
    ("ClientsAllowCBOR", Off),
    ("ClientsPreferCBOR", Off),
    ("CloudControllerManagerWatchBasedRoutesReconciliation", Off),
    ("CloudControllerManagerWebhook", Off),
    ("ClusterTrustBundle", Off),
    ("ClusterTrustBundleProjection", Off),
    ("ComponentFlagz", Off),
    ("ComponentSLIs", On),
    ("ComponentStatusz", Off),
    ("ConcurrentWatchObjectDecode", Internal),
    ("ConsistentListFromCache", Internal),
    ("ConstrainedImpersonation", Off),
    ("ContainerCheckpoint", On),
    ("ContainerRestartRules", On),
    ("ContainerStopSignals", On), // off upstream
    ("ContextualLogging", Internal),
    ("CoordinatedLeaderElection", Off),
    ("CronJobsScheduledAnnotation", On),
    ("CrossNamespaceVolumeDataSource", Off),
    ("CustomCPUCFSQuotaPeriod", Off),
    ("CustomResourceFieldSelectors", On),
    ("DRAAdminAccess", On),
    ("DRAConsumableCapacity", Off),
    ("DRADeviceBindingConditions", Off),
    ("DRADeviceTaintRules", Off),
    ("DRADeviceTaints", On), // off upstream
    ("DRAExtendedResource", Off),
    ("DRAPartitionableDevices", On), // off upstream
    ("DRAPrioritizedList", On),
    ("DRAResourceClaimDeviceStatus", On),
    ("DRASchedulerFilterTimeout", On),
    ("DeclarativeValidation", Internal),
    ("DeclarativeValidationTakeover", Internal),
    ("DeploymentReplicaSetTerminatingReplicas", On),
    ("DetectCacheInconsistency", Internal),
    ("DisableAllocatorDualWrite", Internal),
    ("DisableCPUQuotaWithExclusiveCPUs", On),
    ("DisableNodeKubeProxyVersion", On),
    ("DynamicResourceAllocation", On),
    ("EnvFiles", On),
    ("EventedPLEG", On), // off upstream
    ("ExecProbeTimeout", On),
    ("ExternalServiceAccountTokenSigner", Off), // on upstream
    ("GangScheduling", Off),
    ("GenericWorkload", Off),
    ("GitRepoVolumeDriver", Off),
    ("GracefulNodeShutdown", On),
    ("GracefulNodeShutdownBasedOnPodPriority", On),
    ("HPAConfigurableTolerance", On),
    ("HPAScaleToZero", Off),
    ("HonorPVReclaimPolicy", On),
    ("HostnameOverride", On),
    ("ImageMaximumGCAge", On),
    ("ImageVolume", On),
    ("InOrderInformers", Internal),
    ("InOrderInformersBatchProcess", Internal),
    ("InPlacePodLevelResourcesVerticalScaling", Off),
    ("InPlacePodVerticalScaling", On),
    ("InPlacePodVerticalScalingAllocatedStatus", Off),
    ("InPlacePodVerticalScalingExclusiveCPUs", Off),
    ("InPlacePodVerticalScalingExclusiveMemory", Off),
    ("InTreePluginPortworxUnregister", Off),
    ("InformerResourceVersion", Internal),
    ("JobBackoffLimitPerIndex", On),
    ("JobManagedBy", On),
    ("JobPodReplacementPolicy", On),
    ("JobSuccessPolicy", On),
    ("KMSv1", Off),
    ("KubeletCgroupDriverFromCRI", Off), // on upstream
    ("KubeletCrashLoopBackOffMax", On),
    ("KubeletEnsureSecretPulledImages", On),
    ("KubeletFineGrainedAuthz", On),
    ("KubeletInUserNamespace", Off),
    ("KubeletPSI", Off), // on upstream
    ("KubeletPodResourcesDynamicResources", On),
    ("KubeletPodResourcesGet", On),
    ("KubeletPodResourcesListUseActivePods", On),
    ("KubeletRegistrationGetOnExistsOnly", Off),
    ("KubeletSeparateDiskGC", Off),                            // on upstream
    ("KubeletServiceAccountTokenForCredentialProviders", Off), // on upstream
    ("KubeletTracing", Off),                                   // on upstream
    ("ListFromCacheSnapshot", Internal),
    ("LoadBalancerIPMode", On),
    ("LocalStorageCapacityIsolationFSQuotaMonitoring", Off),
    ("LogarithmicScaleDown", On),
    ("LoggingAlphaOptions", Off),
    ("LoggingBetaOptions", Off), // on upstream
    ("MatchLabelKeysInPodAffinity", On),
    ("MatchLabelKeysInPodTopologySpread", On),
    ("MatchLabelKeysInPodTopologySpreadSelectorMerge", On),
    ("MaxUnavailableStatefulSet", On),
    ("MemoryManager", On),
    ("MemoryQoS", Off),
    ("MultiCIDRServiceAllocator", On),
    ("MutableCSINodeAllocatableCount", On),
    ("MutablePVNodeAffinity", Off),
    ("MutablePodResourcesForSuspendedJobs", Off),
    ("MutableSchedulingDirectivesForSuspendedJobs", Off),
    (MUTATING_ADMISSION_POLICY.name, Switchable),
    ("NFTablesProxyMode", On),
    ("NodeDeclaredFeatures", Off),
    ("NodeInclusionPolicyInPodTopologySpread", On),
    ("NodeLogQuery", On), // off upstream
    ("NodeSwap", On),
    ("NominatedNodeNameForExpectation", Off), // on upstream
    ("OpenAPIEnums", Off),                    // on upstream
    ("OpportunisticBatching", Internal),
    ("OrderedNamespaceDeletion", On),
    ("PodAndContainerStatsFromCRI", Internal),
    ("PodCertificateRequest", Off),
    ("PodDeletionCost", On),
    ("PodIndexLabel", On),
    ("PodLevelResources", On),
    ("PodLifecycleSleepAction", On),
    ("PodLifecycleSleepActionAllowZero", On),
    ("PodLogsQuerySplitStreams", On), // off upstream
    ("PodObservedGenerationTracking", On),
    ("PodReadyToStartContainersCondition", On),
    ("PodSchedulingReadiness", On),
    ("PodTopologyLabelsAdmission", On),
    ("PortForwardWebsockets", On),
    ("PreferSameTrafficDistribution", On),
    ("PreventStaticPodAPIReferences", Off), // on upstream
    ("ProbeHostPodSecurityStandards", On),
    ("ProcMountType", On),
    ("QOSReserved", Off),
    ("RecoverVolumeExpansionFailure", On),
    ("RecursiveReadOnlyMounts", On),
    (REDUCE_DEFAULT_CRASH_LOOP_BACK_OFF_DECAY.name, Switchable),
    ("RelaxedDNSSearchValidation", On),
    ("RelaxedEnvironmentVariableValidation", On),
    ("RelaxedServiceNameValidation", Off),
    ("ReloadKubeletServerCertificateFile", Off), // on upstream
    ("RemoteRequestHeaderUID", On),
    ("ResilientWatchCacheInitialization", Internal),
    ("ResourceHealthStatus", On), // off upstream
    ("RestartAllContainersOnContainerExits", Off),
    ("RetryGenerateName", On),
    ("RotateKubeletServerCertificate", On),
    ("RuntimeClassInImageCriApi", Off),
    ("SELinuxChangePolicy", Off), // on upstream
    ("SELinuxMount", Off),
    ("SELinuxMountReadWriteOncePod", Off), // on upstream
    ("SchedulerAsyncAPICalls", Internal),
    ("SchedulerAsyncPreemption", Internal),
    ("SchedulerPopFromBackoffQ", Internal),
    ("SchedulerQueueingHints", Internal),
    ("SeparateCacheWatchRPC", Internal),
    ("SeparateTaintEvictionController", On),
    ("ServiceAccountNodeAudienceRestriction", On),
    ("ServiceAccountTokenJTI", On),
    ("ServiceAccountTokenNodeBinding", On),
    ("ServiceAccountTokenNodeBindingValidation", On),
    ("ServiceAccountTokenPodNodeInfo", On),
    ("ServiceTrafficDistribution", On),
    ("SidecarContainers", On),
    ("SizeBasedListCostEstimate", Internal),
    ("SizeMemoryBackedVolumes", On),
    ("StatefulSetAutoDeletePVC", On),
    ("StatefulSetSemanticRevisionComparison", Internal),
    ("StorageCapacityScoring", Off),
    ("StorageNamespaceIndex", Internal),
    ("StorageVersionAPI", Off),
    ("StorageVersionHash", On),
    (STORAGE_VERSION_MIGRATOR.name, Switchable),
    ("StreamingCollectionEncodingToJSON", Internal),
    ("StreamingCollectionEncodingToProtobuf", Internal),
    ("StrictCostEnforcementForVAP", Off),      // on upstream
    ("StrictCostEnforcementForWebhooks", Off), // on upstream
    ("StrictIPCIDRValidation", Off),
    ("StructuredAuthenticationConfiguration", On),
    ("StructuredAuthenticationConfigurationEgressSelector", Off), // on upstream
    ("StructuredAuthenticationConfigurationJWKSMetrics", Off),    // on upstream
    ("StructuredAuthorizationConfiguration", Off),                // on upstream
    ("SupplementalGroupsPolicy", On),
    ("SystemdWatchdog", Off), // on upstream
    ("TaintTolerationComparisonOperators", Off),
    ("TokenRequestServiceAccountUIDValidation", On),
    ("TopologyAwareHints", On),
    ("TopologyManagerPolicyAlphaOptions", Off),
    ("TopologyManagerPolicyBetaOptions", On),
    ("TopologyManagerPolicyOptions", On),
    ("TranslateStreamCloseWebsocketRequests", On),
    ("UnauthenticatedHTTP2DOSMitigation", Off), // on upstream
    ("UnknownVersionInteroperabilityProxy", Off),
    ("UserNamespacesHostNetworkSupport", Off),
    ("UserNamespacesPodSecurityStandards", Off),
    ("UserNamespacesSupport", On),
    ("VolumeAttributesClass", On),
    ("VolumeLimitScaling", Off),
    ("WatchCacheInitializationPostStartHook", Internal),
    ("WatchFromStorageWithoutResourceVersion", Internal),
    (WATCH_LIST.name, Switchable),
    ("WatchListClient", Internal),
    ("WinDSR", Off),     // on upstream
    ("WinOverlay", Off), // on upstream
    ("WindowsCPUAndMemoryAffinity", Off),
    ("WindowsGracefulNodeShutdown", Off), // on upstream
    ("WindowsHostNetwork", Off),
];
