//! What to believe of a node, and how far back a tenant may see.

use api_resources::errors::ApiError;
use apimachinery::meta;
use jiff::{SignedDuration, Timestamp};

use crate::context::Call;
use crate::request_info::Attributes;
use crate::storage::{Storage, Stored};

/// A measurement that is older is not the present any more. Autoscalers do not check that.
const STALE: SignedDuration = SignedDuration::from_secs(120);
/// Allows for clocks that differ, and for creation times in whole seconds.
const HANDOVER: SignedDuration = SignedDuration::from_secs(5);

pub fn is_fresh(measured: Timestamp, now: Timestamp) -> bool {
    now.duration_since(measured) < STALE
}

pub fn created(object: &Stored) -> Timestamp {
    meta::creation_timestamp(&object.object()).parse().unwrap_or_default()
}

/// Returns the node on which a pod runs, if it does.
pub fn running_on(pod: &Stored) -> Option<&str> {
    Some(pod.field("spec.nodeName")).filter(|node| !node.is_empty() && pod.field("status.phase") == "Running")
}

/// Returns the time from which `node` has nothing to say about the pod of this name, since that belongs elsewhere. It
/// may have run an earlier one, of which no record is left.
pub fn foreign_since(storage: &Storage, node: &str, namespace: &str, pod: &str) -> Option<Timestamp> {
    let pod = storage.cached_get(storage.builtin("", "v1", "pods")?, namespace, pod)?;
    (pod.field("spec.nodeName") != node).then(|| created(&pod).saturating_add(HANDOVER).unwrap_or_default())
}

/// Returns when the namespace of a request was created: what is older belongs to an earlier tenant. A namespace that is
/// gone is open only to those who have the `right` in all of them.
pub async fn horizon(call: &Call, right: &Attributes) -> Result<Option<Timestamp>, ApiError> {
    if right.namespace.is_empty() {
        return Ok(None);
    }
    let storage = &call.state.storage;
    // Not from the cache, which may still hold the earlier namespace.
    if let Some(namespace) = storage.get(storage.require("", "namespaces")?, "", &right.namespace).await? {
        return Ok(Some(created(&namespace)));
    }
    let everywhere = Attributes { namespace: String::new(), ..right.clone() };
    if call.state.authorizer.authorize(&call.user, &everywhere).is_allowed() {
        return Ok(None);
    }
    Err(ApiError::not_found("", "namespaces", &right.namespace))
}
