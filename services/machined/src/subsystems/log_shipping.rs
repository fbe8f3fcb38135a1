//! Sends the logs of the services and the kernel to `machine.logging.destinations`, as JSON lines.
//!
//! Each destination has its own readers. While it is unreachable they stand still, so the log files and the kernel's
//! ring are the buffer, and no service ever waits for the network.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use daemon::backoff::Backoff;
use daemon::task;
use jiff::Timestamp;
use machine_config::{LogDestination, Transport};
use node_services::SERVICES;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::config::Subscription;
use crate::host::{logs, udp};
use crate::machine::Machine;

/// Bytes of a line that are kept in memory.
const MAX_LINE: usize = 8192;
/// Bytes of a record. By default, rsyslog breaks one of more than 8096 into pieces that are no longer JSON.
const MAX_RECORD: usize = 8000;
const QUEUED_RECORDS: usize = 64;
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// Limits the reports of failures, each of which is another record to send.
const REPORT_INTERVAL: Duration = Duration::from_secs(600);
const RECONNECT: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));

pub(crate) async fn run(machine: Arc<Machine>, mut updates: Subscription) {
    let mut running: HashMap<LogDestination, JoinSet<()>> = HashMap::new();
    loop {
        let wanted = updates.begin().machine.settings.log_destinations.clone();
        running.retain(|destination, _| wanted.contains(destination));
        for destination in wanted {
            running.entry(destination).or_insert_with_key(|destination| start(&machine, destination));
        }
        updates.acknowledge();
        updates.published().await;
    }
}

/// Ships the kernel log from its beginning and the services' logs from now on, until the result is dropped.
fn start(machine: &Arc<Machine>, destination: &LogDestination) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    let (records, queue) = mpsc::channel(QUEUED_RECORDS);
    for service in SERVICES {
        let path = machine.paths.at(format!("/var/log/services/{}.log", service.name));
        let end = path.metadata().map_or(0, |metadata| metadata.len());
        let (out, chunks) = mpsc::channel(1);
        tasks.spawn(task::lasting("log reader", logs::follow_from(path, end, out)));
        tasks.spawn(task::lasting("log encoder", encode(service.name, chunks, records.clone())));
    }
    // A shared kernel's log is that of the host.
    if machine.owns_kernel {
        let (out, chunks) = mpsc::channel(1);
        tasks.spawn(task::lasting("kernel log reader", async move {
            let mut backoff = Backoff::default();
            loop {
                logs::send_kernel(true, out.clone()).await;
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }));
        tasks.spawn(task::lasting("kernel log encoder", encode("kernel", chunks, records)));
    }
    tasks.spawn(task::lasting("log delivery", deliver(machine.clone(), destination.clone(), queue)));
    tasks
}

async fn encode(service: &str, mut chunks: mpsc::Receiver<io::Result<Vec<u8>>>, records: mpsc::Sender<String>) {
    let mut partial = Vec::new();
    while let Some(chunk) = chunks.recv().await {
        let Ok(chunk) = chunk.inspect_err(|error| tracing::warn!("logging: the log of {service}: {error}")) else {
            continue;
        };
        let host = nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned();
        for line in complete_lines(&mut partial, &chunk) {
            if records.send(record(&host, service, &line)).await.is_err() {
                return;
            }
        }
    }
}

/// Renders a line of JSON, with as much of the message as fits.
fn record(host: &str, service: &str, mut message: &str) -> String {
    let time = Timestamp::now().to_string();
    loop {
        let text = format!("{}\n", json!({"time": time, "host": host, "service": service, "msg": message}));
        if text.len() <= MAX_RECORD || message.is_empty() {
            return text;
        }
        // Escapes make a message longer, so it is cut in proportion.
        message = &message[..message.floor_char_boundary(message.len() * MAX_RECORD / text.len())];
    }
}

/// Returns the lines that end in `chunk`, and keeps the beginning of the next one in `partial`.
pub(crate) fn complete_lines(partial: &mut Vec<u8>, chunk: &[u8]) -> Vec<String> {
    let mut lines = Vec::new();
    for &byte in chunk {
        match byte {
            b'\n' => lines.push(String::from_utf8_lossy(&std::mem::take(partial)).into_owned()),
            _ if partial.len() < MAX_LINE => partial.push(byte),
            _ => {}
        }
    }
    lines
}

async fn deliver(machine: Arc<Machine>, destination: LogDestination, mut queue: mpsc::Receiver<String>) {
    let mut connection = None;
    let mut reported: Option<Instant> = None;
    while let Some(record) = queue.recv().await {
        let mut backoff = RECONNECT;
        connection = loop {
            let sent = tokio::time::timeout(SEND_TIMEOUT, send(connection.take(), &destination, &record)).await;
            match sent.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(open) => break Some(open),
                Err(error) if reported.is_none_or(|at| at.elapsed() > REPORT_INTERVAL) => {
                    machine.console_warn(&format!("logging: {destination}: {error}"));
                    reported = Some(Instant::now());
                }
                Err(_) => {}
            }
            tokio::time::sleep(backoff.next_delay()).await;
        };
    }
}

enum Connection {
    Tcp(TcpStream),
    Udp(UdpSocket),
}

/// Sends a record, connecting first if necessary, and returns the connection for the next one.
async fn send(connection: Option<Connection>, destination: &LogDestination, record: &str) -> io::Result<Connection> {
    let mut connection = match connection.filter(|connection| !is_closed(connection)) {
        Some(open) => open,
        None => connect(destination).await?,
    };
    match &mut connection {
        Connection::Tcp(stream) => stream.write_all(record.as_bytes()).await?,
        Connection::Udp(socket) => drop(socket.send(record.as_bytes()).await?),
    }
    Ok(connection)
}

/// Detects a server that has hung up. The next write would still succeed, and its record would be lost.
fn is_closed(connection: &Connection) -> bool {
    matches!(connection, Connection::Tcp(stream) if matches!(stream.try_read(&mut [0; 512]), Ok(0)))
}

async fn connect(destination: &LogDestination) -> io::Result<Connection> {
    let address = (destination.address.host.as_str(), destination.address.port);
    match destination.transport {
        Transport::Tcp => TcpStream::connect(address).await.map(Connection::Tcp),
        Transport::Udp => {
            let first = tokio::net::lookup_host(address).await?.next().ok_or(io::ErrorKind::NotFound)?;
            udp::connect(first).await.map(Connection::Udp)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use machine_config::HostPort;
    use tokio::io::{AsyncBufReadExt as _, BufReader};

    use super::*;

    /// Starts shipping from a machine whose kubelet has an old log, and returns a function that appends to it.
    fn ship(transport: Transport, port: u16) -> impl Fn(&str) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("var/log/services/kubelet.log");
        crate::host::files::replace(&path, b"old\n", daemon::fs::WriteOptions::PUBLIC).unwrap();
        let destination = LogDestination { transport, address: HostPort { host: "127.0.0.1".into(), port } };
        let tasks = start(&Arc::new(Machine::new(dir.path().to_owned())), &destination);
        move |text| {
            let _alive = (&dir, &tasks);
            std::fs::File::options().append(true).open(&path).unwrap().write_all(text.as_bytes()).unwrap();
        }
    }

    fn message(record: &[u8]) -> String {
        let record: serde_json::Value = serde_json::from_slice(record).unwrap();
        assert_eq!(record["service"], "kubelet");
        record["msg"].as_str().unwrap().to_owned()
    }

    #[tokio::test]
    async fn each_line_is_a_datagram() {
        let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let log = ship(Transport::Udp, server.local_addr().unwrap().port());
        log(&format!("one\n{}\n", "\x01".repeat(3 * MAX_LINE)));
        for expected in ["one".to_owned(), "\x01".repeat(1000)] {
            let mut datagram = vec![0; 65_536];
            let length = tokio::time::timeout(SEND_TIMEOUT, server.recv(&mut datagram)).await.unwrap().unwrap();
            assert!(length <= MAX_RECORD && message(&datagram[..length]).starts_with(&expected));
        }
    }

    #[tokio::test]
    async fn shipping_continues_after_the_server_hangs_up() {
        let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let log = ship(Transport::Tcp, server.local_addr().unwrap().port());
        for text in ["one", "two"] {
            log(&format!("{text}\n"));
            let (stream, _) = tokio::time::timeout(SEND_TIMEOUT, server.accept()).await.unwrap().unwrap();
            let line = BufReader::new(stream).lines().next_line().await.unwrap().unwrap();
            assert_eq!(message(line.as_bytes()), text);
        }
    }
}
