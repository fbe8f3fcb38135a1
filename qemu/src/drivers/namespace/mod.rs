//! Runs nodes in namespaces of this host, with the image's root file system and init at native speed. Requires root.
//!
//! Each cluster has a network namespace with a bridge (its segment). Each node has a network namespace whose `eth0` is
//! attached to that bridge. Forwarded loopback ports are the only connection to the host's network. Testing boot,
//! modules, disks and power failures needs a separate kernel, and thus the QEMU driver.
//!
//! Nodes with an address [`behind_router`] get a second bridge, and the cluster's namespace routes between the two.

mod cgroups;
mod data;
mod loop_devices;
pub(super) mod network;
pub mod node;

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use crate::artifacts::Artifacts;
use anyhow::{Context, Result, bail};

use super::PidFile;
use crate::cluster::{Cluster, Node};
use crate::driver::Driver;
use crate::families::{Families, twin};

pub use network::ip;

/// Address of the bridge. It is its nodes' default gateway but routes to no other network than the cluster's.
pub const BRIDGE_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 5, 0, 1);

#[derive(Debug)]
pub struct Namespace;

/// Moves an address of the first segment to the second.
pub fn behind_router(address: Ipv4Addr) -> Ipv4Addr {
    let [a, b, c, d] = address.octets();
    Ipv4Addr::new(a, b, c + 1, d)
}

/// Returns the address of the bridge on a node's segment.
pub fn gateway(node: &Node) -> Ipv4Addr {
    let [a, b, c, _] = node.address.octets();
    Ipv4Addr::new(a, b, c, 1)
}

/// Returns the network namespace that holds the cluster's bridge.
pub fn segment(cluster: &Cluster) -> PathBuf {
    cluster.folder.join("segment.ns")
}

pub fn node_namespace(cluster: &Cluster, node: &Node) -> PathBuf {
    cluster.folder.join(format!("{}.ns", node.name))
}

/// Silently drops or again delivers what one node sends to another. A path is open after its sender's next boot.
pub fn set_path(cluster: &Cluster, from: &Node, to: &Node, open: bool) -> Result<()> {
    network::set_path(&node_namespace(cluster, from), to.address, open)
}

/// The name of a node's cgroups, unique on this host.
fn cgroup(cluster: &Cluster, node: &Node) -> String {
    format!("corten-{}-{}", cluster.name, node.name)
}

fn node_process(cluster: &Cluster, node: &Node) -> PidFile {
    let mark = node_namespace(cluster, node).display().to_string();
    PidFile::new(cluster.folder.join(format!("{}.pid", node.name)), mark)
}

fn forward_process(cluster: &Cluster) -> PidFile {
    PidFile::new(cluster.folder.join("forward.pid"), segment(cluster).display().to_string())
}

pub(crate) fn ensure_root() -> Result<()> {
    if !nix::unistd::geteuid().is_root() {
        bail!("the namespace driver needs root; run it with sudo, or use --driver qemu");
    }
    Ok(())
}

impl Driver for Namespace {
    fn prepare(&self, cluster: &Cluster, image: &Artifacts) -> Result<()> {
        ensure_root()?;
        if !segment(cluster).exists() {
            create_network(cluster)?;
        }
        if forward_process(cluster).pid().is_none() {
            start_forwarder(cluster, image)?;
        }
        Ok(())
    }

    fn power_on(&self, cluster: &Cluster, node: &Node, image: &Artifacts) -> Result<()> {
        let namespace = node_namespace(cluster, node);
        network::attach_node(&segment(cluster), &namespace, node.address)?;
        // Only a configuration file gives the machine an address from the start.
        if cluster.config_argument.as_deref().is_some_and(|argument| !argument.starts_with('/')) {
            network::lease(&namespace, node.address)?;
        }
        let console = cluster.console_log(node);
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&console)
            .with_context(|| console.display().to_string())?;
        let var = data::folder(cluster, node);
        // A node that has shut itself down has left them.
        loop_devices::release(&var)?;
        data::prepare(cluster, node)?;
        let mut command = Command::new(image.helper());
        command.arg("namespace-node").arg("--namespace").arg(&namespace);
        command.arg("--root-image").arg(&image.image.root_image).arg("--var").arg(&var);
        command.arg("--config").arg(cluster.machine_config(node)).arg("--cgroup").arg(cgroup(cluster, node));
        if let Some(argument) = &cluster.config_argument {
            command.arg("--config-argument").arg(argument);
        }
        if !image.replaced.is_empty() {
            command.arg("--over").arg(replaced(cluster, image)?);
        }
        command.arg("--root").arg(cluster.folder.join(format!("{}.root", node.name)));
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).process_group(0);
        let child = command.spawn().context("namespace-node")?;
        node_process(cluster, node).store(child.id())
    }

    fn power_off(&self, cluster: &Cluster, node: &Node) -> Result<()> {
        let var = data::folder(cluster, node);
        // The node's init dies with it (PR_SET_PDEATHSIG), and with init everything in its process namespace.
        node_process(cluster, node).kill()?;
        loop_devices::release(&var)?;
        cgroups::remove(&cgroup(cluster, node))?;
        // Those that it attached in its last moment.
        loop_devices::release(&var)?;
        // A machine without power has no interfaces: the next boot starts with an empty namespace.
        network::remove(&node_namespace(cluster, node))
    }

    fn is_on(&self, cluster: &Cluster, node: &Node) -> bool {
        node_process(cluster, node).pid().is_some()
    }

    fn clean_up(&self, cluster: &Cluster) -> Result<()> {
        forward_process(cluster).kill()?;
        cluster.nodes.iter().try_for_each(|node| data::release(cluster, node))?;
        network::remove(&segment(cluster))
    }
}

fn create_network(cluster: &Cluster) -> Result<()> {
    let path = segment(cluster);
    let gateways = cluster.nodes.iter().map(gateway).collect::<BTreeSet<_>>();
    network::create_namespace(&path)?;
    for gateway in &gateways {
        network::add_bridge(&path, *gateway, (Families::of(cluster) != Families::Ipv4).then(|| twin(*gateway)))?;
    }
    if gateways.len() > 1 { network::route(&path) } else { Ok(()) }
}

/// Prepares a directory of files that override those of the image.
fn replaced(cluster: &Cluster, image: &Artifacts) -> Result<PathBuf> {
    let folder = cluster.folder.join("replaced");
    for (path, file) in &image.replaced {
        let target = folder.join(path);
        fs::create_dir_all(target.parent().unwrap_or(&folder)).with_context(|| target.display().to_string())?;
        fs::copy(file, &target).with_context(|| format!("{} as {}", file.display(), target.display()))?;
    }
    Ok(folder)
}

fn start_forwarder(cluster: &Cluster, image: &Artifacts) -> Result<()> {
    let mut command = Command::new(image.helper());
    command.arg("forward").arg("--namespace").arg(segment(cluster));
    for node in &cluster.nodes {
        let address = Families::of(cluster).addresses(node.address)[0];
        for (port, target) in node.forwarded_ports() {
            command.arg("--map").arg(format!("{port}={}", SocketAddr::new(address, target)));
        }
    }
    forward_process(cluster).spawn(command, &cluster.folder.join("forward.log"))
}
