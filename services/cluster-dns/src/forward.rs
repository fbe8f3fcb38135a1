//! Forwards queries for other zones to the upstream servers in resolv.conf.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use hickory_proto::op::{Edns, Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::Semaphore;

use crate::transport::{EDNS_UDP_BYTES, Transport};

/// Allows trying two servers within the five seconds that most resolvers wait.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of in-flight queries. Further ones are dropped, and their clients retry.
const IN_FLIGHT_MAX: usize = 1024;
const HEADER_BYTES: usize = 12;
const TRUNCATED_FLAG: u8 = 0x02;

#[derive(Debug)]
pub struct Forwarder {
    resolv_conf: PathBuf,
    /// This server's own addresses, which are skipped to avoid a forwarding loop.
    own_addresses: Vec<IpAddr>,
    port: u16,
    in_flight: Semaphore,
}

#[derive(Debug, PartialEq)]
pub enum Forwarded<T> {
    Answer(T),
    /// Every server timed out, refused or failed.
    Failed,
    /// Too many queries are in flight.
    Busy,
}

/// Parses the nameservers of a resolv.conf(5).
fn servers(text: &str) -> Vec<IpAddr> {
    let lines = text.lines().filter_map(|line| line.trim().strip_prefix("nameserver"));
    lines.filter_map(|rest| rest.trim().parse().ok()).collect()
}

impl Forwarder {
    pub fn new(resolv_conf: PathBuf, own_addresses: Vec<IpAddr>, port: u16) -> Self {
        Forwarder { resolv_conf, own_addresses, port, in_flight: Semaphore::new(IN_FLIGHT_MAX) }
    }

    /// Tries the servers in order, moving on if one refuses or fails, as the C library does. `transport` is the
    /// client's: a truncated response is retried over TCP only for TCP clients.
    pub async fn forward(&self, question: &[u8], transport: Transport) -> Forwarded<Vec<u8>> {
        let Ok(_permit) = self.in_flight.try_acquire() else { return Forwarded::Busy };
        // Read each time: it is one small file, and DHCP may change it.
        let Ok(text) = tokio::fs::read_to_string(&self.resolv_conf).await else { return Forwarded::Failed };
        for server in servers(&text).into_iter().filter(|server| !self.own_addresses.contains(server)) {
            let address = SocketAddr::new(server, self.port);
            let Ok(Ok(mut answer)) = tokio::time::timeout(UPSTREAM_TIMEOUT, over_udp(address, question)).await else {
                continue;
            };
            let truncated = answer[2] & TRUNCATED_FLAG != 0;
            if truncated
                && transport == Transport::Tcp
                && let Ok(Ok(whole)) = tokio::time::timeout(UPSTREAM_TIMEOUT, over_tcp(address, question)).await
            {
                answer = whole;
            }
            if !is_failure(ResponseCode::from_low(answer[3] & 0x0f)) {
                return Forwarded::Answer(answer);
            }
        }
        Forwarded::Failed
    }

    /// Resolves a name upstream, falling back to TCP for a large response.
    pub async fn look_up(&self, name: Name, kind: RecordType) -> Forwarded<Message> {
        let mut question = Message::query();
        question.metadata.recursion_desired = true;
        question.add_query(Query::query(name, kind));
        let mut edns = Edns::new();
        edns.set_max_payload(EDNS_UDP_BYTES);
        question.set_edns(edns);
        let Ok(question) = question.to_vec() else { return Forwarded::Failed };
        match self.forward(&question, Transport::Tcp).await {
            Forwarded::Answer(answer) => Message::from_vec(&answer).map_or(Forwarded::Failed, Forwarded::Answer),
            Forwarded::Failed => Forwarded::Failed,
            Forwarded::Busy => Forwarded::Busy,
        }
    }
}

/// Returns true for codes that indicate a server problem rather than a result.
fn is_failure(code: ResponseCode) -> bool {
    matches!(code, ResponseCode::ServFail | ResponseCode::NotImp | ResponseCode::Refused)
}

async fn over_udp(server: SocketAddr, question: &[u8]) -> std::io::Result<Vec<u8>> {
    let local = if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(local).await?;
    socket.connect(server).await?;
    socket.send(question).await?;
    let mut buffer = vec![0; usize::from(u16::MAX)];
    loop {
        let length = socket.recv(&mut buffer).await?;
        // Anything with another identifier is a stray or forged datagram.
        if length >= HEADER_BYTES && buffer[..2] == question[..2] {
            buffer.truncate(length);
            return Ok(buffer);
        }
    }
}

async fn over_tcp(server: SocketAddr, question: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(question.len()).map_err(std::io::Error::other)?;
    stream.write_all(&length.to_be_bytes()).await?;
    stream.write_all(question).await?;
    let length = usize::from(stream.read_u16().await?);
    if length < HEADER_BYTES {
        return Err(std::io::ErrorKind::InvalidData.into());
    }
    let mut answer = vec![0; length];
    stream.read_exact(&mut answer).await?;
    Ok(answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_nameserver_lines_count() {
        let text =
            "# comment\nsearch example.org\nnameserver 192.0.2.1\n nameserver\t2001:db8::1\nnameserver nonsense\n";
        let expected: Vec<IpAddr> = vec!["192.0.2.1".parse().unwrap(), "2001:db8::1".parse().unwrap()];
        assert_eq!(servers(text), expected);
    }
}
