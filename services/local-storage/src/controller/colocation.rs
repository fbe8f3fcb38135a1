//! Keeps the claims of a pod on one node if one of them is a *copy*: a claim whose data source is a VolumeSnapshot or
//! another claim. All functions are pure.
//!
//! A copy can be made only on the node of its source, but the scheduler does not know this. If the pod's other new
//! claims were provisioned on the node that the scheduler has chosen, the pod could run nowhere. The controller
//! therefore sets their `selected-node` annotation to the copy's node. Every scheduler that follows upstream's protocol
//! reacts by trying that node.

use std::sync::Arc;

use api_types::{Meta as _, Object as _};
use storage_api::{DRIVER, LocalVolume};

use super::indexes;
use super::kinds::{Claim, Node, StorageClass, UnscheduledPod, VolumeSnapshot};
use super::plan::Plan;
use super::request::{self, ProvisionError};

/// The reason of the Event about a pod whose claims are tied to different nodes.
pub const NODE_CONFLICT: &str = "VolumeNodeConflict";

/// A claim that is tied to one node, because it already has its volume or is a copy.
struct TiedClaim {
    name: String,
    node: String,
}

/// Returns the node that the pods of an unbound claim need for their other claims, or `None` if any node will do.
///
/// # Errors
/// The node is not known yet, or no node is suitable. The claim must not be provisioned until the error is gone.
pub fn required_node(plan: &mut Plan<'_>, claim: &Claim) -> Result<Option<String>, ProvisionError> {
    // A copy has only one possible node, so it never waits for other claims.
    if claim.copy_source().is_some() || !has_copies(plan, claim.namespace()) {
        return Ok(None);
    }
    let mut can_proceed = false;
    let mut obstacle = None;
    for pod in plan.unscheduled_pods_using(claim) {
        match node_of_pod(plan, &pod) {
            Ok(Some(node)) => return Ok(Some(node)),
            Ok(None) => can_proceed = true,
            Err(error) => obstacle = Some(error),
        }
    }
    // Several pods may use the claim. Return an error only if none of them can proceed, because a blocked pod may be
    // waiting for a snapshot of this very claim.
    match obstacle {
        Some(error) if !can_proceed => Err(error),
        _ => Ok(None),
    }
}

/// Tells the owner of a pod if its claims are tied to different nodes. The scheduler's own Event names no claim.
pub fn reconcile_pod(plan: &mut Plan<'_>, pod: &UnscheduledPod) {
    if pod.claim_names().len() < 2 || !has_copies(plan, pod.namespace()) {
        return;
    }
    // An error is ignored here, because a claim whose node is not known gets an Event of its own.
    if let Ok(tied) = tied_claims(plan, pod)
        && let Some(message) = describe_conflict(pod, &tied)
    {
        plan.warn(pod.identity(), NODE_CONFLICT, message);
    }
}

/// Returns true if any claim in the namespace is a copy.
///
/// Most namespaces have no copies, and their claims are provisioned without a look at any pod. The cache is recent
/// enough for this test: the scheduler selects a node only after all claims of a pod exist, and claims arrive in order.
fn has_copies(plan: &mut Plan<'_>, namespace: &str) -> bool {
    plan.count_by_index::<Claim>(&indexes::copies_in(namespace)) > 0
}

fn node_of_pod(plan: &mut Plan<'_>, pod: &UnscheduledPod) -> Result<Option<String>, ProvisionError> {
    let tied = tied_claims(plan, pod)?;
    if let Some(message) = describe_conflict(pod, &tied) {
        return Err(ProvisionError::Invalid(message));
    }
    let Some(TiedClaim { name, node }) = tied.into_iter().next() else { return Ok(None) };
    if plan.get::<Node>("", &node).is_none() {
        let pod = pod.name();
        return request::invalid(format!("spec.volumes of pod {pod}: PVC {name} is on the node {node}, which is gone"));
    }
    Ok(Some(node))
}

/// Lists the claims that tie a pod to a node. The list is empty for a pod without a local copy, which the scheduler
/// places correctly by itself.
fn tied_claims(plan: &mut Plan<'_>, pod: &UnscheduledPod) -> Result<Vec<TiedClaim>, ProvisionError> {
    let names = pod.claim_names();
    let claims: Vec<Arc<Claim>> = names.iter().filter_map(|name| plan.get(pod.namespace(), name)).collect();
    if !claims.iter().any(|claim| claim.copy_source().is_some() && local_class(plan, claim).is_some()) {
        return Ok(Vec::new());
    }
    let mut tied = Vec::new();
    for claim in claims {
        let name = claim.name().to_owned();
        match node_of_claim(plan, &claim, &names) {
            Ok(Some(node)) => tied.push(TiedClaim { name, node }),
            Ok(None) => {}
            Err(ProvisionError::Waiting(cause) | ProvisionError::Invalid(cause)) => {
                let message = format!("Waiting for the node of PVC {name}, which pod {} uses too", pod.name());
                return Err(ProvisionError::Waiting(format!("{message}: {cause}")));
            }
        }
    }
    Ok(tied)
}

/// Returns the node that a claim is tied to, if any. `pod_claims` names all claims of the same pod.
fn node_of_claim(plan: &mut Plan<'_>, claim: &Claim, pod_claims: &[String]) -> Result<Option<String>, ProvisionError> {
    if !claim.spec.volume_name.is_empty() {
        let Some(volume) = request::bound_volume(plan, claim) else {
            return Err(ProvisionError::Waiting("it is not bound yet".to_owned()));
        };
        let local = volume.local_volume_name().and_then(|name| plan.get::<LocalVolume>("", name));
        return Ok(local.map(|local| local.spec.node_name.clone()));
    }
    if claim.copy_source().is_none() {
        return Ok(None);
    }
    let Some(class) = local_class(plan, claim) else { return Ok(None) };
    match request::volume_spec(plan, claim, &class) {
        Ok(spec) => Ok(Some(spec.node_name)),
        // The original is a claim of the same pod, and the copy will be on the original's node anyway. Waiting for the
        // copy's node would deadlock, because the original would never be provisioned.
        Err(_) if original_of(plan, claim).is_some_and(|original| pod_claims.contains(&original)) => Ok(None),
        Err(error) => Err(error),
    }
}

fn local_class(plan: &mut Plan<'_>, claim: &Claim) -> Option<Arc<StorageClass>> {
    plan.get::<StorageClass>("", claim.class_name()).filter(|class| class.provisioner == DRIVER)
}

/// Returns the name of the claim whose data a copy gets, directly or through a snapshot.
fn original_of(plan: &mut Plan<'_>, copy: &Claim) -> Option<String> {
    let source = copy.copy_source()?;
    if source.kind == Claim::RESOURCE.kind {
        return Some(source.name.clone());
    }
    let snapshot = plan.get::<VolumeSnapshot>(copy.namespace(), &source.name)?;
    Some(snapshot.spec.source.persistent_volume_claim_name.clone())
}

fn describe_conflict(pod: &UnscheduledPod, tied: &[TiedClaim]) -> Option<String> {
    let first = tied.first()?;
    let other = tied.iter().find(|claim| claim.node != first.node)?;
    Some(format!(
        "spec.volumes of pod {}: PVC {} is tied to the node {}, but PVC {} to {}, and a clone can be created only on \
         the node of its source. Once both are bound, bring them together with cortenctl volumes move",
        pod.name(),
        first.name,
        first.node,
        other.name,
        other.node,
    ))
}
