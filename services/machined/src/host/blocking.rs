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

use daemon::task;
use nix::sys::statvfs::Statvfs;
use tokio::sync::Mutex;

use crate::machine::Paths;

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

/// Runs jobs on a blocking thread, one at a time and in the order in which they arrive.
///
/// A job that has started always runs to its end, and the next one waits for that, even if the first job's caller has
/// been cancelled. Steps that must not be separated therefore belong in one job.
pub(crate) struct BlockingQueue(Mutex<()>);

impl BlockingQueue {
    pub(crate) const fn new() -> Self {
        Self(Mutex::const_new(()))
    }

    /// Runs `job` after the earlier jobs. If the caller is cancelled while it waits for them, `job` never starts.
    pub(crate) async fn run<T: Send + 'static>(&'static self, job: impl FnOnce() -> T + Send + 'static) -> T {
        let guard = self.0.lock().await;
        task::blocking(move || {
            let _guard = guard;
            job()
        })
        .await
    }

    /// Like [`Self::run`], for a job that needs the machine's paths.
    pub(crate) async fn with_paths<T: Send + 'static>(
        &'static self,
        paths: &Paths,
        job: impl FnOnce(&Paths) -> T + Send + 'static,
    ) -> T {
        let paths = paths.clone();
        self.run(move || job(&paths)).await
    }
}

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

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_started_job_finishes_after_its_caller_is_cancelled_and_blocks_only_its_own_queue() {
        static HUNG: BlockingQueue = BlockingQueue::new();
        static OTHER: BlockingQueue = BlockingQueue::new();
        let (release, released) = mpsc::channel();
        let (log, logged) = mpsc::channel();
        let job = |name: &'static str| {
            let log = log.clone();
            move || log.send(name).unwrap()
        };
        // `now_or_never` polls a call once and then drops it. The first job hangs until `release` is sent.
        let first = job("cancelled while running");
        assert!(HUNG.run(move || released.recv().map(|()| first())).now_or_never().is_none());
        assert!(HUNG.run(job("cancelled while waiting")).now_or_never().is_none());
        let mut last = Box::pin(HUNG.run(job("last")));
        assert!((&mut last).now_or_never().is_none());
        OTHER.run(job("other queue")).await;
        release.send(()).unwrap();
        last.await;
        assert_eq!(Vec::from_iter(logged.try_iter()), ["other queue", "cancelled while running", "last"]);
    }
}
