//! Queries NTP servers and honours their kiss-o'-death packets (RFC 5905, section 7.4), with which a server denies
//! access or asks for fewer requests.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use machine_config::HostPort;
use tokio::time::{Instant, timeout};

use super::packet::{self, Rejection, Sample};
use super::plan::{MAX_POLL, MIN_POLL};
use crate::host::udp;

const RESOLVE_TIMEOUT: Duration = Duration::from_secs(10);
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of addresses to try if a server's name resolves to several.
const MAX_ADDRESSES: usize = 8;

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("no answer")]
    Timeout(#[from] tokio::time::error::Elapsed),
    #[error("the name has no address")]
    NoAddress,
    #[error("{0}")]
    Rejected(#[from] Rejection),
}

/// A configured server. It contributes one sample per poll, even if its name resolves to several addresses.
#[derive(Debug)]
pub(super) struct Source {
    pub(super) server: HostPort,
    is_denied: bool,
    /// The minimum time between two requests. It doubles whenever the server reports that its rate limit is exceeded.
    spacing: Duration,
    next_request: Instant,
}

impl Source {
    pub(super) fn new(server: HostPort) -> Self {
        Self { server, is_denied: false, spacing: Duration::ZERO, next_request: Instant::now() }
    }

    pub(super) async fn poll(&mut self) -> Result<Sample, Error> {
        if self.is_denied {
            return Err(Rejection::Denied.into());
        }
        if Instant::now() < self.next_request {
            return Err(Rejection::RateExceeded.into());
        }
        let outcome = query(&self.server).await;
        match outcome {
            Err(Error::Rejected(Rejection::Denied)) => self.is_denied = true,
            Err(Error::Rejected(Rejection::RateExceeded)) => {
                self.spacing = (self.spacing * 2).clamp(MIN_POLL * 2, MAX_POLL);
            }
            _ => {}
        }
        self.next_request = Instant::now() + self.spacing;
        outcome
    }
}

/// Tries the server's addresses in turn, until one answers with the time or a kiss-o'-death packet.
async fn query(server: &HostPort) -> Result<Sample, Error> {
    let addresses = timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host((server.host.as_str(), server.port))).await??;
    let mut outcome = Err(Error::NoAddress);
    for address in addresses.take(MAX_ADDRESSES) {
        outcome = timeout(REPLY_TIMEOUT, exchange(address)).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        if matches!(outcome, Ok(_) | Err(Error::Rejected(Rejection::Denied | Rejection::RateExceeded))) {
            break;
        }
    }
    outcome
}

async fn exchange(address: SocketAddr) -> Result<Sample, Error> {
    let socket = udp::connect(address).await?;
    let nonce = rand::random();
    let sent = Timestamp::now();
    let start = Instant::now();
    socket.send(&packet::request(nonce)).await?;
    loop {
        let mut reply = [0; packet::LENGTH];
        if socket.recv(&mut reply).await? < reply.len() {
            continue;
        }
        let round_trip = SignedDuration::try_from(start.elapsed()).unwrap_or(SignedDuration::MAX);
        match packet::evaluate(&reply, nonce, sent, round_trip) {
            // The packet is not the reply to this request, so keep waiting.
            Err(Rejection::Unrelated) => {}
            outcome => return Ok(outcome?),
        }
    }
}
