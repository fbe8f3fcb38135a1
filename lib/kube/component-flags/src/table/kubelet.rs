//! Flags of the kubelet, and the fields of KubeletConfiguration (`kubelet.config.k8s.io/v1beta1`).
//!
//! Each group starts with how Corten treats the group's settings, and a reason or advice for the user:
//!
//! - `Works`: The component acts on the setting.
//! - `Managed`: Corten sets the value itself, so the machine configuration must not.
//! - `NoMeaning`: The setting is ignored silently, because Corten lacks the mechanism that it tunes.
//! - `NotFollowed`: The setting is ignored with a warning.
//! - `Refused`: The setting is an error.
//!
//! `unless` lists the values that match what Corten does anyway, and so cause neither a warning nor an error.
//! `sets` names the configuration field that a flag overrides. `REMOVED` refuses flags that upstream has removed.

use super::common::{REMOVED, TLS_VERSIONS};
use crate::kind::Kind::{
    Any, Bool, Duration, Float, Int, Ints, Ip, List, ListOf, Map, OneOf, ReservedMemory, Text, Thresholds,
};
use crate::setting::Support::{Managed, NoMeaning, NotFollowed, Refused, Works};
use crate::setting::{Group, field, flag};

pub(crate) const SETTINGS: &[Group] = &[
    (
        Works,
        &[
            flag("bootstrap-kubeconfig", Text),
            flag("cert-dir", Text),
            flag("config", Text),
            flag("hostname-override", Text),
            flag("kubeconfig", Text),
            flag("node-ip", Text),
            flag("node-labels", List),
            flag("register-with-taints", List),
            flag("root-dir", Text),
            flag("address", Ip).sets("address"),
            flag("allowed-unsafe-sysctls", List).sets("allowedUnsafeSysctls"),
            flag("authentication-token-webhook-cache-ttl", Duration).sets("authentication.webhook.cacheTTL"),
            flag("authorization-webhook-cache-authorized-ttl", Duration)
                .sets("authorization.webhook.cacheAuthorizedTTL"),
            flag("authorization-webhook-cache-unauthorized-ttl", Duration)
                .sets("authorization.webhook.cacheUnauthorizedTTL"),
            flag("cluster-dns", List).sets("clusterDNS"),
            flag("cluster-domain", Text).sets("clusterDomain"),
            flag("container-log-max-files", Int).sets("containerLogMaxFiles"),
            flag("container-log-max-size", Text).sets("containerLogMaxSize"),
            flag("cpu-cfs-quota", Bool).sets("cpuCFSQuota"),
            flag("cpu-cfs-quota-period", Duration).sets("cpuCFSQuotaPeriod"),
            flag("cpu-manager-policy", OneOf(&["none", "static"])).sets("cpuManagerPolicy"),
            flag("cpu-manager-policy-options", Map).sets("cpuManagerPolicyOptions"),
            flag("enable-debugging-handlers", Bool).sets("enableDebuggingHandlers"),
            flag("enforce-node-allocatable", ListOf(&["pods", "none"])).sets("enforceNodeAllocatable"),
            flag("eviction-hard", Thresholds).sets("evictionHard"),
            flag("eviction-soft", Thresholds).sets("evictionSoft"),
            flag("eviction-max-pod-grace-period", Int).sets("evictionMaxPodGracePeriod"),
            flag("eviction-minimum-reclaim", Map).sets("evictionMinimumReclaim"),
            flag("eviction-pressure-transition-period", Duration).sets("evictionPressureTransitionPeriod"),
            flag("eviction-soft-grace-period", Map).sets("evictionSoftGracePeriod"),
            flag("fail-cgroupv1", Bool).sets("failCgroupV1"),
            flag("fail-swap-on", Bool).sets("failSwapOn"),
            flag("healthz-bind-address", Ip).sets("healthzBindAddress"),
            flag("healthz-port", Int).sets("healthzPort"),
            flag("image-gc-high-threshold", Int).sets("imageGCHighThresholdPercent"),
            flag("image-gc-low-threshold", Int).sets("imageGCLowThresholdPercent"),
            flag("kube-reserved", Map).sets("kubeReserved"),
            flag("max-pods", Int).sets("maxPods"),
            flag("memory-manager-policy", OneOf(&["None", "Static"])).sets("memoryManagerPolicy"),
            flag("minimum-image-ttl-duration", Duration).sets("imageMinimumGCAge"),
            flag("node-status-max-images", Int).sets("nodeStatusMaxImages"),
            flag("node-status-update-frequency", Duration).sets("nodeStatusUpdateFrequency"),
            flag("pod-manifest-path", Text).sets("staticPodPath"),
            flag("pod-max-pids", Int).sets("podPidsLimit"),
            flag("pods-per-core", Int).sets("podsPerCore"),
            flag("port", Int).sets("port"),
            flag("provider-id", Text).sets("providerID"),
            flag("register-node", Bool).sets("registerNode"),
            flag("reserved-cpus", Text).sets("reservedSystemCPUs"),
            flag("reserved-memory", ReservedMemory).sets("reservedMemory"),
            flag("rotate-certificates", Bool).sets("rotateCertificates"),
            flag("rotate-server-certificates", Bool).sets("serverTLSBootstrap"),
            flag("seccomp-default", Bool).sets("seccompDefault"),
            flag("serialize-image-pulls", Bool).sets("serializeImagePulls"),
            flag("system-reserved", Map).sets("systemReserved"),
            flag("tls-cipher-suites", List).sets("tlsCipherSuites"),
            flag("tls-curve-preferences", Ints).sets("tlsCurvePreferences"),
            flag("tls-min-version", OneOf(TLS_VERSIONS)).sets("tlsMinVersion"),
            flag("topology-manager-policy", Text).sets("topologyManagerPolicy"),
            flag("topology-manager-policy-options", Map).sets("topologyManagerPolicyOptions"),
            flag("topology-manager-scope", Text).sets("topologyManagerScope"),
            field("containerLogMonitorInterval", Duration),
            field("crashLoopBackOff.maxContainerRestartPeriod", Duration),
            field("enableSystemLogHandler", Bool),
            field("enableSystemLogQuery", Bool),
            field("featureGates", Any),
            field("imageMaximumGCAge", Duration),
            field("imagePullCredentialsVerificationPolicy", Text),
            field("maxParallelImagePulls", Int),
            field("memoryReservationPolicy", OneOf(&["None", "TieredReservation"])),
            field("memorySwap.swapBehavior", OneOf(&["NoSwap", "LimitedSwap"])),
            field("memoryThrottlingFactor", Float),
            field("mergeDefaultEvictionSettings", Bool),
            field("nodeLeaseDurationSeconds", Int),
            field("nodeStatusReportFrequency", Duration),
            field("preloadedImagesVerificationAllowlist", List),
            field("registerWithTaints", Any),
            field("shutdownGracePeriod", Duration),
            field("shutdownGracePeriodByPodPriority", Any),
            field("shutdownGracePeriodCriticalPods", Duration),
            field("singleProcessOOMKill", Bool),
        ],
    ),
    (
        Managed("leave it out"),
        &[
            field("apiVersion", Text).unless(&["kubelet.config.k8s.io/v1beta1"]),
            field("kind", Text).unless(&["KubeletConfiguration"]),
        ],
    ),
    (
        Managed("grant access to the kubelet with RBAC"),
        &[
            flag("anonymous-auth", Bool).sets("authentication.anonymous.enabled").unless(&["false"]),
            flag("authentication-token-webhook", Bool).sets("authentication.webhook.enabled").unless(&["true"]),
            flag("authorization-mode", Text).sets("authorization.mode").unless(&["Webhook"]),
        ],
    ),
    (
        Managed("the machine gets its certificates from cluster.ca"),
        &[
            flag("client-ca-file", Text)
                .sets("authentication.x509.clientCAFile")
                .unless(&["/etc/kubernetes/pki/ca.crt"]),
            flag("tls-cert-file", Text).sets("tlsCertFile"),
            flag("tls-private-key-file", Text).sets("tlsPrivateKeyFile"),
        ],
    ),
    (
        Managed("pods run in the machine's own containerd and cgroups"),
        &[
            flag("cgroups-per-qos", Bool).sets("cgroupsPerQOS").unless(&["true"]),
            flag("container-runtime-endpoint", Text).sets("containerRuntimeEndpoint").unless(&[
                "",
                "unix:///run/containerd/containerd.sock",
                "unix:///var/run/containerd/containerd.sock",
            ]),
        ],
    ),
    (
        Managed("set machine.network.nameservers and searchDomains"),
        &[flag("resolv-conf", Text).sets("resolvConf").unless(&["/etc/resolv.conf", "/run/resolv.conf"])],
    ),
    (
        NoMeaning("it belongs to cAdvisor, which this kubelet does not contain"),
        &[flag("housekeeping-interval", Duration)],
    ),
    (
        REMOVED,
        &[
            flag("application-metrics-count-limit", Int),
            flag("boot-id-file", Text),
            flag("container-hints", Text),
            flag("containerd", Text),
            flag("containerd-namespace", Text),
            flag("enable-load-reader", Bool),
            flag("event-storage-age-limit", Text),
            flag("event-storage-event-limit", Text),
            flag("global-housekeeping-interval", Duration),
            flag("log-cadvisor-usage", Bool),
            flag("machine-id-file", Text),
            flag("storage-driver-buffer-duration", Duration),
            flag("storage-driver-db", Text),
            flag("storage-driver-host", Text),
            flag("storage-driver-password", Text),
            flag("storage-driver-secure", Bool),
            flag("storage-driver-table", Text),
            flag("storage-driver-user", Text),
        ],
    ),
    (
        NoMeaning("the kubelet acts on events and requests instead of polling"),
        &[
            flag("cpu-manager-reconcile-period", Duration).sets("cpuManagerReconcilePeriod"),
            flag("file-check-frequency", Duration).sets("fileCheckFrequency"),
            flag("http-check-frequency", Duration).sets("httpCheckFrequency"),
            flag("sync-frequency", Duration).sets("syncFrequency"),
            flag("volume-stats-agg-period", Duration).sets("volumeStatsAggPeriod"),
            field("configMapAndSecretChangeDetectionStrategy", Any),
        ],
    ),
    (
        NoMeaning("it tunes the internals of upstream's kubelet"),
        &[
            flag("kernel-memcg-notification", Bool).sets("kernelMemcgNotification"),
            flag("kube-api-content-type", Text).sets("contentType"),
            field("containerLogMaxWorkers", Any),
            field("showHiddenMetricsForVersion", Any),
        ],
    ),
    (
        NoMeaning("clients do not limit their own rate; the API server's priority and fairness does"),
        &[
            flag("event-burst", Int).sets("eventBurst"),
            flag("event-qps", Int).sets("eventRecordQPS"),
            flag("kube-api-burst", Int).sets("kubeAPIBurst"),
            flag("kube-api-qps", Int).sets("kubeAPIQPS"),
        ],
    ),
    (
        NoMeaning("there is no Go profiler"),
        &[
            flag("contention-profiling", Bool).sets("enableContentionProfiling"),
            field("enableDebugFlagsHandler", Any),
            field("enableProfilingHandler", Any),
        ],
    ),
    (
        NoMeaning("the kubelet leaves the network to the CNI plugin"),
        &[
            flag("hairpin-mode", Text).sets("hairpinMode"),
            flag("make-iptables-util-chains", Bool).sets("makeIPTablesUtilChains"),
            flag("pod-cidr", Text).sets("podCIDR"),
            field("iptablesDropBit", Any),
            field("iptablesMasqueradeBit", Any),
        ],
    ),
    (
        NoMeaning("init starts one kubelet, and sets the cgroups and limits of all services"),
        &[
            flag("exit-on-lock-contention", Bool),
            flag("kubelet-cgroups", Text).sets("kubeletCgroups"),
            flag("lock-file", Text),
            flag("max-open-files", Int).sets("maxOpenFiles"),
            flag("oom-score-adj", Int).sets("oomScoreAdj"),
            flag("runtime-cgroups", Text),
            flag("system-cgroups", Text).sets("systemCgroups"),
        ],
    ),
    (
        NoMeaning("init sets the kernel's tunables, and the kubelet never changes them"),
        &[flag("protect-kernel-defaults", Bool).sets("protectKernelDefaults")],
    ),
    (
        NoMeaning("upstream has left it to the container runtime"),
        &[
            flag("pod-infra-container-image", Text),
            flag("streaming-connection-idle-timeout", Duration).sets("streamingConnectionIdleTimeout"),
        ],
    ),
    (
        NoMeaning("there are no FlexVolume drivers and no mount helpers"),
        &[flag("experimental-mounter-path", Text), flag("volume-plugin-dir", Text).sets("volumePluginDir")],
    ),
    (
        NoMeaning("it tunes a feature whose own setting is refused"),
        &[
            flag("image-credential-provider-bin-dir", Text),
            flag("kube-reserved-cgroup", Text).sets("kubeReservedCgroup"),
            flag("manifest-url-header", Text).sets("staticPodURLHeader"),
            flag("system-reserved-cgroup", Text).sets("systemReservedCgroup"),
        ],
    ),
    (
        NotFollowed("there is no systemd; pods are in /kubepods of cgroupfs"),
        &[
            flag("cgroup-driver", Text).sets("cgroupDriver").unless(&["cgroupfs"]),
            flag("cgroup-root", Text).sets("cgroupRoot").unless(&["/"]),
        ],
    ),
    (
        NotFollowed("the Node registers at once, and does not wait for a cloud controller manager"),
        &[flag("cloud-provider", Text)],
    ),
    (
        NotFollowed("upstream's default applies"),
        &[
            flag("experimental-allocatable-ignore-eviction", Bool).unless(&["false"]),
            flag("maximum-dead-containers", Int).unless(&["-1"]),
            flag("maximum-dead-containers-per-container", Int).unless(&["1"]),
            flag("minimum-container-ttl-duration", Duration).unless(&["0s"]),
            flag("qos-reserved", Map).sets("qosReserved"),
        ],
    ),
    (
        NotFollowed("use maxParallelImagePulls to limit the load on a registry"),
        &[
            flag("registry-burst", Int).sets("registryBurst"),
            flag("registry-qps", Int).sets("registryPullQPS").unless(&["0"]),
        ],
    ),
    (
        NotFollowed("the timeouts of calls to the runtime are fixed"),
        &[flag("runtime-request-timeout", Duration).sets("runtimeRequestTimeout").unless(&["0s", "2m"])],
    ),
    (
        NotFollowed("the container runtime also serves the images"),
        &[flag("image-service-endpoint", Text).sets("imageServiceEndpoint")],
    ),
    (
        NotFollowed("logs are plain text at one level, about that of v=2"),
        &[
            field("logging.format", Text).unless(&["text"]),
            field("logging.verbosity", Int).unless(&["0", "1", "2"]),
            field("logging.vmodule", Any),
        ],
    ),
    (
        NoMeaning("logs are written line by line to one stream"),
        &[field("logging.flushFrequency", Any), field("logging.options", Any)],
    ),
    (NotFollowed("no traces are sent"), &[field("tracing", Any)]),
    (Refused("use machine.kubelet.extraConfig"), &[flag("config-dir", Text)]),
    (
        Refused("put the credentials in machine.registries or in pull secrets"),
        &[flag("image-credential-provider-config", Text)],
    ),
    (
        Refused("use staticPodPath or a DaemonSet"),
        &[flag("manifest-url", Text).sets("staticPodURL"), flag("runonce", Bool).sets("runOnce").unless(&["false"])],
    ),
    (
        Refused("read metrics on port 10250 with a service account's token"),
        &[flag("read-only-port", Int).sets("readOnlyPort").unless(&["0"])],
    ),
    (
        Refused("use enableDebuggingHandlers to switch off exec and logs"),
        &[flag("enable-server", Bool).sets("enableServer").unless(&["true"])],
    ),
    (
        Refused("volumes are attached by the controller manager; leave it out"),
        &[flag("enable-controller-attach-detach", Bool).sets("enableControllerAttachDetach").unless(&["true"])],
    ),
    (
        Refused("remove the pods' limits of ephemeral storage instead"),
        &[flag("local-storage-capacity-isolation", Bool).sets("localStorageCapacityIsolation").unless(&["true"])],
    ),
    (
        Refused("have log collectors read /var/log/pods"),
        &[field("podLogsDir", Text).unless(&["/var/log/pods", "/var/log/pods/"])],
    ),
    (Refused("set sysctls in each pod, or with a MutatingAdmissionPolicy"), &[field("defaultPodSysctls", Map)]),
    (Refused("each pod has 65536 IDs; leave it out"), &[field("userNamespaces.idsPerPod", Int).unless(&["65536"])]),
];
