//! The switch's process. A frame passes two queues, for the cable that it comes from and for the one that it leaves on.
//! Each queue has a thread, so that a slow or stopped machine holds up no other.

use std::io::{BufReader, ErrorKind};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Instant;
use std::{fs, thread};

use anyhow::{Context, Result};
use parking_lot::Mutex;

use super::control::{self, Request};
use super::fabric::{Cable, Faults, Status, Table};
use super::wire;

/// A full queue drops frames, as in any switch.
const QUEUE_FRAMES: usize = 4096;

/// A frame and the time at which it reaches the end of its cable.
type InFlight = (Instant, Arc<[u8]>);

#[derive(Clone, Debug, clap::Args)]
pub struct Arguments {
    /// Path of the control socket, which appears after those of the ports.
    #[arg(long)]
    control: PathBuf,
    /// A port of the form `network=socket`; may be repeated.
    #[arg(long = "port", value_parser = parse_port)]
    ports: Vec<(String, PathBuf)>,
}

fn parse_port(text: &str) -> Result<(String, PathBuf)> {
    let (network, socket) = text.split_once('=').context("must be network=socket")?;
    Ok((network.to_owned(), socket.into()))
}

struct Switch {
    ports: Vec<Port>,
    table: Mutex<Table>,
}

struct Port {
    socket: PathBuf,
    cable: Mutex<Cable>,
    /// The machine's connection, while it is on.
    peer: Mutex<Option<Arc<UnixStream>>>,
    inbound: SyncSender<InFlight>,
    outbound: SyncSender<InFlight>,
}

/// Forwards frames until the process is killed.
pub fn run(arguments: &Arguments) -> Result<()> {
    let mut ports = Vec::new();
    let mut ends = Vec::new();
    for (_, socket) in &arguments.ports {
        let (inbound, arriving) = sync_channel(QUEUE_FRAMES);
        let (outbound, leaving) = sync_channel(QUEUE_FRAMES);
        ends.push((listen(socket)?, arriving, leaving));
        let cable = Mutex::new(Cable::new(Faults::default()));
        ports.push(Port { socket: socket.clone(), cable, peer: Mutex::new(None), inbound, outbound });
    }
    let networks: Vec<&str> = arguments.ports.iter().map(|(network, _)| network.as_str()).collect();
    let switch = &Switch { ports, table: Mutex::new(Table::new(&networks)) };
    let control = listen(&arguments.control)?;
    thread::scope(|scope| {
        for (index, (listener, arriving, leaving)) in ends.into_iter().enumerate() {
            let port = &switch.ports[index];
            scope.spawn(move || listener.incoming().flatten().for_each(|peer| port.receive(peer)));
            scope.spawn(move || when_due(arriving).for_each(|frame| switch.forward(index, &frame)));
            scope.spawn(move || when_due(leaving).for_each(|frame| port.deliver(&frame)));
        }
        for client in control.incoming().flatten() {
            if let Err(error) = control::answer(&client, |request| switch.perform(&request)) {
                eprintln!("control socket: {error:#}");
            }
        }
    });
    Ok(())
}

fn listen(socket: &Path) -> Result<UnixListener> {
    // A killed switch leaves its sockets behind.
    let _ = fs::remove_file(socket);
    UnixListener::bind(socket).with_context(|| socket.display().to_string())
}

fn when_due(queue: Receiver<InFlight>) -> impl Iterator<Item = Arc<[u8]>> {
    queue.into_iter().map(|(due, frame)| {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        frame
    })
}

impl Switch {
    fn forward(&self, from: usize, frame: &Arc<[u8]>) {
        let targets = self.table.lock().forward(from, frame);
        for port in targets.into_iter().map(|index| &self.ports[index]) {
            port.carry(&port.outbound, Arc::clone(frame));
        }
    }

    fn perform(&self, request: &Request) -> Result<Status> {
        let port = self.ports.iter().find(|port| port.socket == request.port);
        let mut cable =
            port.with_context(|| format!("the switch has no port {}", request.port.display()))?.cable.lock();
        if let Some(faults) = request.faults {
            *cable = Cable::new(faults);
        }
        Ok(cable.status())
    }
}

impl Port {
    /// Takes a machine's frames until it disconnects.
    fn receive(&self, peer: UnixStream) {
        let peer = Arc::new(peer);
        *self.peer.lock() = Some(Arc::clone(&peer));
        let mut frames = BufReader::new(&*peer);
        let end = loop {
            match wire::read(&mut frames) {
                Ok(frame) => self.carry(&self.inbound, frame.into()),
                Err(error) => break error,
            }
        };
        if !matches!(end.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) {
            eprintln!("{}: {end}", self.socket.display());
        }
        *self.peer.lock() = None;
    }

    fn carry(&self, queue: &SyncSender<InFlight>, frame: Arc<[u8]>) {
        if let Some(delay) = self.cable.lock().carry() {
            let _ = queue.try_send((Instant::now() + delay, frame));
        }
    }

    fn deliver(&self, frame: &[u8]) {
        let peer = self.peer.lock().clone();
        if let Some(peer) = peer {
            // The machine may lose power at any time, which `receive` notices.
            let _ = wire::write(&*peer, frame);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::wait::{Deadline, EXIT_TIMEOUT};

    fn broadcast(from: &UnixStream, tag: u8) {
        wire::write(from, &[[0xff; 6], [2, 0, 0, 0, 0, tag]].concat()).unwrap();
    }

    #[test]
    fn faults_stay_with_a_port_when_its_machine_reconnects() {
        let folder = tempfile::tempdir().unwrap();
        let [socket, a, b] = ["control", "a", "b"].map(|name| folder.path().join(name));
        let ports = [&a, &b].map(|port| ("main".to_owned(), port.clone())).into();
        let arguments = Arguments { control: socket.clone(), ports };
        thread::spawn(move || run(&arguments));
        let set = |faults| control::call(&socket, &b, Some(faults));
        let until = |port: &Path, reached: fn(&Status) -> bool| {
            let status = || Ok(control::call(&socket, port, None).ok().filter(reached));
            Deadline::after(EXIT_TIMEOUT).until("the status", status).unwrap();
        };
        until(&a, |_| true);
        let first = UnixStream::connect(&a).unwrap();
        first.set_read_timeout(Some(EXIT_TIMEOUT)).unwrap();
        broadcast(&first, 0);
        until(&b, |status| status.passed == 1);

        set(Faults { cut: true, ..Faults::default() }).unwrap();
        broadcast(&UnixStream::connect(&b).unwrap(), 1);
        let second = UnixStream::connect(&b).unwrap();
        broadcast(&second, 2);
        until(&b, |status| status.lost == 2);

        let delay = Duration::from_millis(30);
        let start = Instant::now();
        set(Faults { delay, ..Faults::default() }).unwrap();
        broadcast(&second, 3);
        assert_eq!(wire::read(&first).unwrap().last(), Some(&3));
        assert!(start.elapsed() >= delay);

        let refused = set(Faults { loss: 10.0, ..Faults::default() }).unwrap_err();
        assert_eq!(refused.to_string(), "loss 10: must be a fraction from 0 to 1");
        assert!(control::call(&socket, Path::new("c"), None).unwrap_err().to_string().contains("no port c"));
    }
}
