//! Flags of kube-proxy. The fields of KubeProxyConfiguration are not listed here, but in the proxy's own crate.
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

use crate::kind::Kind::{Bool, Duration, Int, Ip, List, OneOf, Text};
use crate::setting::Support::{Managed, NoMeaning, NotFollowed, Refused, Works};
use crate::setting::{Group, flag};

pub(crate) const SETTINGS: &[Group] = &[
    (
        Works,
        &[
            flag("bind-address", Ip),
            flag("cleanup", Bool),
            flag("conntrack-max-per-core", Int),
            flag("conntrack-min", Int),
            flag("conntrack-tcp-be-liberal", Bool),
            flag("conntrack-tcp-timeout-close-wait", Duration),
            flag("conntrack-tcp-timeout-established", Duration),
            flag("conntrack-udp-timeout", Duration),
            flag("conntrack-udp-timeout-stream", Duration),
            flag("detect-local-mode", OneOf(&["ClusterCIDR", "NodeCIDR"])),
            flag("healthz-bind-address", Text),
            flag("iptables-min-sync-period", Duration),
            flag("iptables-sync-period", Duration),
            flag("masquerade-all", Bool),
            flag("metrics-bind-address", Text),
            flag("nodeport-addresses", List),
            flag("proxy-mode", OneOf(&["nftables"])),
        ],
    ),
    (Managed("set cluster.network.podSubnets"), &[flag("cluster-cidr", List)]),
    (Managed("set cluster.proxy.config"), &[flag("config", Text)]),
    (Managed("set machine.network.hostname"), &[flag("hostname-override", Text)]),
    (
        NoMeaning("it belongs to another proxy-mode or detect-local-mode"),
        &[
            flag("iptables-masquerade-bit", Int),
            flag("ipvs-exclude-cidrs", List),
            flag("ipvs-min-sync-period", Duration),
            flag("ipvs-scheduler", Text),
            flag("ipvs-strict-arp", Bool),
            flag("ipvs-sync-period", Duration),
            flag("ipvs-tcp-timeout", Duration),
            flag("ipvs-tcpfin-timeout", Duration),
            flag("ipvs-udp-timeout", Duration),
            flag("pod-bridge-interface", Text),
            flag("pod-interface-name-prefix", Text),
        ],
    ),
    (
        NoMeaning("upstream's proxy does not read it either"),
        &[flag("boot-id-file", Text), flag("machine-id-file", Text)],
    ),
    (NoMeaning("the proxy acts on events instead of polling"), &[flag("config-sync-period", Duration)]),
    (NoMeaning("init protects the services from the OOM killer"), &[flag("oom-score-adj", Int)]),
    (NoMeaning("there is no Go profiler"), &[flag("profiling", Bool)]),
    (NoMeaning("no metric is hidden"), &[flag("show-hidden-metrics-for-version", Text)]),
    (
        NotFollowed("the proxy keeps running if the metrics port is in use"),
        &[flag("bind-address-hard-fail", Bool).unless(&["false"])],
    ),
    (
        NotFollowed("node ports are not served on loopback addresses"),
        &[flag("iptables-localhost-nodeports", Bool).unless(&["false"])],
    ),
    (
        Refused("the proxy would exit immediately; use cluster.proxy.disabled"),
        &[flag("init-only", Bool).unless(&["false"]), flag("write-config-to", Text)],
    ),
];
