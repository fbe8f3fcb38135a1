//! Scale-up: packs the pending pods, first fit and the largest first, and wakes a machine whenever one has no room.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use scheduler_framework::pod::Pod;

use super::candidates::ScaleUpCandidates;
use super::context::{MachineContext, open_slots};
use super::search::{NodeCapacity, NodeSearch, PlacementError};
use super::simulation::Simulation;
use super::{Pass, PendingPod, ScaleUpStatus};
use crate::autoscaler::kinds::is_expendable;

const TOO_COSTLY: &str = "the pods of its namespace take too long to judge; it waits for those before it";
/// Errors of selectors can differ on every machine.
const MAX_MESSAGE: usize = 900;

pub fn wake(
    pass: &Pass<'_>,
    contexts: &mut [MachineContext<'_>],
    trial: &mut Simulation<'_>,
    mut search: NodeSearch<'_>,
    hints: &HashMap<Arc<str>, Arc<str>>,
) -> Vec<PendingPod> {
    let mut spares = ScaleUpCandidates::new(pass, contexts, trial.cache);
    if pass.facts.pending.is_empty() {
        return Vec::new();
    }
    spares.add_daemons(pass, &mut search);
    let mut slots = open_slots(pass, contexts, trial.cache);
    let running = slots.len();
    let upcoming = spares.admit_upcoming(pass, contexts, trial);
    let mut pods: Vec<&Arc<Pod>> = pass.facts.pending.values().collect();
    pods.sort_by_cached_key(|&pod| {
        let spec = &pod.spec;
        (Reverse((spec.priority, spec.requests.milli_cpu, spec.requests.memory)), spec.id, &pod.name)
    });
    let mut notices = Vec::new();
    pods.retain(|&pod| {
        let hint = hints.get(&pod.uid).and_then(|name| trial.cache.slot(name)).filter(|it| upcoming.contains(it));
        let Some(outlook) = settle(trial, &mut search, pod, hint) else { return true };
        notices.push(PendingPod { pod: Arc::clone(pod), outlook });
        false
    });
    slots.extend(upcoming);
    let hosts = slots.into_iter().map(|slot| NodeCapacity::new(slot, trial.cache.node_info(slot))).collect();
    let mut packing = Packing { hosts, running, spares };
    let too_costly = ScaleUpStatus::Waits(TOO_COSTLY.into());
    let are_alike = |a: &&Arc<Pod>, b: &&Arc<Pod>| {
        a.spec.id == b.spec.id && a.spec.volume_claims.is_empty() && a.spec.num_resource_claims == 0
    };
    for replicas in pods.chunk_by(are_alike) {
        let (mut outlook, mut start) = (ScaleUpStatus::Fits, 0);
        for &pod in replicas {
            if !matches!(outlook, ScaleUpStatus::Waits(_)) {
                let placed = search.charge(pod, |search| {
                    packing
                        .place(pass, contexts, trial, search, pod, &mut start)
                        .unwrap_or_else(|it| packing.explain(it))
                });
                outlook = placed.unwrap_or_else(|| too_costly.clone());
            }
            notices.push(PendingPod { pod: Arc::clone(pod), outlook: outlook.clone() });
        }
    }
    notices
}

/// Deals with a pod that needs no search.
fn settle(
    trial: &mut Simulation<'_>,
    search: &mut NodeSearch<'_>,
    pod: &Pod,
    hint: Option<usize>,
) -> Option<ScaleUpStatus> {
    if is_expendable(pod) {
        return Some(ScaleUpStatus::Waits("its priority is below -10".into()));
    }
    let nominated = trial.cache.slot(pod.nominated_node_name());
    nominated.or(hint)?;
    search.charge(pod, |search| {
        if let Some(slot) = nominated {
            trial.place(pod, slot);
            return Some(ScaleUpStatus::Waits("it is nominated to a node".into()));
        }
        let host = hint.map(|slot| NodeCapacity::new(slot, trial.cache.node_info(slot)))?;
        search.find(trial.cache, pod, &[host], None).ok()?;
        trial.place(pod, host.index);
        Some(ScaleUpStatus::Wakes(Arc::clone(&trial.cache.node_info(host.index).node.name)))
    })?
}

struct Packing {
    /// The running nodes, and then the upcoming ones.
    hosts: Vec<NodeCapacity>,
    running: usize,
    spares: ScaleUpCandidates,
}

impl Packing {
    /// `start` is where the previous replica went. The hosts before it rarely take this one, so they come last.
    fn place(
        &mut self,
        pass: &Pass<'_>,
        contexts: &mut [MachineContext<'_>],
        trial: &mut Simulation<'_>,
        search: &NodeSearch<'_>,
        pod: &Pod,
        start: &mut usize,
    ) -> Result<ScaleUpStatus, PlacementError> {
        let (before, after) = self.hosts.split_at(*start);
        let mut found = search.find(trial.cache, pod, after, None).map(|position| before.len() + position);
        if matches!(found, Err(PlacementError::NoRoom(_))) && !before.is_empty() {
            found = search.find(trial.cache, pod, before, None);
        }
        if matches!(found, Err(PlacementError::NoRoom(_))) {
            let slot = self.spares.take(pass, contexts, trial, search, pod)?;
            found = Ok(self.hosts.len());
            self.hosts.push(NodeCapacity::new(slot, trial.cache.node_info(slot)));
        }
        *start = found?;
        let slot = self.hosts[*start].index;
        trial.place(pod, slot);
        let info = trial.cache.node_info(slot);
        self.hosts[*start] = NodeCapacity::new(slot, info);
        Ok(if *start < self.running { ScaleUpStatus::Fits } else { ScaleUpStatus::Wakes(Arc::clone(&info.node.name)) })
    }

    fn explain(&self, miss: PlacementError) -> ScaleUpStatus {
        let why = match miss {
            PlacementError::TooCostly => TOO_COSTLY.to_owned(),
            PlacementError::Hopeless(why) => why,
            PlacementError::NoRoom(tally) if tally.is_empty() && self.spares.barred.is_empty() => {
                "no machine is asleep".to_owned()
            }
            PlacementError::NoRoom(tally) => {
                let all = tally.iter().chain(&self.spares.barred);
                Vec::from_iter(all.map(|(why, count)| format!("{count} {why}"))).join(", ")
            }
        };
        ScaleUpStatus::Waits(why[..why.floor_char_boundary(MAX_MESSAGE)].into())
    }
}
