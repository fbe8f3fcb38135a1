//! Polling with a deadline.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// Timeout for a killed process to exit.
pub const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// A process that does not appear within this time is assumed to have exited immediately.
pub const START_TIMEOUT: Duration = Duration::from_secs(5);

/// Minimum pause between polls.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum pause between polls. Within the bounds a pause is twice as long as the last poll took, because polling takes
/// CPU time from an emulated machine.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A moment after which waiting is an error.
#[derive(Clone, Copy, Debug)]
pub struct Deadline {
    start: Instant,
    limit: Duration,
}

impl Deadline {
    pub fn after(limit: Duration) -> Self {
        Deadline { start: Instant::now(), limit }
    }

    /// Time passed since the deadline was set.
    pub fn elapsed(&self) -> Duration {
        self.start.elapsed()
    }

    pub fn passed(&self) -> bool {
        self.start.elapsed() >= self.limit
    }

    /// Polls until `poll` returns a value or fails. The timeout error includes `what`.
    pub fn until<T>(&self, what: &str, mut poll: impl FnMut() -> Result<Option<T>>) -> Result<T> {
        loop {
            let before = Instant::now();
            if let Some(found) = poll()? {
                return Ok(found);
            }
            let pause = (before.elapsed() * 2).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
            if self.passed() {
                bail!("timed out after {} s waiting for {what}", self.limit.as_secs());
            }
            std::thread::sleep(pause);
        }
    }
}
