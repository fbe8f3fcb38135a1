//! The network of a namespace cluster: a bridge for each segment, with a veth pair for each node.
//!
//! It is set up with iproute2. The crate `netlink` would add the services' runtime and TLS stack to this tool, which
//! `cargo up --from-release` has to compile.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use image::Tool;

use crate::kubectl::output;

/// Runs `ip` in a network namespace, and returns its output. The words are separated by single spaces.
pub fn ip(namespace: &Path, words: &str) -> Result<String> {
    output_in(namespace, Command::new("ip").args(words.split(' ')))
}

fn output_in(namespace: &Path, command: &mut Command) -> Result<String> {
    linux::netns::run_in(namespace, || output(command))?.with_context(|| format!("ip in {}", namespace.display()))
}

/// Names the bridge of an address's segment.
fn bridge(address: Ipv4Addr) -> String {
    format!("br{}", address.octets()[2])
}

/// Creates the cluster's network namespace.
pub fn create_namespace(path: &Path) -> Result<()> {
    image::ensure_tools(&[Tool::new("ip", "iproute2")])?;
    linux::netns::create(path)?;
    ip(path, "link set lo up").map(drop)
}

/// Adds the bridge of a segment, with addresses that are usable at once.
pub fn add_bridge(path: &Path, address: Ipv4Addr, ipv6: Option<Ipv6Addr>) -> Result<()> {
    let name = bridge(address);
    ip(path, &format!("link add {name} type bridge"))?;
    // Otherwise a bridge takes the lowest address of its ports, and nodes lose their gateway when that port goes.
    ip(path, &format!("link set {name} address {} up", mac_address(address)))?;
    add_address(path, &name, address)?;
    if let Some(address) = ipv6 {
        linux::netns::run_in(path, || linux::sysctl::set(&format!("net.ipv6.conf.{name}.accept_dad"), "0"))??;
        ip(path, &format!("address add {address}/64 dev {name} nodad"))?;
    }
    Ok(())
}

/// Forwards between the bridges. Like many routers, it drops IPv4 packets from sources to which it has no route.
pub fn route(path: &Path) -> Result<()> {
    let settings = ["net.ipv4.ip_forward", "net.ipv4.conf.all.rp_filter", "net.ipv6.conf.all.forwarding"];
    Ok(linux::netns::run_in(path, || settings.iter().try_for_each(|name| linux::sysctl::set(name, "1")))??)
}

/// Creates a node's network namespace, with `eth0` attached to the bridge.
pub fn attach_node(segment: &Path, node: &Path, address: Ipv4Addr) -> Result<()> {
    remove(node)?;
    linux::netns::create(node)?;
    let [.., number] = address.octets();
    let port = format!("port{number}");
    let plug = format!("plug{number}");
    // The previous boot's veth is deleted with its namespace, but asynchronously, so it may or may not be there.
    let _ = ip(segment, &format!("link delete {port}"));
    // Keep the MAC address stable across boots, or the neighbours' ARP entries would be stale.
    ip(segment, &format!("link add {port} type veth peer name {plug} address {}", mac_address(address)))?;
    attach_port(segment, &port, address)?;
    output_in(segment, Command::new("ip").args(["link", "set", &plug, "netns"]).arg(node))?;
    ip(node, &format!("link set {plug} name eth0")).map(drop)
}

/// Attaches a veth, or the tap of a virtual machine, to the bridge of the machine with this address.
pub fn attach_port(segment: &Path, port: &str, address: Ipv4Addr) -> Result<()> {
    ip(segment, &format!("link set {port} master {} up", bridge(address))).map(drop)
}

fn mac_address(address: Ipv4Addr) -> String {
    let [a, b, c, d] = address.octets();
    format!("02:00:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
}

/// Pins a node's neighbour entry for `to`: to the right MAC address, or to one that nobody has.
pub fn set_path(node: &Path, to: Ipv4Addr, open: bool) -> Result<()> {
    let mac = mac_address(if open { to } else { Ipv4Addr::UNSPECIFIED });
    ip(node, &format!("neighbour replace {to} lladdr {mac} nud permanent dev eth0")).map(drop)
}

/// Assigns an address to an unconfigured machine, since the segment has no DHCP server.
pub fn lease(node: &Path, address: Ipv4Addr) -> Result<()> {
    add_address(node, "eth0", address)
}

fn add_address(namespace: &Path, interface: &str, address: Ipv4Addr) -> Result<()> {
    ip(namespace, &format!("address replace {address}/24 broadcast + dev {interface}")).map(drop)
}

/// Removes a network namespace, if it exists.
pub fn remove(path: &Path) -> Result<()> {
    if !path.exists() {
        return Ok(());
    }
    if linux::mount::is_mount_point(path)? {
        linux::netns::remove(path)?;
    } else {
        std::fs::remove_file(path).with_context(|| path.display().to_string())?;
    }
    Ok(())
}
