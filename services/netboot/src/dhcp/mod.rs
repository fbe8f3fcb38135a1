//! The ProxyDHCP server (PXE 2.1, section 2.2.3).
//!
//! It answers the DHCP discovery of booting firmware with an offer that names the boot file but no IP address. The
//! firmware gets its address from the site's own DHCP server, and combines the two offers.

mod packet;
#[cfg(test)]
pub mod tests;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use dhcproto::v4::{CLIENT_PORT, MessageType, SERVER_PORT};
use tokio::net::UdpSocket;

use self::packet::Request;
use crate::state::State;
use crate::table::Table;

/// The Ethernet MTU, which bounds the size of a request.
const MAX_REQUEST_BYTES: usize = 1500;

/// The socket on which a request has arrived.
#[derive(Debug, Clone, Copy)]
pub enum Via<'a> {
    Broadcast,
    /// Unicast to our address, from a DHCP relay. The field lists the trusted relays. If any sender were trusted, a pod
    /// could pose as a relay and register its own IP address as the address of a new machine.
    Relay(&'a [Ipv4Addr]),
    /// Unicast to port 4011, where PXE firmware asks again once it has an address.
    Pxe,
}

/// Answers the requests on one socket, until reading from the socket fails.
pub async fn serve(socket: UdpSocket, via: Via<'_>, server_address: Ipv4Addr, state: &State) -> io::Result<()> {
    let mut buffer = vec![0; MAX_REQUEST_BYTES];
    loop {
        let (length, peer) = socket.recv_from(&mut buffer).await?;
        let Some(request) = Request::decode(&buffer[..length]) else { continue };
        let Some((kind, to)) = state.update(|table| answer(table, &request, via, peer)) else { continue };
        if let Some(reply) = request.reply(kind, server_address)
            && let Err(error) = socket.send_to(&reply, to).await
        {
            let message = format!("cannot send the DHCP reply to {to}: {error}");
            state.update(|table| table.record_error(&request.mac, message));
        }
    }
}

/// Records a request in the table. Returns the type of the reply and its destination, or `None` for no reply.
fn answer(
    table: &mut Table,
    request: &Request<'_>,
    via: Via<'_>,
    peer: SocketAddr,
) -> Option<(MessageType, SocketAddr)> {
    let to = match (via, request.relay()) {
        (Via::Pxe, _) => {
            let is_request = matches!(request.kind, MessageType::Request | MessageType::Inform);
            if !is_request || !table.has_offer(&request.mac, peer.ip()) {
                return None;
            }
            // Reply to the source port, which for UEFI firmware is 4011 instead of 68.
            return Some((MessageType::Ack, peer));
        }
        (Via::Broadcast, None) => (Ipv4Addr::BROADCAST, CLIENT_PORT),
        (Via::Relay(relays), Some(relay)) if relays.iter().any(|trusted| *trusted == peer.ip()) => (relay, SERVER_PORT),
        // Ignore untrusted relays, and requests whose relay field does not fit the socket on which they arrived.
        _ => return None,
    };
    // A DHCPREQUEST is meant for the site's DHCP server, but tells us the client's IP address.
    if request.kind == MessageType::Request {
        let address = request.address()?;
        table.record_address(&request.mac, address);
    }
    // `class` is `Some` only for firmware that wants to boot by PXE or HTTP.
    let is_boot_request = request.kind == MessageType::Discover && request.class().is_some();
    if !is_boot_request {
        return None;
    }
    let may_boot = table.record_boot_request(&request.mac, request.uuid(), request.architecture());
    if may_boot { Some((MessageType::Offer, to.into())) } else { None }
}
