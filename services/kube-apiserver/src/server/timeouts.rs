//! Timeouts for slow clients: one for reading request headers, one for stalled writes.
//!
//! hyper's own header timeout includes the time before the first byte and would close idle connections too early.
//! Without the write timeout, a client that stops reading, such as an abandoned watch, would hold its connection and
//! buffers indefinitely: TCP waits as long as the peer acknowledges window probes.

use super::activity::Activity;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

/// Time limit for request headers, as upstream. For the first request it starts when the connection opens.
pub const HEADER_TIMEOUT: Duration = Duration::from_secs(32);
/// Time limit for a write that makes no progress.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// A stream that enforces both timeouts.
pub struct TimeoutStream<S> {
    stream: S,
    activity: Activity,
    pending_headers: Option<PendingHeaders>,
    /// Timer that runs while a write is pending.
    stalled: Option<Pin<Box<Sleep>>>,
}

/// Request headers that are being received.
struct PendingHeaders {
    /// Sequence number of the request on its connection.
    number: u64,
    since: Instant,
    /// Created lazily, when a read first has to wait.
    timer: Option<Pin<Box<Sleep>>>,
}

impl PendingHeaders {
    fn new(number: u64) -> Option<Self> {
        Some(Self { number, since: Instant::now(), timer: None })
    }
}

impl<S> TimeoutStream<S> {
    pub fn new(stream: S, activity: Activity) -> Self {
        Self { stream, activity, pending_headers: PendingHeaders::new(0), stalled: None }
    }

    /// Returns `None` between requests, while one is in flight, and on HTTP/2.
    fn pending_headers(&mut self) -> Option<&mut PendingHeaders> {
        let next = self.activity.next();
        self.pending_headers.as_mut().filter(|pending_headers| next == Some(pending_headers.number))
    }

    /// Applies the stall timeout to the result of polling a write.
    fn with_write_timeout<T>(&mut self, cx: &mut Context<'_>, result: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if result.is_ready() {
            self.stalled = None;
            return result;
        }
        if self.activity.is_upgraded() {
            return Poll::Pending;
        }
        let stalled = self.stalled.get_or_insert_with(|| Box::pin(sleep_until(Instant::now() + WRITE_TIMEOUT)));
        ready!(stalled.as_mut().poll(cx));
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "timed out writing to the client")))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TimeoutStream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if Pin::new(&mut this.stream).poll_read(cx, buffer)?.is_ready() {
            if let Some(number) = this.activity.next()
                && this.pending_headers().is_none()
            {
                this.pending_headers = PendingHeaders::new(number);
            }
            return Poll::Ready(Ok(()));
        }
        if let Some(pending_headers) = this.pending_headers() {
            let end = pending_headers.since + HEADER_TIMEOUT;
            ready!(pending_headers.timer.get_or_insert_with(|| Box::pin(sleep_until(end))).as_mut().poll(cx));
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "timed out reading request headers")));
        }
        Poll::Pending
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TimeoutStream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.stream).poll_write(cx, bytes);
        this.with_write_timeout(cx, result)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.stream).poll_write_vectored(cx, bytes);
        this.with_write_timeout(cx, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.stream).poll_flush(cx);
        this.with_write_timeout(cx, result)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.stream).poll_shutdown(cx);
        this.with_write_timeout(cx, result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    #[tokio::test(start_paused = true)]
    async fn header_timeout_excludes_idle_time() {
        let (_mute, server) = duplex(64);
        let mut server = TimeoutStream::new(server, Activity::opened());
        let started = Instant::now();
        let error = server.read_u8().await.expect_err("silent");
        assert_eq!((error.kind(), started.elapsed()), (io::ErrorKind::TimedOut, HEADER_TIMEOUT));

        let (mut slow, server) = duplex(64);
        let activity = Activity::opened();
        let mut server = TimeoutStream::new(server, activity.clone());
        let started = Instant::now();
        slow.write_u8(b'G').await.expect("open");
        assert_eq!(server.read_u8().await.expect("a byte"), b'G');
        tokio::time::sleep(HEADER_TIMEOUT / 2).await;
        slow.write_u8(b'E').await.expect("open");
        assert_eq!(server.read_u8().await.expect("a byte"), b'E');
        assert!(server.read_u8().await.is_err() && started.elapsed() == HEADER_TIMEOUT, "trickled headers time out");

        let (mut client, server) = duplex(64);
        let activity = Activity::opened();
        let mut server = TimeoutStream::new(server, activity.clone());
        for number in 0..3 {
            client.write_u8(number).await.expect("open");
            assert_eq!(server.read_u8().await.expect("a byte"), number);
            let running = activity.begin(http::Version::HTTP_11);
            let long = tokio::time::timeout(HEADER_TIMEOUT * 2, server.read_u8()).await;
            assert!(long.is_err(), "an answer may take longer");
            drop(running);
            let idle = tokio::time::timeout(HEADER_TIMEOUT * 2, server.read_u8()).await;
            assert!(idle.is_err(), "the header timeout does not apply to idle connections");
        }
        client.write_u8(b'G').await.expect("open");
        assert_eq!(server.read_u8().await.expect("a byte"), b'G');
        let started = Instant::now();
        assert!(server.read_u8().await.is_err() && started.elapsed() == HEADER_TIMEOUT, "the next request's headers");
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_writes_time_out() {
        let (mut client, server) = duplex(64);
        let mut server = TimeoutStream::new(server, Activity::opened());
        let started = Instant::now();
        let error = server.write_all(&[0; 100]).await.expect_err("nobody reads");
        assert_eq!((error.kind(), started.elapsed()), (io::ErrorKind::TimedOut, WRITE_TIMEOUT));
        // A slow reader that makes progress is not dropped.
        let (mut slow, server) = duplex(64);
        let mut server = TimeoutStream::new(server, Activity::opened());
        let reader = tokio::spawn(async move {
            for _ in 0..3 {
                tokio::time::sleep(WRITE_TIMEOUT - Duration::from_secs(1)).await;
                let mut some = [0; 64];
                slow.read_exact(&mut some).await.expect("sent");
            }
        });
        server.write_all(&[0; 3 * 64]).await.expect("taken in time");
        reader.await.expect("ended");
        drop(client.shutdown().await);
        let (_paused, server) = duplex(64);
        let activity = Activity::opened();
        let mut terminal = TimeoutStream::new(server, activity.clone());
        activity.upgrade();
        let waits = tokio::time::timeout(WRITE_TIMEOUT * 10, terminal.write_all(&[0; 100])).await;
        assert!(waits.is_err(), "a terminal may wait");
    }
}
