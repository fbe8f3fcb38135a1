//! The table of the services that run on a machine, with one row per service. Fields that a row leaves out have the
//! defaults of [`Spec::new`].
//!
//! A [`Scale`] is `resource / per`, clamped to `min..=max`. The resource is the number of CPUs for `threads`, and the
//! machine's memory in bytes for all other fields. An *applet* is a service that is part of the multi-call binary. A
//! *switch* is the setting that enables a service. A service stops after the services that it `outlives`.
//!
//! A `node_client` is an identity for the API server that the service gets on every node. With `reads_node`, it may
//! also read its own Node. A `control_plane_client` is the user `system:NAME`, which only control planes get.
//!
//! On shutdown the API server outlives the kubelet, which still has to report the final status of its pods. The
//! services that terminating pods need also outlive the kubelet. A kubelet whose pods need more than its grace period
//! asks init for an extension.

use init_api::Target;

use crate::sizing::Scale;
use crate::{Arg, Args, Capability, NodeClient, PolicyRule, Privileges, Spec, Switch};

/// Makes the OOM killer pick the control plane before the services that keep pods running.
const CONTROL_PLANE_OOM_SCORE: i32 = -997;
/// Makes the OOM killer pick monitoring and other optional services first. Guaranteed pods have -997.
const OBSERVER_OOM_SCORE: i32 = -500;

const fn control_plane(name: &'static str) -> Spec {
    Spec {
        target: Target::ControlPlane,
        grace_ms: 10_000,
        oom_score_adj: CONTROL_PLANE_OOM_SCORE,
        memory_percent: CLUSTER_SIZED,
        ..Spec::new(name)
    }
}

/// The memory limit of a service that grows with the cluster. The remaining 10 % of the memory keep the machine
/// manageable.
const CLUSTER_SIZED: Option<u8> = Some(90);

/// The capabilities of machined. Here and in the following lists, each comment says what the capabilities are for.
const MACHINED: &[Capability] = &[
    // User volumes, whose files belong to pods.
    Capability::Chown,
    Capability::DacOverride,
    Capability::DacReadSearch,
    Capability::Fowner,
    Capability::Fsetid,
    // The processes of all users: their memory and sockets, and killing processes that the runtime leaves behind.
    Capability::SysPtrace,
    Capability::Kill,
    // Links, DHCP and packet capture.
    Capability::NetAdmin,
    Capability::NetBindService,
    Capability::NetRaw,
    // Mounts, partitions and the host name; device nodes; EFI variables.
    Capability::SysAdmin,
    Capability::Mknod,
    Capability::LinuxImmutable,
    // `machine.kernel.modules`, and the `machine.sysctls` that need extra capabilities.
    Capability::SysModule,
    Capability::SysRawio,
    Capability::SysResource,
    // The clock, the display and the kernel log.
    Capability::SysTime,
    Capability::SysTtyConfig,
    Capability::Syslog,
];

const KUBELET: &[Capability] = &[
    // The contents of volumes, and `fsGroup`.
    Capability::Chown,
    Capability::DacOverride,
    Capability::DacReadSearch,
    Capability::Fowner,
    Capability::Fsetid,
    // Containers' stop signals.
    Capability::Kill,
    // Mounts, and the reserved source port of NFS.
    Capability::SysAdmin,
    Capability::NetBindService,
];

const DEVICE_MANAGER: &[Capability] = &[
    // NICs, and the network namespaces of the pods that they are moved into.
    Capability::NetAdmin,
    Capability::SysAdmin,
    // Creating the device nodes of NVIDIA's driver, and loading its additional modules.
    Capability::Mknod,
    Capability::SysModule,
];

const LOCAL_STORAGE: &[Capability] = &[
    // The contents of volumes, which belong to pods.
    Capability::Chown,
    Capability::DacOverride,
    Capability::DacReadSearch,
    Capability::Fowner,
    // Mounts, loop devices and freezing; the reserved source port of NFS.
    Capability::SysAdmin,
    Capability::NetBindService,
    // Growing ext4.
    Capability::SysResource,
];

const TELEMETRY: &[Capability] = &[
    // The logs of pods, whatever their owners.
    Capability::DacOverride,
    Capability::DacReadSearch,
    Capability::Fowner,
    // The kernel log.
    Capability::Syslog,
];

const ISCSID: &[Capability] = &[
    // The kernel's iSCSI sessions, and the NICs that they are bound to.
    Capability::SysAdmin,
    Capability::NetAdmin,
    Capability::NetRaw,
    // Locking its memory: it must be able to reconnect while writeback to its own disks is stalled.
    Capability::IpcLock,
    Capability::SysResource,
];

const fn watch(groups: &'static [&'static str], resources: &'static [&'static str]) -> PolicyRule {
    PolicyRule { verbs: &["list", "watch"], groups, resources, names: &[] }
}

const CORE: &[&str] = &[""];
const WATCH_ENDPOINT_SLICES: PolicyRule = watch(&["discovery.k8s.io"], &["endpointslices"]);
const WRITE_EVENTS: PolicyRule =
    PolicyRule { verbs: &["create", "patch"], groups: CORE, resources: &["events"], names: &[] };

/// A file that exists once kube-proxy has written its rules in this boot.
pub const PROXY_SYNCED: &str = "/run/corten/kube-proxy.synced";

/// The CNI configuration that pod-network writes. Its first plugin lists the node's pod CIDRs under `subnets`.
pub const CNI_CONFIGURATION: &str = "/run/cni/net.d/10-corten.conflist";
/// The state of Corten's CNI plugin: a file for each address in use, named after that address.
pub const CNI_ADDRESSES: &str = "/run/cni/corten";

/// Tells the other nodes how to reach a node's pods.
pub const POD_NETWORK_ANNOTATION: &str = "corten.dev/pod-network";
/// The groups that may change their own Node, each with the annotation to which NodeRestriction confines it.
pub(crate) const NODE_ANNOTATIONS: &[(&str, &str)] = &[("system:pod-network", POD_NETWORK_ANNOTATION)];

/// The objects from which every gateway compiles its routes. Secrets are not listed, because a separate authorizer in
/// the API server grants access to them.
pub const GATEWAY_READS: &[PolicyRule] = &[
    watch(CORE, &["namespaces", "services"]),
    WATCH_ENDPOINT_SLICES,
    watch(&["networking.k8s.io"], &["ingressclasses", "ingresses"]),
    watch(&["apiextensions.k8s.io"], &["customresourcedefinitions"]),
    watch(
        &["gateway.networking.k8s.io"],
        &["gatewayclasses", "gateways", "grpcroutes", "httproutes", "referencegrants", "tlsroutes"],
    ),
];

/// The group of machined's watch proxy, which watches the API on behalf of the node's other services. The Node
/// authorizer additionally lets it read the pods and the storage of its own node.
pub const WATCH_PROXY: &str = "system:watch-proxy";
const SHARED_WATCHES: &[PolicyRule] = &[
    watch(CORE, &["namespaces", "nodes", "services"]),
    WATCH_ENDPOINT_SLICES,
    watch(&["network.corten.dev"], &["pods"]),
    watch(&["networking.k8s.io"], &["networkpolicies", "servicecidrs"]),
    watch(&["storage.k8s.io"], &["csidrivers"]),
];

/// All services, in start order.
pub const SERVICES: &[Spec] = &[
    Spec {
        threads: Scale { per: 16, min: 2, max: 4 },
        cpu_weight: 200,
        target: Target::Maintenance,
        after: &[],
        grace_ms: 10_000,
        privileges: Privileges::Only(MACHINED),
        // It holds a whole image in memory to install it.
        memory_percent: Some(75),
        node_client: Some(NodeClient { group: WATCH_PROXY, rules: SHARED_WATCHES, reads_node: false }),
        control_plane_client: true,
        ..Spec::new("machined")
    },
    Spec {
        is_applet: false,
        // It does most of the work of starting a pod, in many processes.
        cpu_weight: 400,
        grace_ms: 10_000,
        // Containers inherit its bounding set and its seccomp filter, and every pod's shim is in its cgroup.
        privileges: Privileges::All,
        memory_percent: None,
        args: Args::Computed,
        ..Spec::new("containerd")
    },
    // With CRI-O, containerd runs no pods, and only stores imported images and pulls upgrades and layers.
    Spec {
        is_applet: false,
        cpu_weight: 400,
        // It syncs its storage when it stops. If it is killed before that, machined discards the storage.
        grace_ms: 30_000,
        privileges: Privileges::All,
        memory_percent: None,
        args: Args::Computed,
        switch: Some(Switch::Crio),
        outlives: &["kubelet"],
        ..Spec::new("crio")
    },
    Spec {
        threads: Scale { per: 4, min: 4, max: 16 },
        cpu_weight: 400,
        cache: Some(Scale { per: 1024, min: 8 << 20, max: 512 << 20 }),
        // The bounds are etcd's default quota and the largest quota that etcd recommends.
        quota: Some(Scale { per: 8, min: 2 << 30, max: 8 << 30 }),
        // This capability lets it write to the reserved blocks of the DATA partition when the partition is full.
        privileges: Privileges::Only(&[Capability::SysResource]),
        args: Args::Computed,
        ..control_plane("store")
    },
    Spec {
        threads: Scale { per: 1, min: 1, max: 64 },
        // Each worker node keeps two connections, or about eight while it starts or if its version has no watch proxy.
        open_files: Some(Scale { per: 128 << 10, min: 65_536, max: 1_048_576 }),
        cpu_weight: 400,
        after: &["store"],
        outlives: &["kubelet"],
        args: Args::Computed,
        ..control_plane("kube-apiserver")
    },
    Spec {
        threads: Scale { per: 4, min: 2, max: 16 },
        cpu_weight: 200,
        after: &["kube-apiserver"],
        control_plane_client: true,
        args: Args::Computed,
        ..control_plane("kube-controller-manager")
    },
    Spec {
        threads: Scale { per: 8, min: 1, max: 4 },
        after: &["kube-apiserver"],
        control_plane_client: true,
        args: Args::Computed,
        ..control_plane("kube-scheduler")
    },
    Spec {
        is_mostly_idle: true,
        // If its heartbeat is late, a load balancer address fails over to another node.
        cpu_weight: 400,
        privileges: Privileges::Only(&[Capability::NetRaw]),
        oom_score_adj: CONTROL_PLANE_OOM_SCORE,
        // On workers it only announces load balancer addresses, with an identity that has fewer permissions.
        node_client: Some(NodeClient {
            group: "system:announcer",
            // It watches Nodes so that it never announces an address that belongs to a Node.
            rules: &[watch(CORE, &["nodes", "services"]), WATCH_ENDPOINT_SLICES],
            reads_node: false,
        }),
        control_plane_client: true,
        args: Args::Computed,
        // On control planes it runs even with this switch off, because it also manages the Nodes.
        switch: Some(Switch::LoadBalancer),
        ..Spec::new("metal-controller-manager")
    },
    Spec {
        threads: Scale { per: 16, min: 2, max: 8 },
        cpu_weight: 200,
        after: &["containerd"],
        grace_ms: 30_000,
        privileges: Privileges::Only(KUBELET),
        // The files that it writes into pods' memory-backed volumes count against this limit.
        memory_percent: Some(75),
        args: Args::Computed,
        ..Spec::new("kubelet")
    },
    Spec {
        // New pods wait for it, and its nftables transactions hold up those of other services.
        cpu_weight: 200,
        // The CNI plugin, which enters pods' namespaces, is a child of containerd and needs no capability here.
        privileges: Privileges::Only(&[Capability::NetAdmin]),
        node_client: Some(NodeClient {
            group: "system:pod-network",
            // Routes to other nodes' pods are derived from the Node objects.
            rules: &[
                watch(CORE, &["namespaces", "nodes"]),
                watch(&["networking.k8s.io"], &["networkpolicies"]),
                // This resource is a reduced view of pods, with only the fields that policies refer to.
                watch(&["network.corten.dev"], &["pods"]),
                WRITE_EVENTS,
            ],
            reads_node: false,
        }),
        args: Args::List(&[
            Arg::Kubeconfig,
            Arg::NodeName("--node-name"),
            Arg::PodSubnet("--cluster-cidr"),
            Arg::ServiceSubnet("--service-cluster-ip-range"),
        ]),
        switch: Some(Switch::PodNetwork),
        outlives: &["kubelet"],
        ..Spec::new("pod-network")
    },
    Spec {
        cpu_weight: 200,
        // `NetBindService` is needed because a `healthCheckNodePort` can be below 1024.
        privileges: Privileges::Only(&[Capability::NetAdmin, Capability::NetBindService]),
        // The kernel charges the rules of a large cluster to the process that adds them.
        memory_percent: Some(75),
        node_client: Some(NodeClient {
            group: "system:kube-proxy",
            rules: &[
                watch(CORE, &["namespaces", "services"]),
                WATCH_ENDPOINT_SLICES,
                watch(&["networking.k8s.io"], &["servicecidrs"]),
                WRITE_EVENTS,
            ],
            reads_node: true,
        }),
        args: Args::List(&[Arg::Kubeconfig, Arg::PodSubnet("--cluster-cidr"), Arg::NodeName("--hostname-override")]),
        switch: Some(Switch::Proxy),
        outlives: &["kubelet"],
        ..Spec::new("kube-proxy")
    },
    Spec {
        privileges: Privileges::Only(&[Capability::NetAdmin]),
        node_client: Some(NodeClient {
            group: "system:cluster-dns",
            rules: &[watch(CORE, &["namespaces", "services"]), WATCH_ENDPOINT_SLICES, WRITE_EVENTS],
            reads_node: false,
        }),
        args: Args::List(&[
            Arg::Kubeconfig,
            Arg::DnsDomain("--cluster-domain"),
            Arg::DnsServiceIp("--cluster-ip"),
            Arg::Literal("--resolv-conf=/run/resolv.conf"),
        ]),
        switch: Some(Switch::Dns),
        cache: Some(Scale { per: 16_384, min: 1 << 20, max: 32 << 20 }),
        outlives: &["kubelet"],
        ..Spec::new("cluster-dns")
    },
    Spec {
        threads: Scale { per: 2, min: 2, max: 32 },
        starts_own_threads: true,
        connections: Some(Scale { per: 1 << 20, min: 16_384, max: 262_144 }),
        // On shutdown it needs time to hand its addresses to other nodes, and then to finish its requests.
        grace_ms: 15_000,
        // The OOM killer picks it before the control plane, because clients drive its memory use and pods do not need
        // it.
        oom_score_adj: -900,
        // On workers it only forwards, with an identity that cannot write.
        node_client: Some(NodeClient { group: "system:gateway-proxy", rules: GATEWAY_READS, reads_node: false }),
        control_plane_client: true,
        args: Args::Computed,
        switch: Some(Switch::Gateway),
        ..Spec::new("gateway")
    },
    // bgp-speaker shares the identity `system:announcer` with metal-controller-manager.
    Spec {
        is_mostly_idle: true,
        // If its BFD packets are late, the routers drop the node's routes.
        cpu_weight: 400,
        // Unnumbered peers need router advertisements, which use a raw socket.
        privileges: Privileges::Only(&[Capability::NetRaw]),
        args: Args::Computed,
        switch: Some(Switch::Bgp),
        // It keeps announcing the pod CIDRs, but withdraws load balancer addresses when the shutdown begins.
        outlives: &["kubelet"],
        ..Spec::new("bgp-speaker")
    },
    Spec {
        is_mostly_idle: true,
        privileges: Privileges::Only(DEVICE_MANAGER),
        args: Args::Computed,
        switch: Some(Switch::Devices),
        ..Spec::new("device-manager")
    },
    Spec {
        is_mostly_idle: true,
        privileges: Privileges::Only(LOCAL_STORAGE),
        // On control planes it also serves the claims of the whole cluster.
        control_plane_client: true,
        args: Args::Computed,
        switch: Some(Switch::Storage),
        outlives: &["kubelet"],
        ..Spec::new("local-storage")
    },
    Spec {
        is_applet: false,
        privileges: Privileges::Only(ISCSID),
        args: Args::Computed,
        switch: Some(Switch::StorageLayer),
        outlives: &["kubelet", "containerd", "crio"],
        ..Spec::new("iscsid")
    },
    Spec {
        is_mostly_idle: true,
        // Nothing waits for it.
        cpu_weight: 50,
        oom_score_adj: OBSERVER_OOM_SCORE,
        privileges: Privileges::Only(TELEMETRY),
        // On control planes it also sends the alerts of the whole cluster.
        control_plane_client: true,
        args: Args::Computed,
        switch: Some(Switch::Telemetry),
        // It collects the last log lines of the pods.
        outlives: &["kubelet"],
        ..Spec::new("telemetry")
    },
    // The dashboard has no identity of its own. It makes every call with the credentials of its user.
    Spec {
        is_mostly_idle: true,
        target: Target::ControlPlane,
        oom_score_adj: OBSERVER_OOM_SCORE,
        args: Args::Computed,
        switch: Some(Switch::Dashboard),
        ..Spec::new("dashboard")
    },
    // netboot needs no identity, because machined tells it which machines to answer.
    Spec {
        is_mostly_idle: true,
        target: Target::ControlPlane,
        // Unauthenticated clients control its load, and no pod depends on it.
        cpu_weight: 50,
        oom_score_adj: OBSERVER_OOM_SCORE,
        // The ports of DHCP and TFTP are below 1024.
        privileges: Privileges::Only(&[Capability::NetBindService]),
        args: Args::Computed,
        switch: Some(Switch::Netboot),
        ..Spec::new("netboot")
    },
    Spec {
        is_applet: false,
        target: Target::ControlPlane,
        cpu_weight: 50,
        oom_score_adj: OBSERVER_OOM_SCORE,
        args: Args::Computed,
        environment: &[
            // Go keeps buffers for each CPU that it uses. These two settings nearly halve the memory use.
            ("GOMAXPROCS", "1"),
            ("GOGC", "20"),
            // The dynamic linker expands `$LIB`. The path points to this program's own layer (an optional image),
            // because the system's link to libzstd leads into the layer `storage`, which may not be mounted.
            ("LD_LIBRARY_PATH", "/run/corten/layers/victoria-metrics/usr/$LIB"),
        ],
        switch: Some(Switch::VictoriaMetrics),
        ..Spec::new("victoria-metrics")
    },
];
