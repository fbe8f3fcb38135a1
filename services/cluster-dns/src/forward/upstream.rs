//! One upstream server and its health.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use daemon::backoff::Backoff;
use daemon::task;
use parking_lot::Mutex;
use tokio::net::UdpSocket;
use tokio::time::timeout;
use tracing::{info, warn};

use super::stream::{Connector, Stream};
use super::{RETRANSMIT_INTERVAL, TIMEOUT};
use crate::metrics::ForwardMetrics;
use crate::wire::{EDNS_UDP_BYTES, Question, Rcode, Reply};

const HEALTH_CHECKS: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(10));

#[derive(Debug)]
pub struct Upstream {
    pub address: SocketAddr,
    stream: Stream,
    /// True from a missing reply until the server has passed a health check.
    is_unhealthy: AtomicBool,
    metrics: Arc<Mutex<ForwardMetrics>>,
}

impl Upstream {
    pub fn new(address: SocketAddr, tls: Option<Connector>, metrics: &Arc<Mutex<ForwardMetrics>>) -> Arc<Self> {
        let stream = Stream::new(address, tls, Arc::clone(metrics));
        let metrics = Arc::clone(metrics);
        Arc::new(Upstream { address, stream, is_unhealthy: AtomicBool::new(false), metrics })
    }

    pub fn is_healthy(&self) -> bool {
        !self.is_unhealthy.load(Ordering::Relaxed)
    }

    /// Makes the server the last choice until it passes a health check, which starts at once.
    pub fn mark_unhealthy(self: &Arc<Self>) {
        if !self.is_unhealthy.swap(true, Ordering::Relaxed) {
            tokio::spawn(task::finite("upstream health check", check_health(Arc::downgrade(self))));
        }
    }

    /// Waits for the reply without a time limit. `None` if the server cannot be reached.
    pub async fn resolve(self: &Arc<Self>, question: &Question) -> Option<Reply> {
        let start = Instant::now();
        let mut reply = self.exchange(question, true).await;
        // That is the answer of a server without EDNS (RFC 6891).
        if reply.as_ref().is_ok_and(|reply| reply.rcode == Rcode::FormErr) {
            reply = self.exchange(question, false).await;
        }
        match &reply {
            Ok(reply) => self.metrics.lock().observe(self.address, reply.rcode, start.elapsed()),
            Err(_) => self.mark_unhealthy(),
        }
        reply.ok()
    }

    async fn exchange(&self, question: &Question, edns: bool) -> io::Result<Reply> {
        let over_stream = || async {
            let message = self.stream.exchange(question.message(edns)).await?;
            Reply::parse(&message, question).ok_or(io::Error::from(io::ErrorKind::InvalidData))
        };
        if self.stream.is_tls() {
            return over_stream().await;
        }
        let reply = over_udp(self.address, question, edns).await?;
        if !reply.is_truncated {
            return Ok(reply);
        }
        Ok(match timeout(2 * RETRANSMIT_INTERVAL, over_stream()).await {
            Ok(Ok(whole)) => whole,
            // Clients would mistake an empty truncated reply for NODATA.
            _ if reply.rcode == Rcode::NoError && reply.is_denial => Reply::failure(),
            // Where TCP is blocked, a truncated reply is better than none.
            _ => reply,
        })
    }
}

/// Queries from a new socket. A spoofer must guess the random port and ID, and identical questions are never in flight
/// together, which prevents birthday attacks (RFC 5452).
async fn over_udp(server: SocketAddr, question: &Question, edns: bool) -> io::Result<Reply> {
    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    let mut query = question.message(edns);
    let id = rand::random::<[u8; 2]>();
    query[..2].copy_from_slice(&id);
    let mut sending = tokio::time::interval(RETRANSMIT_INTERVAL);
    sending.reset();
    socket.send(&query).await?;
    // One byte more shows that a server has ignored our limit.
    let mut buffer = vec![0; usize::from(EDNS_UDP_BYTES) + 1];
    loop {
        let length = tokio::select! {
            received = socket.recv(&mut buffer) => received?,
            _ = sending.tick() => {
                socket.send(&query).await?;
                continue;
            }
        };
        if length == buffer.len() {
            // The flag TC, so that the question is repeated over TCP.
            buffer[2] |= 0x02;
        }
        let message = &buffer[..length];
        if message.starts_with(&id)
            && let Some(reply) = Reply::parse(message, question)
        {
            return Ok(reply);
        }
    }
}

/// Asks until the server gives any reply, or is no longer configured.
async fn check_health(server: Weak<Upstream>) {
    let mut pauses = HEALTH_CHECKS;
    let mut has_failed = false;
    while let Some(server) = server.upgrade() {
        let checked = timeout(TIMEOUT, server.exchange(&Question::probe(), false)).await;
        let Err(error) = checked.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) else {
            if has_failed {
                info!(server = %server.address, "upstream server is back");
            }
            server.is_unhealthy.store(false, Ordering::Relaxed);
            return;
        };
        *server.metrics.lock().health_failures.entry(server.address).or_default() += 1;
        if !std::mem::replace(&mut has_failed, true) {
            warn!(server = %server.address, %error, "upstream server is down");
        }
        drop(server);
        tokio::time::sleep(pauses.next_delay()).await;
    }
}
