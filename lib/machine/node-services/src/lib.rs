//! The table of the services that run on a node.
//!
//! Four consumers read the table: init (PID 1) supervises the services, the image build links their programs,
//! `machined` (the node's management daemon) issues their certificates and writes their arguments, and the API server
//! grants their permissions. This crate must never do I/O or depend on a serialization framework or an async runtime,
//! because PID 1 links it. Start reading at `table.rs`.

pub mod budget;
mod ports;
pub mod sizing;
mod table;
pub mod tenure;
#[cfg(test)]
mod tests;

use init_api::Target;
pub use ports::{MACHINE_PORTS, MachinePort};
use sizing::Scale;
use table::NODE_ANNOTATIONS;
pub use table::{
    CNI_ADDRESSES, CNI_CONFIGURATION, GATEWAY_READS, POD_NETWORK_ANNOTATION, PROXY_SYNCED, SERVICES, WATCH_PROXY,
};

/// A service that PID 1 supervises.
#[derive(Debug)]
pub struct Spec {
    /// The service's name, which is also the name of its program in /usr/bin, its cgroup under /system, its log file
    /// and its argument file.
    pub name: &'static str,
    /// True if the program is an applet: a link to the multi-call binary, which calls `run` in the crate of the same
    /// name. False if the program comes from a package.
    pub is_applet: bool,
    /// The number of an applet's worker threads, scaled by the number of CPUs. It never exceeds the number of CPUs.
    pub threads: Scale,
    /// True if the applet starts those threads itself, so that its async runtime needs only one.
    pub starts_own_threads: bool,
    /// The size of the service's cache in bytes, scaled by the machine's memory.
    pub cache: Option<Scale>,
    /// The limit on client connections, scaled by the machine's memory.
    pub connections: Option<Scale>,
    /// The limit on open files, scaled by the machine's memory. Set only if the default limit may be too low.
    pub open_files: Option<Scale>,
    /// The default quota for the service's data in bytes, scaled by the machine's memory.
    pub quota: Option<Scale>,
    /// The `cpu.weight` of the service's cgroup, which matters only when the CPUs are contended.
    pub cpu_weight: u16,
    /// If true, an applet runs without the allocator's per-thread caches, which saves half a megabyte but is slower.
    pub is_mostly_idle: bool,
    /// The lowest of init's targets (maintenance, worker, control plane) in which the service runs.
    pub target: Target,
    /// The setting that decides whether the service runs at all. machined enables the service by writing its argument
    /// file.
    pub switch: Option<Switch>,
    /// Services that start before this service and stop after it. Every service must still tolerate unavailable peers.
    pub after: &'static [&'static str],
    /// Services that stop before this service, without any effect on the start order.
    pub outlives: &'static [&'static str],
    /// Time from SIGTERM to SIGKILL. A service that needs longer sends [`init_api::Request::ServiceGrace`].
    pub grace_ms: u64,
    pub privileges: Privileges,
    /// The service's memory limit as a percentage of the machine's memory, so that a leak cannot take the machine down.
    pub memory_percent: Option<u8>,
    /// From -999, almost never killed, to 0 for a normal process (proc(5)).
    pub oom_score_adj: i32,
    /// The client identity that is issued on every node. Workers receive it when they join the cluster.
    pub node_client: Option<NodeClient>,
    /// If true, machined issues `/etc/kubernetes/NAME.conf` for the user `system:NAME` on control-plane machines.
    pub control_plane_client: bool,
    pub args: Args,
    /// Environment variables, for settings that a packaged program has no flags for.
    pub environment: &'static [(&'static str, &'static str)],
}

impl Spec {
    /// Returns the defaults for an entry of the table: an applet that runs on every node, without capabilities, API
    /// access or arguments.
    pub const fn new(name: &'static str) -> Spec {
        Spec {
            name,
            is_applet: true,
            threads: Scale { per: 1, min: 1, max: 1 },
            starts_own_threads: false,
            cache: None,
            connections: None,
            open_files: None,
            quota: None,
            cpu_weight: 100,
            is_mostly_idle: false,
            target: Target::Worker,
            switch: None,
            after: &["machined"],
            outlives: &[],
            grace_ms: 5_000,
            privileges: Privileges::Only(&[]),
            memory_percent: Some(25),
            oom_score_adj: -999,
            node_client: None,
            control_plane_client: false,
            args: Args::None,
            environment: &[],
        }
    }

    pub fn runs_on_workers(&self) -> bool {
        self.target <= Target::Worker
    }

    /// Returns the absolute path of the program.
    pub fn program(&self) -> String {
        format!("/usr/bin/{}", self.name)
    }

    /// Returns the path at which machined writes the arguments for init, one per line.
    pub fn args_file(&self) -> String {
        format!("/run/corten/args/{}", self.name)
    }

    /// Returns the path at which machined may write environment variables for init, one `NAME=value` per line.
    pub fn environment_file(&self) -> String {
        format!("/run/corten/env/{}", self.name)
    }
}

/// A part of the cluster that the machine configuration can switch on and off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Switch {
    PodNetwork,
    Proxy,
    Dns,
    LoadBalancer,
    Devices,
    Storage,
    Telemetry,
    Dashboard,
    Gateway,
    Bgp,
    Netboot,
    /// On if `machine.runtime` is `cri-o`.
    Crio,
    /// On once the layer `storage` is mounted. A layer is an optional image with extra programs or drivers.
    StorageLayer,
    /// On while the configuration enables VictoriaMetrics and the layer with its program is mounted.
    VictoriaMetrics,
}

impl Switch {
    pub fn is_on_by_default(self) -> bool {
        !matches!(
            self,
            Switch::Gateway
                | Switch::Bgp
                | Switch::Netboot
                | Switch::Crio
                | Switch::StorageLayer
                | Switch::VictoriaMetrics
        )
    }
}

/// The capabilities of root that a service keeps.
#[derive(Debug, Clone, Copy)]
pub enum Privileges {
    All,
    /// Only these capabilities, under a seccomp filter. Child processes have the same limits, and cannot regain other
    /// capabilities through exec.
    Only(&'static [Capability]),
}

impl Privileges {
    /// Returns the capabilities as the kernel's bit mask; `None` if they are unrestricted.
    pub fn mask(self) -> Option<u64> {
        match self {
            Privileges::All => None,
            Privileges::Only(keep) => Some(keep.iter().fold(0, |mask, cap| mask | 1 << *cap as u64)),
        }
    }
}

/// A capability with its number in linux/capability.h.
#[derive(Debug, Clone, Copy)]
pub enum Capability {
    Chown = 0,
    DacOverride = 1,
    DacReadSearch = 2,
    Fowner = 3,
    Fsetid = 4,
    Kill = 5,
    LinuxImmutable = 9,
    NetBindService = 10,
    NetAdmin = 12,
    NetRaw = 13,
    IpcLock = 14,
    SysModule = 16,
    SysRawio = 17,
    SysPtrace = 19,
    SysAdmin = 21,
    SysResource = 24,
    SysTime = 25,
    SysTtyConfig = 26,
    Mknod = 27,
    Syslog = 34,
}

/// A per-node identity for the Kubernetes API: the user `system:NAME:NODE` in the group `system:NAME`, with the
/// kubeconfig `/etc/kubernetes/NAME.conf`.
#[derive(Debug, PartialEq, Eq)]
pub struct NodeClient {
    /// `system:NAME`, which also names its ClusterRole and ClusterRoleBinding.
    pub group: &'static str,
    /// The permissions that are the same on all nodes.
    pub rules: &'static [PolicyRule],
    /// Makes the Node authorizer allow reading the Node that the service runs on.
    pub reads_node: bool,
}

impl NodeClient {
    /// Returns the group without its `system:` prefix.
    pub fn name(&self) -> &'static str {
        self.group.strip_prefix("system:").unwrap_or(self.group)
    }

    /// Returns the one annotation that the service may write, on the Node that it runs on.
    pub fn annotation(&self) -> Option<&'static str> {
        NODE_ANNOTATIONS.iter().find(|(group, _)| *group == self.group).map(|(_, annotation)| *annotation)
    }
}

/// A rule of an RBAC role.
#[derive(Debug, PartialEq, Eq)]
pub struct PolicyRule {
    pub verbs: &'static [&'static str],
    /// API groups; empty for a non-resource rule.
    pub groups: &'static [&'static str],
    /// Resources, or non-resource URLs if `groups` is empty.
    pub resources: &'static [&'static str],
    /// Resource names; empty for all objects.
    pub names: &'static [&'static str],
}

/// The source of a service's command line.
#[derive(Debug)]
pub enum Args {
    None,
    List(&'static [Arg]),
    /// Built by a function in `machined/src/subsystems/services/args.rs`, for arguments that [`Arg`] cannot express.
    Computed,
}

/// One argument. Variants that are named after a setting hold the name of a flag, which machined renders as
/// `FLAG=VALUE`. In a dual-stack cluster, the IPv4 and IPv6 values are separated by a comma.
#[derive(Debug, Clone, Copy)]
pub enum Arg {
    Literal(&'static str),
    /// `--kubeconfig=/etc/kubernetes/NAME.conf`, with the name of the service.
    Kubeconfig,
    NodeName(&'static str),
    PodSubnet(&'static str),
    ServiceSubnet(&'static str),
    DnsDomain(&'static str),
    DnsServiceIp(&'static str),
}

/// Returns the index of the service with this name.
pub fn position(specs: &[Spec], name: &str) -> Option<usize> {
    specs.iter().position(|spec| spec.name == name)
}

/// Iterates over the per-node identities. The kubelet, which has upstream's `system:node:NODE`, is not among them.
pub fn node_clients() -> impl Iterator<Item = &'static NodeClient> {
    SERVICES.iter().filter_map(|spec| spec.node_client.as_ref())
}
