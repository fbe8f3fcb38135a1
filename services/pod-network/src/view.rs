//! Our API server has views of all pods and Nodes with only what a worker needs of them. Upstream's lacks those.

use std::time::Duration;

use client::{Client, ListParams, Resource};
use daemon::backoff::Backoff;
use tracing::warn;

const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5)).jitter(1.0);

/// Returns `view` if the server lets this node read it, and otherwise the resource itself.
pub async fn choose(client: &Client, view: Resource<'static>) -> Resource<'static> {
    let whole = Resource { group: "", ..view };
    let one = ListParams { limit: 1, ..ListParams::default() };
    let mut retry = RETRY;
    loop {
        let error = match client.list(view, None, &one).await {
            Ok(_) => return view,
            // A server of an earlier release has not granted a view that it lacks.
            Err(error) if error.status().is_some_and(|status| matches!(status.code, 403 | 404)) => {
                match client.list(whole, None, &one).await {
                    Ok(_) => return whole,
                    Err(error) => error,
                }
            }
            Err(error) => error,
        };
        warn!(%error, "failed to list {}", view.plural);
        tokio::time::sleep(retry.next_delay().max(error.retry_after().unwrap_or_default())).await;
    }
}
