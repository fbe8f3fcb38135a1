//! Requests that cost the server something, and a page of metrics about them.

use std::io::Read;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

static REQUESTS: AtomicUsize = AtomicUsize::new(0);
static HELD_BYTES: AtomicUsize = AtomicUsize::new(0);

pub fn count() {
    REQUESTS.fetch_add(1, Ordering::Relaxed);
}

pub fn metrics() -> String {
    let [requests, held] = [&REQUESTS, &HELD_BYTES].map(|value| value.load(Ordering::Relaxed));
    format!(
        "# TYPE http_requests_total counter\nhttp_requests_total {requests}\n\
         # TYPE held_bytes gauge\nheld_bytes {held}\n"
    )
}

/// Keeps a processor busy.
pub fn burn(milliseconds: u16) {
    let start = Instant::now();
    while start.elapsed() < Duration::from_millis(milliseconds.into()) {}
}

/// Keeps memory in use until the client sends something or hangs up.
pub fn hold(mebibytes: u8, mut client: impl Read) -> std::io::Result<()> {
    let ballast = std::hint::black_box(vec![1_u8; usize::from(mebibytes) << 20]);
    HELD_BYTES.fetch_add(ballast.len(), Ordering::Relaxed);
    let outcome = client.read(&mut [0]);
    HELD_BYTES.fetch_sub(ballast.len(), Ordering::Relaxed);
    outcome.map(drop)
}
