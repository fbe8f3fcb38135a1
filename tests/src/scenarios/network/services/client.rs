//! Clients in the lab, and what they see.

use std::io::{BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};
use qemu::wait::Deadline;
use tokio::net::TcpSocket;

use crate::support::proxy_lab::{Family, Host, Lab};

pub const TIMEOUT: Duration = Duration::from_secs(60);
/// The wait for an answer that may never come. One that is merely slow is asked for again.
const SILENCE: Duration = Duration::from_millis(200);

/// The result of a connection or of a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seen<A> {
    /// The endpoint, and the client's address as it arrived there.
    Served(A, A),
    Refused,
    Silence,
}

impl Seen<Host> {
    pub fn addresses(self, family: Family) -> Seen<IpAddr> {
        match self {
            Seen::Served(endpoint, client) => Seen::Served(endpoint.address(family), client.address(family)),
            Seen::Refused => Seen::Refused,
            Seen::Silence => Seen::Silence,
        }
    }
}

/// A host and one of its ports.
pub type Target = (Host, u16);

/// Retries `check` until it succeeds, and returns its last error after [`TIMEOUT`].
pub fn eventually<T>(what: &str, mut check: impl FnMut() -> Result<T>) -> Result<T> {
    let mut last = None;
    let waited = Deadline::after(TIMEOUT).until(what, || Ok(check().map_err(|error| last = Some(error)).ok()));
    waited.map_err(|timeout| match last {
        Some(error) => error.context(timeout),
        None => timeout,
    })
}

/// A client at one host, in one family.
#[derive(Clone, Copy)]
pub struct Caller<'a> {
    pub lab: &'a Lab,
    pub host: Host,
    pub family: Family,
}

impl Caller<'_> {
    fn socket_address(self, (host, port): Target) -> SocketAddr {
        SocketAddr::new(host.address(self.family), port)
    }

    pub fn connect(self, to: Target, limit: Duration) -> Result<TcpStream> {
        let new = if self.family == Family::IPv4 { TcpSocket::new_v4 } else { TcpSocket::new_v6 };
        let socket = self.lab.at(self.host, || Ok(new()?))?;
        socket.bind(self.socket_address((self.host, 0)))?;
        let connecting = async { tokio::time::timeout(limit, socket.connect(self.socket_address(to))).await };
        let stream = self.lab.runtime.block_on(connecting).map_err(std::io::Error::from)??.into_std()?;
        stream.set_nonblocking(false)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        Ok(stream)
    }

    /// Makes one TCP connection and reads its greeting.
    pub fn call(self, to: Target, limit: Duration) -> Result<Seen<IpAddr>> {
        seen(self.connect(to, limit).and_then(|stream| greeting(&stream)))
    }

    /// Waits until a TCP connection has this result.
    pub fn expect(self, what: &str, to: Target, expected: Seen<Host>) -> Result<()> {
        let expected = expected.addresses(self.family);
        let from = self.host.address(self.family);
        let address = self.socket_address(to);
        eventually(&format!("{what}: {expected:?} from {from} to {address}"), || {
            let found = self.call(to, SILENCE)?;
            ensure!(found == expected, "{found:?}");
            Ok(())
        })
    }

    /// Opens a UDP socket, which keeps its port and thus its flow.
    pub fn flow(self, to: Target) -> Result<Flow> {
        let socket = self.lab.at(self.host, || Ok(UdpSocket::bind(self.socket_address((self.host, 0)))?))?;
        socket.connect(self.socket_address(to))?;
        socket.set_read_timeout(Some(SILENCE))?;
        Ok(Flow(socket, self.family))
    }
}

/// Returns the whole response to an HTTP request.
pub fn get(mut stream: TcpStream, path: &str) -> Result<String> {
    let mut response = String::new();
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
    stream.read_to_string(&mut response)?;
    Ok(response)
}

pub struct Flow(UdpSocket, Family);

impl Flow {
    /// Waits until a datagram has this result.
    pub fn expect(&self, what: &str, expected: Seen<Host>) -> Result<()> {
        let expected = expected.addresses(self.1);
        let exchange = || -> Result<String> {
            let mut answer = [0; 128];
            self.0.send(b"?")?;
            let length = self.0.recv(&mut answer)?;
            Ok(String::from_utf8_lossy(&answer[..length]).into_owned())
        };
        eventually(&format!("{what}: {expected:?} by UDP from {}", self.0.peer_addr()?), || {
            let found = seen(exchange())?;
            ensure!(found == expected, "{found:?}");
            Ok(())
        })
    }
}

pub fn greeting(stream: &TcpStream) -> Result<String> {
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    Ok(line)
}

fn seen(greeting: Result<String>) -> Result<Seen<IpAddr>> {
    match greeting {
        Ok(line) => {
            let (endpoint, client) = line.trim().split_once(' ').unwrap_or_default();
            Ok(Seen::Served(endpoint.parse()?, client.parse()?))
        }
        Err(error) => match error.downcast_ref::<std::io::Error>().map(std::io::Error::kind) {
            Some(ErrorKind::ConnectionRefused) => Ok(Seen::Refused),
            Some(ErrorKind::TimedOut | ErrorKind::WouldBlock) => Ok(Seen::Silence),
            _ => Err(error),
        },
    }
}
