//! Retries for the parts of machined that can fail for outside reasons, for example because pods have used up the
//! inotify instances. Exiting would not fix such a failure, and would make the machine API unavailable.

use std::fmt::Display;
use std::time::Duration;

use daemon::backoff::Backoff;

pub(crate) const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Runs `attempt` with exponential backoff until it succeeds. `what` names it in the log.
pub(crate) async fn until_ok<T, E: Display, F>(what: &str, mut attempt: impl FnMut() -> F)
where
    F: Future<Output = Result<T, E>>,
{
    let mut backoff = RETRY;
    loop {
        match attempt().await {
            Ok(_) => return,
            Err(error) => tracing::warn!("{what} has failed; retrying: {error}"),
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}
