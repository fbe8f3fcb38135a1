//! The RPC Netstat, which lists TCP and UDP sockets from /proc/net (proc_net(5)), with the processes that have them
//! open.

use std::collections::HashMap;
use std::fs;
use std::io::{BufRead, BufReader, ErrorKind};
use std::net::SocketAddr;

use machine_api::v1::{NetstatResponse, Socket};
use procfs::net::{TcpNetEntries, TcpState, UdpNetEntries, UdpState};
use procfs::process::{FDTarget, all_processes};
use procfs::{FromBufReadSI as _, ProcResult, current_system_info};
use tonic::Status;

use crate::host::blocking::PROCESSES;

const LISTEN: &str = "LISTEN";
const UNCONNECTED: &str = "UNCONNECTED";

/// Lists the sockets. If `listening` is true, only listening TCP sockets and unconnected UDP sockets are listed.
pub(super) async fn call(listening: bool) -> Result<NetstatResponse, Status> {
    PROCESSES.run(move || read(listening)).await
}

fn read(listening: bool) -> Result<NetstatResponse, Status> {
    let mut sockets = Vec::new();
    for protocol in ["tcp", "tcp6", "udp", "udp6"] {
        let path = format!("/proc/net/{protocol}");
        let table = match fs::File::open(&path) {
            // A kernel without IPv6 lacks these tables.
            Err(error) if error.kind() == ErrorKind::NotFound && protocol.ends_with('6') => continue,
            result => result.map_err(|error| Status::internal(format!("{path}: {error}")))?,
        };
        let entries = parse(protocol, BufReader::new(table));
        for (socket, inode) in entries.map_err(|error| Status::internal(format!("{path}: {error}")))? {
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

/// Parses one table of /proc/net. Returns each socket, without its owner, and the socket's inode.
fn parse(protocol: &str, table: impl BufRead) -> ProcResult<Vec<(Socket, u64)>> {
    let socket = |local: SocketAddr, remote: SocketAddr, state: &str| Socket {
        protocol: protocol.to_owned(),
        local: format_address(local),
        remote: if remote.port() == 0 { String::new() } else { format_address(remote) },
        state: state.to_owned(),
        ..Socket::default()
    };
    let mut sockets = Vec::new();
    if protocol.starts_with("udp") {
        for entry in UdpNetEntries::from_buf_read(table, current_system_info())?.0 {
            // The kernel reports a UDP socket without a peer as closed.
            let state = if entry.state == UdpState::Close { UNCONNECTED } else { "ESTABLISHED" };
            let socket = socket(entry.local_address, entry.remote_address, state);
            sockets.push((Socket { receive_queue: entry.rx_queue, send_queue: entry.tx_queue, ..socket }, entry.inode));
        }
    } else {
        for entry in TcpNetEntries::from_buf_read(table, current_system_info())?.0 {
            let socket = socket(entry.local_address, entry.remote_address, tcp_state_name(&entry.state));
            sockets.push((Socket { receive_queue: entry.rx_queue, send_queue: entry.tx_queue, ..socket }, entry.inode));
        }
    }
    Ok(sockets)
}

/// Formats an address, showing an IPv4-mapped IPv6 address as IPv4.
fn format_address(address: SocketAddr) -> String {
    SocketAddr::new(address.ip().to_canonical(), address.port()).to_string()
}

/// Returns the name that netstat(8) prints for a state.
fn tcp_state_name(state: &TcpState) -> &'static str {
    match state {
        TcpState::Established => "ESTABLISHED",
        TcpState::SynSent => "SYN_SENT",
        TcpState::SynRecv | TcpState::NewSynRecv => "SYN_RECV",
        TcpState::FinWait1 => "FIN_WAIT1",
        TcpState::FinWait2 => "FIN_WAIT2",
        TcpState::TimeWait => "TIME_WAIT",
        TcpState::Close => "CLOSE",
        TcpState::CloseWait => "CLOSE_WAIT",
        TcpState::LastAck => "LAST_ACK",
        TcpState::Listen => LISTEN,
        TcpState::Closing => "CLOSING",
    }
}

/// Maps the inodes of open sockets to the first process that holds each. Errors are ignored, because processes may exit
/// meanwhile.
fn owners() -> HashMap<u64, i32> {
    let mut owners = HashMap::new();
    let Ok(processes) = all_processes() else { return owners };
    for process in processes.flatten() {
        let Ok(descriptors) = process.fd() else { continue };
        for descriptor in descriptors.flatten() {
            if let FDTarget::Socket(inode) = descriptor.target {
                owners.entry(inode).or_insert(process.pid);
            }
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
        // The IPv4-mapped address ::ffff:10.0.0.1.
        let mapped = "0000000000000000FFFF00000100000A";
        // `fields` has the local address, remote address and state in hexadecimal, with IP addresses in little-endian
        // words. The expected text is "LOCAL REMOTE STATE". The last three rows are malformed.
        for (protocol, fields, expected) in [
            // A socket without a peer has an empty REMOTE, which leaves two spaces.
            ("tcp", "0100007F:094B 00000000:0000 0A".to_owned(), Some("127.0.0.1:2379  LISTEN")),
            ("tcp", "0F02000A:0016 0202000A:D431 06".to_owned(), Some("10.0.2.15:22 10.0.2.2:54321 TIME_WAIT")),
            ("udp", "00000000:0044 00000000:0000 07".to_owned(), Some("0.0.0.0:68  UNCONNECTED")),
            ("tcp6", format!("{mapped}:C350 {mapped}:0001 01"), Some("10.0.0.1:50000 10.0.0.1:1 ESTABLISHED")),
            (
                "udp6",
                format!("B80D0120000000000000000001000000:0035 {any}:0000 07"),
                Some("[2001:db8::1]:53  UNCONNECTED"),
            ),
            // These rows have an unknown state, an address that lacks a digit, and no fields.
            ("tcp", "0100007F:094B 00000000:0000 00".to_owned(), None),
            ("tcp", "0100007:094B 00000000:0000 0A".to_owned(), None),
            ("tcp", String::new(), None),
        ] {
            // The fixed columns include the send and receive queues (0x10 and 2 bytes) and the inode (4711).
            let line = format!("   0: {fields} 00000010:00000002 00:00000000 00000000     0        0 4711 1");
            let parsed = parse(protocol, format!("header\n{line}\n").as_bytes());
            let found = parsed.ok().and_then(|mut sockets| sockets.pop()).map(|(socket, inode)| {
                assert_eq!((inode, socket.send_queue, socket.receive_queue), (4711, 16, 2));
                format!("{} {} {}", socket.local, socket.remote, socket.state)
            });
            assert_eq!(found.as_deref(), expected, "{fields}");
        }
    }
}
