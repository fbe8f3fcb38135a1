//! TCP connections that are served in batches: first all reads, then the proxy's own work, then all writes.
//!
//! A write that wakes its receiver costs several times as much as one that finds it awake, and the kernel's code drives
//! ours out of the processor's caches. The order comes from the runtime's queue, which is first in, first out. Nothing
//! waits for a timer: on an idle proxy a batch is a single request.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use daemon::task;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_util::task::AbortOnDropHandle;

/// The most bytes that a connection reads ahead or holds back. Copying more would cost what the batch saves.
const BUFFER_SIZE: usize = 8 << 10;
/// The unused buffers that are kept. An idle connection has none.
const SPARE_BUFFERS: usize = 128;

thread_local! {
    /// The connections that hold bytes back. While there are any, a task is due to send them.
    static WRITERS: RefCell<Vec<Weak<RefCell<State>>>> = const { RefCell::new(Vec::new()) };
    static SPARES: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

/// Bytes that it has accepted are as good as in the kernel's buffer: they need no flush, a shutdown follows them, and a
/// later write reports their failure.
pub struct Batched(Rc<RefCell<State>>);

struct State {
    stream: TcpStream,
    /// Runs [`State::help`]. The socket wakes it in place of the connection's own task, which thus comes a step later.
    _task: AbortOnDropHandle<()>,
    /// The waker of that task, from its first run on.
    helper: Waker,
    /// The task that waits for `ahead`.
    reader: Option<Waker>,
    ahead: Option<io::Result<Vec<u8>>>,
    held: Vec<u8>,
    /// True while `held` waits for room in the kernel.
    is_blocked: bool,
    /// The task that waits for the end of that.
    writer: Option<Waker>,
    failure: Option<ErrorKind>,
}

fn take_buffer() -> Vec<u8> {
    SPARES.with_borrow_mut(Vec::pop).unwrap_or_else(|| Vec::with_capacity(BUFFER_SIZE))
}

fn return_buffer(mut buffer: Vec<u8>) {
    buffer.clear();
    // A connection may outlive the spares at the end of the thread.
    let _ = SPARES.try_with(|spares| {
        let mut spares = spares.borrow_mut();
        if spares.len() < SPARE_BUFFERS {
            spares.push(buffer);
        }
    });
}

impl Batched {
    pub fn new(stream: TcpStream) -> Batched {
        Batched(Rc::new_cyclic(|weak: &Weak<RefCell<State>>| {
            let weak = weak.clone();
            let helping = poll_fn(move |cx| {
                weak.upgrade().inspect(|state| state.borrow_mut().help(cx));
                Poll::Pending
            });
            RefCell::new(State {
                stream,
                _task: AbortOnDropHandle::new(tokio::task::spawn_local(task::isolated(helping))),
                helper: Waker::noop().clone(),
                reader: None,
                ahead: None,
                held: Vec::new(),
                is_blocked: false,
                writer: None,
                failure: None,
            })
        }))
    }

    /// Tells whether the peer has neither closed nor sent anything. While that holds, it takes no system call.
    pub fn is_quiet(&self) -> bool {
        let state = self.0.borrow();
        state.ahead.is_none()
            && state.failure.is_none()
            && state.stream.try_read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }

    /// Limits the time for which sent bytes may stay unacknowledged.
    pub fn set_user_timeout(&self, timeout: Option<Duration>) {
        let _ = socket2::SockRef::from(&self.0.borrow().stream).set_tcp_user_timeout(timeout);
    }

    #[cfg(test)]
    pub fn socket(&self) -> socket2::Socket {
        socket2::SockRef::from(&self.0.borrow().stream).try_clone().unwrap()
    }

    fn join_writers(&self) {
        WRITERS.with_borrow_mut(|writers| {
            if writers.is_empty() {
                tokio::task::spawn_local(task::isolated(async { WRITERS.with_borrow_mut(send_all) }));
            }
            writers.push(Rc::downgrade(&self.0));
        });
    }
}

fn send_all(writers: &mut Vec<Weak<RefCell<State>>>) {
    writers.drain(..).filter_map(|writer| writer.upgrade()).for_each(|writer| writer.borrow_mut().send());
}

impl State {
    /// Reads for the task that waits, and sends what the kernel had no room for.
    fn help(&mut self, cx: &mut Context<'_>) {
        self.helper.clone_from(cx.waker());
        if self.reader.is_some() {
            let mut buffer = take_buffer();
            match tokio_util::io::poll_read_buf(Pin::new(&mut self.stream), cx, &mut buffer) {
                Poll::Pending => return_buffer(buffer),
                Poll::Ready(outcome) => {
                    self.ahead = Some(outcome.map(|_| buffer));
                    self.reader.take().into_iter().for_each(Waker::wake);
                }
            }
        }
        while self.is_blocked
            && let Poll::Ready(ready) = self.stream.poll_write_ready(cx)
        {
            match ready {
                Ok(()) => self.try_send(),
                Err(error) => self.end_sending(Some(error.kind())),
            }
        }
    }

    /// Sends the bytes that are held back, now or as soon as the kernel takes them.
    fn send(&mut self) {
        self.try_send();
        if self.is_blocked {
            self.helper.wake_by_ref();
        }
    }

    fn try_send(&mut self) {
        while !self.held.is_empty() {
            match self.stream.try_write(&self.held) {
                Ok(written) if written < self.held.len() => drop(self.held.drain(..written)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.is_blocked = true;
                    return;
                }
                outcome => self.end_sending(outcome.err().map(|error| error.kind())),
            }
        }
    }

    fn end_sending(&mut self, failure: Option<ErrorKind>) {
        return_buffer(std::mem::take(&mut self.held));
        (self.is_blocked, self.failure) = (false, failure);
        self.writer.take().into_iter().for_each(Waker::wake);
    }

    /// Waits until nothing is held back.
    fn poll_sent(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.send();
        if self.is_blocked {
            self.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(self.failure.map_or(Ok(()), |kind| Err(kind.into())))
    }
}

impl Drop for State {
    fn drop(&mut self) {
        self.try_send();
    }
}

impl AsyncRead for Batched {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let State { stream, helper, reader, ahead, .. } = &mut *self.0.borrow_mut();
        if let Some(mut bytes) = ahead.take().transpose()? {
            let length = bytes.len().min(buffer.remaining());
            buffer.put_slice(&bytes[..length]);
            bytes.drain(..length);
            if bytes.is_empty() {
                return_buffer(bytes)
            } else {
                *ahead = Some(Ok(bytes))
            }
            return Poll::Ready(Ok(()));
        }
        if let Some(reader) = reader {
            reader.clone_from(cx.waker());
            return Poll::Pending;
        }
        let polled = Pin::new(stream).poll_read(&mut Context::from_waker(helper), buffer);
        *reader = polled.is_pending().then(|| cx.waker().clone());
        polled
    }
}

impl AsyncWrite for Batched {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        let mut state = self.0.borrow_mut();
        if length == 0 || state.held.len() + length > BUFFER_SIZE || state.failure.is_some() {
            ready!(state.poll_sent(cx))?;
            return Pin::new(&mut state.stream).poll_write_vectored(cx, parts);
        }
        if state.held.is_empty() {
            state.held = take_buffer();
            self.join_writers();
        }
        parts.iter().for_each(|part| state.held.extend_from_slice(part));
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.borrow_mut();
        ready!(state.poll_sent(cx))?;
        Pin::new(&mut state.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;
    use crate::tests::rig::soon;

    /// Runs a test with the two ends of a connection.
    async fn connected(test: impl AsyncFnOnce(Batched, TcpStream)) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (far, _) = listener.accept().await.unwrap();
        near.writable().await.unwrap();
        soon(test(Batched::new(near), far)).await;
    }

    /// Writes until the kernel is full and bytes are left over, and returns all that was accepted.
    async fn fill(near: &mut Batched) -> Vec<u8> {
        let mut written = Vec::new();
        while !near.0.borrow().is_blocked {
            let piece = written.len().to_be_bytes().repeat(500);
            near.write_all(&piece).await.unwrap();
            written.extend(piece);
            near.0.borrow_mut().send();
        }
        written
    }

    #[tokio::test(flavor = "local")]
    async fn small_writes_wait_for_the_batch_and_large_ones_follow_them() {
        connected(async |mut near, mut far| {
            near.write_all(b"a").await.unwrap();
            assert_eq!(near.0.borrow().held, b"a");
            assert_eq!(far.read_u8().await.unwrap(), b'a');
            near.write_all(b"b").await.unwrap();
            near.write_all(&[b'c'; BUFFER_SIZE]).await.unwrap();
            near.write_all(b"d").await.unwrap();
            drop(near);
            let mut rest = String::new();
            far.read_to_string(&mut rest).await.unwrap();
            assert_eq!(rest, format!("b{}d", "c".repeat(BUFFER_SIZE)));
        })
        .await;
    }

    #[tokio::test(flavor = "local")]
    async fn bytes_that_were_read_ahead_come_in_order_and_before_a_reset() {
        connected(async |mut near, mut far| {
            assert!(near.is_quiet());
            let (first, ()) = tokio::join!(biased; near.read_u8(), async { far.write_all(b"abc").await.unwrap() });
            assert!(first.unwrap() == b'a' && near.0.borrow().ahead.is_some() && !near.is_quiet());
            assert_eq!(near.read_u16().await.unwrap().to_be_bytes(), *b"bc");
            far.set_zero_linger().unwrap();
            let (end, ()) = tokio::join!(biased; near.read_u8(), async { drop(far) });
            assert_eq!(end.unwrap_err().kind(), ErrorKind::ConnectionReset);
        })
        .await;
    }

    #[tokio::test(flavor = "local")]
    async fn a_slow_reader_gets_everything_whether_or_not_the_writer_comes_back() {
        connected(async |mut near, mut far| {
            let written = fill(&mut near).await;
            let mut read = vec![0; written.len()];
            far.read_exact(&mut read).await.unwrap();
            assert!(read == written);
            let (written, mut read) = (fill(&mut near).await, Vec::new());
            tokio::try_join!(near.shutdown(), far.read_to_end(&mut read)).unwrap();
            assert!(read == written);
        })
        .await;
    }

    #[tokio::test(flavor = "local")]
    async fn a_reset_fails_the_writer_that_waits() {
        connected(async |mut near, far| {
            fill(&mut near).await;
            let (outcome, ()) = tokio::join!(biased; near.write_all(&[0; BUFFER_SIZE]), async { drop(far) });
            assert!(outcome.is_err() && near.write_all(b"a").await.is_err() && !near.is_quiet());
        })
        .await;
    }
}
