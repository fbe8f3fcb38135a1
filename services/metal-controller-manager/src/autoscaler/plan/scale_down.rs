//! Scale-down: finds the machines that can all go together, and drains them a few at a time.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use scheduler_framework::cache::Cache;
use scheduler_framework::pod::Pod;

use super::Pass;
use super::blockers::{self, blame, leaving, utilization};
use super::context::{DRAIN_TIMEOUT, MachineContext, ScalingState, count, open_slots};
use super::search::{NodeCapacity, NodeSearch, PlacementError};
use super::simulation::Simulation;
use crate::autoscaler::kinds::{LastNode, TO_BE_DELETED};
use crate::fleet::kinds::{Reason, reason};

/// The scheduler may bind pods until it has seen the taint.
const DELAY_AFTER_TAINT: Duration = Duration::from_secs(2);
/// A node writes its own labels and slices, and its Machine must stay writable.
const MAX_RECORD: usize = 256 << 10;

pub fn find_unneeded(
    pass: &Pass<'_>,
    contexts: &mut [MachineContext<'_>],
    trial: &mut Simulation<'_>,
    mut search: NodeSearch<'_>,
) {
    let mut candidates = Vec::new();
    for (index, case) in contexts.iter_mut().enumerate().filter(|(_, it)| it.is_awake() && it.pool.is_some()) {
        match blockers::of_machine(pass, case, trial.cache) {
            Ok(slot) => {
                // Those that are under way keep their turn, or two machines could spoil each other's waits for ever.
                let since = (case.stage() != ScalingState::Kept).then_some(case.memory.since);
                candidates.push(((case.stage(), since, utilization(pass, trial.cache.node_info(slot)).0), index, slot));
            }
            Err(why) => case.enter(ScalingState::Kept, why),
        }
    }
    candidates.sort_unstable();
    let slots = open_slots(pass, contexts, trial.cache).into_iter();
    let mut hosts = Vec::from_iter(slots.map(|slot| NodeCapacity::new(slot, trial.cache.node_info(slot))));
    // Pods go first to the nodes that stay anyway, and then to the worst candidates.
    let turns: HashMap<usize, usize> = candidates.iter().enumerate().map(|(turn, it)| (it.2, turn)).collect();
    hosts.sort_by_cached_key(|host| turns.get(&host.index).copied().map(Reverse));
    let mut staying = count(pass, contexts, |case| case.is_on() && case.is_awake() && case.is_ready());
    let mut receivers = HashSet::new();
    for (_, index, slot) in candidates {
        let case = &mut contexts[index];
        let Some((position, pool)) = case.pool else { continue };
        let (mark, mut others) = (trial.mark(), hosts.clone());
        others.retain(|host| host.index != slot);
        let moved = if staying[position] <= pool.min_on {
            Err(reason("MinOn", "its pool needs it for minOn"))
        } else if receivers.contains(&slot) {
            Err(reason("PodsExpected", "it takes the pods of an unneeded machine"))
        } else {
            move_pods(pass, trial, &mut search, slot, &mut others, case.stage() == ScalingState::Draining)
        };
        match moved {
            Ok(destinations) => {
                receivers.extend(destinations);
                (hosts, staying[position]) = (others, staying[position] - 1);
                case.enter(
                    case.stage().min(ScalingState::Unneeded),
                    reason("Unneeded", "it is drained after sleepAfter"),
                );
            }
            Err(why) => {
                trial.undo_to(mark);
                case.enter(ScalingState::Kept, why);
            }
        }
    }
}

/// Returns the slots to which they went. The node stays in the cache, as it does for the scheduler during the drain.
fn move_pods(
    pass: &Pass<'_>,
    trial: &mut Simulation<'_>,
    search: &mut NodeSearch<'_>,
    slot: usize,
    hosts: &mut [NodeCapacity],
    is_draining: bool,
) -> Result<Vec<usize>, Reason> {
    let too_costly = |pod: &Pod| blame(pod, "TooCostly", "is in a namespace whose pods take too long to judge");
    let mut pods = Vec::from_iter(leaving(pass, trial.cache.node_info(slot)).cloned());
    pods.sort_by_cached_key(|pod| (Reverse(pod.spec.requests.milli_cpu), Arc::clone(&pod.uid)));
    let mut successors = Vec::new();
    for pod in &pods {
        let evict =
            |_: &NodeSearch<'_>| blockers::of_pod(pass, pod, is_draining).map(|moves| moves.then(|| trial.evict(pod)));
        successors.extend(search.charge(pod, evict).ok_or_else(|| too_costly(pod))??);
    }
    let mut destinations = Vec::new();
    for pod in &successors {
        let placed = search.charge(pod, |search| {
            let position = search.find(trial.cache, pod, hosts, None)?;
            let slot = hosts[position].index;
            trial.place(pod, slot);
            hosts[position] = NodeCapacity::new(slot, trial.cache.node_info(slot));
            Ok(slot)
        });
        match placed {
            Some(Ok(slot)) => destinations.push(slot),
            None | Some(Err(PlacementError::TooCostly)) => return Err(too_costly(pod)),
            Some(Err(_)) => return Err(blame(pod, "NoPlaceToMovePods", "fits on no other node")),
        }
    }
    Ok(destinations)
}

/// Begins, follows and ends drains. Returns the pods to evict, by node.
pub fn drain(pass: &Pass<'_>, contexts: &mut [MachineContext<'_>], cache: &Cache) -> HashMap<Arc<str>, Vec<Arc<Pod>>> {
    let running = count(pass, contexts, |case| case.is_on());
    // A shutdown that hangs must not hold up the pool for good.
    let mut going = count(pass, contexts, |case| match case.stage() {
        ScalingState::Asleep => case.node.is_some() && !pass.has_lasted(case.memory.since, DRAIN_TIMEOUT),
        stage => stage == ScalingState::Draining,
    });
    let mut evictions = HashMap::new();
    for case in contexts.iter_mut().filter(|case| case.stage() < ScalingState::Kept) {
        let (Some((position, pool)), Some(node)) = (case.pool, case.node) else { continue };
        let (name, Some(slot)) = (&node.node.name, cache.slot(&node.node.name)) else { continue };
        if case.stage() == ScalingState::Unneeded {
            if !pass.has_lasted(case.memory.since, pool.sleep_after.unwrap_or_default()) {
                continue;
            }
            if going[position] >= (running[position] / 10).max(1) {
                case.why = reason("Unneeded", "it waits its turn: a tenth of a pool goes at a time");
                continue;
            }
            going[position] += 1;
        }
        case.enter(ScalingState::Draining, reason("Draining", "its pods are being evicted"));
        let record = LastNode::record(node, &pass.facts.node_resources(cache, name));
        let pods = Vec::from_iter(leaving(pass, cache.node_info(slot)).cloned());
        if record.to_string().len() > MAX_RECORD {
            case.fail("its labels and ResourceSlices are too large for status.lastNode".to_owned());
        } else if pass.has_lasted(case.memory.since, DRAIN_TIMEOUT) {
            let left = pods.first().map(|pod| format!("; the pod {} is left", pod.key())).unwrap_or_default();
            case.fail(format!("it was not drained in ten minutes{left}"));
        } else if !node.has_taint(TO_BE_DELETED) {
            case.memory.tainted = None;
        } else if pass.has_lasted(*case.memory.tainted.get_or_insert(pass.fleet.now), DELAY_AFTER_TAINT) {
            case.record = pods.is_empty().then_some(record);
            evictions.insert(Arc::clone(name), pods.into_iter().filter(|pod| !pod.terminating).collect());
        }
    }
    evictions
}
