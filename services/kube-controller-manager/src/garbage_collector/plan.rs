//! Decides from the state of its owners whether an object is garbage. Pure.

use apimachinery::tree;
use serde_json::{Value, json};

use super::graph::{self, FOREGROUND, Node, ORPHAN, Owner};

/// The classification of an owner reference.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OwnerState {
    /// The owner exists and is not waiting for its dependents.
    Solid,
    /// The owner does not exist.
    Absent,
    /// The owner is in foreground deletion.
    Waiting,
    /// The owner's kind is namespaced but the dependent is cluster-scoped, so the reference cannot be resolved.
    Unresolvable,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Keep,
    /// Remove the references to these UIDs. Another owner keeps the object alive.
    DropReferences(Vec<String>),
    /// Delete with this propagation policy. With `unblock`, first clear blockOwnerDeletion on the object's references,
    /// because a cycle of foreground deletions would deadlock.
    Delete {
        policy: &'static str,
        unblock: bool,
    },
}

/// Decides what to do with `live`, given the states of its owners and its own dependents.
pub(super) fn decide(live: &Value, states: &[(Owner, OwnerState)], dependents: &[&Node]) -> Decision {
    let of = |filter: OwnerState| states.iter().filter(move |(_, state)| *state == filter);
    if states.is_empty() || of(OwnerState::Unresolvable).next().is_some() {
        return Decision::Keep;
    }
    if of(OwnerState::Solid).next().is_some() {
        let dead: Vec<String> = states
            .iter()
            .filter(|(_, state)| *state != OwnerState::Solid)
            .map(|(owner, _)| owner.uid.clone())
            .collect();
        return if dead.is_empty() { Decision::Keep } else { Decision::DropReferences(dead) };
    }
    if of(OwnerState::Waiting).next().is_some() && !dependents.is_empty() {
        let cycle = dependents.iter().any(|dependent| dependent.deleting_dependents);
        return Decision::Delete { policy: "Foreground", unblock: cycle };
    }
    // An existing finalizer determines the propagation policy.
    let policy = if graph::has_finalizer(live, ORPHAN) {
        "Orphan"
    } else if graph::has_finalizer(live, FOREGROUND) {
        "Foreground"
    } else {
        "Background"
    };
    Decision::Delete { policy, unblock: false }
}

/// Returns the dependents whose reference to the owner has blockOwnerDeletion.
pub(super) fn blocking<'a>(owner_uid: &str, dependents: &[&'a Node]) -> Vec<&'a Node> {
    let blocks = |node: &&&Node| node.owners.iter().any(|link| *link.owner.uid == *owner_uid && link.blocks);
    dependents.iter().filter(blocks).copied().collect()
}

/// Builds a merge patch that removes the references to these owners. Its resource version protects references that are
/// added concurrently.
pub(super) fn without_owners(live: &Value, dead: &[String]) -> Value {
    let mut references = tree::items(live, &["metadata", "ownerReferences"]).to_vec();
    references.retain(|r| !dead.iter().any(|uid| r["uid"] == uid.as_str()));
    patch_references(live, references)
}

/// Builds a merge patch that clears blockOwnerDeletion on all references.
pub(super) fn without_blocking(live: &Value) -> Value {
    let mut references = tree::items(live, &["metadata", "ownerReferences"]).to_vec();
    for reference in &mut references {
        if reference["blockOwnerDeletion"] == true {
            reference["blockOwnerDeletion"] = false.into();
        }
    }
    patch_references(live, references)
}

fn patch_references(live: &Value, references: Vec<Value>) -> Value {
    json!({"metadata": {
        "uid": live["metadata"]["uid"], "resourceVersion": live["metadata"]["resourceVersion"],
        "ownerReferences": if references.is_empty() { Value::Null } else { references.into() },
    }})
}

/// Builds a merge patch that removes a finalizer.
pub(super) fn without_finalizer(live: &Value, finalizer: &str) -> Value {
    let mut finalizers = tree::items(live, &["metadata", "finalizers"]).to_vec();
    finalizers.retain(|f| f != finalizer);
    json!({"metadata": {
        "uid": live["metadata"]["uid"], "resourceVersion": live["metadata"]["resourceVersion"], "finalizers": finalizers,
    }})
}
