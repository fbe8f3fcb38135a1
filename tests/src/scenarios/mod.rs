//! The scenarios, one file each, in the order in which they run on one cluster. Each leaves the cluster as it found it.

use qemu::DriverName;

use crate::context::Run;

mod access;
mod apply;
mod commands;
mod compromised_node;
mod configuration;
mod controllers;
mod devices;
mod documents;
mod flash;
mod full_disk;
mod hardening;
mod hardware;
mod install;
mod joining;
mod kills;
mod kubelet;
mod leftovers;
mod limits;
mod links;
mod load_balancer;
mod machine;
mod media;
mod modules;
mod next_runtime;
mod nfs;
mod no_cloud;
mod node_faults;
mod orderly;
mod pair;
mod pod_environment;
mod pod_failures;
mod power;
mod pressure;
mod refusals;
mod reset;
mod resize;
mod restarts;
mod restore;
mod settings;
mod storage;
mod streams;
mod upstream_control_plane;
mod workload;

pub struct Scenario {
    /// Its name on the command line.
    pub name: &'static str,
    /// Drivers on which it can run.
    pub drivers: &'static [DriverName],
    /// Reason printed when another driver skips it.
    pub why_not: &'static str,
    pub run: Run,
}

const EVERYWHERE: &[DriverName] = &[DriverName::Qemu, DriverName::Namespace];

const QEMU: &[DriverName] = &[DriverName::Qemu];
const NAMESPACE: &[DriverName] = &[DriverName::Namespace];

const NO_DISKS: &str = "a node in namespaces has no disks";

const fn everywhere(name: &'static str, run: Run) -> Scenario {
    Scenario { name, drivers: EVERYWHERE, why_not: "", run }
}

pub const SCENARIOS: &[Scenario] = &[
    everywhere("machine", machine::run),
    everywhere("commands", commands::run),
    everywhere("hardening", hardening::run),
    everywhere("documents", documents::run),
    everywhere("workload", workload::run),
    everywhere("access", access::run),
    everywhere("kubelet", kubelet::run),
    everywhere("resize", resize::run),
    everywhere("pod_environment", pod_environment::run),
    everywhere("pod_failures", pod_failures::run),
    everywhere("controllers", controllers::run),
    everywhere("streams", streams::run),
    everywhere("refusals", refusals::run),
    everywhere("configuration", configuration::run),
    Scenario { name: "apply", drivers: NAMESPACE, why_not: "it serves a file on the node's network", run: apply::run },
    Scenario { name: "no_cloud", drivers: QEMU, why_not: "a node in namespaces has no disks", run: no_cloud::run },
    everywhere("restarts", restarts::run),
    everywhere("restore", restore::run),
    everywhere("kills", kills::run),
    everywhere("leftovers", leftovers::run),
    Scenario {
        name: "limits",
        drivers: NAMESPACE,
        why_not: "it looks at log files of the node from this host",
        run: limits::run,
    },
    Scenario {
        name: "upstream_control_plane",
        drivers: NAMESPACE,
        why_not: "an image has one control plane",
        run: upstream_control_plane::run,
    },
    Scenario { name: "next_runtime", drivers: NAMESPACE, why_not: "an image has one runtime", run: next_runtime::run },
    Scenario {
        name: "node_faults",
        drivers: NAMESPACE,
        why_not: "on an emulated machine it takes half an hour",
        run: node_faults::run,
    },
    Scenario {
        name: "load_balancer",
        drivers: NAMESPACE,
        why_not: "a virtual machine has no other host on its network yet",
        run: load_balancer::run,
    },
    Scenario {
        name: "pair",
        drivers: NAMESPACE,
        why_not: "virtual machines do not share a network yet",
        run: pair::run,
    },
    Scenario {
        name: "storage",
        drivers: NAMESPACE,
        why_not: "its storage driver is a process of this host",
        run: storage::run,
    },
    Scenario {
        name: "devices",
        drivers: NAMESPACE,
        why_not: "its device plugin is a process of this host",
        run: devices::run,
    },
    Scenario { name: "settings", drivers: NAMESPACE, why_not: "its servers stand on a bridge", run: settings::run },
    Scenario {
        name: "clock",
        drivers: QEMU,
        why_not: "a node in namespaces has its host's clock",
        run: settings::clock::run,
    },
    Scenario {
        name: "orderly",
        drivers: QEMU,
        why_not: "a node in namespaces has its host's kernel",
        run: orderly::run,
    },
    Scenario {
        name: "pressure",
        drivers: QEMU,
        why_not: "a node in namespaces has its host's memory and processors",
        run: pressure::run,
    },
    Scenario {
        name: "links",
        drivers: QEMU,
        why_not: "this host's kernel may have no bonds or VLANs",
        run: links::run,
    },
    Scenario {
        name: "nfs",
        drivers: QEMU,
        why_not: "a node in namespaces has its host's kernel, which may have no NFS client",
        run: nfs::run,
    },
    Scenario { name: "media", drivers: QEMU, why_not: "a node in namespaces has no firmware", run: media::run },
    Scenario { name: "flash", drivers: QEMU, why_not: NO_DISKS, run: flash::run },
    Scenario { name: "install", drivers: QEMU, why_not: NO_DISKS, run: install::from_iso },
    Scenario { name: "network_install", drivers: QEMU, why_not: NO_DISKS, run: install::from_network },
    Scenario { name: "modules", drivers: QEMU, why_not: "a node in namespaces loads no modules", run: modules::run },
    Scenario { name: "hardware", drivers: QEMU, why_not: "it needs emulated devices", run: hardware::run },
    everywhere("power", power::run),
    // Last: for five minutes afterwards the node takes no pods, as with upstream's kubelet (disk pressure).
    Scenario { name: "full_disk", drivers: QEMU, why_not: "the node's disk is this host's", run: full_disk::run },
    // Really last: nothing of the cluster is left.
    Scenario { name: "reset", drivers: QEMU, why_not: "scenario pair resets a worker there", run: reset::run },
];

/// Scenarios that `cargo verify` runs in QEMU. Those for both drivers take a tenth of the time in namespaces;
/// `pressure` needs QEMU but is too slow. Before a release, `cargo e2e --driver qemu` runs them all.
pub const PROVED_IN_QEMU: &[&str] = &["machine", "resize", "orderly", "power", "full_disk", "reset"];
