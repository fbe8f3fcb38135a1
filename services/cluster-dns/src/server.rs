//! The UDP and TCP sockets on one cluster DNS address.
//!
//! UDP has a thread of its own that blocks in the kernel. Whatever has arrived is received, answered and sent with two
//! system calls; only a query that must wait for an upstream server becomes a task.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use daemon::Failure;
use daemon::backoff::Backoff;
use nix::errno::Errno;
use nix::sys::socket::{self, ControlMessage, MsgFlags, MultiHeaders, SockaddrStorage, sockopt};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tracing::warn;

use crate::quota::Quota;
use crate::resolver::{Arrival, Outcome, Resolver};
use crate::wire::{EDNS_UDP_BYTES, Transport};

/// Maximum number of datagrams in one system call.
const BATCH: usize = 32;
const QUERY_BYTES_MAX: usize = EDNS_UDP_BYTES as usize;
/// Room for a burst of a few thousand queries. The default holds about 250.
const RECEIVE_BUFFER_BYTES: usize = 1 << 20;
/// Maximum number of concurrent TCP connections. UDP clients are unaffected by it.
const CONNECTIONS_MAX: usize = 256;
const CONNECTIONS_MAX_OF_CLIENT: usize = 64;
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct Sockets {
    udp: UdpSocket,
    tcp: TcpListener,
}

impl Sockets {
    pub async fn bind(address: SocketAddr) -> Result<Self, Failure> {
        let udp = UdpSocket::bind(address).map_err(|e| format!("UDP {address}: {e}"))?;
        let tcp = TcpListener::bind(address).await.map_err(|e| format!("TCP {address}: {e}"))?;
        // Without CAP_NET_ADMIN the default stays.
        let _ = socket::setsockopt(&udp, sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES);
        Ok(Sockets { udp, tcp })
    }

    /// Serves until a fatal error. The thread for UDP ends only with the process.
    pub async fn serve(self, resolver: Arc<Resolver>) -> daemon::Outcome {
        let (udp, shared, (report, ended)) = (Arc::new(self.udp), Arc::clone(&resolver), oneshot::channel());
        std::thread::Builder::new().name("udp".to_owned()).spawn(move || report.send(serve_udp(&udp, &shared)))?;
        tokio::spawn(serve_tcp(self.tcp, resolver));
        Err(format!("UDP: {}", ended.await?).into())
    }
}

/// Returns the error that ended it.
fn serve_udp(udp: &Arc<UdpSocket>, resolver: &Arc<Resolver>) -> Errno {
    let mut queries = [[0; QUERY_BYTES_MAX]; BATCH];
    let mut responses = [const { Vec::new() }; BATCH];
    let [mut incoming, mut outgoing] = [(); 2].map(|()| MultiHeaders::<SockaddrStorage>::preallocate(BATCH, None));
    let (mut received, mut recipients) = (Vec::with_capacity(BATCH), Vec::with_capacity(BATCH));
    loop {
        let mut slices = queries.each_mut().map(|query| [IoSliceMut::new(query)]);
        match socket::recvmmsg(udp.as_raw_fd(), &mut incoming, &mut slices, MsgFlags::MSG_WAITFORONE, None) {
            Ok(messages) => received.extend(messages.map(|message| (message.bytes, message.address))),
            Err(Errno::EINTR | Errno::ENOMEM) => {}
            Err(error) => return error,
        }
        let time = Instant::now();
        for (query, (length, sender)) in queries.iter().zip(received.drain(..)) {
            let Some((sender, client)) = sender.and_then(|sender| Some((sender, ip(&sender)?))) else { continue };
            let arrival = Arrival { client, transport: Transport::Udp, time };
            match resolver.respond(&query[..length], arrival, &mut responses[recipients.len()]) {
                Outcome::Ready => recipients.push(Some(sender)),
                Outcome::Waiting(waiting) => {
                    let udp = Arc::clone(udp);
                    resolver.runtime.spawn(async move {
                        let response = waiting.finish().await;
                        let _ = socket::sendto(udp.as_raw_fd(), &response, &sender, MsgFlags::MSG_DONTWAIT);
                    });
                }
                Outcome::Dropped => {}
            }
        }
        send(udp, &mut outgoing, &responses, &recipients);
        recipients.clear();
    }
}

/// Sends one response to each recipient. A response that the kernel refuses is lost, like any datagram.
fn send(
    udp: &UdpSocket,
    headers: &mut MultiHeaders<SockaddrStorage>,
    responses: &[Vec<u8>; BATCH],
    recipients: &[Option<SockaddrStorage>],
) {
    let slices = responses.each_ref().map(|response| [IoSlice::new(response)]);
    let mut next = 0;
    while next < recipients.len() {
        let (none, flags): ([ControlMessage<'_>; 0], _) = ([], MsgFlags::MSG_DONTWAIT);
        let sent = socket::sendmmsg(udp.as_raw_fd(), headers, &slices[next..], &recipients[next..], none, flags);
        next += sent.map_or(0, Iterator::count).max(1);
    }
}

fn ip(address: &SockaddrStorage) -> Option<IpAddr> {
    let v4 = address.as_sockaddr_in().map(|v4| v4.ip().into());
    v4.or_else(|| address.as_sockaddr_in6().map(|v6| v6.ip().into()))
}

async fn serve_tcp(listener: TcpListener, resolver: Arc<Resolver>) {
    let (connections, mut backoff) = (Quota::new(CONNECTIONS_MAX, CONNECTIONS_MAX_OF_CLIENT), Backoff::default());
    loop {
        match listener.accept().await {
            Ok((stream, peer)) => {
                backoff.reset();
                let Some(permit) = connections.acquire(peer.ip()) else { continue };
                let resolver = Arc::clone(&resolver);
                tokio::spawn(async move {
                    // Client disconnects are not worth logging.
                    let _ = serve_connection(stream, peer.ip(), &resolver).await;
                    drop(permit);
                });
            }
            Err(error) => {
                warn!(%error, "accept failed");
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }
}

async fn serve_connection(mut stream: TcpStream, client: IpAddr, resolver: &Arc<Resolver>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut buffer = [0; QUERY_BYTES_MAX];
    loop {
        let length = timeout(IDLE_TIMEOUT, stream.read_u16()).await??;
        let query = buffer.get_mut(..usize::from(length)).ok_or(io::ErrorKind::InvalidData)?;
        timeout(IDLE_TIMEOUT, stream.read_exact(query)).await??;
        let (arrival, mut response) = (Arrival { client, transport: Transport::Tcp, time: Instant::now() }, Vec::new());
        match resolver.respond(query, arrival, &mut response) {
            Outcome::Ready => {}
            Outcome::Waiting(waiting) => response = waiting.finish().await,
            Outcome::Dropped => return Ok(()),
        }
        response.splice(..0, (response.len() as u16).to_be_bytes());
        timeout(IDLE_TIMEOUT, stream.write_all(&response)).await??;
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::Message;
    use hickory_proto::rr::RecordType;

    use super::*;
    use crate::testing::{self, query};

    #[tokio::test]
    async fn both_families_are_served_in_batches_and_over_tcp() {
        for address in ["127.0.0.1:0", "[::1]:0"] {
            let sockets = Sockets::bind(address.parse().unwrap()).await.unwrap();
            let (udp, tcp) = (sockets.udp.local_addr().unwrap(), sockets.tcp.local_addr().unwrap());
            let client = tokio::net::UdpSocket::bind(address).await.unwrap();
            // They wait in the socket, so that they arrive as several batches. Outside names take the way of a task.
            for id in 0..80 {
                let mut query = query(["ns.dns.cluster.local.", "example.org."][id % 2], RecordType::A);
                query.metadata.id = id as u16;
                client.send_to(b"short", udp).await.unwrap();
                client.send_to(&query.to_vec().unwrap(), udp).await.unwrap();
            }
            tokio::spawn(sockets.serve(testing::resolver(testing::zone(), &[])));
            let (mut answers, mut buffer) = ([None; 80], [0; 512]);
            while answers.contains(&None) {
                let length = timeout(IDLE_TIMEOUT, client.recv(&mut buffer)).await.unwrap().unwrap();
                let response = Message::from_vec(&buffer[..length]).unwrap();
                answers[usize::from(response.metadata.id)] = Some(response.answers.len());
            }
            assert_eq!(answers.to_vec(), [Some(1), Some(0)].repeat(40));

            let mut stream = TcpStream::connect(tcp).await.unwrap();
            let query = testing::framed(&query("ns.dns.cluster.local.", RecordType::AAAA));
            stream.write_all(&query.repeat(2)).await.unwrap();
            for _ in 0..2 {
                assert_eq!(testing::read_framed(&mut stream).await.unwrap().answers.len(), 1);
            }
        }
    }
}
