//! A queue for blocking calls to a resource that can hang, such as a disk.
//!
//! The runtime's pool of blocking threads is small. If each request for a hung disk took a thread, the pool would soon
//! be full. All calls that go through one [`BlockingQueue`] occupy at most one thread.

use tokio::sync::Mutex;

/// Runs jobs on a blocking thread, one at a time and in the order in which they arrive.
///
/// A job that has started always runs to its end, even if its caller is cancelled, and the next job waits until it has
/// finished. Steps that must not be separated therefore belong in one job.
#[derive(Default)]
pub struct BlockingQueue(Mutex<()>);

impl BlockingQueue {
    pub const fn new() -> Self {
        Self(Mutex::const_new(()))
    }

    /// Runs `job` after the earlier jobs. If the caller is cancelled while it waits for them, `job` never starts.
    pub async fn run<T: Send + 'static>(&'static self, job: impl FnOnce() -> T + Send + 'static) -> T {
        let guard = self.0.lock().await;
        super::blocking(move || {
            let _guard = guard;
            job()
        })
        .await
    }

    /// Like [`Self::run`], for a job that borrows an argument. The argument is cloned, since the job may outlive the
    /// caller.
    pub async fn run_with<A: Clone + Send + 'static, T: Send + 'static>(
        &'static self,
        argument: &A,
        job: impl FnOnce(&A) -> T + Send + 'static,
    ) -> T {
        let argument = argument.clone();
        self.run(move || job(&argument)).await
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
