//! Records the first bytes a server sends, so that an error can quote a response that the HTTP or TLS library rejected.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Maximum number of bytes recorded; enough for the response headers.
const MAX_RECORDED: usize = 4096;

/// The first bytes received on a connection.
#[derive(Clone, Debug, Default)]
pub struct RecordedPrefix(Arc<Mutex<Vec<u8>>>);

impl RecordedPrefix {
    pub fn bytes(&self) -> Vec<u8> {
        self.0.lock().clone()
    }

    /// Detects an HTTP/2 server, whose first frame is always SETTINGS (RFC 9113, section 3.4).
    pub fn is_http2(&self) -> bool {
        matches!(self.0.lock()[..], [_, _, _, 4, _, 0, 0, 0, 0, ..])
    }
}

/// A stream that records the first bytes read from it.
#[derive(Debug)]
pub struct RecordingStream<S> {
    stream: S,
    prefix: RecordedPrefix,
}

impl<S> RecordingStream<S> {
    pub fn new(stream: S, prefix: &RecordedPrefix) -> Self {
        RecordingStream { stream, prefix: prefix.clone() }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for RecordingStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        let mut recorded = self.prefix.0.lock();
        let room = MAX_RECORDED.saturating_sub(recorded.len());
        recorded.extend(buffer.filled()[before..].iter().take(room));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for RecordingStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
