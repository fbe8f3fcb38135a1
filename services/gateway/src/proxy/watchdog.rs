//! Idle timeouts for connections and HTTP/2 streams, without a timer for each.
//!
//! Each connection or stream has a [`Watchdog`] that counts the ticks (normally seconds) since its last progress. One
//! periodic tick per thread increments all counters, so recording progress is just a store to memory.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::accounting::{Account, Activity};

/// What a connection or a stream is waiting for, which determines its timeout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    /// The rest of a handshake or of a request's head. Bytes that trickle in do not count as progress.
    #[default]
    Head,
    /// The client's next request.
    Idle,
    /// The next part of a request or of its response.
    Busy,
    /// The next bytes of an upgraded connection, of a TLSRoute, or of a request whose rule asks for no timeout.
    Tunnel,
    /// Any progress. The timeout, in ticks, comes from a routing rule.
    Timeout(u32),
}

impl Phase {
    /// Returns the phase of a request with an overall timeout, where zero means no timeout. A separate timer enforces
    /// the timeout, but that timer is polled only while the client reads the response. The watchdog is the fallback for
    /// a client that stops reading, and so expires somewhat later.
    pub fn for_request_timeout(timeout: Duration) -> Phase {
        let backstop_ticks =
            u32::try_from(timeout.as_secs()).unwrap_or(u32::MAX).saturating_add(Phase::Busy.timeout_ticks());
        if timeout.is_zero() { Phase::Tunnel } else { Phase::Timeout(backstop_ticks) }
    }

    /// Returns the phase that ends after this long without progress.
    pub fn for_idle_timeout(timeout: Duration) -> Phase {
        Phase::Timeout(u32::try_from(timeout.as_secs()).unwrap_or(u32::MAX))
    }

    /// Returns the ticks that may pass without progress.
    pub fn timeout_ticks(self) -> u32 {
        match self {
            Phase::Head => 10,
            Phase::Idle => 75,
            Phase::Busy => 300,
            Phase::Tunnel => 3600,
            Phase::Timeout(ticks) => ticks,
        }
    }
}

#[derive(Default)]
pub struct Watchdog {
    phase: Cell<Phase>,
    idle_ticks: Cell<u32>,
    waker: RefCell<Option<Waker>>,
    /// The connection's memory account, which is told of phase changes. `None` for the watchdog of a stream.
    account: Option<Arc<Account>>,
}

impl Watchdog {
    /// Switches to a phase, and restarts the timeout.
    pub fn enter(&self, phase: Phase) {
        if self.phase.replace(phase) != phase
            && let Some(account) = &self.account
        {
            account.set_activity(match phase {
                Phase::Head => Activity::Starting,
                Phase::Idle => Activity::Idle,
                _ => Activity::Working,
            });
        }
        self.idle_ticks.set(0);
    }

    pub fn phase(&self) -> Phase {
        self.phase.get()
    }

    /// Restarts the timeout, except in [`Phase::Head`].
    pub fn progress(&self) {
        if self.phase() != Phase::Head {
            self.idle_ticks.set(0);
        }
    }

    pub fn is_expired(&self) -> bool {
        self.idle_ticks.get() > self.phase().timeout_ticks()
    }

    /// Runs a future until it ends or the watchdog expires. Polls the future before checking the deadline.
    pub async fn guard<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let mut future = pin!(future);
        poll_fn(|cx| self.poll_guard(cx, future.as_mut())).await
    }

    fn poll_guard<T>(&self, cx: &mut Context<'_>, future: Pin<&mut impl Future<Output = T>>) -> Poll<Option<T>> {
        match future.poll(cx) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending if self.is_expired() => Poll::Ready(None),
            Poll::Pending => {
                // A watchdog belongs to one task, so its waker needs to be stored only once.
                self.waker.borrow_mut().get_or_insert_with(|| cx.waker().clone());
                Poll::Pending
            }
        }
    }

    fn wake(&self) {
        if let Some(waker) = &*self.waker.borrow() {
            waker.wake_by_ref();
        }
    }
}

/// All watchdogs of one thread.
#[derive(Default)]
pub struct Watchdogs(RefCell<Vec<Weak<Watchdog>>>);

impl Watchdogs {
    pub fn start(&self, account: Option<Arc<Account>>) -> Rc<Watchdog> {
        let watchdog = Rc::new(Watchdog { account, ..Watchdog::default() });
        self.0.borrow_mut().push(Rc::downgrade(&watchdog));
        watchdog
    }

    /// Counts one tick on every watchdog, wakes the tasks that have timed out, and forgets dropped watchdogs.
    pub fn tick(&self) {
        self.0.borrow_mut().retain(|watchdog| {
            let Some(watchdog) = watchdog.upgrade() else { return false };
            watchdog.idle_ticks.set(watchdog.idle_ticks.get().saturating_add(1));
            if watchdog.is_expired() {
                watchdog.wake();
            }
            true
        });
    }

    /// Wakes all connections, so that they notice if their port is being drained.
    pub fn wake_all(&self) {
        for watchdog in self.0.borrow().iter().filter_map(Weak::upgrade) {
            watchdog.wake();
        }
    }
}
