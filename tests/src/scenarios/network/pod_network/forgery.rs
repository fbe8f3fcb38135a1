//! A node takes VXLAN from its peers, but neither from pods nor from other machines.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use linux::netns::run_in;
use netlink::frames::internet_checksum;
use qemu::drivers::namespace;

use super::plugin::namespace_of;
use super::pods::{Pods, VXLAN};

const VXLAN_PORT: u16 = 4789;
/// The flag for a valid identifier, and the pod network's identifier 4098.
const VXLAN_HEADER: [u8; 8] = [8, 0, 0, 0, 0, 0x10, 2, 0];
const GENUINE: &str = "peer";

/// Sends the same frame to the last node from everywhere, and at last from a peer.
pub fn run(pods: &Pods) -> Result<()> {
    let cluster = &pods.context.cluster;
    let peer = &cluster.nodes[0];
    let victim = &cluster.nodes[2];
    let mac = pods.run("host-3", &format!("cat /sys/class/net/{VXLAN}/address"))?;
    let mac = mac.trim().split(':').map(|byte| u8::from_str_radix(byte, 16)).collect::<Result<Vec<_>, _>>()?;
    let [IpAddr::V4(source), IpAddr::V4(beside)] = [0, 2].map(|index| pods.all[index].addresses[0]) else {
        bail!("the primary family is not IPv4");
    };
    let [a, b, c, _] = beside.octets();
    let inside = Ipv4Addr::new(a, b, c, 1);
    let listener = run_in(&namespace::node_namespace(cluster, victim), || UdpSocket::bind((inside, 0)))??;
    listener.set_read_timeout(Some(Duration::from_secs(30)))?;
    let port = listener.local_addr()?.port();
    for (sender, path, to) in [
        ("remote pod", namespace_of(pods, 0)?, victim.address),
        ("remote pod in the tunnel", namespace_of(pods, 0)?, inside),
        ("the victim's own pods", namespace_of(pods, 2)?, victim.address),
        ("router", namespace::segment(cluster), victim.address),
        (GENUINE, namespace::node_namespace(cluster, peer), victim.address),
    ] {
        let frame = frame(&mac, source, (inside, port), sender)?;
        let send = || UdpSocket::bind("0.0.0.0:0")?.send_to(&frame, SocketAddr::from((to, VXLAN_PORT)));
        run_in(&path, send)?.context(sender)?;
    }
    let mut text = [0; 64];
    let length = listener.recv(&mut text).context("not even the peer's frame arrived")?;
    let first = String::from_utf8_lossy(&text[..length]);
    ensure!(first == GENUINE, "the node took a frame from: {first}");
    Ok(())
}

/// Builds a VXLAN payload that holds a datagram without a checksum.
fn frame(mac: &[u8], source: Ipv4Addr, (address, port): (Ipv4Addr, u16), text: &str) -> Result<Vec<u8>> {
    let length = u16::try_from(8 + text.len())?;
    let fixed = [0, 0, 0, 0, 64, 17, 0, 0];
    let mut ip = [&[0x45, 0][..], &(20 + length).to_be_bytes(), &fixed, &source.octets(), &address.octets()].concat();
    let checksum = internet_checksum(&ip);
    ip[10..12].copy_from_slice(&checksum.to_be_bytes());
    let udp = [port, port, length, 0].map(u16::to_be_bytes).concat();
    Ok([&VXLAN_HEADER[..], mac, &[2, 0, 0, 0, 0, 1, 8, 0], &ip, &udp, text.as_bytes()].concat())
}
