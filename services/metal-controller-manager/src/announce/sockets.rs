//! The packet sockets on which the speaker exchanges claims with other machines, and answers ARP and NDP requests.
//!
//! A *claim* is a broadcast that lists the load balancer addresses which a machine announces. The *speaker* is the
//! thread that sends this machine's claims as heartbeats.
//!
//! Each interface has up to three sockets, one for each [`Protocol`], and each socket has a task that reads from it.
//! Some operations wait for the kernel: opening an NDP socket, joining a multicast group, and closing any socket. They
//! run on blocking threads, because the other machines take over our addresses if our heartbeats pause for a second.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use daemon::{Failure, task};
use linux::packet::{self, FrameFilter};
use netlink::frames::{self, Mac};
use tokio::net::UdpSocket;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;
use tracing::{info, warn};

use super::claims::{self, Message};
use super::election::Claim;
use super::groups::MulticastGroups;
use super::links::{Binding, Bindings};

/// The delay before another attempt to join the multicast groups.
const JOIN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Large enough for any standard Ethernet frame.
const RECEIVE_BUFFER_BYTES: usize = 2048;

#[derive(Debug)]
pub enum SocketEvent {
    /// A claim from another announcer.
    Message(Message),
    /// A socket could not be opened or has failed, usually because its interface was removed.
    Closed,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Protocol {
    Arp,
    Ndp,
    Claims,
}

/// Identifies a socket. The key includes the MAC address, so that a change of the MAC address replaces the socket.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SocketKey {
    interface: u32,
    mac: Mac,
    protocol: Protocol,
}

impl SocketKey {
    fn new(binding: &Binding, protocol: Protocol) -> Self {
        SocketKey { interface: binding.index, mac: binding.mac, protocol }
    }
}

pub struct Sockets {
    open: BTreeMap<SocketKey, PacketSocket>,
    events: mpsc::Sender<SocketEvent>,
}

impl Sockets {
    pub fn new(events: mpsc::Sender<SocketEvent>) -> Self {
        Sockets { open: BTreeMap::new(), events }
    }

    /// Opens and closes sockets as needed, and replaces those that have failed. `bindings` has the interface of each
    /// address that this machine could announce, and claims are received on all these interfaces. ARP and NDP requests
    /// are answered only for the addresses in `won`, for which this machine has been elected.
    pub fn set(&mut self, bindings: &Bindings, won: &BTreeSet<IpAddr>) {
        let mut desired: BTreeMap<SocketKey, BTreeSet<IpAddr>> = BTreeMap::new();
        for (ip, binding) in bindings {
            let claimed = desired.entry(SocketKey::new(binding, Protocol::Claims)).or_default();
            if won.contains(ip) {
                claimed.insert(*ip);
                let protocol = if ip.is_ipv4() { Protocol::Arp } else { Protocol::Ndp };
                desired.entry(SocketKey::new(binding, protocol)).or_default().insert(*ip);
            }
        }
        self.open.retain(|key, socket| desired.contains_key(key) && !socket.task.is_finished());
        for (key, addresses) in desired {
            let socket = self.open.entry(key).or_insert_with(|| PacketSocket::start(key, self.events.clone()));
            if *socket.addresses.borrow() != addresses {
                socket.addresses.send_replace(addresses);
            }
        }
    }

    /// Sends gratuitous ARP or unsolicited neighbor advertisements for these addresses.
    pub async fn announce(&self, addresses: &BTreeSet<IpAddr>) {
        for (key, socket) in &self.open {
            if key.protocol != Protocol::Claims {
                let here: Vec<IpAddr> = socket.addresses.borrow().intersection(addresses).copied().collect();
                socket.send(here.into_iter().flat_map(|ip| frames::announcement(ip, key.mac))).await;
            }
        }
    }

    /// Broadcasts a claim for all addresses that this machine holds.
    pub async fn claim(&self, claim: Claim) {
        for (key, socket) in &self.open {
            if key.protocol == Protocol::Claims {
                let addresses = socket.addresses.borrow().iter().copied().collect();
                socket.send(claims::frames(&Message { from: key.mac, claim, addresses })).await;
            }
        }
    }
}

/// Holds a value whose destructor can wait for the kernel, and runs that destructor on a blocking thread.
struct BackgroundDrop<T: Send + 'static> {
    value: Option<T>,
}

impl<T: Send + 'static> Drop for BackgroundDrop<T> {
    fn drop(&mut self) {
        if let Some(value) = self.value.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn_blocking(task::isolated_blocking(move || drop(value)));
        }
    }
}

/// A socket that a [`PacketSocket`] shares with its task. This cell is empty until the task has opened the socket.
#[derive(Clone, Default)]
struct SharedSocket {
    cell: Arc<OnceLock<BackgroundDrop<UdpSocket>>>,
}

impl SharedSocket {
    fn get(&self) -> Option<&UdpSocket> {
        self.cell.get()?.value.as_ref()
    }

    fn set(&self, descriptor: OwnedFd) -> io::Result<&UdpSocket> {
        // Tokio's UdpSocket works for any datagram socket as long as only send and recv are used.
        let socket = UdpSocket::from_std(std::net::UdpSocket::from(descriptor))?;
        self.cell.get_or_init(|| BackgroundDrop { value: Some(socket) });
        self.get().ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

/// A handle to one socket and its task. Dropping it closes the socket.
struct PacketSocket {
    /// The addresses that this socket answers for or claims.
    addresses: watch::Sender<BTreeSet<IpAddr>>,
    socket: SharedSocket,
    task: AbortHandle,
}

impl Drop for PacketSocket {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl PacketSocket {
    fn start(key: SocketKey, events: mpsc::Sender<SocketEvent>) -> Self {
        let (addresses, receiver) = watch::channel(BTreeSet::new());
        let socket = SharedSocket::default();
        let shared = socket.clone();
        let task = tokio::spawn(task::finite("packet socket", async move {
            match open(key, &shared).await {
                Ok(socket) => {
                    let error = serve(key, socket, receiver, &events).await;
                    info!(interface = key.interface, %error, "packet socket closed");
                }
                Err(error) => warn!(%error, "failed to open packet socket"),
            }
            // This fails only during shutdown.
            let _ = events.send(SocketEvent::Closed).await;
        }));
        PacketSocket { addresses, socket, task: task.abort_handle() }
    }

    /// Sends nothing while the socket is still being opened.
    async fn send(&self, frames: impl Iterator<Item = Vec<u8>>) {
        if let Some(socket) = self.socket.get() {
            send_all(socket, frames).await;
        }
    }
}

async fn open(key: SocketKey, shared: &SharedSocket) -> Result<&UdpSocket, Failure> {
    let descriptor = match key.protocol {
        Protocol::Arp => packet::open(key.interface, FrameFilter::Arp)?,
        Protocol::Claims => packet::open(key.interface, FrameFilter::Type(claims::ETHER_TYPE))?,
        Protocol::Ndp => {
            task::blocking(move || packet::open(key.interface, FrameFilter::NeighbourSolicitations)).await?
        }
    };
    Ok(shared.set(descriptor)?)
}

async fn send_all(socket: &UdpSocket, frames: impl Iterator<Item = Vec<u8>>) {
    for frame in frames {
        if let Err(error) = socket.send(&frame).await {
            warn!(%error, "failed to send announcement");
        }
    }
}

/// Reads from a socket until that fails, and returns the error.
async fn serve(
    key: SocketKey,
    socket: &UdpSocket,
    addresses: watch::Receiver<BTreeSet<IpAddr>>,
    events: &mpsc::Sender<SocketEvent>,
) -> io::Error {
    if key.protocol == Protocol::Claims {
        return receive_claims(socket, events).await;
    }
    // Announce the addresses now, because the speaker's first announcement was dropped while the socket was opening.
    let ips = addresses.borrow().clone();
    for ip in ips {
        let frames = Vec::from_iter(frames::announcement(ip, key.mac));
        send_all(socket, frames.into_iter()).await;
    }
    tokio::select! {
        error = answer_requests(socket, key.mac, &addresses) => error,
        () = join_groups(key.interface, addresses.clone()), if key.protocol == Protocol::Ndp => {
            io::ErrorKind::NotConnected.into()
        }
    }
}

/// Keeps the interface in the solicited-node multicast groups of the addresses, to which NDP requests are sent. Returns
/// when the `addresses` channel is closed.
async fn join_groups(interface: u32, mut addresses: watch::Receiver<BTreeSet<IpAddr>>) {
    // `MulticastGroups` owns a socket, and closing a socket waits for the kernel. If this task is aborted, the value
    // must therefore be dropped on a blocking thread.
    let mut held = BackgroundDrop { value: None::<MulticastGroups> };
    loop {
        let desired = addresses.borrow_and_update().clone();
        let mut groups = held.value.take().unwrap_or_default();
        let (groups, result) = task::blocking(move || {
            let result = groups.set(interface, &desired);
            (groups, result)
        })
        .await;
        held.value = Some(groups);
        if let Err(error) = result {
            warn!(%error, "failed to join a solicited-node multicast group");
            tokio::time::sleep(JOIN_RETRY_DELAY).await;
        } else if addresses.changed().await.is_err() {
            return;
        }
    }
}

async fn answer_requests(socket: &UdpSocket, mac: Mac, addresses: &watch::Receiver<BTreeSet<IpAddr>>) -> io::Error {
    let mut buffer = [0; RECEIVE_BUFFER_BYTES];
    loop {
        let length = match socket.recv(&mut buffer).await {
            Ok(length) => length,
            Err(error) => return error,
        };
        let Some(request) = frames::parse_request(&buffer[..length]) else { continue };
        if !addresses.borrow().contains(&request.target) {
            continue;
        }
        if let Some(reply) = frames::build_reply(&request, mac) {
            // The requester retries if the reply is lost.
            let _ = socket.send(&reply).await;
        }
    }
}

async fn receive_claims(socket: &UdpSocket, events: &mpsc::Sender<SocketEvent>) -> io::Error {
    let mut buffer = [0; RECEIVE_BUFFER_BYTES];
    loop {
        let length = match socket.recv(&mut buffer).await {
            Ok(length) => length,
            Err(error) => return error,
        };
        if let Some(message) = claims::decode(&buffer[..length]) {
            // Claims are dropped under overload. The next heartbeat repeats them.
            let _ = events.try_send(SocketEvent::Message(message));
        }
    }
}
