//! Command-line flags, with upstream's names.

use std::collections::HashMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use controller::leader::ElectionConfig;
use ipnet::IpNet;
use pki::Ca;

use crate::clock::seconds;
use crate::signers::{SIGNERS, SigningConfig, SpiffeConfig};

/// The flags that are followed. `component_flags` has sorted out upstream's others.
#[derive(Clone, Debug, Parser)]
#[command(name = "kube-controller-manager", about = "Runs the core control loops of a Kubernetes cluster")]
pub struct Config {
    /// Path to the kubeconfig file with the API server's address and credentials
    #[arg(long)]
    pub kubeconfig: PathBuf,
    /// Check the flags, and exit
    #[arg(long)]
    pub check_config: bool,
    /// Path to the PEM CA bundle to publish in every namespace as kube-root-ca.crt
    #[arg(long)]
    pub root_ca_file: Option<PathBuf>,
    /// Ignored; accepted for compatibility. Tokens are issued through the TokenRequest API
    #[arg(long)]
    pub service_account_private_key_file: Option<PathBuf>,
    /// Allocate pod CIDRs to nodes from --cluster-cidr
    #[arg(long, default_value_t = false, num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set)]
    pub allocate_node_cidrs: bool,
    /// Comma-separated CIDR ranges for pods. Used only with --allocate-node-cidrs
    #[arg(long, default_value = "")]
    pub cluster_cidr: String,
    /// Prefix length of a node's pod CIDR in a cluster of one family
    #[arg(long, conflicts_with_all = ["node_cidr_mask_size_ipv4", "node_cidr_mask_size_ipv6"])]
    pub node_cidr_mask_size: Option<u8>,
    /// Prefix length of a node's IPv4 pod CIDR. The default is 24
    #[arg(long)]
    pub node_cidr_mask_size_ipv4: Option<u8>,
    /// Prefix length of a node's IPv6 pod CIDR. The default is 64
    #[arg(long)]
    pub node_cidr_mask_size_ipv6: Option<u8>,
    /// Ignored; accepted for compatibility. The API server allocates Service IPs
    #[arg(long)]
    pub service_cluster_ip_range: Option<String>,
    /// Comma-separated Name=true|false pairs. A state that is not implemented is rejected
    #[arg(long)]
    pub feature_gates: Vec<feature_gates::FeatureGates>,
    /// IP address on which to serve health checks and metrics
    #[arg(long, default_value = "127.0.0.1")]
    pub bind_address: IpAddr,
    /// HTTPS port for health checks and metrics; 0 disables the server
    #[arg(long, default_value_t = 10257)]
    pub secure_port: u16,
    /// Path to the PEM serving certificate. If unset, a self-signed one is generated
    #[arg(long, requires = "tls_private_key_file")]
    pub tls_cert_file: Option<PathBuf>,
    /// Path to the PEM private key for --tls-cert-file
    #[arg(long, requires = "tls_cert_file")]
    pub tls_private_key_file: Option<PathBuf>,
    #[command(flatten)]
    pub tls: daemon::tls::ServerOptions,
    /// Path to the PEM certificate authorities of clients
    #[arg(long)]
    pub client_ca_file: Option<PathBuf>,
    /// Use leader election, and run the controllers only while this instance is the leader
    #[arg(long, default_value_t = true, num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set)]
    pub leader_elect: bool,
    /// Use a separate service account for each controller
    #[arg(long, default_value_t = false, num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set)]
    pub use_service_account_credentials: bool,
    /// Time that candidates wait after the last observed renewal before taking over leadership
    #[arg(long, default_value = "15s", value_parser = period)]
    pub leader_elect_lease_duration: Duration,
    /// Time for which the leader tries to renew its Lease before it steps down
    #[arg(long, default_value = "10s", value_parser = period)]
    pub leader_elect_renew_deadline: Duration,
    /// Interval between attempts to acquire or renew the Lease
    #[arg(long, default_value = "2s", value_parser = period)]
    pub leader_elect_retry_period: Duration,
    /// Name of the leader election Lease
    #[arg(long, default_value = "kube-controller-manager")]
    pub leader_elect_resource_name: String,
    /// Namespace of the leader election Lease
    #[arg(long, default_value = "kube-system")]
    pub leader_elect_resource_namespace: String,
    #[command(flatten)]
    pub concurrent: Concurrent,
    /// Path to the PEM CA certificate used to sign approved CertificateSigningRequests
    #[arg(long, requires = "cluster_signing_key_file")]
    pub cluster_signing_cert_file: Option<PathBuf>,
    /// Path to the PEM private key for --cluster-signing-cert-file
    #[arg(long, requires = "cluster_signing_cert_file")]
    pub cluster_signing_key_file: Option<PathBuf>,
    #[command(flatten)]
    pub signers: Signers,
    /// Maximum lifetime of signed certificates
    #[arg(long, default_value = "8760h0m0s", value_parser = period)]
    pub cluster_signing_duration: Duration,
    /// Path to the PEM CA certificate of the signer corten.dev/spiffe, followed by any others that pods are to trust
    #[arg(long, requires = "spiffe_ca_key_file")]
    pub spiffe_ca_file: Option<PathBuf>,
    /// Path to the PEM private key for --spiffe-ca-file
    #[arg(long, requires = "spiffe_ca_file")]
    pub spiffe_ca_key_file: Option<PathBuf>,
    /// Trust domain in the SPIFFE IDs of pods
    #[arg(long, default_value = "cluster.local")]
    pub spiffe_trust_domain: String,
    /// Time without use after which a legacy service account token is invalidated. It is deleted after the same time
    /// again
    #[arg(long, default_value = "8760h0m0s", value_parser = period)]
    pub legacy_service_account_token_clean_up_period: Duration,
    /// Time without a heartbeat after which a node is marked unhealthy
    #[arg(long, default_value = "50s", value_parser = period)]
    pub node_monitor_grace_period: Duration,
    /// Number of terminated pods above which they are garbage collected; 0 disables the limit
    #[arg(long, default_value_t = 12_500)]
    pub terminated_pod_gc_threshold: usize,
    #[command(flatten)]
    pub autoscaling: Autoscaling,
    /// Controllers to enable: `*` enables all, `name` enables one, `-name` disables one
    #[arg(long, value_delimiter = ',', default_value = "*", allow_hyphen_values = true)]
    pub controllers: Vec<String>,
}

macro_rules! concurrent {
    ($($field:ident: $controller:literal, $default:literal;)*) => {
        /// The number of workers per controller, with upstream's flags and defaults.
        #[derive(Clone, Copy, Debug, clap::Args)]
        pub struct Concurrent {
            $(
                #[doc = concat!("Number of concurrent syncs in the ", $controller, " controller")]
                #[arg(long, default_value_t = $default, value_parser = clap::value_parser!(u16).range(1..))]
                pub $field: u16,
            )*
        }
    };
}

concurrent! {
    concurrent_cron_job_syncs: "cronjob", 5;
    concurrent_daemonset_syncs: "daemonset", 2;
    concurrent_deployment_syncs: "deployment", 5;
    concurrent_device_taint_eviction_syncs: "device-taint-eviction-controller", 8;
    concurrent_disruption_syncs: "disruption", 1;
    concurrent_endpoint_syncs: "endpoints", 5;
    concurrent_ephemeralvolume_syncs: "ephemeral-volume", 5;
    concurrent_gc_syncs: "garbage-collector", 20;
    concurrent_horizontal_pod_autoscaler_syncs: "horizontal-pod-autoscaler", 5;
    concurrent_job_syncs: "job", 5;
    concurrent_namespace_syncs: "namespace", 10;
    concurrent_rc_syncs: "replicationcontrollers", 5;
    concurrent_replicaset_syncs: "replicasets", 5;
    concurrent_resource_quota_syncs: "resourcequota", 5;
    concurrent_service_endpoint_syncs: "endpointslice", 5;
    concurrent_serviceaccount_token_syncs: "serviceaccount-token", 5;
    concurrent_statefulset_syncs: "statefulset", 5;
    concurrent_ttl_after_finished_syncs: "ttl-after-finished", 5;
    concurrent_validating_admission_policy_status_syncs: "validatingadmissionpolicy-status", 5;
    mirroring_concurrent_service_endpoint_syncs: "endpointslice-mirroring", 5;
}

/// The flags of the horizontal pod autoscaler, with upstream's defaults.
#[derive(Clone, Debug, clap::Args)]
pub struct Autoscaling {
    /// Interval between syncs of each HorizontalPodAutoscaler
    #[arg(long = "horizontal-pod-autoscaler-sync-period", default_value = "15s", value_parser = period)]
    pub sync_period: Duration,
    /// Default window in which the highest recommendation prevents scaling down
    #[arg(long = "horizontal-pod-autoscaler-downscale-stabilization", default_value = "5m0s", value_parser = duration)]
    pub downscale_stabilization: Duration,
    /// Relative deviation of a metric from its target below which no scaling occurs
    #[arg(long = "horizontal-pod-autoscaler-tolerance", default_value_t = 0.1)]
    pub tolerance: f64,
    /// Time after a pod starts during which its CPU samples may be ignored
    #[arg(long = "horizontal-pod-autoscaler-cpu-initialization-period", default_value = "5m0s", value_parser = duration)]
    pub cpu_initialization_period: Duration,
    /// Time after a pod starts during which readiness changes count as initial readiness
    #[arg(long = "horizontal-pod-autoscaler-initial-readiness-delay", default_value = "30s", value_parser = duration)]
    pub initial_readiness_delay: Duration,
}

/// The values of [`Autoscaling`] in the units that the controller uses.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct HpaConfig {
    pub period: Duration,
    /// Default stabilization window for scaling down, in seconds.
    pub downscale_stabilization: i64,
    /// Usage ratios within this distance of 1 cause no scaling.
    pub tolerance: f64,
    /// The CPU initialization period, in seconds.
    pub cpu_initialization: i64,
    /// The initial readiness delay, in seconds.
    pub readiness_delay: i64,
}

impl Autoscaling {
    pub fn settings(&self) -> HpaConfig {
        HpaConfig {
            period: self.sync_period,
            downscale_stabilization: seconds(self.downscale_stabilization),
            tolerance: self.tolerance,
            cpu_initialization: seconds(self.cpu_initialization_period),
            readiness_delay: seconds(self.initial_readiness_delay),
        }
    }
}

macro_rules! signers {
    ($($cert:ident, $key:ident: $signer:literal;)*) => {
        /// Upstream's per-signer CA flags. If any is set, signers without their own flags are disabled.
        #[derive(Clone, Debug, clap::Args)]
        pub struct Signers {
            $(
                #[doc = concat!("Path to the PEM CA certificate for the signer ", $signer)]
                #[arg(long, requires = stringify!($key), conflicts_with = "cluster_signing_cert_file")]
                pub $cert: Option<PathBuf>,
                #[doc = concat!("Path to the PEM private key for the signer ", $signer)]
                #[arg(long, requires = stringify!($cert))]
                pub $key: Option<PathBuf>,
            )*
        }

        impl Signers {
            /// Iterates over the configured signers with their certificate and key paths.
            fn named(&self) -> impl Iterator<Item = (&'static str, &Path, &Path)> {
                let all = [$(($signer, &self.$cert, &self.$key),)*];
                all.into_iter().filter_map(|(signer, cert, key)| Some((signer, cert.as_deref()?, key.as_deref()?)))
            }
        }
    };
}

signers! {
    cluster_signing_kubelet_serving_cert_file, cluster_signing_kubelet_serving_key_file: "kubernetes.io/kubelet-serving";
    cluster_signing_kubelet_client_cert_file, cluster_signing_kubelet_client_key_file: "kubernetes.io/kube-apiserver-client-kubelet";
    cluster_signing_kube_apiserver_client_cert_file, cluster_signing_kube_apiserver_client_key_file: "kubernetes.io/kube-apiserver-client";
    cluster_signing_legacy_unknown_cert_file, cluster_signing_legacy_unknown_key_file: "kubernetes.io/legacy-unknown";
}

/// A flag whose value cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("{flag} {path}: {source}")]
    File { flag: &'static str, path: String, source: std::io::Error },
    /// The CA certificate or key is invalid.
    #[error("{flag} {path}: {source}")]
    Authority { flag: &'static str, path: String, source: pki::Error },
    /// The durations would let a leader keep acting after another candidate has taken over.
    #[error(
        "--leader-elect-lease-duration must be greater than --leader-elect-renew-deadline, which must be greater than --leader-elect-retry-period"
    )]
    Election,
    #[error("--cluster-cidr: {0:?} is not a CIDR such as 10.244.0.0/16")]
    Cidr(String),
    #[error("usage of --node-cidr-mask-size is not allowed with dual-stack clusters")]
    AmbiguousMaskSize,
    #[error("--node-cidr-mask-size: /{0} does not fit into --cluster-cidr {1}")]
    MaskSize(u8, IpNet),
}

/// A network for pods, with the prefix length of each node's part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterCidr {
    pub network: IpNet,
    pub node_mask_size: u8,
}

impl Config {
    /// Reads `--root-ca-file`. Returns an empty string if the flag is unset.
    pub fn read_root_ca(&self) -> Result<String, ConfigError> {
        self.root_ca_file.as_ref().map_or(Ok(String::new()), |path| read("--root-ca-file", path))
    }

    /// Loads the signing CAs. Returns `None` if none is configured.
    pub fn read_signing(&self) -> Result<Option<SigningConfig>, ConfigError> {
        let max_duration = seconds(self.cluster_signing_duration);
        let flag = "--cluster-signing-*-file";
        let mut authorities = HashMap::new();
        if let (Some(cert), Some(key)) = (&self.cluster_signing_cert_file, &self.cluster_signing_key_file) {
            let all = read_authority(flag, cert, key)?;
            authorities.extend(SIGNERS.map(|signer| (signer, Arc::clone(&all))));
        }
        for (signer, cert, key) in self.signers.named() {
            authorities.insert(signer, read_authority(flag, cert, key)?);
        }
        Ok((!authorities.is_empty()).then_some(SigningConfig { authorities, max_duration }))
    }

    /// Loads the CA for pods. Returns `None` if none is configured.
    pub fn read_spiffe(&self) -> Result<Option<SpiffeConfig>, ConfigError> {
        let (Some(cert), Some(key)) = (&self.spiffe_ca_file, &self.spiffe_ca_key_file) else { return Ok(None) };
        let ca = read_authority("--spiffe-ca-*file", cert, key)?;
        Ok(Some(SpiffeConfig { ca, trust_domain: self.spiffe_trust_domain.to_lowercase() }))
    }

    /// Validates and returns the leader election durations.
    pub fn election(&self) -> Result<ElectionConfig, ConfigError> {
        let times = ElectionConfig {
            lease_duration: self.leader_elect_lease_duration,
            renew_deadline: self.leader_elect_renew_deadline,
            retry_period: self.leader_elect_retry_period,
        };
        let ordered = times.lease_duration > times.renew_deadline && times.renew_deadline > times.retry_period;
        ordered.then_some(times).ok_or(ConfigError::Election)
    }

    /// Parses `--cluster-cidr`, which unlike upstream's may have several networks of a family. The result is empty
    /// without `--allocate-node-cidrs`.
    pub fn parse_cluster_cidrs(&self) -> Result<Vec<ClusterCidr>, ConfigError> {
        let parts = self.cluster_cidr.split(',').map(str::trim);
        let parts = parts.filter(|part| self.allocate_node_cidrs && !part.is_empty());
        let networks = parts.map(|part| part.parse().map_err(|_| ConfigError::Cidr(part.to_owned())));
        let networks = networks.collect::<Result<Vec<IpNet>, _>>()?;
        let is_dual_stack = networks.windows(2).any(|pair| pair[0].addr().is_ipv4() != pair[1].addr().is_ipv4());
        if is_dual_stack && self.node_cidr_mask_size.is_some() {
            return Err(ConfigError::AmbiguousMaskSize);
        }
        networks.into_iter().map(|network| self.cluster_cidr_of(network)).collect()
    }

    /// Applies the flags for mask sizes. A network that is smaller than the default size goes to one node as a whole.
    fn cluster_cidr_of(&self, network: IpNet) -> Result<ClusterCidr, ConfigError> {
        let (flag, default) = match network {
            IpNet::V4(_) => (self.node_cidr_mask_size_ipv4, 24),
            IpNet::V6(_) => (self.node_cidr_mask_size_ipv6, 64),
        };
        let node_mask_size = flag.or(self.node_cidr_mask_size).unwrap_or(network.prefix_len().max(default));
        if !(network.prefix_len()..=network.max_prefix_len()).contains(&node_mask_size) {
            return Err(ConfigError::MaskSize(node_mask_size, network));
        }
        Ok(ClusterCidr { network, node_mask_size })
    }
}

fn read_authority(flag: &'static str, cert: &Path, key: &Path) -> Result<Arc<Ca>, ConfigError> {
    let read = |path| read(flag, path);
    let ca = Ca::from_pem(&read(cert)?, &read(key)?);
    Ok(Arc::new(ca.map_err(|source| ConfigError::Authority { flag, path: cert.display().to_string(), source })?))
}

fn read(flag: &'static str, path: &Path) -> Result<String, ConfigError> {
    std::fs::read_to_string(path).map_err(|source| ConfigError::File { flag, path: path.display().to_string(), source })
}

fn duration(text: &str) -> Result<Duration, String> {
    apimachinery::duration::parse(text).map_err(|error| error.to_string())
}

/// Parses a duration that must be positive.
fn period(text: &str) -> Result<Duration, String> {
    duration(text)
        .and_then(|period| if period.is_zero() { Err("must be greater than 0".to_owned()) } else { Ok(period) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn election_durations_are_validated() {
        let parse = |args: &[&str]| {
            let all = ["kube-controller-manager", "--kubeconfig=x"].iter().chain(args);
            Config::try_parse_from(all).unwrap()
        };
        assert_eq!(parse(&[]).election().unwrap(), ElectionConfig::default());
        assert!(parse(&["--leader-elect-renew-deadline=20s"]).election().is_err());
        assert_eq!(parse(&["--concurrent-job-syncs=7"]).concurrent.concurrent_job_syncs, 7);
        let zero = ["kube-controller-manager", "--kubeconfig=x", "--concurrent-job-syncs=0"];
        assert!(Config::try_parse_from(zero).unwrap_err().to_string().contains("--concurrent-job-syncs"));
    }

    #[test]
    fn upstreams_flags_and_defaults() {
        let parse = |args: &[&str]| {
            let all = ["kube-controller-manager", "--kubeconfig=x"].iter().chain(args);
            Config::try_parse_from(all).unwrap()
        };
        let config = parse(&[]);
        assert_eq!(config.node_monitor_grace_period, Duration::from_secs(50));
        assert_eq!(config.terminated_pod_gc_threshold, 12_500);
        let settings = config.autoscaling.settings();
        assert_eq!((settings.period, settings.downscale_stabilization), (Duration::from_secs(15), 300));
        let config = parse(&["--horizontal-pod-autoscaler-tolerance=0.2", "--node-monitor-grace-period=1m30.5s"]);
        assert_eq!(config.autoscaling.settings(), HpaConfig { tolerance: 0.2, ..settings });
        assert_eq!(config.node_monitor_grace_period, Duration::from_millis(90_500));
        let config = parse(&["--horizontal-pod-autoscaler-initial-readiness-delay=0s"]);
        assert_eq!(config.autoscaling.settings().readiness_delay, 0);
        for (invalid, expected) in [("5", "missing unit"), ("0s", "greater than 0"), ("1d", "unknown unit")] {
            let flag = format!("--node-monitor-grace-period={invalid}");
            let error = Config::try_parse_from(["kube-controller-manager", "--kubeconfig=x", &flag]).unwrap_err();
            let text = error.to_string();
            assert!(text.contains("--node-monitor-grace-period") && text.contains(expected), "{text}");
        }
    }

    #[test]
    fn per_signer_cas() {
        let folder = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            let path = folder.path().join(name);
            std::fs::write(&path, text).unwrap();
            path.display().to_string()
        };
        let ca = Ca::generate("a").unwrap();
        let cert = file("a.crt", ca.cert_pem());
        let key = file("a.key", ca.key_pem());
        let parse = |args: &[String]| {
            let first = ["kube-controller-manager", "--kubeconfig=x"].map(str::to_owned);
            Config::try_parse_from(first.iter().chain(args))
        };
        let pair = |of: &str| {
            [format!("--cluster-signing{of}-cert-file={cert}"), format!("--cluster-signing{of}-key-file={key}")]
        };
        let signers = |args: &[String]| {
            let signing = parse(args).unwrap().read_signing().unwrap();
            let mut names: Vec<&str> = signing.iter().flat_map(|s| s.authorities.keys().copied()).collect();
            names.sort_unstable();
            names
        };
        assert_eq!(signers(&[]), Vec::<&str>::new());
        assert_eq!(signers(&pair("")).len(), SIGNERS.len());
        assert_eq!(signers(&pair("-kubelet-serving")), [crate::signers::KUBELET_SERVING]);
        let two = [pair("-kubelet-client"), pair("-kube-apiserver-client")].concat();
        assert_eq!(signers(&two), [crate::signers::CLIENT, crate::signers::KUBELET_CLIENT]);
        assert!(
            parse(&[pair(""), pair("-legacy-unknown")].concat()).is_err(),
            "the default and per-signer flags are mutually exclusive"
        );
        assert!(parse(&pair("-legacy-unknown")[..1]).is_err(), "a certificate without its key");
        let invalid = file("wrong", "x");
        let args = [format!("--cluster-signing-cert-file={invalid}"), format!("--cluster-signing-key-file={key}")];
        let error = parse(&args).unwrap().read_signing().err().unwrap().to_string();
        assert!(error.starts_with("--cluster-signing-*-file") && error.contains("wrong"), "{error}");
    }

    #[test]
    fn each_family_has_its_mask_size() {
        let cases: [(&str, Option<&[u8]>); 8] = [
            ("fd00::/48,10.0.0.0/8", Some(&[64, 24])),
            ("10.0.0.0/26", Some(&[26])),
            ("10.0.0.0/8,fd00::/64 --node-cidr-mask-size-ipv6=80 --node-cidr-mask-size-ipv4=22", Some(&[22, 80])),
            ("fd00::/64 --node-cidr-mask-size=80", Some(&[80])),
            ("10.0.0.0/8,fd00::/16 --node-cidr-mask-size=24", None),
            ("10.0.0.0/16 --node-cidr-mask-size=8", None),
            ("10.0.0.0/16 --node-cidr-mask-size=33", None),
            ("10.0.0.0/16,10.1.0.0/16 --node-cidr-mask-size=25", Some(&[25, 25])),
        ];
        for (flags, expected) in cases {
            let args = format!("manager --kubeconfig=k --allocate-node-cidrs --cluster-cidr {flags}");
            let parsed = Config::try_parse_from(args.split(' ')).unwrap().parse_cluster_cidrs().ok();
            let sizes: Option<Vec<u8>> = parsed.map(|cidrs| cidrs.iter().map(|cidr| cidr.node_mask_size).collect());
            assert_eq!(sizes.as_deref(), expected, "{flags}");
        }
    }

    #[test]
    fn cluster_cidrs_need_a_valid_prefix_length() {
        for (cidrs, expected) in [("10.0.0.0/8, fd00::/48", Some(2)), ("10.0.0.0", None), ("10.0.0.0/33", None)] {
            let args = ["manager", "--kubeconfig=k", "--allocate-node-cidrs", "--cluster-cidr", cidrs];
            let parsed = Config::try_parse_from(args).unwrap().parse_cluster_cidrs();
            assert_eq!(parsed.ok().map(|networks| networks.len()), expected, "{cidrs}");
        }
    }
}
