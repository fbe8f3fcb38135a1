//! Tracks the requests on a connection, to close idle connections and distinguish them from slow clients.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use daemon::socket::AbortHandle;
use hyper::body::{Frame, SizeHint};
use tokio::time::{Instant, sleep_until};

use crate::transport::body;
use crate::transport::body::StreamError;

/// Idle timeout between requests, as upstream.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(90);

/// Shared by a connection's stream, its service and its idle timer.
#[derive(Clone, Debug)]
pub struct Activity(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    opened: Instant,
    /// Total number of requests whose headers have been received.
    started: AtomicU64,
    /// Number of requests in flight.
    running: AtomicUsize,
    /// End of the last response, in milliseconds since `opened`.
    idle_since: AtomicU64,
    /// Set for HTTP/2, where incoming bytes need not start a request.
    multiplexed: AtomicBool,
    /// The connection has switched protocols.
    upgraded: AtomicBool,
}

impl Activity {
    /// Starts tracking a new connection.
    pub fn opened() -> Self {
        Self(Arc::new(Shared {
            opened: Instant::now(),
            started: AtomicU64::new(0),
            running: AtomicUsize::new(0),
            idle_since: AtomicU64::new(0),
            multiplexed: AtomicBool::new(false),
            upgraded: AtomicBool::new(false),
        }))
    }

    /// Counts a request as in flight until the guard is dropped.
    pub fn begin(&self, version: http::Version) -> RequestGuard {
        let shared = &self.0;
        shared.running.fetch_add(1, Ordering::Relaxed);
        shared.started.fetch_add(1, Ordering::Relaxed);
        if version == http::Version::HTTP_2 {
            shared.multiplexed.store(true, Ordering::Relaxed);
        }
        RequestGuard(self.clone())
    }

    /// Disables the timeouts: an interactive session may be idle indefinitely.
    pub fn upgrade(&self) {
        self.0.upgraded.store(true, Ordering::Relaxed);
    }

    pub fn is_upgraded(&self) -> bool {
        self.0.upgraded.load(Ordering::Relaxed)
    }

    /// Returns the next request's sequence number if incoming bytes would belong to its headers.
    pub fn next(&self) -> Option<u64> {
        let shared = &self.0;
        let started = shared.started.load(Ordering::Relaxed);
        let other = shared.running.load(Ordering::Relaxed) > 0 || shared.multiplexed.load(Ordering::Relaxed);
        (!other && !self.is_upgraded()).then_some(started)
    }

    /// Waits until the connection has had no request for [`IDLE_TIMEOUT`].
    pub async fn idle(&self) {
        let mut deadline = self.0.opened + IDLE_TIMEOUT;
        loop {
            sleep_until(deadline).await;
            let now = Instant::now();
            deadline = self.idle_since().unwrap_or(now) + IDLE_TIMEOUT;
            if deadline <= now {
                return;
            }
        }
    }

    /// Returns `None` while a request is in flight.
    fn idle_since(&self) -> Option<Instant> {
        let shared = &self.0;
        let since = shared.opened + Duration::from_millis(shared.idle_since.load(Ordering::Relaxed));
        (shared.running.load(Ordering::Relaxed) == 0).then_some(since)
    }
}

/// Guard for a request in flight.
#[derive(Debug)]
pub struct RequestGuard(Activity);

impl Drop for RequestGuard {
    fn drop(&mut self) {
        let shared = &self.0.0;
        let now = u64::try_from(shared.opened.elapsed().as_millis()).unwrap_or(u64::MAX);
        shared.idle_since.store(now, Ordering::Relaxed);
        shared.running.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A response body that keeps its request in flight until dropped.
pub struct TrackedBody {
    body: body::Body,
    _running: RequestGuard,
    /// Aborts a long-running response.
    abort: Option<AbortHandle>,
}

impl TrackedBody {
    pub fn new(body: body::Body, running: RequestGuard, abort: Option<AbortHandle>) -> Self {
        Self { body, _running: running, abort }
    }
}

impl hyper::body::Body for TrackedBody {
    type Data = Bytes;
    type Error = StreamError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, StreamError>>> {
        let this = self.get_mut();
        if this.abort.as_ref().is_some_and(|abort| abort.poll_aborted(cx).is_ready()) {
            return Poll::Ready(Some(Err("the caller's token is no longer valid".into())));
        }
        Pin::new(&mut this.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_connection_without_requests_is_idle() {
        let activity = Activity::opened();
        let started = Instant::now();
        activity.idle().await;
        assert_eq!(started.elapsed(), IDLE_TIMEOUT, "a connection without requests times out");

        let activity = Activity::opened();
        let running = activity.begin(http::Version::HTTP_11);
        assert!(tokio::time::timeout(IDLE_TIMEOUT * 10, activity.idle()).await.is_err(), "a watch may last");
        let waiting = tokio::spawn({
            let activity = activity.clone();
            async move { activity.idle().await }
        });
        tokio::time::sleep(IDLE_TIMEOUT / 2).await;
        drop(running);
        let ended = Instant::now();
        waiting.await.expect("idle");
        let idle_since = ended.elapsed();
        assert!(
            idle_since >= IDLE_TIMEOUT - Duration::from_millis(2)
                && idle_since <= IDLE_TIMEOUT + Duration::from_millis(2),
            "{idle_since:?}"
        );
    }

    #[tokio::test]
    async fn bytes_between_http1_requests_count_as_headers() {
        let activity = Activity::opened();
        assert_eq!(activity.next(), Some(0));
        let running = activity.begin(http::Version::HTTP_11);
        assert_eq!(activity.next(), None);
        drop(running);
        assert_eq!(activity.next(), Some(1));
        activity.upgrade();
        assert_eq!(activity.next(), None);
        let shared = Activity::opened();
        drop(shared.begin(http::Version::HTTP_2));
        assert_eq!(shared.next(), None, "answers to pings");
    }
}
