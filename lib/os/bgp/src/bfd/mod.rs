//! Single-hop BFD with one peer. It has a thread, so that a busy runtime does not look like a dead node.
//!
//! A router drops the routes when BFD fails, graceful restart or not. So a session ends with `AdminDown`, which is no
//! failure. It also begins with that: after a crash the router's side may still be up, and `Down` would make it fail.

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
const FIRST_SOURCE_PORT: u16 = 49152;
/// How long BGP waits for a new session. Some routers start BFD only after BGP.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(2);

/// A running session. If dropped, it just falls silent.
pub struct Monitor {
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
    /// Leaves a session with `remote` in `slot`: the same as before, unless an address has changed.
    pub async fn ensure(slot: &mut Option<Self>, config: Bfd, remote: SocketAddr, status: &Shared) -> io::Result<()> {
        let addresses = (socket::source_for(remote)?, remote);
        if slot.as_ref().is_some_and(|monitor| monitor.addresses == addresses) {
            return Ok(());
        }
        *slot = None;
        let (sockets, status) = (Sockets::open(addresses.0, remote)?, status.clone());
        let (reader, stop_pipe) = io::pipe()?;
        let (reporter, reports) = watch::channel(Report { state: BfdState::Down, failures: 0 });
        thread::Builder::new().name("bfd".into()).spawn(task::thread("bfd", move |fault_point| {
            run(config, sockets, reader, |session| {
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
        // The end of an earlier process's session must not hit the new connection.
        let _ = tokio::time::timeout(STARTUP_TIMEOUT, monitor.reports.wait_for(|report| report.state == BfdState::Up))
            .await;
        Ok(())
    }

    pub async fn next_failure(&mut self) {
        let before = self.reports.borrow().failures;
        let _ = self.reports.wait_for(|report| report.failures != before).await;
    }

    pub async fn stop(mut self) {
        if self.stop_pipe.write_all(&[0]).is_ok() {
            while self.reports.changed().await.is_ok() {}
        }
    }
}

fn run(config: Bfd, sockets: Sockets, mut stop_pipe: PipeReader, report: impl Fn(&mut Session)) {
    let mut session = Session::new(config, rand::random_range(1..=u32::MAX), Instant::now());
    sockets.send_repeatedly(session.admin_down());
    loop {
        let mut events = [stop_pipe.as_fd(), sockets.receiver.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        let timeout = session.deadline().map(|time| time.saturating_duration_since(Instant::now()).into());
        if ppoll(&mut events, timeout, None).is_ok() && events[0].any() == Some(true) {
            if stop_pipe.read_exact(&mut [0]).is_ok() {
                sockets.send_repeatedly(session.admin_down());
            }
            return;
        }
        // Taken before reading, so that a pause of this thread is not held against the peer.
        let now = Instant::now();
        for packet in sockets.receive_pending() {
            if let Some(reply) = session.receive(packet, Instant::now()) {
                sockets.send(reply);
            }
        }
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
        // Sessions share the port. Connected to port 0, each gets what its own peer sends from any port.
        receiver.set_reuse_address(true)?;
        receiver.bind(&at(local, PORT))?;
        receiver.connect(&at(remote, 0))?;
        let mut retries = 100;
        while let Err(error) = sender.bind(&at(local, rand::random_range(FIRST_SOURCE_PORT..=u16::MAX))) {
            if retries == 0 {
                return Err(error);
            }
            retries -= 1;
        }
        Ok(Sockets { receiver: receiver.into(), sender, remote: at(remote, PORT) })
    }

    /// Reads the waiting packets, but not so many that a flood keeps us from sending.
    fn receive_pending(&self) -> impl Iterator<Item = Packet> {
        let read = |_| {
            let mut buffer = [0; 256];
            self.receiver.recv(&mut buffer).ok().map(|length| Packet::decode(&buffer[..length]))
        };
        (0..256).map_while(read).flatten()
    }

    fn send(&self, packet: Packet) {
        // An error is a lost packet, which is for the protocol to judge.
        let _ = self.sender.send_to(&packet.encode(), &self.remote);
    }

    /// Sends a packet that nobody confirms, and gives the peer time to act on it.
    #[expect(clippy::disallowed_methods, reason = "runs on the BFD session's thread")]
    fn send_repeatedly(&self, packet: Packet) {
        for _ in 0..3 {
            self.send(packet);
            thread::sleep(Duration::from_millis(50));
        }
    }
}
