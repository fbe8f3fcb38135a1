//! The scenarios, one file each, in the order in which they run on one cluster. Each leaves the cluster as it found it.

use qemu::DriverName;

use crate::context::Run;

mod access;
mod apply;
mod arm64;
mod commands;
mod compromised_node;
mod configuration;
mod control_plane_faults;
mod controllers;
mod cri_twin;
mod dashboard;
mod device_classes;
mod device_hardware;
mod device_manager;
mod devices;
mod dns;
mod documents;
mod encryption;
mod extension;
mod families;
mod five_members;
mod flash;
mod full_conntrack;
mod full_disk;
mod gateway;
mod gateway_annotations;
mod gateway_parity;
mod gateway_tenants;
mod grace;
mod hardening;
mod hardware;
mod health;
mod host_paths;
mod hostile_tenant;
mod images;
mod inspect;
mod install;
mod install_guide;
mod joining;
mod kills;
mod kubelet;
mod layers;
mod leftovers;
mod limits;
mod links;
mod load_balancer;
mod machine;
mod media;
mod members;
mod mistakes;
mod modules;
mod network_cards;
mod network_churn;
mod network_policy;
mod next_runtime;
mod nfs;
mod no_cloud;
mod node_faults;
mod orderly;
mod pair;
mod peers;
mod pod_environment;
mod pod_failures;
mod pod_network;
mod power;
mod pressure;
mod pull_secrets;
mod refusals;
mod replacing;
mod reset;
mod resize;
mod resize_matrix;
mod restarts;
mod restore;
mod roles;
mod rotation;
mod secure_boot;
mod services;
mod settings;
mod site;
mod slow_disk;
mod snapshots;
mod storage;
mod stored_config;
mod streams;
mod switch;
mod tasks;
mod tools;
mod unjoined;
mod upgrade;
mod upstream_control_plane;
mod virtual_ip;
mod volumes;
mod workload;

pub struct Scenario {
    /// Its name on the command line.
    pub name: &'static str,
    /// Drivers on which it can run.
    pub drivers: &'static [DriverName],
    /// Reason printed when another driver skips it.
    pub why_not: &'static str,
    /// False if it boots machines of its own and never looks at the shared cluster.
    pub needs_cluster: bool,
    pub run: Run,
}

const NO_DISKS: &str = "a node in namespaces has no disks";
const MADE_DEVICES: &str = "its devices are files that this host changes";
const SIGNALS: &str = "it signals the node's processes from this host";
const NO_IPV6: &str = "this host reaches QEMU machines over IPv4 only";

const fn everywhere(name: &'static str, run: Run) -> Scenario {
    Scenario { name, drivers: &[DriverName::Qemu, DriverName::Namespace], why_not: "", needs_cluster: true, run }
}

const fn namespace_only(name: &'static str, why_not: &'static str, run: Run) -> Scenario {
    Scenario { drivers: &[DriverName::Namespace], why_not, ..everywhere(name, run) }
}

const fn qemu_only(name: &'static str, why_not: &'static str, run: Run) -> Scenario {
    Scenario { drivers: &[DriverName::Qemu], why_not, ..everywhere(name, run) }
}

const fn own_machine(name: &'static str, why_not: &'static str, run: Run) -> Scenario {
    Scenario { needs_cluster: false, ..qemu_only(name, why_not, run) }
}

pub const SCENARIOS: &[Scenario] = &[
    everywhere("machine", machine::run),
    everywhere("inspect", inspect::run),
    everywhere("dashboard", dashboard::run),
    own_machine("display", "a node in namespaces has no virtual terminals", dashboard::on_display),
    everywhere("commands", commands::run),
    everywhere("hardening", hardening::run),
    everywhere("documents", documents::run),
    everywhere("workload", workload::run),
    everywhere("access", access::run),
    everywhere("kubelet", kubelet::run),
    everywhere("resize", resize::run),
    everywhere("resize_matrix", resize_matrix::run),
    everywhere("pod_environment", pod_environment::run),
    namespace_only("dns", "its upstream servers listen on the bridge of the namespaces", dns::run),
    everywhere("pod_failures", pod_failures::run),
    everywhere("controllers", controllers::run),
    everywhere("streams", streams::run),
    everywhere("extension", extension::run),
    own_machine("extension_pair", "scenario pair does the same there", extension::on_two_machines),
    everywhere("refusals", refusals::run),
    everywhere("configuration", configuration::run),
    namespace_only("apply", "it serves a file on the node's network", apply::run),
    own_machine("no_cloud", NO_DISKS, no_cloud::run),
    everywhere("restarts", restarts::run),
    everywhere("health", health::run),
    namespace_only("stored_config", "it edits the node's disk from this host", stored_config::run),
    everywhere("restore", restore::run),
    everywhere("kills", kills::run),
    Scenario { needs_cluster: false, ..namespace_only("tasks", SIGNALS, tasks::sample) },
    Scenario { needs_cluster: false, ..namespace_only("all_tasks", SIGNALS, tasks::all) },
    everywhere("leftovers", leftovers::run),
    namespace_only("limits", "it looks at log files of the node from this host", limits::run),
    namespace_only("upstream_control_plane", "an image has one control plane", upstream_control_plane::run),
    namespace_only("next_runtime", "an image has one runtime", next_runtime::run),
    namespace_only("node_faults", "on an emulated machine it takes half an hour", node_faults::run),
    Scenario {
        needs_cluster: false,
        ..namespace_only("control_plane_faults", "it partitions network namespaces", control_plane_faults::run)
    },
    Scenario {
        needs_cluster: false,
        ..namespace_only("network_churn", "its clients are processes in the nodes' namespaces", network_churn::run)
    },
    Scenario { needs_cluster: false, ..namespace_only("services", "it makes network namespaces", services::run) },
    namespace_only("load_balancer", "its client is a process on the bridge of the namespaces", load_balancer::run),
    Scenario {
        needs_cluster: false,
        ..namespace_only("gateway", "its client is a process on the bridge of the namespaces", gateway::run)
    },
    namespace_only("pair", "it reads a worker's disk and calls from its network namespace", pair::run),
    Scenario { needs_cluster: false, ..namespace_only("dual_stack", NO_IPV6, families::dual_stack) },
    Scenario { needs_cluster: false, ..namespace_only("ipv6", NO_IPV6, families::ipv6) },
    Scenario {
        needs_cluster: false,
        ..namespace_only("segments", "its router is a network namespace", pod_network::segments::run)
    },
    own_machine("tunnels", "this host's kernel may have no WireGuard or SCTP", pod_network::tunnels::run),
    Scenario {
        needs_cluster: false,
        ..namespace_only("images", "ctr uses the socket of a node's runtime", images::run)
    },
    Scenario {
        needs_cluster: false,
        ..namespace_only("peers", "it reads and edits the disks of its machines", peers::run)
    },
    namespace_only("roles", "it reads a worker's disk and calls from its network namespace", roles::run),
    Scenario { needs_cluster: false, ..everywhere("members", members::run) },
    Scenario {
        needs_cluster: false,
        ..namespace_only("five_members", "five emulated machines are too slow", five_members::run)
    },
    Scenario { needs_cluster: false, ..everywhere("replacing", replacing::run) },
    Scenario { needs_cluster: false, ..everywhere("network_policy", network_policy::run) },
    Scenario { needs_cluster: false, ..everywhere("hostile_tenant", hostile_tenant::short) },
    Scenario { needs_cluster: false, ..everywhere("hostile_tenant_long", hostile_tenant::long) },
    namespace_only("rotation", "on emulated machines its restarts take minutes", rotation::run),
    namespace_only("mistakes", "it watches the nodes' disks from this host", mistakes::run),
    own_machine("switch", "nodes in namespaces share a bridge of the kernel", switch::run),
    namespace_only("storage", "its storage driver is a process of this host", storage::run),
    namespace_only("devices", "its device plugin is a process of this host", devices::run),
    Scenario {
        needs_cluster: false,
        ..namespace_only("network_cards", "its cards are veth interfaces in a made sysfs", network_cards::run)
    },
    Scenario { needs_cluster: false, ..namespace_only("device_classes", MADE_DEVICES, device_classes::run) },
    Scenario { needs_cluster: false, ..namespace_only("device_manager", MADE_DEVICES, device_manager::run) },
    Scenario {
        needs_cluster: false,
        ..namespace_only("upstream_kubelet", "an image has one kubelet", device_manager::upstream::run)
    },
    Scenario { needs_cluster: false, ..namespace_only("cri_twin", "an image has one kubelet", cri_twin::run) },
    Scenario {
        needs_cluster: false,
        ..namespace_only("pull_secrets", "its registries listen on the bridge of the namespaces", pull_secrets::run)
    },
    namespace_only("settings", "its servers listen on the bridge of the namespaces", settings::run),
    Scenario {
        needs_cluster: false,
        ..namespace_only("site", "its servers listen on the bridge of the namespaces", site::run)
    },
    everywhere("tools", tools::run),
    namespace_only("snapshots", "its S3 server listens on the bridge of the namespaces", snapshots::run),
    namespace_only("virtual_ip", "its client is a process on the bridge of the namespaces", virtual_ip::run),
    own_machine("clock", "a node in namespaces has its host's clock", settings::clock::run),
    own_machine("renewal", "a node in namespaces has its host's clock", settings::renewal::run),
    own_machine("expiry", "a node in namespaces has its host's clock", settings::renewal::after_expiry),
    qemu_only("orderly", "a node in namespaces has its host's kernel", orderly::run),
    own_machine("pressure", "a node in namespaces has its host's memory and processors", pressure::run),
    own_machine("links", "this host's kernel may have no bonds or VLANs", links::run),
    qemu_only("nfs", "a node in namespaces has its host's kernel, which may have no NFS client", nfs::run),
    own_machine("media", "a node in namespaces has no firmware", media::run),
    own_machine("flash", NO_DISKS, flash::run),
    own_machine("verity", "a node in namespaces has no kernel of its own", secure_boot::verity),
    own_machine("secure_boot", "a node in namespaces has no firmware", secure_boot::run),
    own_machine("volumes", NO_DISKS, volumes::run),
    own_machine("encryption", NO_DISKS, encryption::with_tpm),
    own_machine("sealed_upgrade", NO_DISKS, encryption::across_an_upgrade),
    own_machine("key_server", NO_DISKS, encryption::with_key_server),
    own_machine("late_disks", NO_DISKS, no_cloud::with_late_disks),
    own_machine("install", NO_DISKS, install::from_iso),
    own_machine("network_install", NO_DISKS, install::from_network),
    own_machine("usb_install", NO_DISKS, install::from_stick),
    own_machine("http_install", NO_DISKS, install::from_http),
    own_machine("ipxe_install", NO_DISKS, install::from_ipxe),
    own_machine("upgrade", NO_DISKS, upgrade::run),
    own_machine("rollback", NO_DISKS, upgrade::rollback::run),
    own_machine("upgrade_loader", NO_DISKS, upgrade::loader::run),
    own_machine("upgrade_cuts", NO_DISKS, upgrade::cuts::run),
    own_machine("upgrade_cluster", NO_DISKS, upgrade::cluster::run),
    own_machine("upgrade_worker", NO_DISKS, upgrade::worker::run),
    own_machine("guide", NO_DISKS, install_guide::on_virtual_server),
    own_machine("guide_network", NO_DISKS, install_guide::on_three_servers),
    qemu_only("modules", "a node in namespaces loads no modules", modules::run),
    own_machine("layers", "scenario layer_mounts covers what needs no kernel", layers::in_qemu),
    Scenario {
        needs_cluster: false,
        ..namespace_only("layer_mounts", "it edits the node's disk from this host", layers::in_namespaces)
    },
    own_machine("nvidia_layer", "a node in namespaces loads no modules", layers::nvidia),
    own_machine("hardware", "it needs emulated devices", hardware::run),
    own_machine("metal_image", "it builds the image of another board", hardware::same_bytes),
    own_machine("device_hardware", "it needs emulated devices", device_hardware::run),
    own_machine("arm64", "it needs an emulated processor", arm64::run),
    qemu_only("slow_disk", "the node's disk is this host's", slow_disk::run),
    qemu_only("full_conntrack", "the limit of the table is this host's", full_conntrack::run),
    everywhere("grace", grace::run),
    everywhere("power", power::run),
    // Last: for five minutes afterwards the node takes no pods, as with upstream's kubelet (disk pressure).
    qemu_only("full_disk", "the node's disk is this host's", full_disk::run),
    // Really last: nothing of the cluster is left.
    qemu_only("reset", "scenario pair resets a worker there", reset::run),
];

/// Scenarios that a run of all leaves out. Building NVIDIA's driver takes long, and means accepting its licence.
pub const ONLY_BY_NAME: &[&str] = &["all_tasks", "hostile_tenant_long", "nvidia_layer"];

/// Scenarios that `cargo verify` runs in QEMU. Those for both drivers take a tenth of the time in namespaces;
/// `pressure` needs QEMU but is too slow. Before a release, `cargo e2e --driver qemu` runs them all.
pub const PROVED_IN_QEMU: &[&str] = &["flash", "machine", "resize", "full_conntrack", "power", "full_disk", "reset"];
