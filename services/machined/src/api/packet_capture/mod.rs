//! The RPC PacketCapture, which streams a link's packets in pcap format (pcap-savefile(5)).
//!
//! machined buffers little, so the kernel drops packets if the client is slow. `filter.rs` decides which packets to
//! keep.

mod filter;

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use daemon::task;
use linux::packet::FrameFilter;
use machine_api::v1::{PacketCaptureRequest, PacketCaptureResponse};
use nix::libc;
use nix::sys::socket::{ControlMessageOwned, LinkAddr, MsgFlags, recvmsg, setsockopt, sockopt};
use nix::sys::time::TimeVal;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use filter::{Filter, LinkType, Summary};

pub(super) type Stream = ReceiverStream<Result<PacketCaptureResponse, Status>>;
type Out = mpsc::Sender<Result<PacketCaptureResponse, Status>>;

/// Longer packets are cut to this many bytes.
const SNAP_LENGTH: usize = 65535;
const KERNEL_BUFFER_BYTES: usize = 2 * 1024 * 1024;
const MAX_CAPTURES: usize = 4;

/// The clients of all running captures. Every capture omits the connections of all these clients. If a capture omitted
/// only its own client, two captures would record each other's output forever.
static CLIENTS: Mutex<Vec<SocketAddr>> = Mutex::new(Vec::new());

fn clients() -> MutexGuard<'static, Vec<SocketAddr>> {
    CLIENTS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// An entry in [`CLIENTS`] that is removed on drop.
struct Registration(SocketAddr);

impl Registration {
    fn new(client: SocketAddr) -> Result<Self, Status> {
        let mut clients = clients();
        if clients.len() == MAX_CAPTURES {
            return Err(Status::resource_exhausted(format!("{MAX_CAPTURES} captures are running already")));
        }
        clients.push(client);
        Ok(Self(client))
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut clients = clients();
        if let Some(index) = clients.iter().position(|client| *client == self.0) {
            clients.swap_remove(index);
        }
    }
}

struct Capture {
    socket: AsyncFd<OwnedFd>,
    link: netlink::Link,
    link_type: LinkType,
    filter: Filter,
    _registration: Registration,
}

/// The kernel's metadata about a packet that it has delivered.
struct Received {
    time: TimeVal,
    /// The length on the wire, which may exceed [`SNAP_LENGTH`].
    length: usize,
    is_outgoing: bool,
    /// The number of packets that the kernel has dropped on this socket so far.
    dropped: u32,
}

pub(super) async fn call(client: SocketAddr, request: &PacketCaptureRequest) -> Result<Stream, Status> {
    let name = &request.interface;
    let filter = Filter::new(request)?;
    let link = async { netlink::Handle::new()?.link_by_name(name).await };
    let link = link.await.map_err(|error| Status::internal(format!("link {name:?}: {error}")))?;
    let link = link.ok_or_else(|| Status::not_found(format!("link {name:?} not found: see cortenctl links")))?;
    // Derive the link type from the length of the link's hardware address. A MAC address has 6 bytes, an IPv4 address
    // has 4, and an IPv6 address has 16.
    let link_type = match link.address.len() {
        6 => LinkType::Ethernet,
        // Tunnels have no hardware address, or an IP address in its place.
        0 => LinkType::Ip,
        4 | 16 if matches!(link.kind.as_deref(), Some("ipip" | "sit" | "ip6tnl")) => LinkType::Ip,
        _ => return Err(Status::unimplemented(format!("link {name:?} carries neither Ethernet nor plain IP"))),
    };
    let _registration = Registration::new(client)?;
    let socket = open(link.index).map_err(|error| Status::internal(format!("link {name:?}: {error}")))?;
    let capture = Capture { socket, link, link_type, filter, _registration };
    let duration = request.duration_ms.map_or(Duration::MAX, Duration::from_millis);
    let count = request.count.unwrap_or(u64::MAX);
    let (sender, receiver) = mpsc::channel(16);
    tokio::spawn(task::isolated(async move {
        let result = tokio::select! {
            biased;
            () = sender.closed() => Ok(()),
            result = tokio::time::timeout(duration, capture.run(count, &sender)) => result.unwrap_or(Ok(())),
        };
        let result = result.map_err(|error| Status::unavailable(format!("link {:?}: {error}", capture.link.name)));
        drop(capture);
        if let Err(status) = result {
            let _ = sender.send(Err(status)).await;
        }
    }));
    Ok(ReceiverStream::new(receiver))
}

fn open(link: u32) -> io::Result<AsyncFd<OwnedFd>> {
    let socket = linux::packet::open(link, FrameFilter::Type(libc::ETH_P_ALL as u16)).map_err(io::Error::other)?;
    setsockopt(&socket, sockopt::ReceiveTimestamp, &true)?;
    // Have the kernel report the number of dropped packets with each packet.
    setsockopt(&socket, sockopt::RxqOvfl, &1)?;
    // `SO_RCVBUFFORCE` ignores the system's limit on the buffer size, but fails in a user namespace. In that case, fall
    // back to `SO_RCVBUF`, which is capped at the limit.
    setsockopt(&socket, sockopt::RcvBufForce, &KERNEL_BUFFER_BYTES)
        .or_else(|_| setsockopt(&socket, sockopt::RcvBuf, &KERNEL_BUFFER_BYTES))?;
    daemon::fs::register(socket, Interest::READABLE)
}

impl Capture {
    /// Sends the file header and `count` records, or fewer if the client goes away.
    async fn run(&self, count: u64, out: &Out) -> io::Result<()> {
        let mut buffer = vec![0; SNAP_LENGTH];
        // The first message is the file header, which does not count as a record.
        let mut message = PacketCaptureResponse { bytes: file_header(self.link_type), dropped: 0 };
        let mut records = 0;
        loop {
            let is_client_gone = out.send(Ok(message)).await.is_err();
            if is_client_gone || records >= count {
                return Ok(());
            }
            message = self.next(&mut buffer).await?;
            records += 1;
        }
    }

    async fn next(&self, buffer: &mut [u8]) -> io::Result<PacketCaptureResponse> {
        loop {
            // A link that goes down is reported as an error of the socket.
            let interest = Interest::READABLE | Interest::ERROR;
            let received = self.socket.async_io(interest, |socket| receive(socket, buffer)).await?;
            let packet = &buffer[..received.length.min(SNAP_LENGTH)];
            let summary = Summary::of(self.link_type, packet);
            // The loopback link shows each packet twice, going out and coming in.
            let is_duplicate = self.link.loopback && received.is_outgoing;
            if !is_duplicate
                && self.filter.matches(&summary)
                && !clients().iter().any(|client| summary.is_tcp_of(*client))
            {
                return Ok(PacketCaptureResponse { bytes: record(&received, packet), dropped: received.dropped });
            }
        }
    }
}

fn receive(socket: &OwnedFd, buffer: &mut [u8]) -> io::Result<Received> {
    let mut control = nix::cmsg_space!(TimeVal, u32);
    let mut parts = [IoSliceMut::new(buffer)];
    // With `MSG_TRUNC`, the call returns the packet's full length even if the buffer is shorter.
    let message = recvmsg::<LinkAddr>(socket.as_raw_fd(), &mut parts, Some(&mut control), MsgFlags::MSG_TRUNC)?;
    let is_outgoing = message.address.is_some_and(|address| address.pkttype() == libc::PACKET_OUTGOING);
    let mut received = Received { time: TimeVal::new(0, 0), length: message.bytes, is_outgoing, dropped: 0 };
    for control in message.cmsgs()? {
        match control {
            ControlMessageOwned::ScmTimestamp(time) => received.time = time,
            ControlMessageOwned::RxqOvfl(dropped) => received.dropped = dropped,
            _ => {}
        }
    }
    Ok(received)
}

/// Encodes the magic number for microseconds, version 2.4, two reserved fields, the snap length and the link type.
fn file_header(link_type: LinkType) -> Vec<u8> {
    [0xa1b2_c3d4, 0x0004_0002, 0, 0, SNAP_LENGTH as u32, link_type as u32].map(u32::to_le_bytes).concat()
}

/// Encodes a packet with its pcap header: seconds, microseconds, captured length and original length.
fn record(received: &Received, packet: &[u8]) -> Vec<u8> {
    let Received { time, length, .. } = received;
    let header = [time.tv_sec() as u32, time.tv_usec() as u32, packet.len() as u32, *length as u32];
    [header.map(u32::to_le_bytes).as_flattened(), packet].concat()
}
