//! Flags and the KubeletConfiguration file. [`validation`] checks values. The table of `component_flags` maps flags to
//! fields, and sorts out the settings that this kubelet does not follow.

mod duration;
mod error;
pub mod thresholds;
mod validation;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use apimachinery::config_file::{self, Lines};
use clap::Parser;
use component_flags::{CommandLine, KUBELET};
use feature_gates::FeatureGates;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::cpuset::CpuSet;
use crate::pod::{Map, amount};
pub use duration::GoDuration;
use error::ContentError;

#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("{path}: {source}")]
    Read { path: PathBuf, source: std::io::Error },
    #[error("{path}: {source}")]
    Content { path: PathBuf, source: ContentError },
}

/// The Kubernetes node agent. Registers the node and runs the pods assigned to it.
#[derive(Clone, Debug, Parser)]
#[command(name = "kubelet", after_help = "As upstream, flags such as --max-pods override the fields of --config.")]
pub struct Flags {
    /// Path to a KubeletConfiguration file. Built-in defaults are used if omitted.
    #[arg(long)]
    pub config: Option<PathBuf>,
    /// Check the flags and the configuration files, and exit.
    #[arg(long)]
    pub check_config: bool,
    /// Path to the kubeconfig used to connect to the API server.
    #[arg(long)]
    pub kubeconfig: PathBuf,
    /// Path to a kubeconfig used to request a client certificate if the --kubeconfig file does not exist yet.
    #[arg(long)]
    pub bootstrap_kubeconfig: Option<PathBuf>,
    /// Node name to use instead of the hostname.
    #[arg(long)]
    pub hostname_override: Option<String>,
    /// IP address of the node, or one of each family with a comma. Defaults to the source address of the default route.
    #[arg(long)]
    pub node_ip: Option<crate::node_ip::NodeIps>,
    /// Directory for kubelet state, such as pod volumes and checkpoints.
    #[arg(long, default_value = "/var/lib/kubelet")]
    pub root_dir: PathBuf,
    /// Directory for certificates issued by the cluster. Defaults to `pki` under --root-dir.
    #[arg(long)]
    pub cert_dir: Option<PathBuf>,
    /// Labels to add when registering the node, as comma-separated `key=value` pairs.
    #[arg(long, value_delimiter = ',')]
    pub node_labels: Vec<String>,
    /// Taints to add when registering the node, as comma-separated `key=value:effect` entries.
    #[arg(long, value_delimiter = ',')]
    pub register_with_taints: Vec<String>,
    /// Comma-separated Name=true|false pairs. They override featureGates in the config file.
    #[arg(long)]
    pub feature_gates: Vec<FeatureGates>,
    /// Run in a restore drill: start only the pods of the drill's namespaces, and mount no NFS or iSCSI volume.
    #[arg(long)]
    pub drill: bool,
    /// Comma-separated namespaces whose pods start in a drill, or `*` for all.
    #[arg(long, value_delimiter = ',', requires = "drill")]
    pub drill_namespaces: Vec<String>,
}

/// The fields of the kubelet.config.k8s.io/v1beta1 configuration that this kubelet follows or shows in `/configz`.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
#[allow(missing_docs)]
pub struct KubeletConfiguration {
    pub api_version: String,
    pub kind: String,
    #[serde(rename = "clusterDNS")]
    pub cluster_dns: Vec<String>,
    pub cluster_domain: String,
    pub cgroup_driver: String,
    #[serde(rename = "cgroupsPerQOS")]
    pub cgroups_per_qos: bool,
    pub enforce_node_allocatable: Vec<String>,
    #[serde(rename = "failCgroupV1")]
    pub fail_cgroup_v1: bool,
    pub max_pods: u32,
    pub pods_per_core: u32,
    pub pod_pids_limit: i64,
    pub authentication: Authentication,
    pub authorization: Authorization,
    pub tls_cert_file: PathBuf,
    pub tls_private_key_file: PathBuf,
    pub tls_min_version: String,
    pub tls_cipher_suites: Vec<String>,
    pub static_pod_path: String,
    pub resolv_conf: PathBuf,
    pub address: IpAddr,
    pub port: u16,
    pub healthz_bind_address: IpAddr,
    pub healthz_port: u16,
    pub read_only_port: u16,
    pub rotate_certificates: bool,
    #[serde(rename = "serverTLSBootstrap")]
    pub server_tls_bootstrap: bool,
    pub fail_swap_on: bool,
    pub memory_swap: MemorySwap,
    pub register_node: bool,
    pub register_with_taints: Vec<Value>,
    #[serde(rename = "providerID")]
    pub provider_id: String,
    pub node_status_update_frequency: GoDuration,
    pub node_status_report_frequency: GoDuration,
    pub node_status_max_images: i64,
    pub node_lease_duration_seconds: i64,
    pub container_runtime_endpoint: String,
    pub container_log_max_size: String,
    pub container_log_max_files: u32,
    pub container_log_monitor_interval: GoDuration,
    pub serialize_image_pulls: bool,
    pub max_parallel_image_pulls: Option<u32>,
    #[serde(rename = "imageMinimumGCAge")]
    pub image_minimum_gc_age: GoDuration,
    #[serde(rename = "imageMaximumGCAge")]
    pub image_maximum_gc_age: GoDuration,
    #[serde(rename = "imageGCHighThresholdPercent")]
    pub image_gc_high_threshold_percent: i64,
    #[serde(rename = "imageGCLowThresholdPercent")]
    pub image_gc_low_threshold_percent: i64,
    pub eviction_hard: Option<Map>,
    pub eviction_soft: Map,
    pub eviction_soft_grace_period: Map,
    pub eviction_pressure_transition_period: GoDuration,
    pub eviction_max_pod_grace_period: i64,
    pub eviction_minimum_reclaim: Map,
    pub system_reserved: Map,
    pub kube_reserved: Map,
    #[serde(rename = "reservedSystemCPUs")]
    pub reserved_system_cpus: String,
    #[serde(rename = "cpuCFSQuota")]
    pub cpu_cfs_quota: bool,
    #[serde(rename = "cpuCFSQuotaPeriod")]
    pub cpu_cfs_quota_period: GoDuration,
    pub cpu_manager_policy: String,
    pub memory_manager_policy: String,
    pub topology_manager_policy: String,
    pub topology_manager_scope: String,
    pub seccomp_default: bool,
    pub allowed_unsafe_sysctls: Vec<String>,
    pub shutdown_grace_period: GoDuration,
    pub shutdown_grace_period_critical_pods: GoDuration,
    pub feature_gates: FeatureGates,
    #[serde(flatten)]
    pub options: PolicyOptions,
}

/// Resource manager policy options and other rarely set fields.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
#[allow(missing_docs)]
pub struct PolicyOptions {
    pub cpu_manager_policy_options: Map,
    pub topology_manager_policy_options: Map,
    pub memory_throttling_factor: Option<f64>,
    pub memory_reservation_policy: String,
    #[serde(rename = "singleProcessOOMKill")]
    pub single_process_oom_kill: Option<bool>,
    pub tls_curve_preferences: Vec<u16>,
    pub reserved_memory: Vec<MemoryReservation>,
    pub shutdown_grace_period_by_pod_priority: Vec<ShutdownPeriod>,
    pub image_pull_credentials_verification_policy: String,
    pub preloaded_images_verification_allowlist: Vec<String>,
    pub crash_loop_back_off: CrashLoopBackOff,
    pub merge_default_eviction_settings: Option<bool>,
    pub enable_debugging_handlers: Option<bool>,
    pub enable_system_log_handler: Option<bool>,
    pub enable_system_log_query: Option<bool>,
}

/// Shutdown grace period for pods at or above a priority (KEP-2712).
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
#[allow(missing_docs)]
pub struct ShutdownPeriod {
    pub priority: i64,
    pub shutdown_grace_period_seconds: u64,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
#[allow(missing_docs)]
pub struct MemorySwap {
    pub swap_behavior: String,
}

/// Memory on a NUMA node that the memory manager never allocates.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
#[allow(missing_docs)]
pub struct MemoryReservation {
    pub numa_node: usize,
    pub limits: Map,
}

/// Maximum container restart delay (KEP-4603).
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
#[allow(missing_docs)]
pub struct CrashLoopBackOff {
    pub max_container_restart_period: Option<GoDuration>,
}

/// Client authentication for the kubelet API.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
#[allow(missing_docs)]
pub struct Authentication {
    pub x509: X509,
    pub webhook: Webhook,
    pub anonymous: Anonymous,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
#[allow(missing_docs)]
pub struct X509 {
    #[serde(rename = "clientCAFile")]
    pub client_ca_file: PathBuf,
}

/// Bearer tokens, checked by TokenReview.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
#[allow(missing_docs)]
pub struct Webhook {
    pub enabled: bool,
    #[serde(rename = "cacheTTL")]
    pub cache_ttl: String,
}

impl Default for Webhook {
    fn default() -> Self {
        Webhook { enabled: true, cache_ttl: "2m0s".into() }
    }
}

/// If enabled, requests without credentials are authorized as `system:anonymous`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
#[allow(missing_docs)]
pub struct Anonymous {
    pub enabled: bool,
}

/// Authorization for the kubelet API, which always uses SubjectAccessReview.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
#[allow(missing_docs)]
pub struct Authorization {
    pub mode: String,
    pub webhook: Value,
}

impl Default for KubeletConfiguration {
    fn default() -> Self {
        KubeletConfiguration {
            api_version: String::new(),
            kind: String::new(),
            cluster_dns: Vec::new(),
            cluster_domain: String::new(),
            cgroup_driver: "cgroupfs".into(),
            cgroups_per_qos: true,
            enforce_node_allocatable: vec!["pods".into()],
            fail_cgroup_v1: true,
            max_pods: 110,
            pods_per_core: 0,
            pod_pids_limit: -1,
            authentication: Authentication::default(),
            authorization: Authorization::default(),
            tls_cert_file: PathBuf::new(),
            tls_private_key_file: PathBuf::new(),
            tls_min_version: String::new(),
            tls_cipher_suites: Vec::new(),
            static_pod_path: String::new(),
            resolv_conf: "/etc/resolv.conf".into(),
            address: IpAddr::from([0, 0, 0, 0]),
            port: 10250,
            healthz_bind_address: IpAddr::from([127, 0, 0, 1]),
            healthz_port: 10248,
            read_only_port: 0,
            rotate_certificates: false,
            server_tls_bootstrap: false,
            fail_swap_on: true,
            memory_swap: MemorySwap::default(),
            register_node: true,
            register_with_taints: Vec::new(),
            provider_id: String::new(),
            node_status_update_frequency: GoDuration::seconds(10),
            node_status_report_frequency: GoDuration::seconds(300),
            node_status_max_images: 50,
            node_lease_duration_seconds: 40,
            container_runtime_endpoint: "unix:///run/containerd/containerd.sock".into(),
            container_log_max_size: "10Mi".into(),
            container_log_max_files: 5,
            container_log_monitor_interval: GoDuration::seconds(10),
            serialize_image_pulls: true,
            max_parallel_image_pulls: None,
            image_minimum_gc_age: GoDuration::seconds(120),
            image_maximum_gc_age: GoDuration::seconds(0),
            image_gc_high_threshold_percent: 85,
            image_gc_low_threshold_percent: 80,
            eviction_hard: None,
            eviction_soft: Map::new(),
            eviction_soft_grace_period: Map::new(),
            eviction_pressure_transition_period: GoDuration::seconds(300),
            eviction_max_pod_grace_period: 0,
            eviction_minimum_reclaim: Map::new(),
            system_reserved: Map::new(),
            kube_reserved: Map::new(),
            reserved_system_cpus: String::new(),
            cpu_cfs_quota: true,
            cpu_cfs_quota_period: GoDuration(Duration::from_millis(100)),
            cpu_manager_policy: "none".into(),
            memory_manager_policy: "None".into(),
            topology_manager_policy: "none".into(),
            topology_manager_scope: "container".into(),
            seccomp_default: false,
            allowed_unsafe_sysctls: Vec::new(),
            shutdown_grace_period: GoDuration::seconds(0),
            shutdown_grace_period_critical_pods: GoDuration::seconds(0),
            feature_gates: FeatureGates::default(),
            options: PolicyOptions::default(),
        }
    }
}

/// Reads the command line and the file that it names. They are validated together, since flags override fields.
pub fn read(args: Vec<String>) -> Result<(Flags, KubeletConfiguration), daemon::Failure> {
    let line = CommandLine::new(KUBELET, args)?;
    client::zpages::init(KUBELET.name, &line.flags);
    let flags = Flags::try_parse_from(&line.args)?;
    let mut config = match &flags.config {
        Some(path) => KubeletConfiguration::load(path, &line)?,
        None => KubeletConfiguration::new(&Value::Null, &Lines::default(), &line)?,
    };
    flags.feature_gates.iter().for_each(|gates| config.feature_gates.merge(gates));
    Ok((flags, config))
}

impl KubeletConfiguration {
    fn load(path: &Path, flags: &CommandLine) -> Result<Self, ConfigError> {
        let text =
            std::fs::read_to_string(path).map_err(|source| ConfigError::Read { path: path.to_owned(), source })?;
        Self::parse(&text, flags).map_err(|source| ConfigError::Content { path: path.to_owned(), source })
    }

    fn parse(text: &str, flags: &CommandLine) -> Result<Self, ContentError> {
        let (file, lines): (Value, _) = config_file::parse(text).map_err(|report| ContentError::Located { report })?;
        if file["kind"] != "KubeletConfiguration" || file["apiVersion"] != "kubelet.config.k8s.io/v1beta1" {
            return Err(ContentError::WrongKind);
        }
        Self::new(&file, &lines, flags)
    }

    fn new(file: &Value, lines: &Lines, flags: &CommandLine) -> Result<Self, ContentError> {
        let located = |error: &dyn std::error::Error| ContentError::Located { report: lines.place(&error.to_string()) };
        let mut fields = KUBELET.followed_fields(file).map_err(|error| located(&error))?;
        flags.override_fields(&mut fields);
        // As upstream, a limit of several pulls implies that they are not serialized.
        if fields["serializeImagePulls"].is_null() && fields["maxParallelImagePulls"].as_u64() > Some(1) {
            fields["serializeImagePulls"] = false.into();
        }
        let mut config: Self = lines.typed(fields, "").map_err(|report| ContentError::Located { report })?;
        config.fill_zeroes();
        validation::check(&config).map_err(|error| located(&error))?;
        Ok(config)
    }

    /// A zero duration or an empty endpoint means the default.
    fn fill_zeroes(&mut self) {
        let default = KubeletConfiguration::default();
        if self.container_runtime_endpoint.is_empty() {
            self.container_runtime_endpoint = default.container_runtime_endpoint;
        }
        let pairs = [
            (&mut self.node_status_update_frequency, default.node_status_update_frequency),
            (&mut self.node_status_report_frequency, default.node_status_report_frequency),
            (&mut self.image_minimum_gc_age, default.image_minimum_gc_age),
            (&mut self.eviction_pressure_transition_period, default.eviction_pressure_transition_period),
            (&mut self.container_log_monitor_interval, default.container_log_monitor_interval),
        ];
        for (value, fallback) in pairs {
            if value.is_zero() {
                *value = fallback;
            }
        }
    }

    /// Returns the first and the longest delay before a container restarts.
    pub fn restart_delays(&self) -> [Duration; 2] {
        let is_reduced = feature_gates::REDUCE_DEFAULT_CRASH_LOOP_BACK_OFF_DECAY.is_on([&self.feature_gates]);
        let [first, longest] = if is_reduced { REDUCED_RESTART_DELAYS } else { crate::backoff::DEFAULT_DELAYS };
        [first, self.options.crash_loop_back_off.max_container_restart_period.map_or(longest, |period| period.0)]
    }

    /// Parses `tlsMinVersion` and `tlsCipherSuites`.
    pub fn tls_options(&self) -> Result<daemon::tls::ServerOptions, error::ValidationError> {
        fn parse<T: std::str::FromStr>(field: &'static str, name: &str) -> Result<T, error::ValidationError> {
            name.parse().map_err(|_| error::ValidationError::UnknownName { field, value: name.to_owned() })
        }
        let suites = self.tls_cipher_suites.iter().map(|name| parse("tlsCipherSuites", name));
        Ok(daemon::tls::ServerOptions {
            tls_min_version: Some(parse("tlsMinVersion", &self.tls_min_version)?),
            tls_cipher_suites: suites.collect::<Result<_, _>>()?,
            tls_curve_preferences: self.options.tls_curve_preferences.clone(),
        })
    }

    /// Returns the maximum number of concurrent image pulls.
    pub fn parallel_pulls(&self) -> usize {
        if self.serialize_image_pulls {
            return 1;
        }
        self.max_parallel_image_pulls.and_then(|n| usize::try_from(n).ok()).unwrap_or(PULLS_MAX)
    }

    /// Returns `systemReserved` plus `kubeReserved` in milli-units.
    pub fn reserved(&self, resource: &str) -> i128 {
        // reservedSystemCPUs takes precedence, and has already been validated.
        let named = CpuSet::parse(&self.reserved_system_cpus).map_or(0, |set| set.len());
        if resource == "cpu" && named > 0 {
            return i128::try_from(named).unwrap_or(0) * 1000;
        }
        amount(&self.system_reserved, resource) + amount(&self.kube_reserved, resource)
    }
}

impl Flags {
    pub fn certificate_dir(&self) -> PathBuf {
        self.cert_dir.clone().unwrap_or_else(|| self.root_dir.join("pki"))
    }
}

/// The first and the longest restart delay of KEP-4603.
const REDUCED_RESTART_DELAYS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(60)];

/// Stands in for "unlimited" as a semaphore size.
const PULLS_MAX: usize = 1000;

/// Returns `--hostname-override` or the lower-cased hostname.
pub fn node_name(flags: &Flags) -> String {
    flags.hostname_override.clone().unwrap_or_else(|| {
        nix::unistd::gethostname().map(|name| name.to_string_lossy().to_lowercase()).unwrap_or_default()
    })
}

/// Default for `max-allowable-numa-nodes`; the number of hints doubles with each node.
pub const NUMA_NODES_MAX: u32 = 8;

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n";

    fn parse(text: &str) -> Result<KubeletConfiguration, ContentError> {
        KubeletConfiguration::parse(text, &CommandLine::default())
    }

    fn with_flag(fields: &str, flag: &str) -> Result<KubeletConfiguration, daemon::Failure> {
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, format!("{HEAD}{fields}"))?;
        let args = ["kubelet", "--kubeconfig=/k", &format!("--config={}", file.path().display()), flag];
        Ok(read(args.map(str::to_owned).into())?.1)
    }

    #[test]
    fn the_table_has_the_fields_that_are_followed() {
        use component_flags::Support::{Managed, Works};
        let own = serde_json::to_value(parse(&format!("{HEAD}{ALL}")).unwrap()).unwrap();
        KUBELET.followed_fields(&own).unwrap();
        for (support, setting) in KUBELET.settings() {
            // These two are only shown, for the tools that audit `/configz`.
            let Some(path) = setting.field.filter(|path| !["cgroupDriver", "readOnlyPort"].contains(path)) else {
                continue;
            };
            let is_read = own.pointer(&format!("/{}", path.replace('.', "/"))).is_some();
            assert_eq!(is_read, matches!(support, Works | Managed(_)), "{path}");
        }
    }

    #[test]
    fn known_fields_are_read_and_the_rest_defaulted() {
        let text = format!(
            "{HEAD}clusterDNS: [10.96.0.10]\ncgroupsPerQOS: false\nauthentication:\n  x509:\n    clientCAFile: /ca.crt\n"
        );
        let config = parse(&text).unwrap();
        assert_eq!(config.cluster_dns, ["10.96.0.10"]);
        assert!(!config.cgroups_per_qos);
        assert_eq!(config.authentication.x509.client_ca_file, Path::new("/ca.crt"));
        assert_eq!((config.port, config.max_pods), (10250, 110));
    }

    #[test]
    fn unknown_fields_and_unsupported_values_are_rejected_by_name() {
        let error = parse(&format!("{HEAD}maxPodz: 3\n")).unwrap_err().to_string();
        let line = HEAD.lines().count() + 1;
        assert!(error.starts_with(&format!("line {line}: maxPodz: unknown field")), "{error}");
        assert!(error.contains("maxPodz"), "{error}");
        for (line, field) in [
            ("evictionHard: {memory.free: 1Mi}", "evictionHard"),
            ("evictionSoft: {memory.available: 1Mi}", "evictionSoftGracePeriod"),
            ("imageGCLowThresholdPercent: 90", "imageGCLowThresholdPercent"),
            ("nodeStatusUpdateFrequency: fast", "nodeStatusUpdateFrequency"),
            ("kubeReserved: {gpu: '1'}", "kubeReserved"),
            ("cpuManagerPolicy: dynamic", "cpuManagerPolicy"),
            ("cpuManagerPolicy: static", "kubeReserved"),
            ("cpuManagerPolicyOptions: {full-pcpus-only: 'true'}", "cpuManagerPolicyOptions"),
            ("cpuManagerPolicy: static\nreservedSystemCPUs: 0-x", "reservedSystemCPUs"),
            ("memoryManagerPolicy: BestEffort", "memoryManagerPolicy"),
            ("memoryManagerPolicy: Static", "reservedMemory"),
            ("reservedMemory: [{numaNode: 0, limits: {cpu: '1'}}]", "reservedMemory[0].limits.cpu"),
            ("reservedMemory: [{numaNode: 0, limits: {memory: '0'}}]", "reservedMemory[0].limits.memory"),
            ("topologyManagerPolicy: strict", "topologyManagerPolicy"),
            ("topologyManagerPolicyOptions: {max-allowable-numa-nodes: '4'}", "max-allowable-numa-nodes"),
            ("memorySwap: {swapBehavior: Always}", "memorySwap.swapBehavior"),
            ("featureGates: {Fast: true}", "featureGates: unrecognized feature gate: Fast"),
            ("featureGates: {QOSReserved: true}", "cannot set feature gate QOSReserved"),
            ("imageMinimumGCAge: -1s", "imageMinimumGCAge"),
            ("cpuCFSQuotaPeriod: 2s", "cpuCFSQuotaPeriod: must be between 1ms and 1s"),
            ("memoryThrottlingFactor: 1.1", "memoryThrottlingFactor: must be"),
            ("memoryReservationPolicy: Hard", "memoryReservationPolicy"),
            ("defaultPodSysctls: {net.ipv4.ip_forward: '1'}", "defaultPodSysctls"),
            ("readOnlyPort: 10255", "readOnlyPort"),
            ("runOnce: true", "runOnce"),
            ("imagePullCredentialsVerificationPolicy: Sometimes", "imagePullCredentialsVerificationPolicy"),
            ("preloadedImagesVerificationAllowlist: [host.io/a]", "preloadedImagesVerificationAllowlist"),
            (
                "imagePullCredentialsVerificationPolicy: NeverVerifyAllowlistedImages\npreloadedImagesVerificationAllowlist: [a]",
                "preloadedImagesVerificationAllowlist[0]",
            ),
            ("crashLoopBackOff: {maxContainerRestartPeriod: 301s}", "crashLoopBackOff.maxContainerRestartPeriod"),
            ("shutdownGracePeriodCriticalPods: 1m", "shutdownGracePeriodCriticalPods"),
            (
                "shutdownGracePeriod: 1s\nshutdownGracePeriodByPodPriority: [{priority: 1, shutdownGracePeriodSeconds: 1}]",
                "shutdownGracePeriodByPodPriority",
            ),
        ] {
            let error = parse(&format!("{HEAD}{line}\n")).unwrap_err().to_string();
            assert!(error.contains(field), "{line}: {error}");
        }
    }

    /// Every v1beta1 field with its default value.
    const ALL: &str = include_str!("upstream.yaml");

    #[test]
    fn all_upstream_fields_are_recognized() {
        let config = parse(&format!("{HEAD}{ALL}")).unwrap();
        assert!(config.options.enable_debugging_handlers == Some(true));
    }

    #[test]
    fn event_record_qps_of_zero_means_no_limit() {
        // No default takes its place: the kubelet has no such rate, and so nothing to warn of.
        let own = serde_json::to_value(parse(&format!("{HEAD}eventRecordQPS: 0\n")).unwrap()).unwrap();
        assert_eq!(own.get("eventRecordQPS"), None);
        let (support, _) = KUBELET.flag("event-qps").unwrap();
        assert!(matches!(support, component_flags::Support::NoMeaning(_)));
    }

    #[test]
    fn cert_dir_overrides_the_default() {
        let dir = |more: &[&str]| {
            let arguments = ["kubelet", "--kubeconfig=/k", "--root-dir=/r"].iter().chain(more);
            Flags::try_parse_from(arguments).unwrap().certificate_dir()
        };
        assert_eq!((dir(&[]), dir(&["--cert-dir=/c"])), ("/r/pki".into(), "/c".into()));
    }

    #[test]
    fn flags_override_the_file_before_it_is_validated() {
        assert_eq!(with_flag("cpuManagerPolicy: static", "--kube-reserved=cpu=1").unwrap().reserved("cpu"), 1000);
        let flag = |value: &str| {
            let config = with_flag("evictionHard: {pid.available: '9'}", &format!("--eviction-hard={value}"));
            config.map(|config| config.eviction_hard.unwrap())
        };
        let map = flag("nodefs.available<1Gi,memory.available<5%").unwrap();
        assert_eq!((map["nodefs.available"].as_str(), map.len()), ("1Gi", 2));
        assert!(flag("nodefs.available=1Gi").unwrap_err().to_string().starts_with("--eviction-hard"));
        assert!(flag("disk<1Gi").unwrap_err().to_string().contains("disk"));
    }

    #[test]
    fn a_gate_shortens_restart_delays_and_the_flag_overrides_the_file() {
        let gate = "featureGates: {ReduceDefaultCrashLoopBackOffDecay: true}\n";
        for (file, flag, want) in [
            (String::new(), "", [10, 300]),
            (gate.to_owned(), "NodeSwap=true", [1, 60]),
            (gate.to_owned(), "ReduceDefaultCrashLoopBackOffDecay=false", [10, 300]),
            (format!("{gate}crashLoopBackOff: {{maxContainerRestartPeriod: 100s}}\n"), "", [1, 100]),
        ] {
            let config = with_flag(&file, &format!("--feature-gates={flag}")).unwrap();
            assert_eq!(config.restart_delays().map(|delay| delay.as_secs()), want, "{file} {flag}");
        }
    }

    #[test]
    fn a_stock_file_is_accepted() {
        let text = format!(
            "{HEAD}syncFrequency: 0s\nfileCheckFrequency: 20s\nnodeStatusUpdateFrequency: 0s\nmemorySwap: {{}}\n\
             evictionHard: {{memory.available: 200Mi, nodefs.available: '5%'}}\nsystemReserved: {{memory: 100Mi, cpu: 50m}}\n\
             runtimeRequestTimeout: 2m0s\nshutdownGracePeriod: 0m25s\nshutdownGracePeriodCriticalPods: 20s\n"
        );
        let config = parse(&text).unwrap();
        assert_eq!(config.node_status_update_frequency, GoDuration::seconds(10));
        assert_eq!(config.shutdown_grace_period, GoDuration::seconds(25));
        assert_eq!(config.reserved("cpu"), 50);
        assert_eq!(parse(&format!("{HEAD}maxParallelImagePulls: 3")).unwrap().parallel_pulls(), 3);
        assert_eq!(config.parallel_pulls(), 1);
    }
}
