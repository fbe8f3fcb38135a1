//! One row per service. Fields that a row leaves out have the defaults of [`Spec::new`].
//!
//! On shutdown the API server outlives the kubelet, which still has to report the final status of its pods. A kubelet
//! whose pods need more than its grace period asks init for an extension.

use init_api::Target;

use crate::{Arg, Args, Capability, NodeClient, PolicyRule, Privileges, Spec};

/// Makes the OOM killer pick the control plane before the services that keep pods running.
const CONTROL_PLANE_OOM_SCORE: i32 = -997;

const fn control_plane(name: &'static str) -> Spec {
    Spec { target: Target::ControlPlane, grace_ms: 10_000, oom_score_adj: CONTROL_PLANE_OOM_SCORE, ..Spec::new(name) }
}

const fn watch(groups: &'static [&'static str], resources: &'static [&'static str]) -> PolicyRule {
    PolicyRule { verbs: &["list", "watch"], groups, resources, names: &[] }
}

const CORE: &[&str] = &[""];
const WATCH_ENDPOINT_SLICES: PolicyRule = watch(&["discovery.k8s.io"], &["endpointslices"]);
const WRITE_EVENTS: PolicyRule =
    PolicyRule { verbs: &["create", "patch"], groups: CORE, resources: &["events"], names: &[] };

/// All services, in start order.
pub const SERVICES: &[Spec] = &[
    Spec {
        threads: 2,
        target: Target::Maintenance,
        after: &[],
        grace_ms: 10_000,
        privileges: Privileges::All,
        control_plane_client: true,
        ..Spec::new("machined")
    },
    Spec {
        is_applet: false,
        grace_ms: 10_000,
        privileges: Privileges::All,
        args: Args::Computed,
        ..Spec::new("containerd")
    },
    Spec { threads: 4, args: Args::Computed, ..control_plane("store") },
    Spec {
        threads: 4,
        after: &["store"],
        outlives: &["kubelet"],
        args: Args::Computed,
        ..control_plane("kube-apiserver")
    },
    Spec {
        threads: 2,
        after: &["kube-apiserver"],
        control_plane_client: true,
        args: Args::Computed,
        ..control_plane("kube-controller-manager")
    },
    Spec {
        after: &["kube-apiserver"],
        control_plane_client: true,
        args: Args::Computed,
        ..control_plane("kube-scheduler")
    },
    Spec {
        privileges: Privileges::Only(&[Capability::NetRaw]),
        oom_score_adj: CONTROL_PLANE_OOM_SCORE,
        // On workers it only announces load balancer addresses, with an identity that has fewer permissions.
        node_client: Some(NodeClient {
            group: "system:announcer",
            rules: &[watch(CORE, &["services"]), WATCH_ENDPOINT_SLICES],
            reads_node: true,
        }),
        control_plane_client: true,
        args: Args::Computed,
        ..Spec::new("metal-controller-manager")
    },
    Spec {
        threads: 2,
        after: &["containerd"],
        grace_ms: 30_000,
        privileges: Privileges::All,
        args: Args::Computed,
        ..Spec::new("kubelet")
    },
    Spec {
        privileges: Privileges::All,
        node_client: Some(NodeClient {
            group: "system:pod-network",
            // Routes to other nodes' pods are derived from the Node objects.
            rules: &[watch(CORE, &["nodes"]), WRITE_EVENTS],
            reads_node: false,
        }),
        args: Args::List(&[
            Arg::Kubeconfig,
            Arg::NodeName("--node-name"),
            Arg::PodSubnet("--cluster-cidr"),
            Arg::ServiceSubnet("--service-cluster-ip-range"),
        ]),
        ..Spec::new("pod-network")
    },
    Spec {
        privileges: Privileges::All,
        node_client: Some(NodeClient {
            group: "system:kube-proxy",
            rules: &[
                watch(CORE, &["services"]),
                WATCH_ENDPOINT_SLICES,
                watch(&["networking.k8s.io"], &["servicecidrs"]),
            ],
            reads_node: true,
        }),
        args: Args::List(&[Arg::Kubeconfig, Arg::PodSubnet("--cluster-cidr"), Arg::NodeName("--hostname-override")]),
        ..Spec::new("kube-proxy")
    },
    Spec {
        privileges: Privileges::Only(&[Capability::NetBindService, Capability::NetAdmin]),
        node_client: Some(NodeClient {
            group: "system:cluster-dns",
            rules: &[watch(CORE, &["namespaces", "services"]), WATCH_ENDPOINT_SLICES],
            reads_node: false,
        }),
        args: Args::List(&[
            Arg::Kubeconfig,
            Arg::DnsDomain("--cluster-domain"),
            Arg::DnsServiceIp("--cluster-ip"),
            Arg::Literal("--resolv-conf=/run/resolv.conf"),
        ]),
        ..Spec::new("cluster-dns")
    },
];
