//! The rows of `cluster.network`, and of the other built-in parts of the cluster's network.

use super::{Row, row};

pub(super) const ABOUT: &str = "\
These fields must be the same on all machines of a cluster. You can disable each built-in component and
[install a replacement](../cluster/replacing-components.md).";

pub(super) const ROWS: &[Row] = &[
    row(
        "cluster.network.podSubnets",
        "list of networks; IPv4 /8 to /24, IPv6 /48 to /64",
        Some("`[10.244.0.0/16]`"),
        "The pod CIDRs of the cluster. Each node gets a /24 (IPv4) or a /64 (IPv6), so a /16 or a /56 is enough for\n\
         256 nodes. The first entry determines the cluster's primary IP family. You can\n\
         [append more ranges](../networking/pod-network.md) later.",
        "[10.64.0.0/12, 'fd00:10:64::/56']",
    ),
    row(
        "cluster.network.serviceSubnets",
        "list of one network, or one of each IP family; IPv4 /12 to /24, IPv6 /108 to /120",
        Some("`[10.96.0.0/12]`"),
        "The Service CIDRs, which must have the IP families of `podSubnets` in the same order. The API server uses\n\
         the first address, and cluster DNS uses the tenth.",
        "[10.32.0.0/16, 'fd00:10:32::/112']",
    ),
    row(
        "cluster.network.dnsDomain",
        "DNS name",
        Some("`cluster.local`"),
        "The cluster domain, under which Services and pods have their DNS names.",
        "k8s.example.com",
    ),
    row(
        "cluster.network.cni.name",
        "`corten` or `none`",
        Some("`corten`"),
        "The pod network (CNI plugin). With `none`, nodes are NotReady until you install a CNI plugin, and the\n\
         other fields of `cni` are ignored. A change requires a reboot.",
        "corten",
    ),
    row(
        "cluster.network.cni.encapsulation",
        "`auto`, `none`, `vxlan`, `wireguard` or `wireguard-cross-subnet`",
        Some("`auto`"),
        "How traffic reaches pods on other nodes. `auto` routes directly between nodes on the same network segment,\n\
         and uses a VXLAN overlay between the others. `wireguard-cross-subnet` does the same with WireGuard in\n\
         place of VXLAN. The other values use one method for all nodes.",
        "wireguard",
    ),
    row(
        "cluster.network.cni.mtu",
        "number, at least 576 (1280 with IPv6)",
        Some("derived from the MTU of the node's interface"),
        "The MTU of the pods' network interfaces, in bytes. A change applies only to pods that start afterward.",
        "1400",
    ),
    row(
        "cluster.network.cni.nonMasqueradeCIDRs",
        "list of networks",
        Some("none"),
        "Destinations outside the cluster for which traffic is not masqueraded (SNAT). They see the pod's address\n\
         instead of the node's, so they need routes back to the pods.",
        "[192.168.0.0/16]",
    ),
    row(
        "cluster.network.cni.networkPolicy",
        "boolean",
        Some("`true`"),
        "Enforces NetworkPolicies in the built-in pod network.",
        "true",
    ),
    row("cluster.proxy.disabled", "boolean", Some("`false`"), "Disables kube-proxy and removes its rules.", "false"),
    row(
        "cluster.proxy.extraArgs",
        "mapping of flags, without leading dashes",
        Some("none"),
        "Additional command-line flags for kube-proxy. They override `config`. You cannot set the flags\n\
         `cluster-cidr`, `config`, `hostname-override` and `kubeconfig`. See [Services](../networking/services.md).",
        "{metrics-bind-address: '0.0.0.0:10249'}",
    ),
    row(
        "cluster.proxy.config",
        "mapping",
        Some("none"),
        "Fields of the KubeProxyConfiguration (`kubeproxy.config.k8s.io/v1alpha1`). You cannot set `clusterCIDR`,\n\
         `hostnameOverride` or `clientConnection.kubeconfig`. The only supported `mode` is `nftables`.",
        "{nodePortAddresses: [192.0.2.0/24]}",
    ),
    row(
        "cluster.dns.disabled",
        "boolean",
        Some("`false`"),
        "Disables cluster DNS and removes its Service. Pods still send their queries to the tenth address of the\n\
         first Service CIDR.",
        "false",
    ),
    row(
        "cluster.spiffe.disabled",
        "boolean",
        Some("`false`"),
        "Disables the built-in signer of [pod certificates](../security/pod-certificates.md) (SPIFFE).",
        "false",
    ),
    row(
        "cluster.runtimeClasses.disabled",
        "boolean",
        Some("`false`"),
        "Stops Corten from managing the RuntimeClasses of [additional runtime handlers](../containers/runtimes.md),\n\
         so that you or a Helm chart can manage them.",
        "false",
    ),
    row(
        "cluster.loadBalancer.disabled",
        "boolean",
        Some("`false`"),
        "Disables the built-in load balancer and withdraws the addresses that it assigned. Another controller, such\n\
         as MetalLB, can then handle Services of type LoadBalancer.",
        "false",
    ),
    row(
        "cluster.gateway.enabled",
        "boolean",
        Some("`false`"),
        "Enables the built-in [ingress controller](../networking/ingress.md), which serves Ingress and Gateway API\n\
         objects.",
        "true",
    ),
    row(
        "cluster.gateway.hostOwnership",
        "boolean",
        Some("`false`"),
        "Reserves each hostname in Ingresses for the namespace that uses it first. Newly generated configurations\n\
         set this field to `true`.",
        "true",
    ),
];
