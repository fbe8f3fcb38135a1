//! Queues for work that may block, such as a durable write or a call that waits for a kernel lock.
//!
//! The machine API, the API proxy, the watch proxy and the virtual IP share a few async workers, which must never wait
//! for a disk or for the kernel. The runtime's pool of blocking threads is small too, so requests that pile up behind
//! one hung disk must not fill it. Each resource that can hang therefore has a [`BlockingQueue`], which occupies at
//! most one thread.
//!
//! The boot sequence runs on the main thread, which is not a worker, and may block there.

use std::io;
use std::path::PathBuf;

use daemon::task::{self, BlockingQueue};
use nix::sys::statvfs::Statvfs;

/// Writes to the STATE partition, and reads that must see all earlier writes. STATE holds the machine's
/// configuration and identity. Writes of the configuration use a separate queue.
pub(crate) static STATE_WRITES: BlockingQueue = BlockingQueue::new();
/// Reads from the STATE partition that need not wait for a write in progress.
pub(crate) static STATE_READS: BlockingQueue = BlockingQueue::new();
/// Short operations on the DATA partition, such as measuring its free space.
pub(crate) static DATA_DISK: BlockingQueue = BlockingQueue::new();
/// Calls that may wait for the kernel's network lock (RTNL): network sysctls, /sys/class/net and ethtool.
pub(crate) static NETWORK: BlockingQueue = BlockingQueue::new();
/// Walks of /proc, which may wait for the memory lock of any process.
pub(crate) static PROCESSES: BlockingQueue = BlockingQueue::new();
/// Short queries of the kernel and the firmware: the mount table, EFI variables and /sys/block.
pub(crate) static SYSTEM: BlockingQueue = BlockingQueue::new();

/// Measures the file system at a path on the DATA partition.
#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
pub(crate) async fn statvfs(path: PathBuf) -> io::Result<Statvfs> {
    Ok(DATA_DISK.run(move || nix::sys::statvfs::statvfs(&path)).await?)
}

/// Runs `work` in a task of its own, so that it finishes even if the caller is cancelled. A panic in `work` is
/// propagated to the caller.
pub(crate) async fn uncancellable<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> T {
    match tokio::spawn(task::isolated(work)).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down, and is about to drop the caller.
        Err(_) => std::future::pending().await,
    }
}
