//! Scale-up: simulates the scheduling of all pending pods, and wakes a Machine whenever a pod fits on no running or
//! waking node.
//!
//! The pods are packed first-fit, by descending priority and size. A *slot* is the index of a node in the scheduler's
//! cache, and an *upcoming* node is the node that a waking Machine will become.
//!
//! Some pods are very expensive to place, so [`NodeSearch`] gives each namespace a *budget* of CPU time. Once a
//! namespace has used up its budget, its remaining pods are skipped in this pass and wake no Machine.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use scheduler_framework::pod::Pod;

use super::candidates::ScaleUpCandidates;
use super::context::{MachineContext, schedulable_slots};
use super::search::{NodeCapacity, NodeSearch, Nodes, PlacementError};
use super::simulation::Simulation;
use super::{Pass, PendingPod, ScaleUpStatus};
use crate::autoscaler::kinds::is_expendable;

const OVER_BUDGET_MESSAGE: &str = "the pods of its namespace take too long to simulate; it waits for those before it";
/// The length at which a pod's message is truncated. The message lists each distinct reason, and can be very long
/// because a device selector can fail with a different error on every Machine.
const MAX_MESSAGE_BYTES: usize = 900;

/// Places all pending pods in the simulation, and returns the result for each.
///
/// `hints` maps the UID of a pod to the Machine that the previous pass has chosen for it.
pub fn place_pending_pods(
    pass: &Pass<'_>,
    contexts: &mut [MachineContext<'_>],
    simulation: &mut Simulation<'_>,
    mut search: NodeSearch<'_>,
    hints: &HashMap<Arc<str>, Arc<str>>,
) -> Vec<PendingPod> {
    // This must run even without pending pods, because it also wakes Machines in pools that are below `minOn`.
    let mut candidates = ScaleUpCandidates::new(pass, contexts, simulation.cache);
    if pass.facts.pending.is_empty() {
        return Vec::new();
    }
    candidates.add_daemon_pods(pass, &mut search);
    let mut slots = schedulable_slots(pass, contexts, simulation.cache);
    let running_count = slots.len();
    let upcoming = candidates.add_upcoming_nodes(pass, contexts, simulation);
    let mut pods: Vec<&Arc<Pod>> = pass.facts.pending.values().collect();
    // Pods with identical specs share `spec.id`, so sorting by it makes the replicas of a workload adjacent.
    pods.sort_by_cached_key(|&pod| {
        let spec = &pod.spec;
        let highest_priority_first = Reverse(spec.priority);
        let largest_first = Reverse((spec.requests.milli_cpu, spec.requests.memory));
        (highest_priority_first, largest_first, spec.id, &pod.name)
    });
    // First handle the pods that need no search, so that hinted pods keep their Machines. Then pack the others.
    let mut results = Vec::new();
    let mut unplaced = Vec::new();
    for pod in pods {
        let hinted_slot = hints.get(&pod.uid).and_then(|name| simulation.cache.slot(name));
        match place_without_search(simulation, &mut search, pod, hinted_slot.filter(|slot| upcoming.contains(slot))) {
            Some(status) => results.push(PendingPod { pod: Arc::clone(pod), status }),
            None => unplaced.push(pod),
        }
    }
    slots.extend(upcoming);
    let nodes = slots.into_iter().map(|slot| NodeCapacity::new(slot, simulation.cache.node_info(slot))).collect();
    let mut packing = Packing { nodes, running_count, candidates };
    let over_budget = ScaleUpStatus::NotTriggered(OVER_BUDGET_MESSAGE.into());
    for replicas in unplaced.chunk_by(|a, b| are_interchangeable(a, b)) {
        // Once one replica has found no place, the remaining ones share its result.
        let mut failure: Option<ScaleUpStatus> = None;
        let mut previous_position = 0;
        for &pod in replicas {
            if let Some(status) = &failure {
                results.push(PendingPod { pod: Arc::clone(pod), status: status.clone() });
                continue;
            }
            let placed = search.within_budget(pod, |search| {
                let placed = packing.place(pass, contexts, simulation, search, pod, &mut previous_position);
                placed.unwrap_or_else(|error| packing.explain(error))
            });
            let status = placed.unwrap_or_else(|| over_budget.clone());
            if matches!(status, ScaleUpStatus::NotTriggered(_)) {
                failure = Some(status.clone());
            }
            results.push(PendingPod { pod: Arc::clone(pod), status });
        }
    }
    results
}

/// Returns true if two pods fit on the same nodes. Pods with volume or resource claims are never interchangeable,
/// because their claims may differ.
fn are_interchangeable(a: &Pod, b: &Pod) -> bool {
    a.spec.id == b.spec.id && a.spec.volume_claims.is_empty() && a.spec.num_resource_claims == 0
}

/// Handles a pod that is expendable (of very low priority), that the scheduler has nominated to a node, or that still
/// fits on the upcoming node in `hinted_slot`. Returns `None` for all other pods, and for a nominated or hinted pod
/// whose namespace has used up its budget.
fn place_without_search(
    simulation: &mut Simulation<'_>,
    search: &mut NodeSearch<'_>,
    pod: &Pod,
    hinted_slot: Option<usize>,
) -> Option<ScaleUpStatus> {
    if is_expendable(pod) {
        return Some(ScaleUpStatus::NotTriggered("its priority is below -10".into()));
    }
    if let Some(nominated_slot) = simulation.cache.slot(pod.nominated_node_name()) {
        // The pod wakes no Machine, but it is placed so that other pods cannot count on its room.
        return search.within_budget(pod, |_| {
            simulation.place(pod, nominated_slot);
            ScaleUpStatus::NotTriggered("it is nominated to a node".into())
        });
    }
    let slot = hinted_slot?;
    let placed = search.within_budget(pod, |search| {
        let node = NodeCapacity::new(slot, simulation.cache.node_info(slot));
        if search.find(simulation.cache, pod, &[node], Nodes::InCache).is_err() {
            return None;
        }
        simulation.place(pod, slot);
        Some(ScaleUpStatus::Triggered(Arc::clone(&simulation.cache.node_info(slot).node.name)))
    });
    placed.flatten()
}

/// The state of the bin packing.
struct Packing {
    /// The running nodes, followed by the upcoming ones.
    nodes: Vec<NodeCapacity>,
    running_count: usize,
    candidates: ScaleUpCandidates,
}

impl Packing {
    /// Places one pod, and wakes a Machine if necessary.
    ///
    /// `previous_position` is the position in `self.nodes` of the node that took the previous replica, and is updated.
    /// The nodes before that position have just rejected an identical pod, so they are tried last.
    fn place(
        &mut self,
        pass: &Pass<'_>,
        contexts: &mut [MachineContext<'_>],
        simulation: &mut Simulation<'_>,
        search: &NodeSearch<'_>,
        pod: &Pod,
        previous_position: &mut usize,
    ) -> Result<ScaleUpStatus, PlacementError> {
        let (earlier, later) = self.nodes.split_at(*previous_position);
        let mut found = search.find(simulation.cache, pod, later, Nodes::InCache).map(|offset| earlier.len() + offset);
        if matches!(found, Err(PlacementError::NoFit(_))) && !earlier.is_empty() {
            found = search.find(simulation.cache, pod, earlier, Nodes::InCache);
        }
        if matches!(found, Err(PlacementError::NoFit(_))) {
            let slot = self.candidates.take(pass, contexts, simulation, search, pod)?;
            found = Ok(self.nodes.len());
            self.nodes.push(NodeCapacity::new(slot, simulation.cache.node_info(slot)));
        }
        let position = found?;
        *previous_position = position;
        let slot = self.nodes[position].index;
        simulation.place(pod, slot);
        let info = simulation.cache.node_info(slot);
        self.nodes[position] = NodeCapacity::new(slot, info);
        if position < self.running_count {
            Ok(ScaleUpStatus::FitsRunningNode)
        } else {
            Ok(ScaleUpStatus::Triggered(Arc::clone(&info.node.name)))
        }
    }

    /// Builds the status of a pod that could not be placed.
    fn explain(&self, error: PlacementError) -> ScaleUpStatus {
        let message = match error {
            PlacementError::OverBudget => OVER_BUDGET_MESSAGE.to_owned(),
            PlacementError::Unresolvable(message) => message,
            PlacementError::NoFit(reasons) if reasons.is_empty() && self.candidates.unavailable.is_empty() => {
                "no machine is scaled down".to_owned()
            }
            PlacementError::NoFit(reasons) => {
                let counts = reasons.iter().chain(&self.candidates.unavailable);
                counts.map(|(reason, count)| format!("{count} {reason}")).collect::<Vec<_>>().join(", ")
            }
        };
        ScaleUpStatus::NotTriggered(message[..message.floor_char_boundary(MAX_MESSAGE_BYTES)].into())
    }
}
