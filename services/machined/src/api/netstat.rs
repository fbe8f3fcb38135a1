//! Netstat: lists TCP and UDP sockets from /proc/net (proc_net(5)), with the processes that have them open.

use std::collections::HashMap;
use std::fs;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};

use machine_api::v1::{NetstatResponse, Socket};
use tonic::Status;

use super::processes;

const LISTEN: &str = "LISTEN";
const UNCONNECTED: &str = "UNCONNECTED";

/// The kernel's TCP states, which are numbered from 1. UDP uses two of them.
const STATES: [&str; 11] = [
    "ESTABLISHED",
    "SYN_SENT",
    "SYN_RECV",
    "FIN_WAIT1",
    "FIN_WAIT2",
    "TIME_WAIT",
    "CLOSE",
    "CLOSE_WAIT",
    "LAST_ACK",
    LISTEN,
    "CLOSING",
];

pub(super) async fn call(listening: bool) -> Result<NetstatResponse, Status> {
    tokio::task::spawn_blocking(move || read(listening)).await.map_err(|error| Status::internal(error.to_string()))?
}

fn read(listening: bool) -> Result<NetstatResponse, Status> {
    let mut sockets = Vec::new();
    for protocol in ["tcp", "tcp6", "udp", "udp6"] {
        let path = format!("/proc/net/{protocol}");
        let text = match fs::read_to_string(&path) {
            // A kernel without IPv6.
            Err(error) if error.kind() == ErrorKind::NotFound && protocol.ends_with('6') => continue,
            result => result.map_err(|error| Status::internal(format!("{path}: {error}")))?,
        };
        for line in text.lines().skip(1) {
            let (socket, inode) =
                parse(protocol, line).ok_or_else(|| Status::internal(format!("{path}: cannot parse {line:?}")))?;
            if !listening || [LISTEN, UNCONNECTED].contains(&socket.state.as_str()) {
                sockets.push((socket, inode));
            }
        }
    }
    let owners = owners();
    let with_owner = |(socket, inode): (Socket, u64)| {
        let Some(&pid) = owners.get(&inode) else { return socket };
        let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
        Socket { pid, process: name.trim().to_owned(), ..socket }
    };
    Ok(NetstatResponse { sockets: sockets.into_iter().map(with_owner).collect() })
}

/// Parses a line of a table in /proc/net into a socket without an owner, and its inode.
fn parse(protocol: &str, line: &str) -> Option<(Socket, u64)> {
    let fields: Vec<&str> = line.split_ascii_whitespace().collect();
    let [_, local, remote, state, queues, _, _, _, _, inode, ..] = fields[..] else { return None };
    let (send_queue, receive_queue) = queues.split_once(':')?;
    let state = match *STATES.get((hex(state)? as usize).checked_sub(1)?)? {
        "CLOSE" if protocol.starts_with("udp") => UNCONNECTED,
        state => state,
    };
    let remote = address(remote)?;
    let socket = Socket {
        protocol: protocol.to_owned(),
        local: address(local)?.to_string(),
        remote: if remote.port() == 0 { String::new() } else { remote.to_string() },
        state: state.to_owned(),
        receive_queue: hex(receive_queue)?,
        send_queue: hex(send_queue)?,
        ..Socket::default()
    };
    Some((socket, inode.parse().ok()?))
}

/// Parses `ADDRESS:PORT`. The kernel prints the address as 32-bit words in its own byte order.
fn address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for start in (0..words.len()).step_by(8) {
        bytes.extend(hex(words.get(start..start + 8)?)?.to_ne_bytes());
    }
    let v4 = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
    let ip = v4.or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from)).ok()?;
    Some(SocketAddr::new(ip.to_canonical(), hex(port)?.try_into().ok()?))
}

fn hex(text: &str) -> Option<u32> {
    u32::from_str_radix(text, 16).ok()
}

/// Maps the inodes of open sockets to the first process that holds each. Processes may exit meanwhile.
fn owners() -> HashMap<u64, i32> {
    let mut owners = HashMap::new();
    for pid in processes::pids() {
        let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        let inode = |descriptor: fs::DirEntry| {
            fs::read_link(descriptor.path()).ok()?.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
        };
        for inode in descriptors.filter_map(inode) {
            owners.entry(inode).or_insert(pid);
        }
    }
    owners
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_become_sockets() {
        let any = "0".repeat(32);
        let mapped = "0000000000000000FFFF00000100000A";
        for (protocol, start, expected) in [
            ("tcp", "0100007F:094B 00000000:0000 0A".to_owned(), Some("127.0.0.1:2379  LISTEN")),
            ("tcp", "0F02000A:0016 0202000A:D431 06".to_owned(), Some("10.0.2.15:22 10.0.2.2:54321 TIME_WAIT")),
            ("udp", "00000000:0044 00000000:0000 07".to_owned(), Some("0.0.0.0:68  UNCONNECTED")),
            ("tcp6", format!("{mapped}:C350 {mapped}:0001 01"), Some("10.0.0.1:50000 10.0.0.1:1 ESTABLISHED")),
            (
                "udp6",
                format!("B80D0120000000000000000001000000:0035 {any}:0000 07"),
                Some("[2001:db8::1]:53  UNCONNECTED"),
            ),
            ("tcp", "0100007F:094B 00000000:0000 00".to_owned(), None),
            ("tcp", "0100007:094B 00000000:0000 0A".to_owned(), None),
            ("tcp", String::new(), None),
        ] {
            let line = format!("   0: {start} 00000010:00000002 00:00000000 00000000     0        0 4711 1");
            let found = parse(protocol, &line).map(|(socket, inode)| {
                assert_eq!((inode, socket.send_queue, socket.receive_queue), (4711, 16, 2));
                format!("{} {} {}", socket.local, socket.remote, socket.state)
            });
            assert_eq!(found.as_deref(), expected, "{start}");
        }
    }
}
