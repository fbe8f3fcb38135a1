//! Answers the hypervisor as a QEMU guest agent, if the virtual machine has a port for one. The agent tells the
//! machine's addresses, shuts it down, and freezes its file systems for a snapshot.
//!
//! It runs on a thread of its own, because it must be able to thaw the file systems while the rest of machined waits
//! for them.

mod freeze;
mod protocol;

use std::fs::{self, File};
use std::io::{self, Read as _, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use daemon::{Shutdown, task};
use init_api::Request;
use ipnet::IpNet;
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use serde_json::{Value, json};
use tokio::runtime::Handle;

use self::freeze::Freezer;
use self::protocol::{Command, Decoder, Error};
use crate::machine::ending::Ending;
use crate::machine::events::Kind;
use crate::machine::{Machine, Paths};
use crate::subsystems::network::snapshot::{self, Snapshot};
use crate::upgrade;

const PORT_NAME: &str = "org.qemu.guest_agent.0";
/// How often the limits of a freeze are checked while it lasts.
const FROZEN_CHECK_MS: u16 = 500;
const NETWORK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a response waits for the port to accept it, and the pause between two attempts.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
const WRITE_PAUSE: Duration = Duration::from_millis(5);
/// The keys of the descriptors that the thread waits for.
const PORT: u64 = 0;
const STOP: u64 = 1;

/// The running agent. Dropping it waits until the file systems are thawed.
pub(crate) struct Agent {
    stop: UnixStream,
    thread: Option<JoinHandle<()>>,
}

impl Drop for Agent {
    fn drop(&mut self) {
        let _ = self.stop.shutdown(std::net::Shutdown::Both);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Starts the agent if the machine has its port. PID 1 has loaded the port's driver by now.
pub(crate) fn start(machine: &Arc<Machine>, shutdown: &Shutdown) -> Option<Agent> {
    if !machine.owns_kernel {
        return None;
    }
    let device = find_port(&machine.paths)?;
    let started = spawn(machine.clone(), shutdown.clone(), &device);
    started.inspect_err(|error| machine.console_warn(&format!("guest agent: {}: {error}", device.display()))).ok()
}

fn find_port(paths: &Paths) -> Option<PathBuf> {
    let is_agent =
        |port: &fs::DirEntry| fs::read_to_string(port.path().join("name")).is_ok_and(|name| name.trim() == PORT_NAME);
    let port = fs::read_dir(paths.at("/sys/class/virtio-ports")).ok()?.flatten().find(is_agent)?;
    Some(paths.at("/dev").join(port.file_name()))
}

fn spawn(machine: Arc<Machine>, shutdown: Shutdown, device: &Path) -> io::Result<Agent> {
    let port = File::options().read(true).write(true).custom_flags(OFlag::O_NONBLOCK.bits()).open(device)?;
    let (stop, stopped) = UnixStream::pair()?;
    let runtime = Handle::current();
    let builder = std::thread::Builder::new().name("guest agent".to_owned());
    let thread = builder.spawn(task::thread("guest agent", move |fault_point| {
        let mut server = Server { freezer: Freezer::new(machine.clone()), machine: machine.clone(), shutdown, runtime };
        let outcome = server.serve(&port, &stopped, fault_point);
        // This thaws the file systems, which must happen before anything is logged.
        drop(server);
        if let Err(error) = outcome {
            machine.console_warn(&format!("guest agent: stopped: {error}"));
        }
    }))?;
    Ok(Agent { stop, thread: Some(thread) })
}

struct Server {
    machine: Arc<Machine>,
    shutdown: Shutdown,
    runtime: Handle,
    freezer: Freezer,
}

impl Server {
    /// Answers requests until the other end of `stopped` is closed.
    fn serve(&mut self, mut port: &File, stopped: &UnixStream, fault_point: &dyn Fn()) -> io::Result<()> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        // The port reports a hang-up for as long as the host has no client, so only its changes can be waited for.
        epoll.add(port, EpollEvent::new(EpollFlags::EPOLLIN | EpollFlags::EPOLLET, PORT))?;
        epoll.add(stopped, EpollEvent::new(EpollFlags::EPOLLIN, STOP))?;
        let mut decoder = Decoder::default();
        let mut chunk = [0; 4096];
        loop {
            fault_point();
            if self.shutdown.triggered() {
                return Ok(());
            }
            self.freezer.enforce_limits();
            match port.read(&mut chunk) {
                // The client is gone.
                Ok(0) => decoder = Decoder::default(),
                Ok(count) => {
                    for request in decoder.push(&chunk[..count]) {
                        // A client that is gone, or does not read, loses its response and synchronizes again.
                        let _ = send(port, &self.respond(request), WRITE_TIMEOUT);
                    }
                    continue;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
            let timeout =
                if self.freezer.is_frozen() { EpollTimeout::from(FROZEN_CHECK_MS) } else { EpollTimeout::NONE };
            let mut events = [EpollEvent::empty(), EpollEvent::empty()];
            match epoll.wait(&mut events, timeout) {
                Ok(count) if events[..count].iter().any(|event| event.data() == STOP) => return Ok(()),
                Ok(_) | Err(Errno::EINTR) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
    }

    fn respond(&mut self, request: Result<Value, Error>) -> Vec<u8> {
        match request {
            Ok(request) => protocol::response(&request, self.execute(&request)),
            Err(error) => protocol::response(&Value::Null, Err(error)),
        }
    }

    fn execute(&mut self, request: &Value) -> Result<Value, Error> {
        let is_frozen = self.freezer.is_frozen();
        match protocol::command(request)? {
            Command::Ping => Ok(json!({})),
            Command::Sync | Command::SyncDelimited => protocol::sync(request),
            Command::Info => Ok(protocol::info(upgrade::version(&self.machine).trim_start_matches('v'))),
            Command::FreezeStatus => Ok(Value::from(if is_frozen { "frozen" } else { "thawed" })),
            Command::Thaw => self.freezer.thaw().map(Value::from),
            // The other commands need parts of the machine that may be waiting for the thaw.
            _ if is_frozen => Err(Error::failed("the filesystems are frozen")),
            Command::Freeze => self.freezer.freeze().map(Value::from),
            Command::Interfaces => self.runtime.block_on(interfaces(&self.machine.paths)),
            Command::Shutdown => self.runtime.block_on(end_boot(&self.machine, protocol::is_reboot(request)?)),
        }
    }
}

/// Writes a response, and retries while the port is busy. A client's first request can overtake the message that tells
/// the kernel about the new connection. Until that message is handled, writes fail and poll(2) reports a hang-up.
#[expect(clippy::disallowed_methods, reason = "runs on the guest agent's thread")]
fn send(mut port: impl Write, mut bytes: &[u8], timeout: Duration) -> io::Result<()> {
    let deadline = Instant::now() + timeout;
    while !bytes.is_empty() {
        match port.write(bytes) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(count) => bytes = &bytes[count..],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock && Instant::now() < deadline => {
                std::thread::sleep(WRITE_PAUSE);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

async fn end_boot(machine: &Machine, is_reboot: bool) -> Result<Value, Error> {
    let (request, action) = if is_reboot { (Request::Reboot, "reboot") } else { (Request::Shutdown, "shutdown") };
    let detail = format!("{action} by the hypervisor");
    machine.events.record(Kind::Power, &detail);
    machine.end_boot(request, Ending::requested(detail)).await.map_err(Error::failed)?;
    Ok(json!({}))
}

/// Lists the links with their addresses, except for the loopback link and those of pods.
async fn interfaces(paths: &Paths) -> Result<Value, Error> {
    let read = async { Snapshot::read(&netlink::Handle::new()?, paths).await };
    let snapshot = tokio::time::timeout(NETWORK_TIMEOUT, read).await.map_err(Error::failed)?.map_err(Error::failed)?;
    let mut interfaces = Vec::new();
    for link in snapshot.links.iter().filter(|link| !link.loopback && link.kind.as_deref() != Some("veth")) {
        let addresses: Vec<Value> = snapshot.global_addresses(link.index).map(describe_address).collect();
        let mac = snapshot::mac_text(&link.address);
        interfaces.push(json!({"name": link.name, "hardware-address": mac, "ip-addresses": addresses}));
    }
    Ok(Value::Array(interfaces))
}

fn describe_address(address: IpNet) -> Value {
    let family = if address.addr().is_ipv4() { "ipv4" } else { "ipv6" };
    json!({"ip-address": address.addr().to_string(), "ip-address-type": family, "prefix": address.prefix_len()})
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A port that refuses its first writes.
    struct Port {
        refusals: u32,
        received: Vec<u8>,
    }

    impl Write for Port {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            if self.refusals > 0 {
                self.refusals -= 1;
                return Err(io::ErrorKind::WouldBlock.into());
            }
            self.received.extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_response_waits_for_the_connection_but_not_forever() {
        for (timeout, expected) in [(Duration::from_secs(60), "{}"), (Duration::ZERO, "")] {
            let mut port = Port { refusals: 2, received: Vec::new() };
            assert_eq!(send(&mut port, b"{}", timeout).is_err(), expected.is_empty());
            assert_eq!(port.received, expected.as_bytes());
        }
    }
}
