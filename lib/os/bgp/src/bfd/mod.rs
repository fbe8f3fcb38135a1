//! Single-hop Bidirectional Forwarding Detection (BFD, RFC 5881) with one peer. Each session runs on its own thread, so
//! that a busy async runtime does not make the node look dead.
//!
//! When BFD fails, a router drops our routes, even with graceful restart. A session therefore ends by sending the state
//! `AdminDown`, which does not count as a failure. A session also starts by sending `AdminDown`: after a crash, the
//! router's side of the old session may still be up, and the usual initial state `Down` would count as a failure there.

mod packet;
mod session;
#[cfg(test)]
mod tests;

use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::thread;
use std::time::{Duration, Instant};

use daemon::task;
use nix::poll::{PollFd, PollFlags, ppoll};
use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use tokio::sync::watch;

use self::packet::Packet;
use self::session::Session;
use crate::config::Bfd;
use crate::socket;
use crate::status::{BfdState, Shared};

const PORT: u16 = 3784;
/// RFC 5881 requires a source port from this number up to 65535.
const FIRST_SOURCE_PORT: u16 = 49152;
/// How long BGP waits for a new BFD session to come up. The wait is limited, as some routers start BFD only after BGP.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The handle to a session's thread. Dropping it stops the thread without telling the peer, which then sees a failure.
pub struct Monitor {
    /// Writing a byte makes the thread send `AdminDown` and exit. Closing the pipe makes it just exit.
    stop_pipe: PipeWriter,
    /// The channel is closed when the thread ends.
    reports: watch::Receiver<Report>,
    /// Our address and the peer's.
    addresses: (SocketAddr, SocketAddr),
}

/// What the thread of a session publishes.
#[derive(Clone, Copy, PartialEq)]
struct Report {
    state: BfdState,
    /// How often the session has failed so far.
    failures: u64,
}

impl Monitor {
    /// Makes sure that `slot` holds a session with `remote`. An existing session is kept unless an address changed.
    pub async fn ensure(slot: &mut Option<Self>, config: Bfd, remote: SocketAddr, status: &Shared) -> io::Result<()> {
        let local = socket::source_for(remote)?;
        let addresses = (local, remote);
        if slot.as_ref().is_some_and(|monitor| monitor.addresses == addresses) {
            return Ok(());
        }
        *slot = None;
        let sockets = Sockets::open(local, remote)?;
        let status = status.clone();
        let (reader, stop_pipe) = io::pipe()?;
        let (reporter, reports) = watch::channel(Report { state: BfdState::Down, failures: 0 });
        thread::Builder::new().name("bfd".into()).spawn(task::thread("bfd", move |fault_point| {
            run(config, sockets, reader, |session| {
                // Gives fault injection a place to make this thread fail.
                fault_point();
                status.lock().bfd = Some(session.state);
                let last = *reporter.borrow();
                let mut report = Report { state: session.state, ..last };
                if std::mem::take(&mut session.has_failed) {
                    report.failures += 1;
                }
                if report != last {
                    reporter.send_replace(report);
                }
            });
            status.lock().bfd = Some(BfdState::Down);
        }))?;
        let monitor = slot.insert(Monitor { stop_pipe, reports, addresses });
        // Wait, so that the router has ended the BFD session of a previous process before BGP connects. If that session
        // ended later, the router would close the new BGP connection.
        let _ = tokio::time::timeout(STARTUP_TIMEOUT, monitor.reports.wait_for(|report| report.state == BfdState::Up))
            .await;
        Ok(())
    }

    pub async fn next_failure(&mut self) {
        let before = self.reports.borrow().failures;
        let _ = self.reports.wait_for(|report| report.failures != before).await;
    }

    /// Tells the peer that the session is ending, and waits for the thread to exit.
    pub async fn stop(mut self) {
        if self.stop_pipe.write_all(&[0]).is_ok() {
            while self.reports.changed().await.is_ok() {}
        }
    }
}

/// Runs a session until `stop_pipe` is written to or closed. Calls `report` after every event.
fn run(config: Bfd, sockets: Sockets, mut stop_pipe: PipeReader, report: impl Fn(&mut Session)) {
    let mut session = Session::new(config, rand::random_range(1..=u32::MAX), Instant::now());
    sockets.send_repeatedly(session.admin_down());
    loop {
        let mut events = [stop_pipe.as_fd(), sockets.receiver.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        let timeout = session.deadline().map(|time| time.saturating_duration_since(Instant::now()).into());
        // The first entry of `events` is the stop pipe.
        if ppoll(&mut events, timeout, None).is_ok() && events[0].any() == Some(true) {
            if stop_pipe.read_exact(&mut [0]).is_ok() {
                sockets.send_repeatedly(session.admin_down());
            }
            return;
        }
        // Read the clock before the packets, so that a pause of this thread is not mistaken for silence of the peer.
        let now = Instant::now();
        for packet in sockets.receive_pending() {
            if let Some(reply) = session.receive(packet, Instant::now()) {
                sockets.send(reply);
            }
        }
        // The random number adds jitter to the interval between packets.
        if let Some(packet) = session.advance(now, rand::random()) {
            sockets.send(packet);
        }
        report(&mut session);
    }
}

struct Sockets {
    receiver: UdpSocket,
    sender: Socket,
    remote: SockAddr,
}

impl Sockets {
    fn open(local: SocketAddr, remote: SocketAddr) -> io::Result<Self> {
        let at = |mut address: SocketAddr, port: u16| {
            address.set_port(port);
            SockAddr::from(address)
        };
        let open = || socket::open(Domain::for_address(local), Type::DGRAM, Protocol::UDP);
        let (receiver, sender) = (open()?, open()?);
        socket::drop_routed_packets(&receiver)?;
        // All sessions share the port. Connecting to port 0 of the peer makes this socket receive only that peer's
        // packets, whatever their source port.
        receiver.set_reuse_address(true)?;
        receiver.bind(&at(local, PORT))?;
        receiver.connect(&at(remote, 0))?;
        // The randomly chosen source port may be in use.
        let mut retries = 100;
        while let Err(error) = sender.bind(&at(local, rand::random_range(FIRST_SOURCE_PORT..=u16::MAX))) {
            if retries == 0 {
                return Err(error);
            }
            retries -= 1;
        }
        Ok(Sockets { receiver: receiver.into(), sender, remote: at(remote, PORT) })
    }

    /// Reads up to 256 waiting packets. The limit ensures that a flood of packets cannot keep us from sending.
    fn receive_pending(&self) -> impl Iterator<Item = Packet> {
        let read = |_| {
            let mut buffer = [0; 256];
            self.receiver.recv(&mut buffer).ok().map(|length| Packet::decode(&buffer[..length]))
        };
        // `map_while` stops when no more packets are waiting, and `flatten` skips the invalid packets.
        (0..256).map_while(read).flatten()
    }

    fn send(&self, packet: Packet) {
        // A failed send is like a lost packet, which the protocol detects anyway.
        let _ = self.sender.send_to(&packet.encode(), &self.remote);
    }

    /// Sends a packet three times, because it is never acknowledged, and gives the peer time to act on it.
    #[expect(clippy::disallowed_methods, reason = "runs on the BFD session's thread")]
    fn send_repeatedly(&self, packet: Packet) {
        for _ in 0..3 {
            self.send(packet);
            thread::sleep(Duration::from_millis(50));
        }
    }
}
