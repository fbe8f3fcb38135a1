//! Wrappers that end the process when a task fails. These variants are for futures that are not `Send`, as used with
//! `spawn_local` and `block_on`.

use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::atomic::Ordering;

use futures_util::FutureExt as _;
use futures_util::future::Abortable;

use super::registry::{self, Entry};
use super::{GRACE_PERIOD, IS_SUPERVISING, Output, fail};

/// Ends the process if `work` panics or returns, like [`super::lasting`].
pub fn lasting<F: Future<Output: Output>>(name: &str, work: F) -> impl Future<Output = F::Output> + use<F> {
    let work = finite(name, work);
    let name = name.to_owned();
    async move {
        let output = work.await;
        if let Some(error) = output.error() {
            fail(&name, &format!("failed: {error}"));
        } else if IS_SUPERVISING.load(Ordering::SeqCst) {
            // Wait, in case the task's owner is about to abort it, or another task has a failure to report first.
            Box::pin(tokio::time::sleep(GRACE_PERIOD)).await;
            fail(&name, "ended unexpectedly");
        }
        output
    }
}

/// Ends the process if `work` panics, like [`super::finite`].
pub fn finite<F: Future>(name: &str, work: F) -> impl Future<Output = F::Output> + use<F> {
    // The task is listed in the registry for as long as `entry` lives.
    let (entry, fault) = Entry::new(name);
    // Without the box, every enclosing future would grow by the size of `work`.
    let mut work = Box::pin(work);
    async move {
        // A test can make this task panic by aborting it through the task registry. `fault` receives that abort.
        let work = Abortable::new(&mut work, fault).map(|output| output.unwrap_or_else(|_| registry::inject_fault()));
        AssertUnwindSafe(work).catch_unwind().await.unwrap_or_else(|panic| {
            fail(entry.name(), "panicked");
            resume_unwind(panic)
        })
    }
}

/// Marks `work` as unsupervised on purpose, like [`super::isolated`].
pub fn isolated<F: Future>(work: F) -> F {
    work
}
