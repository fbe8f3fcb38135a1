//! The cables of a cluster's machines.
//!
//! A single machine's first card is wired to QEMU's user-mode network, which provides DHCP, TFTP, NAT and the forwarded
//! ports. As soon as there is a second machine or a named network, the cards go to the [`crate::switch`], and the
//! user-mode network moves to the gateway: a QEMU without a machine, on a port of the main network.
//! In a bridged cluster there is neither: each first card is a tap on the bridge of the namespace driver.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};

use super::{launch, lease, qmp};
use crate::artifacts::Artifacts;
use crate::cluster::{Cluster, Node};
use crate::driver::Driver as _;
use crate::drivers::PidFile;
use crate::drivers::namespace::network::attach_port;
use crate::drivers::namespace::{Namespace, segment};
use crate::hardware::{Boot, MAIN_NETWORK};
use crate::switch::{Faults, Status, control};
use crate::wait::{Deadline, EXIT_TIMEOUT};

/// Returns the value of `-netdev` for a card, and the properties that its device needs.
pub fn card(cluster: &Cluster, node: &Node, index: usize, image: &Artifacts) -> Result<(String, String)> {
    let id = netdev(index);
    let with_mac = format!("netdev={id},mac={}", mac_text(node, index));
    let backend = match switched(cluster, node).find(|(card, _)| *card == index) {
        Some(_) => return Ok((cable(&id, port(cluster, node, index)), with_mac)),
        None if index == 0 && cluster.is_bridged => {
            return Ok((format!("tap,id={id},ifname={},script=no,downscript=no", tap(node)), with_mac));
        }
        None if index == 0 => user_network(&id, cluster, image)?,
        None => format!("user,id={id},net=10.0.{}.0/24,restrict=on", 2 + index),
    };
    Ok((backend, format!("netdev={id}")))
}

/// Starts the switch and the gateway, if the cluster needs them and they do not run.
pub fn start(cluster: &Cluster, image: &Artifacts) -> Result<()> {
    if cluster.is_bridged {
        return Namespace.prepare(cluster, image);
    }
    if !has_switch(cluster) || processes(cluster).iter().all(|process| process.pid().is_some()) {
        return Ok(());
    }
    stop(cluster)?;
    let control = control_socket(cluster);
    let uplink = cluster.folder.join("gateway.port");
    let mut command = Command::new(image.helper());
    command.arg("switch").arg("--control").arg(&control).arg(format!("--port={MAIN_NETWORK}={}", uplink.display()));
    for node in &cluster.nodes {
        let first = switched(cluster, node).next();
        ensure!(first == Some((0, MAIN_NETWORK)), "the first NIC of {} must be on the main network", node.name);
        for (card, network) in switched(cluster, node) {
            command.arg(format!("--port={network}={}", port(cluster, node, card).display()));
        }
    }
    let [switch, _] = processes(cluster);
    let log = cluster.folder.join("switch.log");
    switch.spawn(command, &log)?;
    let answers = || Ok(control::call(&control, &uplink, None).ok());
    Deadline::after(EXIT_TIMEOUT).until(&format!("the switch; see {}", log.display()), answers)?;

    let mut arguments: Vec<String> = ["-machine", "none", "-display", "none", "-pidfile"].map(str::to_owned).into();
    arguments.push(gateway_pid_file(cluster).display().to_string());
    let hub = |id| format!("hubport,id=hub-{id},hubid=0,netdev={id}");
    for backend in [user_network("user", cluster, image)?, cable("switch", uplink), hub("user"), hub("switch")] {
        arguments.extend(["-netdev".to_owned(), backend]);
    }
    arguments.extend(["-nodefaults", "-daemonize"].map(str::to_owned));
    launch(image.image.board.arch, &arguments)?;
    cluster.nodes.iter().try_for_each(|node| lease::reserve(&port(cluster, node, 0), mac(node, 0), node.address))
}

/// Runs `launch` where the machine's network is, and connects its cables.
pub fn connect(cluster: &Cluster, node: &Node, launch: impl FnOnce() -> Result<()> + Send) -> Result<()> {
    if !cluster.is_bridged {
        return launch().and_then(|()| update_carriers(cluster, node));
    }
    linux::netns::run_in(&segment(cluster), launch)??;
    attach_port(&segment(cluster), &tap(node), node.address)
}

pub fn stop(cluster: &Cluster) -> Result<()> {
    if cluster.is_bridged {
        return Namespace.clean_up(cluster);
    }
    processes(cluster).iter().try_for_each(PidFile::kill)
}

/// Returns the status of a card's port, after replacing its faults if there are new ones.
pub fn link(cluster: &Cluster, node: &Node, card: usize, faults: Option<Faults>) -> Result<Status> {
    ensure!(has_switch(cluster), "cluster {} has no switch, because it has one machine or a bridge", cluster.name);
    let is_switched = switched(cluster, node).any(|(index, _)| index == card);
    ensure!(is_switched, "{} has no NIC {card} on the switch", node.name);
    control::call(&control_socket(cluster), &port(cluster, node, card), faults)
}

/// Takes the carrier from the cards of a running machine whose cables are cut, and gives it to the others.
pub fn update_carriers(cluster: &Cluster, node: &Node) -> Result<()> {
    for (card, _) in switched(cluster, node) {
        let up = !link(cluster, node, card, None)?.faults.cut;
        let arguments = serde_json::json!({"name": netdev(card), "up": up});
        qmp::execute_with(&cluster.node_file(node, "qmp"), "set_link", &arguments)?;
    }
    Ok(())
}

fn has_switch(cluster: &Cluster) -> bool {
    let has_networks = cluster.control_plane().hardware.cards.iter().any(|card| card.network.is_some());
    !cluster.is_bridged && (cluster.nodes.len() > 1 || has_networks)
}

/// Lists the indexes of the cards that are on the switch, each with its network.
fn switched<'a>(cluster: &Cluster, node: &'a Node) -> impl Iterator<Item = (usize, &'a str)> + use<'a> {
    let has_switch = has_switch(cluster);
    node.hardware.cards.iter().enumerate().filter_map(move |(index, card)| {
        Some((index, card.network.as_deref().or((index == 0 && has_switch).then_some(MAIN_NETWORK))?))
    })
}

fn user_network(id: &str, cluster: &Cluster, image: &Artifacts) -> Result<String> {
    let mut backend = format!("user,id={id},net=10.0.2.0/24,dhcpstart={}", cluster.control_plane().address);
    for node in &cluster.nodes {
        for (outside, inside) in node.forwarded_ports() {
            backend += &format!(",hostfwd=tcp:127.0.0.1:{outside}-{}:{inside}", node.address);
        }
    }
    for (outside, inside) in &cluster.forwards {
        backend += &format!(",hostfwd=tcp:127.0.0.1:{outside}-{inside}");
    }
    if let Some(url) = cluster.nodes.iter().find_map(|node| node.hardware.boot_url.as_ref()) {
        backend += &format!(",bootfile={url}");
    } else if cluster.nodes.iter().any(|node| node.hardware.boot == Boot::Network) {
        backend += &format!(",tftp={},bootfile={}", image.uefi()?.media.pxe.display(), image::UKI_NAME);
    }
    Ok(backend)
}

fn cable(id: &str, port: PathBuf) -> String {
    format!("stream,id={id},server=off,addr.type=unix,addr.path={}", port.display())
}

fn netdev(card: usize) -> String {
    format!("net{card}")
}

fn mac(node: &Node, card: usize) -> [u8; 6] {
    [0x52, 0x54, 0, 0, node.address.octets()[3], card.to_le_bytes()[0]]
}

pub fn mac_text(node: &Node, card: usize) -> String {
    mac(node, card).map(|byte| format!("{byte:02x}")).join(":")
}

fn tap(node: &Node) -> String {
    format!("tap{}", node.address.octets()[3])
}

fn port(cluster: &Cluster, node: &Node, card: usize) -> PathBuf {
    cluster.node_file(node, &format!("{card}.port"))
}

fn control_socket(cluster: &Cluster) -> PathBuf {
    cluster.folder.join("switch.control")
}

fn gateway_pid_file(cluster: &Cluster) -> PathBuf {
    cluster.folder.join("gateway.pid")
}

/// Returns the processes of the switch and the gateway.
fn processes(cluster: &Cluster) -> [PidFile; 2] {
    [
        PidFile::new(cluster.folder.join("switch.pid"), control_socket(cluster).display().to_string()),
        PidFile::new(gateway_pid_file(cluster), gateway_pid_file(cluster).display().to_string()),
    ]
}
