//! The rows of `cluster.network`, and of the other built-in parts of the cluster's network.

use super::{Row, row};

pub(super) const ABOUT: &str = "\
These fields are the same on all machines of a cluster. Each part can be switched off to\n\
[install another in its place](../cluster/replacing-components.md).";

pub(super) const ROWS: &[Row] = &[
    row(
        "cluster.network.podSubnets",
        "list of networks; IPv4 /8 to /24, IPv6 /48 to /64",
        Some("`[10.244.0.0/16]`"),
        "Pod IP ranges. Each node gets a /24 or a /64, so a /16 or a /56 is enough for 256 nodes. The first decides the\n\
         cluster's primary family. [More can be appended](../networking/pod-network.md#more-nodes) later.",
        "[10.64.0.0/12, 'fd00:10:64::/56']",
    ),
    row(
        "cluster.network.serviceSubnets",
        "list of one network, or one of each family; IPv4 /12 to /24, IPv6 /108 to /120",
        Some("`[10.96.0.0/12]`"),
        "Service IP ranges, with the families of `podSubnets` in the same order. The API server uses the first address,\n\
         cluster DNS the tenth.",
        "[10.32.0.0/16, 'fd00:10:32::/112']",
    ),
    row(
        "cluster.network.dnsDomain",
        "DNS name",
        Some("`cluster.local`"),
        "DNS domain for Services and pods.",
        "k8s.example.com",
    ),
    row(
        "cluster.network.cni.name",
        "`corten` or `none`",
        Some("`corten`"),
        "The pod network. With `none`, nodes are NotReady until you install one, and the other fields of `cni` are\n\
         ignored. A change needs a reboot.",
        "corten",
    ),
    row(
        "cluster.network.cni.encapsulation",
        "`auto`, `none`, `vxlan`, `wireguard` or `wireguard-cross-subnet`",
        Some("`auto`"),
        "The way to pods on other nodes. `auto` routes directly on a shared segment and through VXLAN elsewhere;\n\
         `wireguard-cross-subnet` does the same with WireGuard. The others use one way for all nodes.",
        "wireguard",
    ),
    row(
        "cluster.network.cni.mtu",
        "number from 576, or 1280 with IPv6",
        Some("derived from the node's link"),
        "The MTU of pods that start from now on.",
        "1400",
    ),
    row(
        "cluster.network.cni.nonMasqueradeCIDRs",
        "list of networks",
        Some("none"),
        "Destinations outside the cluster that see the pod's address instead of the node's. They need routes back.",
        "[192.168.0.0/16]",
    ),
    row("cluster.network.cni.networkPolicy", "boolean", Some("`true`"), "Enforces NetworkPolicies.", "true"),
    row("cluster.proxy.disabled", "boolean", Some("`false`"), "Stops kube-proxy and removes its rules.", "false"),
    row(
        "cluster.proxy.extraArgs",
        "flags without leading dashes",
        Some("none"),
        "Extra kube-proxy flags, except `cluster-cidr`, `config`, `hostname-override` and `kubeconfig`. They\n\
         override `config`; see [Services](../networking/services.md#configuring-kube-proxy).",
        "{metrics-bind-address: '0.0.0.0:10249'}",
    ),
    row(
        "cluster.proxy.config",
        "mapping",
        Some("none"),
        "Fields of a KubeProxyConfiguration (`kubeproxy.config.k8s.io/v1alpha1`), except `clusterCIDR`,\n\
         `hostnameOverride` and `clientConnection.kubeconfig`. The only `mode` is `nftables`.",
        "{nodePortAddresses: [192.0.2.0/24]}",
    ),
    row(
        "cluster.dns.disabled",
        "boolean",
        Some("`false`"),
        "Stops cluster DNS and removes its Service. Pods still ask the tenth address of the first Service range.",
        "false",
    ),
    row(
        "cluster.spiffe.disabled",
        "boolean",
        Some("`false`"),
        "Stops the built-in signer of [certificates in pods](../security/pod-certificates.md).",
        "false",
    ),
    row(
        "cluster.runtimeClasses.disabled",
        "boolean",
        Some("`false`"),
        "Leaves the RuntimeClasses of [further handlers](../containers/runtimes.md#further-handlers) to you or to a chart.",
        "false",
    ),
    row(
        "cluster.loadBalancer.disabled",
        "boolean",
        Some("`false`"),
        "Leaves Services of type LoadBalancer to another controller, and takes back their addresses.",
        "false",
    ),
    row("cluster.gateway.enabled", "boolean", Some("`false`"), "Serves Ingress and Gateway API objects.", "true"),
    row(
        "cluster.gateway.hostOwnership",
        "boolean",
        Some("`false`"),
        "Gives each host name of Ingresses to the namespace that claims it first. New configurations have it.",
        "true",
    ),
];
