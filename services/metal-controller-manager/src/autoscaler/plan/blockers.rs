//! The checks that keep a Machine from being drained, other than a lack of capacity on the remaining nodes. The reasons
//! have the same names as in upstream's cluster autoscaler, where an equivalent exists.

use std::sync::Arc;
use std::time::Duration;

use component_helpers::taints::Taint;
use metal_api::PowerPolicy;
use scheduler_framework::cache::Cache;
use scheduler_framework::node::NodeInfo;
use scheduler_framework::pod::Pod;
use scheduler_framework::resource::Resource;

use super::Pass;
use super::context::{MachineContext, SCALE_DOWN_FAILED};
use crate::autoscaler::kinds::{Drainability, TO_BE_DELETED, is_expendable};
use crate::fleet::reason::{Reason, reason};

/// Upstream's `--scale-down-utilization-threshold`, in thousandths.
const UTILIZATION_THRESHOLD: i128 = 500;
/// The delay before a failed drain is repeated. It is long, because each attempt disrupts pods.
const BACKOFF_AFTER_FAILURE: Duration = Duration::from_secs(1800);

/// Checks whether a Machine is a candidate for scale-down, which drains its Node and powers it off ("sleep"). If so,
/// returns the slot (the index) of its node in the scheduler's cache. `pass` has the inputs of the autoscaler's current
/// planning run.
pub fn check_machine(pass: &Pass<'_>, context: &MachineContext<'_>, cache: &Cache) -> Result<usize, Reason> {
    let machine = &context.machine.object;
    let name = context.machine.name();
    if machine.status.fleet.control_plane {
        return Err(reason("ControlPlane", "only worker nodes are scaled down"));
    }
    if machine.spec.power != PowerPolicy::Auto {
        return Err(reason("PowerPolicy", "spec.power is not Auto"));
    }
    let (node, slot) = match (context.node, cache.slot(name)) {
        (Some(node), Some(slot)) if context.is_ready() => (node, slot),
        _ => return Err(reason("NotReady", "it has no Ready Node")),
    };
    context.machine.check_can_wake()?;
    if node.node.unschedulable {
        return Err(reason("Cordoned", "its Node is cordoned"));
    }
    if node.is_scale_down_disabled {
        return Err(reason("ScaleDownDisabled", "its Node has the annotation scale-down-disabled"));
    }
    if let Some(failure) = &context.observed.last_failure
        && !pass.has_elapsed(failure.at, BACKOFF_AFTER_FAILURE)
    {
        return Err(reason(SCALE_DOWN_FAILED, &failure.message));
    }
    if let Some(volume) = pass.facts.local_volumes.get(name).next() {
        return Err(reason("LocalVolume", format!("it stores the local volume or snapshot {volume}")));
    }
    // The reason "PodsExpected" means that the Machine stays awake for pods that are not scheduled yet. The simulation
    // of the scale-up has added those pending pods to the nodes on which they fit.
    let info = cache.node_info(slot);
    if info.pods.iter().any(|pod| pass.facts.pending.contains_key(&pod.uid)) {
        return Err(reason("PodsExpected", "pending pods need it"));
    }
    // A Machine is woken for a pod that fits on its previous Node, as recorded in `status.lastNode`. If the new Node
    // has less capacity, the pod stays pending, and would wake the Machine again each time it went back to sleep.
    if context.observed.woken_for.as_ref().is_some_and(|uid| pass.facts.pending.contains_key(uid)) {
        return Err(reason("PodsExpected", "the pod that triggered its scale-up is still pending"));
    }
    let Utilization { thousandths, resource } = utilization(pass, info);
    if thousandths >= UTILIZATION_THRESHOLD {
        return Err(reason("NotUnderutilized", format!("pods request half of its {resource} or more")));
    }
    Ok(slot)
}

/// Returns the pods of a node that must be gone before it can sleep, which are all except DaemonSet and static pods.
pub fn pods_to_drain<'a>(pass: &'a Pass<'_>, info: &'a NodeInfo) -> impl Iterator<Item = &'a Arc<Pod>> {
    let drainability = &pass.facts.drainability;
    info.pods.iter().filter(move |pod| !matches!(drainability.get(&pod.uid), Some(Drainability::Daemon(_))))
}

/// The share of one of a node's resources that pods request.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Utilization<'a> {
    pub thousandths: i128,
    resource: &'a str,
}

/// Returns the utilization of the node's most heavily requested resource, counting only pods that would have to move.
pub fn utilization<'a>(pass: &Pass<'_>, info: &'a NodeInfo) -> Utilization<'a> {
    let allocatable = &info.node.allocatable;
    let mut requested = Resource::default();
    for pod in pods_to_drain(pass, info).filter(|pod| !pod.terminating && !is_expendable(pod)) {
        requested.merge(&pod.spec.requests, i64::saturating_add);
    }
    let of_resource = |resource: &'a str| {
        let thousandths = i128::from(requested.get(resource)) * 1000 / i128::from(allocatable.get(resource).max(1));
        Utilization { thousandths, resource }
    };
    let resources = ["cpu", "memory"].into_iter().chain(allocatable.scalar_resources.keys().map(|name| &**name));
    resources.map(of_resource).max().unwrap_or_default()
}

/// Builds the reason for a pod that keeps its Machine awake. `explanation` completes a sentence about the pod.
pub fn blocked_by_pod(pod: &Pod, name: &'static str, explanation: &str) -> Reason {
    reason(name, format!("the pod {} {explanation}", pod.key()))
}

/// Tells whether a pod that leaves a drained node needs capacity elsewhere.
#[derive(Clone, Copy, PartialEq)]
pub enum Replacement {
    Needed,
    NotNeeded,
}

/// Checks that a pod on the Machine of `context` may be evicted.
pub fn check_pod(pass: &Pass<'_>, context: &MachineContext<'_>, pod: &Pod) -> Result<Replacement, Reason> {
    let drainability = pass.facts.drainability.get(&pod.uid);
    if pod.terminating {
        // Most controllers replace a pod as soon as it is terminating, but a StatefulSet waits until the pod is gone.
        // So a StatefulSet pod that this drain has evicted still needs capacity elsewhere, unless the pod is expendable
        // (has a very low priority).
        let is_stateful = matches!(drainability, Some(Drainability::Movable { is_stateful: true, .. }));
        let awaits_replacement = context.is_draining() && is_stateful && !is_expendable(pod);
        return Ok(if awaits_replacement { Replacement::Needed } else { Replacement::NotNeeded });
    }
    // An expendable pod only blocks a drain if it is annotated as not safe to evict.
    if let Some(Drainability::Blocking { reason, explanation }) = drainability
        && (!is_expendable(pod) || *reason == "NotSafeToEvict")
    {
        return Err(blocked_by_pod(pod, reason, explanation));
    }
    // If a pod tolerates the taint of a drain, its replacement could be scheduled to the same node again.
    let drain_taint = Taint { key: TO_BE_DELETED.to_owned(), value: String::new(), effect: "NoSchedule".to_owned() };
    if pod.spec.tolerates_taints(&[drain_taint]) {
        return Err(blocked_by_pod(pod, "ToleratesDrain", "tolerates the taint ToBeDeletedByClusterAutoscaler"));
    }
    let mut budgets =
        pass.facts.budgets.get(&pod.spec.namespace).filter(|budget| budget.selector.matches(Some(&pod.spec.labels)));
    match (budgets.next(), budgets.next()) {
        // The eviction API rejects a pod that several PodDisruptionBudgets select.
        (_, Some(_)) => Err(blocked_by_pod(pod, "NotEnoughPdb", "has several PodDisruptionBudgets")),
        // An exhausted budget does not stop a drain in progress, because the drain's own evictions use up the budget.
        (Some(budget), None) if budget.disruptions_allowed <= 0 && !context.is_draining() => {
            Err(blocked_by_pod(pod, "NotEnoughPdb", "has a PodDisruptionBudget that allows no disruption"))
        }
        // A pod in kube-system may be evicted only if it has a budget or is annotated as safe to evict.
        (None, None) if matches!(drainability, Some(Drainability::Movable { needs_budget: true, .. })) => {
            Err(blocked_by_pod(pod, "UnmovableKubeSystemPod", "has no PodDisruptionBudget"))
        }
        _ if is_expendable(pod) => Ok(Replacement::NotNeeded),
        _ => Ok(Replacement::Needed),
    }
}
