//! The wrappers for futures that stay on their thread, as with `spawn_local` and `block_on`, and need not be `Send`.

use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::atomic::Ordering;

use futures_util::FutureExt as _;
use futures_util::future::Abortable;

use super::registry::{self, Entry};
use super::{GRACE_PERIOD, IS_SUPERVISING, Output, fail};

/// Like [`super::lasting`].
pub fn lasting<F: Future<Output: Output>>(name: &str, work: F) -> impl Future<Output = F::Output> + use<F> {
    let work = finite(name, work);
    let name = name.to_owned();
    async move {
        let output = work.await;
        if let Some(error) = output.error() {
            fail(&name, &format!("failed: {error}"));
        } else if IS_SUPERVISING.load(Ordering::SeqCst) {
            Box::pin(tokio::time::sleep(GRACE_PERIOD)).await;
            fail(&name, "ended unexpectedly");
        }
        output
    }
}

/// Like [`super::finite`].
pub fn finite<F: Future>(name: &str, work: F) -> impl Future<Output = F::Output> + use<F> {
    let (entry, fault) = Entry::new(name);
    // Without the box, every enclosing future would grow by the size of `work`.
    let mut work = Box::pin(work);
    async move {
        let work = Abortable::new(&mut work, fault).map(|output| output.unwrap_or_else(|_| registry::inject_fault()));
        AssertUnwindSafe(work).catch_unwind().await.unwrap_or_else(|panic| {
            fail(entry.name(), "panicked");
            resume_unwind(panic)
        })
    }
}

/// Like [`super::isolated`].
pub fn isolated<F: Future>(work: F) -> F {
    work
}
