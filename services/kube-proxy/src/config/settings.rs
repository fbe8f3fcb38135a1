//! The table of settings, each with its field of KubeProxyConfiguration and upstream's flag. Flags that the
//! proxy does not follow are sorted out before, by `component_flags`.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use apimachinery::duration;
use daemon::{Failure, Outcome};
use feature_gates::FeatureGates;
use ipnet::IpNet;

use super::Config;

pub const HEALTHZ_PORT: u16 = 10256;
pub const METRICS_PORT: u16 = 10249;

/// Stores a value, which is written as for the flag.
type Read = fn(&mut Config, &str) -> Outcome;

pub struct Setting {
    /// The path of the field; empty if there is none, like `flag`.
    pub field: &'static str,
    pub flag: &'static str,
    pub help: &'static str,
    pub read: Read,
}

const fn value(field: &'static str, flag: &'static str, help: &'static str, read: Read) -> Setting {
    Setting { field, flag, help, read }
}

/// Describes a field that tunes a mechanism which this proxy lacks, or another mode. It never affects packets.
const fn ignored(field: &'static str) -> Setting {
    value(field, "", "", |_, _| Ok(()))
}

const fn always_off(field: &'static str) -> Setting {
    value(field, "", "", |_, text| one_of(text, &["false"]))
}

pub const SETTINGS: &[Setting] = &[
    value("clientConnection.kubeconfig", "kubeconfig", "The kubeconfig file for the API server", |config, text| {
        set(&mut config.kubeconfig, text.into())
    }),
    value("hostnameOverride", "hostname-override", "The name of the Node, if not the hostname", |config, text| {
        set(&mut config.node_name, text.to_owned())
    }),
    value("clusterCIDR", "cluster-cidr", "The ranges of pod addresses, separated by commas", |config, text| {
        set(&mut config.cluster_cidrs, ranges(text)?)
    }),
    value(
        "detectLocalMode",
        "detect-local-mode",
        "ClusterCIDR or NodeCIDR: the sources that are pods",
        |config, text| {
            one_of(text, &["ClusterCIDR", "NodeCIDR"])?;
            set(&mut config.detects_by_node_cidr, text == "NodeCIDR")
        },
    ),
    value("mode", "proxy-mode", "Must be nftables", |_, text| one_of(text, &["nftables"])),
    value("bindAddress", "bind-address", "Replaces the Node's primary address", |config, text| {
        set(&mut config.bind_address, Some(text.parse::<IpAddr>()?).filter(|address| !address.is_unspecified()))
    }),
    value("nodePortAddresses", "nodeport-addresses", "Ranges of addresses for node ports, primary or all", node_ports),
    value("healthzBindAddress", "healthz-bind-address", "The address of /healthz and /livez", |config, text| {
        set(&mut config.healthz_address, listen_address(text, HEALTHZ_PORT)?)
    }),
    value("metricsBindAddress", "metrics-bind-address", "The address of /metrics and /proxyMode", |config, text| {
        set(&mut config.metrics_address, listen_address(text, METRICS_PORT)?)
    }),
    value("nftables.masqueradeAll", "masquerade-all", "Masquerades pods at cluster IPs too", |config, text| {
        set(&mut config.masquerades_all, text.parse()?)
    }),
    value("nftables.masqueradeBit", "", "", |config, text| {
        set(&mut config.masquerade_bit, text.parse().ok().filter(|bit| *bit < 32).ok_or("must be between 0 and 31")?)
    }),
    value(
        "nftables.syncPeriod",
        "iptables-sync-period",
        "The longest doubt about the kernel's rules",
        |config, text| {
            let period = Some(period(text)?).filter(|period| !period.is_zero());
            set(&mut config.sync_period, period.unwrap_or(Config::default().sync_period))
        },
    ),
    value("nftables.minSyncPeriod", "iptables-min-sync-period", "The pause after each change", |config, text| {
        set(&mut config.min_sync_period, period(text)?)
    }),
    value("conntrack.maxPerCore", "conntrack-max-per-core", "Connections to track per core", |config, text| {
        set(&mut config.conntrack.max_per_core, text.parse()?)
    }),
    value("conntrack.min", "conntrack-min", "Connections to track at least", |config, text| {
        set(&mut config.conntrack.min, text.parse()?)
    }),
    value("conntrack.tcpEstablishedTimeout", "conntrack-tcp-timeout-established", TIMEOUT, |config, text| {
        set(&mut config.conntrack.tcp_established_timeout, period(text)?)
    }),
    value("conntrack.tcpCloseWaitTimeout", "conntrack-tcp-timeout-close-wait", TIMEOUT, |config, text| {
        set(&mut config.conntrack.tcp_close_wait_timeout, period(text)?)
    }),
    value("conntrack.udpTimeout", "conntrack-udp-timeout", TIMEOUT, |config, text| {
        set(&mut config.conntrack.udp_timeout, period(text)?)
    }),
    value("conntrack.udpStreamTimeout", "conntrack-udp-timeout-stream", TIMEOUT, |config, text| {
        set(&mut config.conntrack.udp_stream_timeout, period(text)?)
    }),
    value("conntrack.tcpBeLiberal", "conntrack-tcp-be-liberal", "Tracks late packets, drops none", |config, text| {
        set(&mut config.conntrack.is_tcp_liberal, text.parse()?)
    }),
    // No gate switches the proxy, so the values are only checked.
    value("featureGates", "feature-gates", "Name=true|false pairs, separated by commas", |_, text| {
        Ok(text.parse::<FeatureGates>().map(drop)?)
    }),
    value("", "cleanup", "Deletes the rules and exits", |config, text| set(&mut config.cleans_up, text.parse()?)),
    value("logging.format", "", "", |_, text| one_of(text, &["text"])),
    always_off("bindAddressHardFail"),
    ignored("enableProfiling"),
    always_off("windowsRunAsService"),
    ignored("clientConnection.acceptContentTypes"),
    ignored("clientConnection.burst"),
    ignored("clientConnection.contentType"),
    ignored("clientConnection.qps"),
    ignored("configSyncPeriod"),
    ignored("detectLocal"),
    ignored("iptables"),
    ignored("ipvs"),
    ignored("logging.flushFrequency"),
    ignored("logging.options"),
    ignored("logging.verbosity"),
    ignored("logging.vmodule"),
    ignored("oomScoreAdj"),
    ignored("portRange"),
    ignored("showHiddenMetricsForVersion"),
    ignored("winkernel"),
];

const TIMEOUT: &str = "The time after which an idle flow is forgotten; 0 leaves the kernel's value";

fn set<T>(field: &mut T, value: T) -> Outcome {
    *field = value;
    Ok(())
}

fn one_of(text: &str, supported: &[&str]) -> Outcome {
    if text.is_empty() || supported.contains(&text) {
        return Ok(());
    }
    Err(format!("{text} is not supported; use {}", supported.join(" or ")).into())
}

fn period(text: &str) -> Result<Duration, Failure> {
    Ok(duration::parse(text)?)
}

fn ranges(text: &str) -> Result<Vec<IpNet>, Failure> {
    let texts = text.split(',').map(str::trim).filter(|range| !range.is_empty());
    texts.map(|range| range.parse().map_err(|error| format!("{range}: {error}").into())).collect()
}

fn node_ports(config: &mut Config, text: &str) -> Outcome {
    let words = || text.split(',').map(str::trim);
    let spelt_out = words().map(|word| match word {
        "primary" => "",
        "localhost" => "127.0.0.0/8,::1/128",
        "all" => "0.0.0.0/0,::/0",
        range => range,
    });
    let ranges = ranges(&spelt_out.collect::<Vec<_>>().join(","))?;
    config.has_primary_node_ports = ranges.is_empty() || words().any(|word| word == "primary");
    if ranges.iter().any(|range| range.network().is_loopback()) {
        return Err("node ports cannot be served on loopback addresses".into());
    }
    set(&mut config.node_port_ranges, ranges)
}

/// Reads an address whose port may be left out. An empty flag turns the server off.
fn listen_address(text: &str, port: u16) -> Result<Option<SocketAddr>, Failure> {
    if text.is_empty() {
        return Ok(None);
    }
    Ok(Some(text.parse().map(|address| SocketAddr::new(address, port)).or_else(|_| text.parse())?))
}
