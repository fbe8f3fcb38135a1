//! jemalloc, and the return of memory that it keeps for idle threads.
//!
//! It is selected here rather than in the libraries, because it deadlocks with libfaketime, which tests use to shift
//! the clocks of store members.

use std::convert::Infallible;
use std::time::Duration;

use daemon::{Outcome, Running, task};
use tikv_jemalloc_ctl::{Access as _, AsName as _, opt};
use tikv_jemallocator::Jemalloc;

/// Also used by the linked C++ code. With glibc's malloc, a multi-threaded server with short-lived buffers spends a
/// third of its CPU time allocating. `.cargo/config.toml` tunes it for ten processes per node (jemalloc(3), "TUNING"):
/// freed pages are returned to the kernel after a second. init sets the number of arenas through `MALLOC_CONF`.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

const FLUSH_PERIOD: Duration = Duration::from_secs(5);

/// Runs a process, and meanwhile empties the allocator's caches of this thread and of a worker.
///
/// jemalloc shrinks a thread's cache only as that thread allocates. After a burst of work, the freed objects in it
/// would hold on to their pages for good. Of several workers, each has its turn by chance.
pub async fn trimming(process: Running) -> Outcome {
    // init switches the caches of a mostly idle service off, and a flush would switch them on.
    if opt::tcache::read() == Ok(false) {
        return process.await;
    }
    tokio::spawn(task::lasting("allocator", flush_periodically()));
    tokio::select! {
        outcome = process => outcome,
        never = flush_periodically() => match never {},
    }
}

async fn flush_periodically() -> Infallible {
    loop {
        tokio::time::sleep(FLUSH_PERIOD).await;
        // Disabling the cache empties it. The wrapper has no safe call for `thread.tcache.flush`.
        for is_enabled in [false, true] {
            let _ = b"thread.tcache.enabled\0".name().write(is_enabled);
        }
    }
}
