//! Refers to the claims and VolumeSnapshots that LocalVolumes and LocalSnapshots serve.

use api_types::{Meta, Resource};
use serde_json::{Value, json};
use storage_api::ClaimRef;

pub fn claim_ref(object: &impl Meta) -> ClaimRef {
    ClaimRef { namespace: object.namespace().to_owned(), name: object.name().to_owned(), uid: object.uid().to_owned() }
}

/// Builds as much of a claim or VolumeSnapshot as an Event about it needs.
pub fn event_subject(resource: Resource<'_>, reference: &ClaimRef) -> Value {
    json!({"apiVersion": resource.api_version(), "kind": resource.kind, "metadata": reference})
}
