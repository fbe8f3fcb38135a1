//! TCP and TLS connections to the store's members, tried in turn.

use daemon::backoff::Backoff;
use daemon::tls::ClientTls;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls_pki_types::ServerName;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;

/// Connection timeout per member.
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Time to keep trying all members before the call fails as unavailable.
const CONNECT_DEADLINE: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    host: String,
    port: u16,
    tls: bool,
}

impl Member {
    pub fn parse(url: &str) -> Result<Self, String> {
        let uri: http::Uri = url.trim().parse().map_err(|e| format!("{url:?}: {e}"))?;
        let tls = match uri.scheme_str() {
            Some("https") => true,
            Some("http") => false,
            _ => return Err(format!("{url:?} does not start with http:// or https://")),
        };
        let host = uri.host().ok_or_else(|| format!("{url:?} has no host"))?;
        let host = host.trim_start_matches('[').trim_end_matches(']').to_string();
        Ok(Self { host, port: uri.port_u16().unwrap_or(2379), tls })
    }
}

/// A byte stream to a member.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Dials the members in turn, starting with the last one that worked.
#[derive(Clone)]
pub struct Connector(Arc<Inner>);

struct Inner {
    members: Vec<Member>,
    tls: Option<ClientTls>,
    last: AtomicUsize,
    contact: Mutex<Contact>,
}

/// The outcome of the attempts to connect so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Contact {
    /// The store is still starting, and calls keep waiting for it.
    Never,
    Made,
    /// Calls connect one after the other, so they share this deadline. After it each tries only once.
    Lost {
        deadline: Instant,
    },
}

impl Contact {
    /// Records a failure, and returns the deadline of a call that began at `start`.
    fn fail(&mut self, start: Instant) -> Instant {
        let own = start + CONNECT_DEADLINE;
        match *self {
            Contact::Never => own,
            Contact::Made => {
                *self = Contact::Lost { deadline: own };
                own
            }
            Contact::Lost { deadline } => deadline,
        }
    }
}

impl Connector {
    /// `tls` is required if any member has an https URL.
    pub fn new(members: Vec<Member>, tls: Option<ClientTls>) -> Result<Self, String> {
        if tls.is_none() && members.iter().any(|m| m.tls) {
            return Err("an https store needs --etcd-cafile".into());
        }
        Ok(Self(Arc::new(Inner { members, tls, last: AtomicUsize::new(0), contact: Mutex::new(Contact::Never) })))
    }

    /// Counts the renewals of the client certificate.
    pub fn generation(&self) -> u64 {
        self.0.tls.as_ref().map_or(0, ClientTls::generation)
    }

    async fn any(&self) -> io::Result<TokioIo<Box<dyn Stream>>> {
        let start = Instant::now();
        let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(500));
        loop {
            let mut failure = io::Error::other("no store endpoints are configured");
            for step in 0..self.0.members.len() {
                let index = (self.0.last.load(Ordering::Relaxed) + step) % self.0.members.len();
                match tokio::time::timeout(DIAL_TIMEOUT, self.one(&self.0.members[index])).await {
                    Ok(Ok(stream)) => {
                        self.0.last.store(index, Ordering::Relaxed);
                        *self.0.contact.lock() = Contact::Made;
                        return Ok(TokioIo::new(stream));
                    }
                    Ok(Err(error)) => failure = error,
                    Err(_) => failure = io::Error::new(io::ErrorKind::TimedOut, "timed out connecting to the store"),
                }
            }
            let delay = backoff.next_delay();
            if Instant::now() + delay >= self.0.contact.lock().fail(start) {
                return Err(failure);
            }
            tokio::time::sleep(delay).await;
        }
    }

    async fn one(&self, member: &Member) -> io::Result<Box<dyn Stream>> {
        let tcp = TcpStream::connect((member.host.as_str(), member.port)).await?;
        tcp.set_nodelay(true)?;
        let Some(tls) = self.0.tls.as_ref().filter(|_| member.tls) else { return Ok(Box::new(tcp)) };
        let name = ServerName::try_from(member.host.clone()).map_err(io::Error::other)?;
        Ok(Box::new(TlsConnector::from(tls.current()).connect(name, tcp).await?))
    }
}

impl tower::Service<http::Uri> for Connector {
    type Response = TokioIo<Box<dyn Stream>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: http::Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move { connector.any().await })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_share_one_deadline_once_the_store_is_lost() {
        let first = Instant::now();
        let second = Instant::now() + Duration::from_secs(3);
        for (mut contact, expected) in [(Contact::Never, second), (Contact::Made, first)] {
            assert_eq!(contact.fail(first), first + CONNECT_DEADLINE);
            assert_eq!(contact.fail(second), expected + CONNECT_DEADLINE);
        }
    }

    #[test]
    fn urls() {
        let member = |host: &str, port, tls| Ok(Member { host: host.into(), port, tls });
        assert_eq!(Member::parse("https://127.0.0.1:2379"), member("127.0.0.1", 2379, true));
        assert_eq!(Member::parse("http://[::1]:1"), member("::1", 1, false));
        assert!(Member::parse("127.0.0.1:2379").is_err());
    }
}
