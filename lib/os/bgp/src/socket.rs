//! Opens the sockets for BGP, BFD and router discovery, with the options that routers expect: a TTL of 255, the DSCP
//! for network control, and optionally TCP MD5 signatures.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::SetStruct;
use socket2::{Domain, Protocol, SockFilter, Socket, TcpKeepalive, Type};
use tokio::net::{TcpSocket, TcpStream};

/// A packet that still has this TTL on arrival was not forwarded by any router (RFC 5082).
pub const TTL: u32 = 255;
/// The DSCP class CS6 (network control). A congested switch drops packets of this class last.
const NETWORK_CONTROL: u32 = 0xc0;

/// The kernel's `tcp_md5sig`: a socket address in 128 bytes, 8 bytes with the key's length, and the key.
type Md5Key = [u8; 216];

#[derive(Clone)]
struct TcpMd5;
nix::setsockopt_impl!(TcpMd5, libc::IPPROTO_TCP, libc::TCP_MD5SIG, Md5Key, SetStruct<Md5Key>);

/// Builds a `tcp_md5sig`. The address family is at offset 0, followed by the IP address at 4 (`sockaddr_in`) or 8
/// (`sockaddr_in6`). `tcpm_keylen` is at offset 130, and `tcpm_key` at 136.
fn md5_key(remote: IpAddr, password: &str) -> io::Result<Md5Key> {
    // The upper limit is the kernel's `TCP_MD5SIG_MAXKEYLEN`.
    if !(1..=80).contains(&password.len()) {
        return Err(io::Error::other("the password must have 1 to 80 bytes"));
    }
    let mut key = [0; 216];
    let mut put = |at: usize, bytes: &[u8]| key[at..at + bytes.len()].copy_from_slice(bytes);
    let family = if remote.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    put(0, &(family as u16).to_ne_bytes());
    match remote {
        IpAddr::V4(address) => put(4, &address.octets()),
        IpAddr::V6(address) => put(8, &address.octets()),
    }
    put(130, &(password.len() as u16).to_ne_bytes());
    put(136, password.as_bytes());
    Ok(key)
}

/// Opens a non-blocking socket for talking to a router.
pub fn open(domain: Domain, kind: Type, protocol: Protocol) -> io::Result<Socket> {
    let socket = Socket::new(domain, kind.nonblocking(), Some(protocol))?;
    if domain == Domain::IPV4 {
        socket.set_ttl_v4(TTL)?;
        socket.set_tos_v4(NETWORK_CONTROL)?;
    } else {
        socket.set_unicast_hops_v6(TTL)?;
        socket.set_tclass_v6(NETWORK_CONTROL)?;
    }
    Ok(socket)
}

/// Returns the address from which the kernel reaches `remote`, with port 0.
pub fn source_for(remote: SocketAddr) -> io::Result<SocketAddr> {
    let probe = std::net::UdpSocket::from(open(Domain::for_address(remote), Type::DGRAM, Protocol::UDP)?);
    probe.connect(remote)?;
    let mut source = probe.local_addr()?;
    source.set_port(0);
    Ok(source)
}

pub async fn connect(remote: SocketAddr, password: Option<&str>) -> io::Result<TcpStream> {
    let socket = open(Domain::for_address(remote), Type::STREAM, Protocol::TCP)?;
    if let Some(password) = password {
        setsockopt(&socket, TcpMd5, &md5_key(remote.ip(), password)?)?;
    }
    socket.set_tcp_nodelay(true)?;
    // BGP's hold timer cannot detect two kinds of failure, so TCP must detect them. TCP keepalives detect a dead peer
    // if the hold time is zero, and the user timeout detects a peer that sends but does not read.
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(Duration::from_secs(60)))?;
    socket.set_tcp_user_timeout(Some(Duration::from_secs(480)))?;
    TcpSocket::from_std_stream(socket.into()).connect(remote).await
}

/// Attaches a BPF filter that drops packets whose TTL is not 255. Packets that were routed, such as those from pods,
/// then cannot fill the socket's buffer.
pub fn drop_routed_packets(socket: &Socket) -> io::Result<()> {
    // The offset of the TTL in the IPv4 header, or of the hop limit in the IPv6 header.
    let ttl_offset = if socket.domain()? == Domain::IPV4 { 8 } else { 7 };
    let instruction = |code: u32, skip_if_false: u8, value: u32| SockFilter::new(code as u16, 0, skip_if_false, value);
    // Load the TTL. If it equals `TTL`, accept the whole packet. Otherwise skip to the last instruction, which drops
    // it.
    socket.attach_filter(&[
        instruction(libc::BPF_LD | libc::BPF_B | libc::BPF_ABS, 0, (libc::SKF_NET_OFF + ttl_offset) as u32),
        instruction(libc::BPF_JMP | libc::BPF_JEQ, 1, TTL),
        instruction(libc::BPF_RET, 0, u32::MAX),
        instruction(libc::BPF_RET, 0, 0),
    ])
}
