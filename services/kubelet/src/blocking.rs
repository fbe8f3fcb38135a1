//! Runs blocking calls that could otherwise use up the runtime's pool of blocking threads.
//!
//! The pool behind [`task::blocking`] has about 16 threads, which is enough for calls that wait for a local disk. But
//! any call that touches a volume can hang for as long as an NFS server or iSCSI target is down, and a node has many
//! more pods than threads. Such calls use [`on_own_thread`]. Calls that clients can repeat use a
//! [`task::BlockingQueue`].

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::mpsc;

use daemon::task;
use tokio::sync::oneshot;

/// Runs `work` on a new thread with this name, and passes on its panic. The work goes on if the caller is dropped.
///
/// Nothing limits the number of these threads, so the caller must not start the same work again while it hangs.
pub async fn on_own_thread<T: Send + 'static>(name: &str, work: impl FnOnce() -> T + Send + 'static) -> T {
    let (send_result, result) = oneshot::channel();
    let runtime = tokio::runtime::Handle::current();
    let job = task::isolated_blocking(move || {
        let _context = runtime.enter();
        let _ = send_result.send(catch_unwind(AssertUnwindSafe(work)));
    });
    start(name, job);
    match result.await {
        Ok(Ok(value)) => value,
        Ok(Err(panic)) => resume_unwind(panic),
        // The runtime is shutting down, and is about to drop the caller.
        Err(_) => std::future::pending().await,
    }
}

type Job = Box<dyn FnOnce() + Send>;

/// Falls back to the pool if no thread can be started: a node that is out of PIDs must still be able to evict pods.
fn start(name: &str, job: Job) {
    // The job is handed over afterwards, because a failed `spawn` would drop it.
    let (send_job, received) = mpsc::channel::<Job>();
    let run = move || {
        if let Ok(job) = received.recv() {
            job();
        }
    };
    match std::thread::Builder::new().name(name.to_owned()).spawn(task::isolated_blocking(run)) {
        Ok(_) => drop(send_job.send(job)),
        Err(_) => drop(tokio::task::spawn_blocking(job)),
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn calls_that_hang_leave_the_pool_free() {
        static QUEUE: task::BlockingQueue = task::BlockingQueue::new();
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(2).build().unwrap();
        runtime.block_on(async {
            let mut releases = Vec::new();
            for _ in 0..3 {
                let (release_own, own) = mpsc::channel::<()>();
                let (release_pooled, pooled) = mpsc::channel::<()>();
                releases.extend([release_own, release_pooled]);
                // Each caller starts its call and gives up at once.
                assert!(on_own_thread("test", move || own.recv()).now_or_never().is_none());
                assert!(QUEUE.run(move || pooled.recv()).now_or_never().is_none());
            }
            assert_eq!(task::blocking(|| 1).await, 1);
            drop(releases);
            assert_eq!(QUEUE.run(|| 2).await, 2);
            assert_eq!(on_own_thread("test", || 3).await, 3);
        });
    }
}
