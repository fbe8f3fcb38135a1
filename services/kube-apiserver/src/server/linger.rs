//! Lets the Events and Lease renewals of a large cluster's kubelets wait for each other. Not in upstream.
//!
//! They are half of all writes, and nobody waits for them. Together they share system calls, an entry of the store's
//! log and its sync, which cost more than the writes themselves. Each is still durable before it is answered.

use std::time::Duration;

use tokio::time::sleep_until;

use crate::authz::node_identity::NodeIdentity;
use crate::beat::Beat;
use crate::context::Call;

/// The longest wait.
const PERIOD: Duration = Duration::from_millis(50);
/// Fewer nodes rarely write twice in a period.
const MIN_NODES: usize = 100;

/// Waits for the end of the period, if this is such a write.
pub async fn wait(call: &Call) {
    let a = call.attributes();
    let can_wait = matches!((&*a.resource, &*a.verb), ("events", "create" | "patch") | ("leases", "update"));
    // The other services of a node compete for their Leases.
    let is_kubelet = || NodeIdentity::of(&call.user).is_some_and(|identity| identity.service.is_none());
    if can_wait && is_kubelet() && call.state.storage.node_count() >= MIN_NODES {
        Box::pin(sleep_until(Beat::default().next(PERIOD))).await;
    }
}
