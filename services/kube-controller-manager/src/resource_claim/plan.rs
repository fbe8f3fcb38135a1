//! Computes the ResourceClaims of a pod and the next write for a claim. Pure.

use std::sync::Arc;

use apimachinery::{meta, tree};
use serde_json::{Value, json};

use crate::devices::claims_of;
use crate::pods;

/// Blocks the deletion of a claim until it is deallocated.
pub(super) const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// The annotation that links a generated claim to its entry in the pod's `spec.resourceClaims`.
pub(super) const POD_CLAIM_NAME: &str = "resource.kubernetes.io/pod-claim-name";

/// The generated claim for one entry of a pod.
#[derive(Debug, PartialEq)]
pub(super) enum Claim {
    /// The name of the existing claim.
    Exists(String),
    Create(Value),
}

/// Returns the claim for each of a pod's template entries, by entry name. An error names a missing template.
pub(super) fn claims(
    pod: &Value,
    owned: &[Arc<Value>],
    template: impl Fn(&str) -> Option<Arc<Value>>,
) -> Vec<(String, Result<Claim, String>)> {
    let entries = tree::items(pod, &["spec", "resourceClaims"]).iter();
    let described = entries.filter_map(|entry| {
        let name = tree::str_at(entry, &["resourceClaimTemplateName"]);
        (!name.is_empty()).then(|| (tree::str_at(entry, &["name"]), name))
    });
    described
        .map(|(entry, name)| {
            let found = owned.iter().find(|claim| {
                meta::is_controlled_by(claim, pod)
                    && meta::annotation(claim, POD_CLAIM_NAME) == Some(entry)
                    && meta::deletion_timestamp(claim).is_none()
            });
            let claim = match (found, template(name)) {
                (Some(found), _) => Ok(Claim::Exists(meta::name(found).to_owned())),
                (None, Some(template)) => Ok(Claim::Create(generated(pod, entry, &template))),
                (None, None) => Err(format!("resourceclaimtemplate.resource.k8s.io \"{name}\" not found")),
            };
            (entry.to_owned(), claim)
        })
        .collect()
}

fn generated(pod: &Value, entry: &str, template: &Value) -> Value {
    let mut claim = json!({
        "apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim",
        "metadata": {
            "namespace": meta::namespace(pod), "generateName": format!("{}-{entry}-", meta::name(pod)),
            "labels": template["spec"]["metadata"]["labels"],
            "annotations": template["spec"]["metadata"]["annotations"],
            "ownerReferences": [meta::controller_reference(pod)],
        },
        "spec": template["spec"]["spec"],
    });
    for field in ["labels", "annotations"] {
        if claim["metadata"][field].is_null() {
            meta::metadata_mut(&mut claim).remove(field);
        }
    }
    meta::set_annotation(&mut claim, POD_CLAIM_NAME, entry);
    claim
}

/// Tells whether a pod no longer needs its claims: it has terminated, or was deleted before being scheduled.
pub(super) fn is_done(pod: &Value) -> bool {
    pods::is_finished(pod) || pods::is_terminating(pod) && tree::str_at(pod, &["spec", "nodeName"]).is_empty()
}

/// The next write to a claim.
#[derive(Debug, PartialEq)]
pub(super) enum Step {
    Status(Value),
    Finalizers(Vec<String>),
    Delete,
}

/// Plans one sync of a claim. `pod` looks up a pod in its namespace, and `candidates` are the pods there that refer
/// to it.
pub(super) fn step(claim: &Value, pod: impl Fn(&str) -> Option<Arc<Value>>, candidates: &[Arc<Value>]) -> Option<Step> {
    let reserved = tree::items(claim, &["status", "reservedFor"]);
    let holds = |entry: &&Value| {
        // Consumers other than pods are left to their own controllers.
        let is_pod = tree::str_at(entry, &["apiGroup"]).is_empty() && entry["resource"] == "pods";
        let found = || pod(tree::str_at(entry, &["name"])).filter(|pod| entry["uid"] == meta::uid(pod));
        !is_pod || found().is_some_and(|pod| !is_done(&pod))
    };
    let mut holders: Vec<Value> = reserved.iter().filter(holds).cloned().collect();
    let allocated = claim["status"]["allocation"].is_object();
    if allocated && meta::deletion_timestamp(claim).is_none() {
        holders.extend(unreserved(claim, reserved, candidates));
    }
    let protected = meta::finalizers(claim).contains(&FINALIZER);
    if holders != reserved || allocated && protected && holders.is_empty() {
        let mut status = claim["status"].clone();
        if holders.is_empty() {
            // Deallocate an unreserved claim, so that the next consumer can get other devices.
            let fields = status.as_object_mut()?;
            fields.remove("reservedFor");
            if protected {
                fields.remove("allocation");
                fields.remove("devices");
            }
        } else {
            status["reservedFor"] = holders.into();
        }
        return Some(Step::Status(status));
    }
    // Remove the finalizer only on deletion. The scheduler adds it just before allocating, and would get a conflict.
    if protected && !allocated && holders.is_empty() && meta::deletion_timestamp(claim).is_some() {
        let others = meta::finalizers(claim).into_iter().filter(|finalizer| *finalizer != FINALIZER);
        return Some(Step::Finalizers(others.map(str::to_owned).collect()));
    }
    let owner = meta::controller_of(claim).filter(|owner| owner["kind"] == "Pod")?;
    let found = pod(tree::str_at(owner, &["name"])).filter(|pod| owner["uid"] == meta::uid(pod));
    let over = found.is_some_and(|pod| is_done(&pod));
    (over && holders.is_empty() && meta::deletion_timestamp(claim).is_none()).then_some(Step::Delete)
}

/// Returns reservations for pods that bypassed the scheduler and therefore have none.
fn unreserved(claim: &Value, reserved: &[Value], candidates: &[Arc<Value>]) -> Vec<Value> {
    let uses = |pod: &&Arc<Value>| {
        !tree::str_at(pod, &["spec", "nodeName"]).is_empty()
            && !is_done(pod)
            && claims_of(pod).any(|name| name == meta::name(claim))
            && !reserved.iter().any(|entry| entry["uid"] == meta::uid(pod))
    };
    let entry = |pod: &Arc<Value>| json!({"name": meta::name(pod), "resource": "pods", "uid": meta::uid(pod)});
    candidates.iter().filter(uses).map(entry).collect()
}
