//! Flags and the KubeProxyConfiguration file. [`settings`] has the table of both.

mod settings;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use apimachinery::yaml;
use clap::{Arg, ArgAction, Command};
use component_flags::{CommandLine, PROXY};
use daemon::Failure;
use ipnet::IpNet;
use serde_json::Value;

use settings::{HEALTHZ_PORT, METRICS_PORT, SETTINGS, Setting};

const KIND: [(&str, &str); 2] =
    [("apiVersion", "kubeproxy.config.k8s.io/v1alpha1"), ("kind", "KubeProxyConfiguration")];

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("{path}: {source}")]
    File { path: PathBuf, source: Failure },
    /// A flag or field, and the fault of its value.
    #[error("{0}: {1}")]
    Setting(String, Failure),
    #[error("--kubeconfig or clientConnection.kubeconfig is required")]
    NoKubeconfig,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    pub kubeconfig: PathBuf,
    pub node_name: String,
    pub cluster_cidrs: Vec<IpNet>,
    /// True if only sources in the Node's own pod CIDRs count as pods.
    pub detects_by_node_cidr: bool,
    /// Replaces the Node's primary address of its family.
    pub bind_address: Option<IpAddr>,
    /// The ranges of local addresses that serve node ports.
    pub node_port_ranges: Vec<IpNet>,
    /// True if the Node's primary addresses do, whatever the ranges.
    pub has_primary_node_ports: bool,
    pub healthz_address: Option<SocketAddr>,
    pub metrics_address: Option<SocketAddr>,
    pub masquerades_all: bool,
    pub masquerade_bit: u8,
    /// The longest time for which a table stays unchecked after notifications were lost.
    pub sync_period: Duration,
    pub min_sync_period: Duration,
    pub conntrack: ConntrackConfig,
    pub cleans_up: bool,
    pub only_checks: bool,
}

/// A zero leaves the kernel's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConntrackConfig {
    pub max_per_core: u64,
    pub min: u64,
    pub tcp_established_timeout: Duration,
    /// By default Linux forgets a half-closed connection after a minute, and its next packet is not translated.
    pub tcp_close_wait_timeout: Duration,
    pub is_tcp_liberal: bool,
    pub udp_timeout: Duration,
    pub udp_stream_timeout: Duration,
}

impl Default for ConntrackConfig {
    fn default() -> Self {
        ConntrackConfig {
            max_per_core: 32_768,
            min: 131_072,
            tcp_established_timeout: Duration::from_secs(86_400),
            tcp_close_wait_timeout: Duration::from_secs(3600),
            is_tcp_liberal: false,
            udp_timeout: Duration::ZERO,
            udp_stream_timeout: Duration::ZERO,
        }
    }
}

impl Default for Config {
    fn default() -> Self {
        Config {
            kubeconfig: PathBuf::new(),
            node_name: String::new(),
            cluster_cidrs: Vec::new(),
            detects_by_node_cidr: false,
            bind_address: None,
            node_port_ranges: Vec::new(),
            has_primary_node_ports: true,
            healthz_address: Some((Ipv4Addr::UNSPECIFIED, HEALTHZ_PORT).into()),
            metrics_address: Some((Ipv4Addr::LOCALHOST, METRICS_PORT).into()),
            masquerades_all: false,
            masquerade_bit: 14,
            sync_period: Duration::from_secs(30),
            min_sync_period: Duration::ZERO,
            conntrack: ConntrackConfig::default(),
            cleans_up: false,
            only_checks: false,
        }
    }
}

impl Config {
    /// Reads the command line and the file that it names. Flags override the file.
    pub fn new(args: Vec<String>) -> Result<Config, Failure> {
        let line = CommandLine::new(PROXY, args)?;
        client::zpages::init(PROXY.name, &line.flags);
        let flags = command().try_get_matches_from(line.args)?;
        let mut config = Config { only_checks: flags.get_flag("check-config"), ..Config::default() };
        if let Some(path) = flags.get_one::<String>("config") {
            config.read_file(Path::new(path)).map_err(|source| Error::File { path: path.into(), source })?;
        }
        for setting in SETTINGS.iter().filter(|setting| !setting.flag.is_empty()) {
            if let Some(value) = flags.get_one::<String>(setting.flag) {
                config.set(setting, format!("--{}", setting.flag), value)?;
            }
        }
        config.complete()
    }

    fn read_file(&mut self, path: &Path) -> Result<(), Failure> {
        let document = yaml::document(&std::fs::read_to_string(path)?)?;
        if let Some(duplicate) = document.duplicates.first() {
            return Err(duplicate.to_string().into());
        }
        Ok(self.read_document(document.tree)?)
    }

    fn read_document(&mut self, mut document: Value) -> Result<(), Error> {
        for (field, expected) in KIND {
            if document.as_object_mut().and_then(|fields| fields.remove(field)).is_none_or(|found| found != expected) {
                return Err(Error::Setting(field.to_owned(), format!("must be {expected}").into()));
            }
        }
        self.read_field("", &document)
    }

    fn read_field(&mut self, path: &str, value: &Value) -> Result<(), Error> {
        if let Some(setting) = SETTINGS.iter().find(|setting| !path.is_empty() && setting.field == path) {
            let text = as_flag(value);
            return if text.is_empty() { Ok(()) } else { self.set(setting, path.to_owned(), &text) };
        }
        let prefix = if path.is_empty() { String::new() } else { format!("{path}.") };
        let is_section = SETTINGS.iter().any(|setting| setting.field.starts_with(&prefix));
        match value {
            Value::Object(fields) if is_section => {
                fields.iter().try_for_each(|(name, value)| self.read_field(&format!("{prefix}{name}"), value))
            }
            Value::Null if is_section => Ok(()),
            _ if is_section => Err(Error::Setting(path.to_owned(), "must be a mapping".into())),
            _ => Err(Error::Setting(path.to_owned(), "unknown field".into())),
        }
    }

    fn set(&mut self, setting: &Setting, name: String, text: &str) -> Result<(), Error> {
        (setting.read)(self, text).map_err(|fault| Error::Setting(name, fault))
    }

    /// Fills in the defaults that depend on the machine or on other settings.
    fn complete(mut self) -> Result<Config, Failure> {
        if self.kubeconfig.as_os_str().is_empty() && !self.cleans_up {
            return Err(Error::NoKubeconfig.into());
        }
        if self.node_name.is_empty() {
            self.node_name = linux::sysctl::get("kernel.hostname")?;
        }
        self.node_name = self.node_name.trim().to_lowercase();
        // As in Go, 0.0.0.0 stands for all addresses of both families.
        if self.cluster_cidrs.iter().any(|range| range.addr().is_ipv6()) {
            let addresses = [&mut self.healthz_address, &mut self.metrics_address].into_iter().flatten();
            for address in addresses.filter(|address| address.ip().is_unspecified()) {
                address.set_ip(Ipv6Addr::UNSPECIFIED.into());
            }
        }
        Ok(self)
    }
}

fn command() -> Command {
    let flag = |setting: &Setting| Arg::new(setting.flag).long(setting.flag).help(setting.help).value_name("VALUE");
    Command::new("kube-proxy")
        .about("Programs nftables on this node from the cluster's Services and EndpointSlices.")
        .arg(Arg::new("config").long("config").value_name("FILE").help("A KubeProxyConfiguration; flags override it"))
        .arg(
            Arg::new("check-config")
                .long("check-config")
                .action(ArgAction::SetTrue)
                .help("Check the settings and exit"),
        )
        .args(SETTINGS.iter().filter(|setting| !setting.flag.is_empty()).map(flag))
}

/// Writes the value of a field as that of its flag. An unset value becomes empty.
fn as_flag(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Bool(_) | Value::Number(_) => value.to_string(),
        Value::Array(items) => items.iter().map(as_flag).collect::<Vec<_>>().join(","),
        Value::Object(fields) => {
            fields.iter().map(|(name, value)| format!("{name}={}", as_flag(value))).collect::<Vec<_>>().join(",")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a file with these fields, then the flags.
    fn read(fields: &str, flags: &str) -> Result<Config, Failure> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, format!("apiVersion: {}\nkind: {}\n{fields}", KIND[0].1, KIND[1].1)).unwrap();
        let args = format!("kube-proxy --kubeconfig=k --config={} {flags}", file.path().display());
        Config::new(args.split_whitespace().map(str::to_owned).collect())
    }

    #[test]
    fn a_field_and_its_flag_mean_the_same() {
        for (fields, flags) in [
            ("clusterCIDR: 10.244.0.0/16,fd00::/56", "--cluster-cidr=10.244.0.0/16,fd00::/56"),
            ("hostnameOverride: A", "--hostname-override b --hostname-override a"),
            ("nodePortAddresses: [10.0.0.0/8, '::/0']", "--nodeport-addresses=10.0.0.0/8 --nodeport-addresses=::/0"),
            ("nftables: {masqueradeAll: true}", "--masquerade-all"),
            ("nftables: {minSyncPeriod: 2s}", "--iptables-min-sync-period=2s"),
            ("metricsBindAddress: 0.0.0.0:10249", "--metrics-bind-address=0.0.0.0"),
            ("detectLocalMode: NodeCIDR", "--detect-local-mode=NodeCIDR"),
            ("conntrack: {maxPerCore: 0, tcpBeLiberal: true}", "--conntrack-max-per-core=0 --conntrack-tcp-be-liberal"),
        ] {
            let config = read(fields, "").unwrap();
            assert_eq!(config, read("", flags).unwrap(), "{fields}");
            assert_ne!(config, read("", "").unwrap(), "{fields}");
        }
        assert!(!read("nftables: {masqueradeAll: true}", "--masquerade-all=false").unwrap().masquerades_all);
        let health = read("clusterCIDR: fd00::/56", "").unwrap().healthz_address;
        assert_eq!(health, Some("[::]:10256".parse().unwrap()));
    }

    #[test]
    fn a_file_that_spells_out_every_unset_value_changes_nothing() {
        let fields = "bindAddress: 0.0.0.0\nbindAddressHardFail: false\nclusterCIDR: ''\nconfigSyncPeriod: 0s\n\
            clientConnection: {acceptContentTypes: '', burst: 0, contentType: '', qps: 0}\nenableProfiling: false\n\
            conntrack: {maxPerCore: null, min: null, tcpBeLiberal: false, udpTimeout: 0s}\nhealthzBindAddress: ''\n\
            detectLocal: {bridgeInterface: '', interfaceNamePrefix: ''}\ndetectLocalMode: ''\nmode: ''\n\
            iptables: {masqueradeAll: false, syncPeriod: 0s}\nipvs: {strictARP: false}\nwinkernel: {enableDSR: false}\n\
            logging: {verbosity: 0, options: {json: {infoBufferSize: '0'}}}\nnodePortAddresses: null\nportRange: ''\n\
            nftables: {masqueradeAll: false, masqueradeBit: null, minSyncPeriod: 0s, syncPeriod: 0s}\n\
            oomScoreAdj: null\nshowHiddenMetricsForVersion: ''\nfeatureGates: {NFTablesProxyMode: true}";
        assert_eq!(
            read(fields, "-v=2 --ipvs-strict-arp --oom-score-adj -998 --proxy-mode=nftables").unwrap(),
            read("", "").unwrap()
        );
    }

    #[test]
    fn errors_name_the_field_or_flag() {
        for (fields, flags, expected) in [
            ("mode: ipvs", "", ": mode: ipvs is not supported; use nftables"),
            ("", "--proxy-mode=iptables --check-config", "--proxy-mode: iptables is not supported; use nftables"),
            ("detectLocalMode: BridgeInterface", "", "is not supported; use ClusterCIDR or NodeCIDR"),
            ("", "--init-only", "--init-only: is not supported"),
            ("", "--ipvs=rr", "unexpected argument '--ipvs'"),
            ("conntrack: {max: 1}", "", ": conntrack.max: unknown field"),
            ("logging: {format: json}", "", ": logging.format: json is not supported; use text"),
            ("conntrack: 1", "", ": conntrack: must be a mapping"),
            ("nftables: {masqueradeBit: 32}", "", ": nftables.masqueradeBit: must be between 0 and 31"),
            ("nftables: {syncPeriod: often}", "", ": nftables.syncPeriod: "),
            ("nodePortAddresses: [primary, public]", "", ": nodePortAddresses: public: invalid IP address"),
            ("nodePortAddresses: [localhost]", "", "node ports cannot be served on loopback addresses"),
            ("nodePortAddresses: [127.0.0.0/8]", "", "node ports cannot be served on loopback addresses"),
            ("featureGates: {Fast: true}", "", ": featureGates: unrecognized feature gate: Fast"),
            ("", "--feature-gates=NFTablesProxyMode=false", "cannot set feature gate NFTablesProxyMode to false"),
            ("kind: KubeletConfiguration", "", "already set"),
        ] {
            let error = read(fields, flags).unwrap_err().to_string();
            assert!(error.contains(expected), "{fields} {flags}: {error}");
        }
    }
}
