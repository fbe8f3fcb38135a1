//! The scenarios, in a folder for each subject. Each leaves the shared cluster as it found it, or its row says not.

use qemu::DriverName;

use crate::context::Run;

mod boot;
mod cluster;
mod config;
mod devices;
mod disks;
mod ecosystem;
mod faults;
mod ingress;
mod network;
mod operations;
mod partition;
mod pods;
mod security;

pub use partition::Partition;

pub struct Scenario {
    /// Its name on the command line.
    pub name: &'static str,
    /// Drivers on which it can run.
    pub drivers: &'static [DriverName],
    /// Reason printed when another driver skips it.
    pub why_not: &'static str,
    /// False if it boots machines of its own and never looks at the shared cluster.
    pub needs_cluster: bool,
    /// True if it leaves the shared cluster unfit for others, which then get a new one.
    pub spoils_cluster: bool,
    /// True if a spoiled cluster will do, which saves a boot.
    pub takes_spoiled_cluster: bool,
    pub run: Run,
}

const NO_DISKS: &str = "a node in namespaces has no disks";
const MADE_DEVICES: &str = "its devices are files that this host changes";
const SIGNALS: &str = "it signals the node's processes from this host";
const CGROUPS: &str = "it reads the node's cgroups from this host";
const BROWSER: &str = "its browser is on the bridge of the namespaces";
const NO_IPV6: &str = "this host reaches QEMU machines over IPv4 only";

const fn everywhere(name: &'static str, run: Run) -> Scenario {
    Scenario {
        name,
        drivers: &[DriverName::Qemu, DriverName::Namespace],
        why_not: "",
        needs_cluster: true,
        spoils_cluster: false,
        takes_spoiled_cluster: false,
        run,
    }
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
    everywhere("machine", operations::machine::run),
    everywhere("inspect", operations::inspect::run),
    everywhere("top", operations::top::run),
    own_machine("display", "a node in namespaces has no virtual terminals", operations::top::on_display),
    everywhere("commands", operations::commands::run),
    everywhere("hardening", security::hardening::run),
    everywhere("documents", operations::documents::run),
    everywhere("workload", pods::workload::run),
    everywhere("access", network::access::run),
    everywhere("kubelet", pods::kubelet::run),
    everywhere("resize", pods::resize::run),
    everywhere("resize_matrix", pods::resize_matrix::run),
    namespace_only("pod_certificates", "its image is for this host's processor", pods::certificates::run),
    everywhere("pod_environment", pods::pod_environment::run),
    namespace_only("dns", "its upstream servers listen on the bridge of the namespaces", network::dns::run),
    everywhere("pod_failures", pods::pod_failures::run),
    everywhere("controllers", cluster::controllers::run),
    namespace_only("autoscaling", CGROUPS, operations::autoscaling::run),
    Scenario {
        needs_cluster: false,
        ..namespace_only("autoscaling_long", CGROUPS, operations::autoscaling::long::run)
    },
    everywhere("streams", pods::streams::run),
    namespace_only("blocked_calls", "it traces the node's processes from this host", faults::blocked_calls::run),
    everywhere("extension", cluster::extension::run),
    everywhere("refusals", operations::refusals::run),
    everywhere("configuration", config::configuration::run),
    namespace_only("apply", "it serves a file on the node's network", config::apply::run),
    own_machine("no_cloud", NO_DISKS, config::no_cloud::run),
    everywhere("restarts", faults::restarts::run),
    everywhere("health", operations::health::run),
    namespace_only("stored_config", "it edits the node's disk from this host", config::stored_config::run),
    everywhere("restore", cluster::restore::run),
    everywhere("kills", faults::kills::run),
    Scenario { needs_cluster: false, ..namespace_only("tasks", SIGNALS, faults::tasks::sample) },
    Scenario { needs_cluster: false, ..namespace_only("all_tasks", SIGNALS, faults::tasks::all) },
    everywhere("leftovers", pods::leftovers::run),
    namespace_only("limits", "it looks at log files of the node from this host", pods::limits::run),
    namespace_only("upstream_control_plane", "an image has one control plane", cluster::upstream_control_plane::run),
    namespace_only("node_faults", "on an emulated machine it takes half an hour", faults::node_faults::run),
    Scenario {
        needs_cluster: false,
        ..namespace_only("control_plane_faults", "it partitions network namespaces", faults::control_plane_faults::run)
    },
    Scenario {
        needs_cluster: false,
        ..namespace_only(
            "network_churn",
            "its clients are processes in the nodes' namespaces",
            network::network_churn::run,
        )
    },
    Scenario {
        needs_cluster: false,
        ..namespace_only("services", "it makes network namespaces", network::services::run)
    },
    namespace_only(
        "load_balancer",
        "its client is a process on the bridge of the namespaces",
        network::load_balancer::run,
    ),
    Scenario {
        needs_cluster: false,
        ..namespace_only("gateway", "its client is a process on the bridge of the namespaces", ingress::gateway::run)
    },
    namespace_only("pair", "it reads a worker's disk and calls from its network namespace", cluster::pair::run),
    Scenario { needs_cluster: false, ..namespace_only("dual_stack", NO_IPV6, network::families::dual_stack) },
    Scenario { needs_cluster: false, ..namespace_only("ipv6", NO_IPV6, network::families::ipv6) },
    Scenario { needs_cluster: false, ..namespace_only("ipv6_first", NO_IPV6, network::families::ipv6_first) },
    Scenario { needs_cluster: false, ..namespace_only("firewall", NO_IPV6, network::firewall::run) },
    Scenario {
        needs_cluster: false,
        ..namespace_only("segments", "its router is a network namespace", network::pod_network::segments::run)
    },
    Scenario {
        needs_cluster: false,
        ..namespace_only("pod_subnets", "it knows the network of the namespaces", network::pod_network::subnets::run)
    },
    Scenario { needs_cluster: false, ..everywhere("watch_proxy", cluster::watch_proxy::run) },
    own_machine("tunnels", "this host's kernel may have no WireGuard or SCTP", network::pod_network::tunnels::run),
    Scenario {
        needs_cluster: false,
        ..namespace_only("images", "ctr uses the socket of a node's runtime", pods::images::run)
    },
    Scenario {
        needs_cluster: false,
        ..namespace_only("peers", "it reads and edits the disks of its machines", security::peers::run)
    },
    namespace_only("roles", "it reads a worker's disk and calls from its network namespace", security::roles::run),
    Scenario { needs_cluster: false, ..everywhere("members", cluster::members::run) },
    Scenario {
        needs_cluster: false,
        ..namespace_only("five_members", "five emulated machines are too slow", cluster::five_members::run)
    },
    Scenario {
        needs_cluster: false,
        ..namespace_only("repair", "its BMC is a process of this host", cluster::repair::run)
    },
    Scenario {
        needs_cluster: false,
        ..namespace_only("sleep", "its BMC is a process of this host", cluster::sleep::run)
    },
    Scenario {
        needs_cluster: false,
        ..namespace_only("sleep_long", "its BMC is a process of this host", cluster::sleep::long::run)
    },
    Scenario {
        needs_cluster: false,
        ..namespace_only("redfish", "its BMC is a process of this host", cluster::redfish::run)
    },
    Scenario {
        needs_cluster: false,
        ..namespace_only("netboot", "scenario rack does it there", cluster::netboot::run)
    },
    Scenario { needs_cluster: false, ..everywhere("replacing", network::replacing::run) },
    Scenario { needs_cluster: false, ..namespace_only("bgp", "its router is a network namespace", network::bgp::run) },
    Scenario {
        needs_cluster: false,
        ..namespace_only("bgp_long", "its router is a network namespace", network::bgp::targets::run)
    },
    Scenario { needs_cluster: false, ..everywhere("network_policy", network::network_policy::run) },
    Scenario { needs_cluster: false, ..everywhere("hostile_tenant", security::hostile_tenant::short) },
    Scenario { needs_cluster: false, ..everywhere("hostile_tenant_long", security::hostile_tenant::long) },
    namespace_only("rotation", "on emulated machines its restarts take minutes", security::rotation::run),
    Scenario {
        needs_cluster: false,
        ..namespace_only("one_command", "scenario guide_short does it there", cluster::one_command::run)
    },
    Scenario {
        needs_cluster: false,
        ..namespace_only(
            "cluster_file",
            "its proxy listens on the bridge of the namespaces",
            cluster::cluster_file::run,
        )
    },
    namespace_only("mistakes", "it watches the nodes' disks from this host", operations::mistakes::run),
    own_machine("switch", "nodes in namespaces share a bridge of the kernel", network::switch::run),
    namespace_only("storage", "its storage driver is a process of this host", pods::storage::run),
    Scenario {
        needs_cluster: false,
        ..namespace_only("busy_volume", "its storage driver is a process of this host", faults::busy_volume::run)
    },
    Scenario {
        needs_cluster: false,
        ..namespace_only("local_storage", "scenario postgres does its part there", pods::local_storage::run)
    },
    Scenario { needs_cluster: false, ..everywhere("postgres", pods::postgres::run) },
    Scenario { needs_cluster: false, ..everywhere("volume_recovery", pods::volume_recovery::run) },
    Scenario {
        needs_cluster: false,
        ..namespace_only("disaster_recovery", "five emulated machines are too slow", cluster::disaster_recovery::run)
    },
    Scenario { needs_cluster: false, ..everywhere("data_safety", pods::data_safety::short) },
    Scenario { needs_cluster: false, ..everywhere("data_safety_long", pods::data_safety::long) },
    Scenario {
        needs_cluster: false,
        ..namespace_only("full_disk_eviction", "the image's XFS has quotas", disks::full_disk_eviction::run)
    },
    namespace_only("devices", "its device plugin is a process of this host", devices::device_plugins::run),
    Scenario {
        needs_cluster: false,
        ..namespace_only("network_cards", "its cards are veth interfaces in a made sysfs", devices::network_cards::run)
    },
    Scenario { needs_cluster: false, ..namespace_only("device_classes", MADE_DEVICES, devices::device_classes::run) },
    Scenario { needs_cluster: false, ..namespace_only("device_manager", MADE_DEVICES, devices::device_manager::run) },
    Scenario {
        needs_cluster: false,
        ..namespace_only("upstream_kubelet", "an image has one kubelet", devices::device_manager::upstream::run)
    },
    Scenario { needs_cluster: false, ..namespace_only("cri_twin", "an image has one kubelet", pods::cri_twin::run) },
    Scenario { needs_cluster: false, ..namespace_only("docker", "an image has no Docker Engine", pods::docker::run) },
    Scenario { needs_cluster: false, ..everywhere("pull_secrets", pods::pull_secrets::run) },
    Scenario {
        needs_cluster: false,
        ..namespace_only("image_peers", "its registries listen on the bridge of the namespaces", pods::image_peers::run)
    },
    own_machine("crio", "CRI-O needs a kernel of its own", pods::crio::run),
    namespace_only("settings", "its servers listen on the bridge of the namespaces", config::settings::run),
    Scenario {
        needs_cluster: false,
        ..namespace_only("site", "its servers listen on the bridge of the namespaces", operations::site::run)
    },
    Scenario {
        needs_cluster: false,
        ..namespace_only("monitoring", "its servers listen on the namespaces' bridge", operations::monitoring::run)
    },
    Scenario {
        needs_cluster: false,
        ..namespace_only(
            "victoria_metrics",
            "its client is on the bridge",
            operations::monitoring::victoria_metrics::run,
        )
    },
    Scenario { needs_cluster: false, ..namespace_only("ui", BROWSER, operations::ui::run) },
    Scenario { needs_cluster: false, ..namespace_only("ui_long", BROWSER, operations::ui::targets) },
    everywhere("tools", operations::tools::run),
    namespace_only("snapshots", "its S3 server listens on the bridge of the namespaces", cluster::snapshots::run),
    namespace_only("virtual_ip", "its client is a process on the bridge of the namespaces", cluster::virtual_ip::run),
    own_machine("clock", "a node in namespaces has its host's clock", config::settings::clock::run),
    own_machine("renewal", "a node in namespaces has its host's clock", config::settings::renewal::run),
    own_machine("expiry", "a node in namespaces has its host's clock", config::settings::renewal::after_expiry),
    qemu_only("orderly", "a node in namespaces has its host's kernel", faults::orderly::run),
    own_machine("reboots", "a node in namespaces has its host's kernel", faults::reboots::run),
    own_machine("reboots_erst", "a node in namespaces has its host's kernel", faults::reboots::with_erst),
    own_machine("reboots_bmc", "it needs emulated devices", faults::reboots::with_bmc),
    own_machine("pressure", "a node in namespaces has its host's memory and processors", pods::pressure::run),
    Scenario {
        needs_cluster: false,
        ..namespace_only("first_contact", "QEMU's network has DHCP", network::first_contact::from_kernel_arguments)
    },
    own_machine("console_form", "a node in namespaces has no keyboard", network::first_contact::from_form),
    own_machine("first_bond", "this host's kernel may have no bonds or VLANs", network::first_contact::through_bond),
    own_machine("links", "this host's kernel may have no bonds or VLANs", network::links::run),
    qemu_only("nfs", "a node in namespaces has its host's kernel, which may have no NFS client", pods::nfs::run),
    Scenario { needs_cluster: false, ..everywhere("up", boot::quick_start::run) },
    Scenario { needs_cluster: false, ..everywhere("up_from_release", boot::quick_start::from_release) },
    Scenario {
        needs_cluster: false,
        ..namespace_only("up_concurrently", "four emulated machines are too slow", boot::quick_start::concurrently)
    },
    own_machine("media", "a node in namespaces has no firmware", boot::media::run),
    own_machine("bios", "a node in namespaces has no firmware", boot::bios::run),
    own_machine("consoles", "a node in namespaces has no serial ports", boot::consoles::run),
    own_machine("flash", NO_DISKS, boot::flash::run),
    own_machine("verity", "a node in namespaces has no kernel of its own", security::secure_boot::verity),
    own_machine("secure_boot", "a node in namespaces has no firmware", security::secure_boot::run),
    own_machine("volumes", NO_DISKS, disks::volumes::run),
    own_machine("encryption", NO_DISKS, disks::encryption::with_tpm),
    own_machine("sealed_upgrade", NO_DISKS, disks::encryption::across_an_upgrade),
    own_machine("key_server", NO_DISKS, disks::encryption::with_key_server),
    own_machine("tuning", NO_DISKS, disks::tuning::run),
    own_machine("mirror", NO_DISKS, disks::mirror::run),
    own_machine("mirror_sealed", NO_DISKS, disks::mirror::sealed),
    own_machine("mirror_bios", NO_DISKS, disks::mirror::with_bios),
    own_machine("mirror_boot_time", NO_DISKS, disks::mirror::boot_time),
    own_machine("mirror_member", NO_DISKS, disks::mirror::store_member),
    own_machine("mirror_volume", NO_DISKS, disks::mirror::user_volume),
    own_machine("late_disks", NO_DISKS, config::no_cloud::with_late_disks),
    own_machine("install", NO_DISKS, boot::install::from_iso),
    own_machine("network_install", NO_DISKS, boot::install::from_network),
    own_machine("usb_install", NO_DISKS, boot::install::from_stick),
    own_machine("http_install", NO_DISKS, boot::install::from_http),
    own_machine("ipxe_install", NO_DISKS, boot::install::from_ipxe),
    own_machine("rack", "a node in namespaces has no firmware", cluster::rack::run),
    own_machine("rack_signed", "a node in namespaces has no firmware", cluster::rack::signed),
    own_machine("upgrade", NO_DISKS, boot::upgrade::run),
    own_machine("rollback", NO_DISKS, boot::upgrade::rollback::run),
    own_machine("upgrade_from", NO_DISKS, boot::upgrade::earlier::run),
    own_machine("upgrade_level", NO_DISKS, boot::upgrade::level::run),
    own_machine("upgrade_resources", NO_DISKS, boot::upgrade::resources::run),
    own_machine("upgrade_loader", NO_DISKS, boot::upgrade::loader::run),
    own_machine("upgrade_cuts", NO_DISKS, boot::upgrade::cuts::run),
    own_machine("upgrade_cluster", NO_DISKS, boot::upgrade::cluster::run),
    own_machine("upgrade_batches", NO_DISKS, boot::upgrade::batches::run),
    own_machine("upgrade_by_file", NO_DISKS, boot::upgrade::by_file::run),
    own_machine("upgrade_worker", NO_DISKS, boot::upgrade::worker::run),
    own_machine("guide", NO_DISKS, boot::install_guide::on_virtual_server),
    own_machine("guide_short", NO_DISKS, boot::install_guide::short_way),
    own_machine("guide_resumed", NO_DISKS, boot::install_guide::short_way_resumed),
    own_machine("guide_network", NO_DISKS, boot::install_guide::on_three_servers),
    qemu_only("modules", "a node in namespaces loads no modules", boot::modules::run),
    own_machine("layers", "scenario layer_mounts covers what needs no kernel", boot::layers::in_qemu),
    Scenario {
        needs_cluster: false,
        ..namespace_only("layer_mounts", "it edits the node's disk from this host", boot::layers::in_namespaces)
    },
    own_machine("nvidia_layer", "a node in namespaces loads no modules", boot::layers::nvidia),
    own_machine("storage_host", "a node in namespaces has no block devices", disks::storage_host::run),
    own_machine("network_volumes", "a node in namespaces has its host's kernel", faults::network_volumes::run),
    own_machine("ceph", "a node in namespaces has no block devices", disks::ceph::run),
    own_machine("ceph_csi", "a node in namespaces has no block devices", ecosystem::ceph_csi::run),
    own_machine("longhorn", "a node in namespaces has no block devices", ecosystem::longhorn::run),
    own_machine("calico", "a node in namespaces has its host's kernel", ecosystem::cni::calico),
    own_machine("cilium", "a node in namespaces has its host's kernel", ecosystem::cni::cilium::run),
    Scenario { needs_cluster: false, ..everywhere("flannel", ecosystem::cni::flannel) },
    Scenario { needs_cluster: false, ..everywhere("keda", ecosystem::keda::run) },
    own_machine("hardware", "it needs emulated devices", boot::hardware::run),
    own_machine("backports_kernel", "it boots another kernel", boot::hardware::with_backports_kernel),
    own_machine("hardware_health", "it needs emulated faults", boot::hardware_health::run),
    own_machine("watchdog", "it needs emulated devices", faults::watchdog::run),
    own_machine("guest_agent", "it needs emulated devices", boot::guest_agent::run),
    own_machine("metal_image", "it builds the image of another board", boot::hardware::release_image),
    own_machine("device_hardware", "it needs emulated devices", devices::device_hardware::run),
    own_machine("arm64", "it needs an emulated processor", boot::arm64::run),
    qemu_only("slow_disk", "the node's disk is this host's", disks::slow_disk::run),
    Scenario {
        needs_cluster: false,
        ..qemu_only("reserved_space", "the host's kernel may lack XFS quotas", disks::reserved_space::run)
    },
    qemu_only("full_conntrack", "the limit of the table is this host's", network::full_conntrack::run),
    qemu_only("history", "only a virtual machine loses what it has not synced", operations::monitoring::power::run),
    everywhere("grace", pods::grace::run),
    everywhere("power", faults::power::run),
    // For five minutes afterwards the node takes no pods, as with upstream's kubelet (disk pressure).
    Scenario {
        spoils_cluster: true,
        ..qemu_only("full_disk", "the node's disk is this host's", disks::full_disk::run)
    },
    Scenario {
        spoils_cluster: true,
        takes_spoiled_cluster: true,
        ..qemu_only("reset", "scenario pair resets a worker there", operations::reset::run)
    },
];

/// The ignored scenarios, which a run of all leaves out. Building NVIDIA's driver means accepting its licence.
pub const ONLY_BY_NAME: &[&str] = &[
    "all_tasks",
    "autoscaling_long",
    "bgp_long",
    "calico",
    "ceph_csi",
    "cilium",
    "crio",
    "data_safety_long",
    "docker",
    "flannel",
    "keda",
    "longhorn",
    "sleep_long",
    "ipv6_first",
    "hostile_tenant_long",
    "nvidia_layer",
    "redfish",
    "ui_long",
    "upgrade_from",
    "upgrade_level",
    "upgrade_resources",
    "victoria_metrics",
];
