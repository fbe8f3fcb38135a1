//! Cooperative cancellation of a pod sync. A mutating call to the runtime or a driver always runs to completion, so a
//! pod deleted during startup is stopped after that call. Only waits and image pulls are abandoned immediately.

use tokio_util::sync::CancellationToken;

/// Cancellation token for one sync.
#[derive(Clone, Debug, Default)]
pub struct Cancel(CancellationToken);

/// The sync was cancelled because the pod is terminating.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the pod is to end")]
pub struct Cancelled;

impl Cancel {
    pub fn cancel(&self) {
        self.0.cancel();
    }

    /// Fails if cancelled. Call this before starting each new step.
    pub fn check(&self) -> Result<(), Cancelled> {
        if self.0.is_cancelled() { Err(Cancelled) } else { Ok(()) }
    }

    /// Awaits `work` and drops it on cancellation, so it must be read-only or idempotent.
    pub async fn or_cancelled<T>(&self, work: impl Future<Output = T>) -> Result<T, Cancelled> {
        self.0.run_until_cancelled(work).await.ok_or(Cancelled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn cancellation_aborts_waits_and_blocks_new_steps() {
        let cancel = Cancel::default();
        assert_eq!((cancel.check(), cancel.or_cancelled(async { 1 }).await), (Ok(()), Ok(1)));
        let other = cancel.clone();
        let (left, ()) = tokio::join!(cancel.or_cancelled(std::future::pending::<()>()), async move { other.cancel() });
        assert_eq!((left, cancel.check()), (Err(Cancelled), Err(Cancelled)));
    }
}
