//! Rate limiting for the warnings of the log pipeline. Each warning is itself a line that is collected and shipped, so
//! without a limit, one warning could cause the next in an endless loop.

use std::fmt::Arguments;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const INTERVAL: Duration = Duration::from_secs(600);

/// One kind of warning, which is logged at most once per [`INTERVAL`].
#[derive(Debug, Default)]
pub struct ThrottledWarning(Mutex<Option<Instant>>);

impl ThrottledWarning {
    pub fn warn(&self, text: Arguments<'_>) {
        let mut last = self.0.lock();
        if last.is_none_or(|last| last.elapsed() > INTERVAL) {
            *last = Some(Instant::now());
            tracing::warn!("logs: {text}");
        }
    }
}
