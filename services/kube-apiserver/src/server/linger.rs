//! Lets the Events and Lease renewals of a large cluster's kubelets wait for each other. Not in upstream.
//!
//! They are half of all writes, and nobody waits for them. Together they share system calls, an entry of the store's
//! log and its sync, which cost more than the writes themselves. Each is still durable before it is answered.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::authz::node_identity::NodeIdentity;
use crate::context::Call;

/// The longest wait.
const PERIOD: Duration = Duration::from_millis(50);
/// Fewer nodes rarely write twice in a period.
const MIN_NODES: usize = 100;

/// Waits for the end of the period, if this is such a write.
pub async fn wait(call: &Call) {
    static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);
    let a = call.attributes();
    let can_wait = matches!((&*a.resource, &*a.verb), ("events", "create" | "patch") | ("leases", "update"));
    // The other services of a node compete for their Leases.
    let is_kubelet = || NodeIdentity::of(&call.user).is_some_and(|identity| identity.service.is_none());
    if can_wait && is_kubelet() && call.state.storage.node_count() >= MIN_NODES {
        Box::pin(sleep_until(*EPOCH + next_end(EPOCH.elapsed()))).await;
    }
}

fn next_end(elapsed: Duration) -> Duration {
    elapsed + PERIOD - Duration::from_nanos_u128(elapsed.as_nanos() % PERIOD.as_nanos())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_writes_of_one_period_go_on_together() {
        let ends = [0, 1, 49_999, 50_000].map(|micros| next_end(Duration::from_micros(micros)).as_micros());
        assert_eq!(ends, [50_000, 50_000, 50_000, 100_000]);
    }
}
