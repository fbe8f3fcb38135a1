//! Builds references to the object that a LocalVolume or LocalSnapshot was created for: a claim or a VolumeSnapshot.

use api_types::{Meta, Resource};
use serde_json::{Value, json};
use storage_api::ClaimRef;

pub fn claim_ref(object: &impl Meta) -> ClaimRef {
    ClaimRef { namespace: object.namespace().to_owned(), name: object.name().to_owned(), uid: object.uid().to_owned() }
}

/// Builds a minimal claim or VolumeSnapshot, with only the fields that an Event needs to refer to it.
pub fn event_subject(resource: Resource<'_>, reference: &ClaimRef) -> Value {
    json!({"apiVersion": resource.api_version(), "kind": resource.kind, "metadata": reference})
}
