//! Checks that no other host uses an address that DHCP has just leased. IPv4 uses ARP probes (RFC 5227), and IPv6 uses
//! duplicate address detection (RFC 4862).

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use linux::packet::{self, FrameFilter};
use netlink::frames::{self, Mac};
use tokio::net::UdpSocket;

use super::DhcpLink;
use crate::host::blocking::NETWORK;
use crate::subsystems::network::snapshot::mac_text;

const PROBES: usize = 3;
/// The time to wait after each probe. RFC 5227 takes about six seconds in all, which would delay the boot. A much
/// shorter wait is enough, because the DHCP exchange has just shown that the link works, and a neighbour answers within
/// a millisecond.
const INTERVAL: Duration = Duration::from_millis(40);
const ETHER_TYPE_IPV6: u16 = 0x86dd;

/// Returns true if another host answers for the address. If the check itself fails, the address counts as free, so that
/// the machine still gets an address.
pub(super) async fn is_in_use(link: &DhcpLink, address: IpAddr) -> bool {
    match find_owner(link, address).await {
        Ok(Some(owner)) => {
            tracing::warn!("{}: declining the DHCP lease of {address}, which {} uses", link.name, mac_text(&owner));
            true
        }
        Ok(None) => false,
        Err(error) => {
            tracing::warn!("{}: cannot check whether {address} is in use: {error}", link.name);
            false
        }
    }
}

/// Returns the MAC address of the host that uses `address`. If there is none, announces the address as this machine's.
async fn find_owner(link: &DhcpLink, address: IpAddr) -> io::Result<Option<Mac>> {
    let own_macs = NETWORK.run(own_macs).await?;
    let filter = if address.is_ipv4() { FrameFilter::Arp } else { FrameFilter::Type(ETHER_TYPE_IPV6) };
    let socket = packet::open(link.interface, filter).map_err(io::Error::other)?;
    // Tokio's UdpSocket works for any datagram socket as long as only send and recv are used.
    let socket = UdpSocket::from_std(socket.into())?;
    for _ in 0..PROBES {
        socket.send(&frames::probe(address, link.mac)).await?;
        if let Ok(owner) = tokio::time::timeout(INTERVAL, next_claim(&socket, address, &own_macs)).await {
            return owner.map(Some);
        }
    }
    // Announce the address, since the neighbours' caches may still map it to its previous holder.
    for frame in frames::announcement(address, link.mac) {
        socket.send(&frame).await?;
    }
    Ok(None)
}

/// Waits until another host claims `address`, and returns that host's MAC address.
async fn next_claim(socket: &UdpSocket, address: IpAddr, own_macs: &[Mac]) -> io::Result<Mac> {
    // This is enough for an ARP packet or a neighbour advertisement.
    let mut frame = [0; 128];
    loop {
        let length = socket.recv(&mut frame).await?;
        if let Some((claimed, owner)) = frames::parse_claim(&frame[..length])
            && claimed == address
            && !own_macs.contains(&owner)
        {
            return Ok(owner);
        }
    }
}

/// Lists the MAC addresses of all of this machine's links. An answer from one of them is not a conflict: Linux answers
/// ARP on every NIC, and a switch may answer for this machine from its cache. This call blocks the thread.
#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
fn own_macs() -> io::Result<Vec<Mac>> {
    Ok(nix::ifaddrs::getifaddrs()?.filter_map(|entry| entry.address?.as_link_addr()?.addr()).collect())
}
