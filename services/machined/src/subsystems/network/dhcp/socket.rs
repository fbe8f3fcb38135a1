//! Runs a DHCP client on a UDP socket that is bound to its interface.
//!
//! The broadcast flag makes DHCPv4 servers answer to 255.255.255.255, which Linux delivers to a bound UDP socket even
//! while the interface has no address, so no packet socket is needed.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;
use tokio::sync::mpsc::UnboundedSender;

use super::{
    Action, Binding, Change, Client, DhcpLink, Event, Identity, Incoming, Millis, Outgoing, Version, probe, v4, v6,
};

/// Runs a client until `changes` closes, and restarts it after I/O errors. `link` names the interface and the IP
/// version, and `held` is a lease to resume.
pub(super) async fn run(link: DhcpLink, mut held: Option<Binding>, changes: UnboundedSender<Change>) {
    let mut backoff = crate::host::retry::RETRY;
    while let Err(error) = serve(&link, &mut held, &changes).await {
        tracing::error!("DHCP on {}: {error}", link.name);
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Runs the client until `changes` closes or an I/O error occurs. `held` tracks the current lease, so that the next
/// call can resume it.
async fn serve(link: &DhcpLink, held: &mut Option<Binding>, changes: &UnboundedSender<Change>) -> io::Result<()> {
    let socket = open(link)?;
    let mut exchange = Exchange { identity: Identity { mac: link.mac, xid: 0 }, last: None, since: 0 };
    let (mut client, mut actions) = match held.clone() {
        Some(held) => Client::resume(held.lease, held.since, now()?),
        None => Client::start(now()?),
    };
    let decode = match link.version {
        Version::V4 => v4::decode,
        Version::V6 => v6::decode,
    };
    let mut buffer = [0u8; 2048];
    loop {
        for action in std::mem::take(&mut actions) {
            let change = match action {
                Action::Send(message) => {
                    exchange.send(&socket, link, message, now()?).await;
                    continue;
                }
                Action::Probe(address) => {
                    let is_in_use = probe::is_in_use(link, address).await;
                    actions = client.step(Event::Probed { is_in_use }, now()?);
                    continue;
                }
                Action::Configure(lease) => {
                    tracing::info!("{}: DHCP lease of {} for {} s", link.name, lease.address, lease.lifetime);
                    let binding = held.insert(Binding { link: link.clone(), lease: *lease, since: now()? });
                    Change::Bound(Box::new(binding.clone()))
                }
                Action::Deconfigure(lease) => {
                    tracing::warn!("{}: lost the DHCP lease of {}", link.name, lease.address);
                    *held = None;
                    Change::Lost(link.clone())
                }
            };
            // The lease has changed, so the exchange is over.
            exchange.last = None;
            if changes.send(change).is_err() {
                return Ok(());
            }
        }
        // A probe for an address conflict has produced more actions. Run them before waiting.
        if !actions.is_empty() {
            continue;
        }
        let remaining = Duration::from_millis(client.deadline().saturating_sub(now()?));
        let event = tokio::select! {
            received = socket.recv(&mut buffer) => {
                let length = received?;
                let Some(message) = decode(&buffer[..length], exchange.identity) else { continue };
                Event::Received(message)
            }
            () = tokio::time::sleep(remaining) => Event::Timer,
        };
        if event == Event::Received(Incoming::Nak) {
            let rejected = exchange.last.take();
            // Warn only if a request was pending. A Decline is not a request, although a DHCPv6 server's reply to it is
            // decoded as a Nak.
            if !matches!(rejected, None | Some(Outgoing::Decline { .. })) {
                tracing::warn!("{}: the DHCP server refuses the address, or grants a lease of zero seconds", link.name);
            }
        }
        actions = client.step(event, now()?);
    }
}

/// Reads the time since boot, which a restart of machined does not reset.
fn now() -> io::Result<Millis> {
    let uptime = Duration::from(clock_gettime(ClockId::CLOCK_BOOTTIME)?);
    Ok(uptime.as_millis().try_into().unwrap_or(Millis::MAX))
}

fn open(link: &DhcpLink) -> io::Result<UdpSocket> {
    let address = match link.version {
        Version::V4 => SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), dhcproto::v4::CLIENT_PORT),
        Version::V6 => SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), dhcproto::v6::CLIENT_PORT),
    };
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM.nonblocking().cloexec(), Some(Protocol::UDP))?;
    // The clients of all interfaces bind the same UDP port.
    socket.set_reuse_address(true)?;
    socket.set_broadcast(true)?;
    socket.bind_device(Some(link.name.as_bytes()))?;
    socket.bind(&address.into())?;
    UdpSocket::from_std(socket.into())
}

/// A message and its retransmissions, which share a transaction ID.
struct Exchange {
    identity: Identity,
    /// The message that was sent last.
    last: Option<Outgoing>,
    /// The time at which the transaction began.
    since: Millis,
}

impl Exchange {
    /// Sends a message. An error, such as a link-local address that is not usable yet, is treated like packet loss.
    async fn send(&mut self, socket: &UdpSocket, link: &DhcpLink, message: Outgoing, now: Millis) {
        // In DHCPv4, the request that accepts an offer (`Select`) keeps the transaction ID of the Discover.
        let continues = link.version == Version::V4 && matches!(message, Outgoing::Select { .. });
        let is_retransmission = self.last.as_ref() == Some(&message);
        if !is_retransmission && !continues {
            self.identity.xid = rand::random();
            self.since = now;
        }
        let (packet, to) = match link.version {
            Version::V4 => (v4::encode(&message, self.identity), v4::destination(&message)),
            Version::V6 => (v6::encode(&message, self.identity, now - self.since), v6::destination(link.interface)),
        };
        self.last = Some(message);
        if let Some(packet) = packet
            && let Err(error) = socket.send_to(&packet, to).await
        {
            tracing::debug!("failed to send a DHCP packet to {to}: {error}");
        }
    }
}
