//! Scale-down: finds a set of Machines whose pods would all fit on the remaining nodes, and drains them a few at a
//! time.
//!
//! A *slot* is the index of a node in the scheduler's cache. [`NodeSearch`] gives each namespace a *budget* of CPU
//! time. If a pod cannot be checked within that budget, its Machine stays awake.
//!
//! A running Machine is *Kept* while the autoscaler leaves it alone, and *Unneeded* while its pods would fit elsewhere.
//! Once it has been Unneeded for its pool's `sleepAfter`, it is *Draining*, and finally *Asleep* (powered off).
//! The last step is taken by writing `status.lastNode`, a copy of the Node from which scale-up later tells which pods
//! would fit on the sleeping server.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use scheduler_framework::cache::Cache;
use scheduler_framework::pod::Pod;

use super::Pass;
use super::blockers::{self, Replacement, blocked_by_pod, pods_to_drain, utilization};
use super::context::{DRAIN_TIMEOUT, MachineContext, ScalingState, count_by_pool, schedulable_slots};
use super::search::{NodeCapacity, NodeSearch, Nodes, PlacementError};
use super::simulation::Simulation;
use crate::autoscaler::kinds::{RecordedNode, TO_BE_DELETED};
use crate::fleet::reason::{Reason, reason};

/// The wait between tainting a Node and evicting its pods. The scheduler may bind pods until it has seen the taint.
const DELAY_AFTER_TAINT: Duration = Duration::from_secs(2);
/// The size limit of `status.lastNode`, 256 KiB. A node controls its own labels and ResourceSlices, and must not be
/// able to make its Machine too large to write.
const MAX_LAST_NODE_BYTES: usize = 256 << 10;

/// An underused Machine that may be unneeded.
struct Candidate {
    context_index: usize,
    slot: usize,
}

/// The sort key of a [`Candidate`]. The fields are compared from top to bottom, and the smallest rank is tried first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// The order is Draining, Unneeded, Kept.
    state: ScalingState,
    /// The time at which the Machine entered `state`. It is `None` for all Kept Machines, so that only their
    /// utilization counts.
    since: Option<Instant>,
    utilization_thousandths: i128,
}

/// Sets each running Machine of an autoscaled pool to Unneeded if its pods can move, and otherwise to Kept. A Machine
/// that is already draining continues for as long as its pods can move.
pub fn find_unneeded(
    pass: &Pass<'_>,
    contexts: &mut [MachineContext<'_>],
    simulation: &mut Simulation<'_>,
    mut search: NodeSearch<'_>,
) {
    let candidates = ranked_candidates(pass, contexts, simulation.cache);
    let mut destinations: Vec<NodeCapacity> = schedulable_slots(pass, contexts, simulation.cache)
        .into_iter()
        .map(|slot| NodeCapacity::new(slot, simulation.cache.node_info(slot)))
        .collect();
    let ranks: HashMap<usize, usize> =
        candidates.iter().enumerate().map(|(rank, candidate)| (candidate.slot, rank)).collect();
    // Prefer the destinations that are least likely to be drained. Nodes that are not candidates come first. The
    // candidates follow, from the last-ranked to the first-ranked.
    let not_a_candidate = usize::MAX;
    destinations.sort_by_cached_key(|node| Reverse(ranks.get(&node.index).copied().unwrap_or(not_a_candidate)));
    // The number of ready Machines that would stay on in each pool. It must not fall below the pool's `minOn`.
    // `is_on` also counts Machines that are still waking, which `is_awake` leaves out.
    let mut remaining_by_pool =
        count_by_pool(pass, contexts, |context| context.is_on() && context.is_awake() && context.is_ready());
    let mut receiving_slots = HashSet::new();
    for Candidate { context_index, slot } in candidates {
        let context = &mut contexts[context_index];
        let Some((pool_index, pool)) = context.pool else { continue };
        let checkpoint = simulation.checkpoint();
        // The simulation works on a copy of the destinations, which is kept only if all pods can move.
        let mut other_destinations = destinations.clone();
        other_destinations.retain(|node| node.index != slot);
        let moved = if remaining_by_pool[pool_index] <= pool.min_on {
            Err(reason("MinOn", "its pool needs it for minOn"))
        } else if receiving_slots.contains(&slot) {
            Err(reason("PodsExpected", "it is needed for the pods of a machine that will be scaled down"))
        } else {
            move_pods(pass, context, simulation, &mut search, slot, &mut other_destinations)
        };
        match moved {
            Ok(slots) => {
                receiving_slots.extend(slots);
                destinations = other_destinations;
                remaining_by_pool[pool_index] -= 1;
                let state = if context.is_draining() { ScalingState::Draining } else { ScalingState::Unneeded };
                context.enter(state, reason("Unneeded", "it will be drained once it has been unneeded for sleepAfter"));
            }
            Err(blocker) => {
                simulation.roll_back_to(checkpoint);
                context.enter(ScalingState::Kept, blocker);
            }
        }
    }
}

/// Returns the candidates in the order in which they are tried. An awake Machine of an autoscaled pool that is not a
/// candidate is set to Kept.
///
/// Machines that are already draining or unneeded keep their place at the front. If they could lose their place, two
/// Machines could keep restarting each other's `sleepAfter` timer. The Kept Machines follow, the least utilized first.
fn ranked_candidates(pass: &Pass<'_>, contexts: &mut [MachineContext<'_>], cache: &Cache) -> Vec<Candidate> {
    let mut ranked = Vec::new();
    for (context_index, context) in contexts.iter_mut().enumerate() {
        if !context.is_awake() || context.pool.is_none() {
            continue;
        }
        match blockers::check_machine(pass, context, cache) {
            Ok(slot) => {
                let state = context.state();
                let rank = Rank {
                    state,
                    since: if state == ScalingState::Kept { None } else { Some(context.observed.since) },
                    utilization_thousandths: utilization(pass, cache.node_info(slot)).thousandths,
                };
                ranked.push((rank, Candidate { context_index, slot }));
            }
            Err(blocker) => context.enter(ScalingState::Kept, blocker),
        }
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, candidate)| candidate).collect()
}

/// Simulates the drain of the node in `slot`, and returns the slots of the nodes that receive its pods.
///
/// The emptied node stays in the cache, because the real scheduler also still sees it during the drain.
fn move_pods(
    pass: &Pass<'_>,
    context: &MachineContext<'_>,
    simulation: &mut Simulation<'_>,
    search: &mut NodeSearch<'_>,
    slot: usize,
    destinations: &mut [NodeCapacity],
) -> Result<Vec<usize>, Reason> {
    let too_costly =
        |pod: &Pod| blocked_by_pod(pod, "TooCostly", "is in a namespace whose pods take too long to simulate");
    let mut pods: Vec<Arc<Pod>> = pods_to_drain(pass, simulation.cache.node_info(slot)).cloned().collect();
    // Place the largest pods first, while there is most room. The UID makes the order deterministic.
    pods.sort_by_cached_key(|pod| (Reverse(pod.spec.requests.milli_cpu), Arc::clone(&pod.uid)));
    let mut replacements = Vec::new();
    for pod in &pods {
        let checked = search.within_budget(pod, |_| -> Result<(), Reason> {
            // An error means that the pod blocks the drain. Only a pod that will be replaced needs room elsewhere.
            if blockers::check_pod(pass, context, pod)? == Replacement::Needed {
                replacements.push(simulation.evict(pod));
            }
            Ok(())
        });
        let Some(result) = checked else { return Err(too_costly(pod)) };
        result?;
    }
    let mut receiving_slots = Vec::new();
    for pod in &replacements {
        let placed = search.within_budget(pod, |search| {
            let position = search.find(simulation.cache, pod, destinations, Nodes::InCache)?;
            let slot = destinations[position].index;
            simulation.place(pod, slot);
            destinations[position] = NodeCapacity::new(slot, simulation.cache.node_info(slot));
            Ok(slot)
        });
        match placed {
            Some(Ok(slot)) => receiving_slots.push(slot),
            None | Some(Err(PlacementError::OverBudget)) => return Err(too_costly(pod)),
            Some(Err(_)) => return Err(blocked_by_pod(pod, "NoPlaceToMovePods", "fits on no other node")),
        }
    }
    Ok(receiving_slots)
}

/// Starts the drains that are due, and continues or finishes those in progress. Returns the pods to evict, by node.
pub fn advance_drains(
    pass: &Pass<'_>,
    contexts: &mut [MachineContext<'_>],
    cache: &Cache,
) -> HashMap<Arc<str>, Vec<Arc<Pod>>> {
    let running_by_pool = count_by_pool(pass, contexts, |context| context.is_on());
    let mut leaving_by_pool = count_by_pool(pass, contexts, |context| match context.state() {
        // A Machine counts as leaving until its Node is deleted, but a shutdown that hangs must not hold up the pool
        // forever.
        ScalingState::Asleep => context.node.is_some() && !pass.has_elapsed(context.observed.since, DRAIN_TIMEOUT),
        state => state == ScalingState::Draining,
    });
    let mut evictions = HashMap::new();
    for context in contexts {
        if !matches!(context.state(), ScalingState::Draining | ScalingState::Unneeded) {
            continue;
        }
        let (Some((pool_index, pool)), Some(node)) = (context.pool, context.node) else { continue };
        let name = &node.node.name;
        let Some(slot) = cache.slot(name) else { continue };
        if context.state() == ScalingState::Unneeded {
            if !pass.has_elapsed(context.observed.since, pool.sleep_after.unwrap_or_default()) {
                continue;
            }
            // At most a tenth of a pool, but at least one Machine, is drained or shut down at a time.
            if leaving_by_pool[pool_index] >= (running_by_pool[pool_index] / 10).max(1) {
                context.reason = reason("Unneeded", "it waits because only a tenth of a pool is drained at a time");
                continue;
            }
            leaving_by_pool[pool_index] += 1;
        }
        context.enter(ScalingState::Draining, reason("Draining", "its pods are being evicted"));
        let last_node = RecordedNode::record(node, &pass.facts.node_resources(cache, name));
        let pods: Vec<Arc<Pod>> = pods_to_drain(pass, cache.node_info(slot)).cloned().collect();
        if last_node.to_string().len() > MAX_LAST_NODE_BYTES {
            context.fail_scale_down("its labels and ResourceSlices are too large for status.lastNode".to_owned());
        } else if pass.has_elapsed(context.observed.since, DRAIN_TIMEOUT) {
            let detail = pods.first().map(|pod| format!("; the pod {} is left", pod.key())).unwrap_or_default();
            context.fail_scale_down(format!("it was not drained in ten minutes{detail}"));
        } else if !node.has_taint(TO_BE_DELETED) {
            // Evictions must wait until the taint has been written and appears in the cache.
            context.observed.tainted_at = None;
        } else {
            let tainted_at = *context.observed.tainted_at.get_or_insert(pass.snapshot.now);
            if !pass.has_elapsed(tainted_at, DELAY_AFTER_TAINT) {
                continue;
            }
            if pods.is_empty() {
                // The drain has finished. Recording the Node makes the Machine go to sleep.
                context.new_last_node = Some(last_node);
            }
            evictions.insert(Arc::clone(name), pods.into_iter().filter(|pod| !pod.terminating).collect());
        }
    }
    evictions
}
