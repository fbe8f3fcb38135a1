//! persistentvolume-expander-controller: records an event on claims that wait for expansion. There are no in-tree
//! volume plugins, so the expansion itself is left to an external resizer.

use apimachinery::quantity::Quantity;
use apimachinery::{meta, tree};
use client::resource::{PERSISTENTVOLUMECLAIMS, PERSISTENTVOLUMES};
use controller::{Action, Controller, Error, WorkQueue};
use serde_json::Value;

use crate::context::Context;
use crate::handlers;

pub async fn run(context: Context) {
    let claims = context.informers.get(PERSISTENTVOLUMECLAIMS);
    let volumes = context.informers.get(PERSISTENTVOLUMES);
    claims.synced().await;
    volumes.synced().await;
    let queue = WorkQueue::new();
    let to = queue.clone();
    handlers::on_change(&claims, move |change| {
        if needs_expansion(change.object()) {
            to.add(meta::key(change.object()));
        }
    });
    let sync = async |key: String| -> Result<Action, Error> {
        let (namespace, name) = meta::split_key(&key);
        let Some(claim) = claims.get(namespace, name).filter(|claim| needs_expansion(claim)) else {
            return Ok(Action::AwaitChange);
        };
        let Some(volume) = volumes.get("", tree::str_at(&claim, &["spec", "volumeName"])) else {
            return Ok(Action::AwaitChange);
        };
        let (kind, reason, message) = if volume["spec"]["csi"].is_object() {
            ("Normal", "ExternalExpanding", "waiting for an external controller to expand this PVC")
        } else {
            (
                "Warning",
                "ExternalExpanding",
                "Ignoring the PVC: didn't find a plugin capable of expanding the volume; waiting for an external controller to process this PVC.",
            )
        };
        context.events.record(&claim, kind, reason, message.to_owned());
        Ok(Action::AwaitChange)
    };
    Controller::with_queue("volume_expand", queue).run(sync).await;
}

/// Tells whether a bound claim requests more storage than its capacity.
fn needs_expansion(claim: &Value) -> bool {
    let requested = Quantity::parse(tree::str_at(claim, &["spec", "resources", "requests", "storage"])).ok();
    let capacity = Quantity::parse(tree::str_at(claim, &["status", "capacity", "storage"])).ok();
    tree::str_at(claim, &["status", "phase"]) == "Bound" && capacity.is_some() && requested > capacity
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn expands_only_bound_claims_with_larger_request() {
        let claim = |phase: &str, requested: &str, has: &str| {
            json!({"spec": {"resources": {"requests": {"storage": requested}}},
                   "status": {"phase": phase, "capacity": {"storage": has}}})
        };
        assert!(needs_expansion(&claim("Bound", "2Gi", "1Gi")));
        assert!(!needs_expansion(&claim("Bound", "1Gi", "1Gi")));
        assert!(!needs_expansion(&claim("Pending", "2Gi", "1Gi")));
    }
}
