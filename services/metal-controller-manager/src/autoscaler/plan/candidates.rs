//! The machines that could be had for pending pods, as the nodes that they would be.

use std::collections::BTreeSet;
use std::sync::Arc;

use scheduler_framework::cache::Cache;
use scheduler_framework::node::{Node, NodeInfo};
use scheduler_framework::pod::Pod;

use super::Pass;
use super::context::{MachineContext, ScalingState, count};
use super::search::{NodeCapacity, NodeSearch, PlacementError, ReasonCounts};
use super::simulation::Simulation;
use crate::autoscaler::kinds::{Drainability, TO_BE_DELETED};
use crate::fleet::kinds::reason;

const DAEMONSETS_PER_NAMESPACE: usize = 32;

pub struct ScaleUpCandidates {
    /// One for each case. Only that of a draining machine `exists`.
    infos: Vec<NodeInfo>,
    /// Those that can be taken, the best first.
    hosts: Vec<NodeCapacity>,
    /// The sleepers that cannot.
    pub barred: ReasonCounts,
    /// By pool.
    on: Vec<usize>,
}

impl ScaleUpCandidates {
    /// Also wakes what `minOn` asks for.
    pub fn new(pass: &Pass<'_>, contexts: &mut [MachineContext<'_>], cache: &Cache) -> Self {
        let infos: Vec<NodeInfo> = contexts.iter().map(|case| node_of(case, cache).unwrap_or_default()).collect();
        let mut order = Vec::from_iter(
            (0..contexts.len())
                .filter(|it| matches!(contexts[*it].stage(), ScalingState::Asleep | ScalingState::Draining)),
        );
        // Ending a drain is quickest, and one that is still shutting down slowest. Devices are kept for who needs them.
        order.sort_by_cached_key(|&index| {
            let (case, size) = (&contexts[index], &infos[index].node.allocatable);
            (case.stage(), case.node.is_some(), size.scalar_resources.len(), size.milli_cpu, size.memory)
        });
        let mut spares =
            Self { infos, hosts: Vec::new(), barred: ReasonCounts::new(), on: count(pass, contexts, |it| it.is_on()) };
        for index in order {
            let case = &mut contexts[index];
            let Some((position, pool)) = case.pool else { continue };
            if case.stage() == ScalingState::Asleep && case.member.can_wake().is_err() {
                *spares.barred.entry("machine(s) cannot be woken".into()).or_default() += 1;
            } else if case.stage() == ScalingState::Asleep && spares.on[position] < pool.min_on {
                spares.on[position] += 1;
                case.wake("its pool has fewer than minOn");
            } else {
                spares.hosts.push(NodeCapacity::new(index, &spares.infos[index]));
            }
        }
        spares.bar_full_pools(contexts);
        spares
    }

    fn bar_full_pools(&mut self, contexts: &[MachineContext<'_>]) {
        let before = self.hosts.len();
        let has_room = |case: &MachineContext<'_>| {
            case.is_awake() || case.pool.is_some_and(|(at, pool)| self.on[at] < pool.max_on)
        };
        self.hosts.retain(|host| has_room(&contexts[host.index]));
        if self.hosts.len() < before {
            *self.barred.entry("max node group size reached".into()).or_default() += before - self.hosts.len();
        }
    }

    pub fn add_daemons(&mut self, pass: &Pass<'_>, search: &mut NodeSearch<'_>) {
        for pod in pass.facts.daemons.some_of_each(DAEMONSETS_PER_NAMESPACE) {
            search.charge(pod, |search| {
                let absent = self.infos.iter_mut().filter(|info| !info.exists && !info.node.name.is_empty());
                for (_, info) in absent.enumerate().take_while(|(runs, _)| !search.is_exhausted(*runs)) {
                    let (spec, node, mut total) = (&pod.spec, &info.node, info.requested.clone());
                    total.merge(&spec.requests, i64::saturating_add);
                    if !total.exceeds(&node.allocatable)
                        && spec.tolerates_taints(&node.taints)
                        && spec.required_node_affinity.matches(&node.name, &node.labels)
                    {
                        info.add_pod(Arc::clone(pod));
                    }
                }
            });
        }
        self.hosts.iter_mut().for_each(|host| *host = NodeCapacity::new(host.index, &self.infos[host.index]));
    }

    /// Puts the machines that are on their way into the cache, and returns their slots.
    pub fn admit_upcoming(
        &self,
        pass: &Pass<'_>,
        contexts: &[MachineContext<'_>],
        trial: &mut Simulation<'_>,
    ) -> BTreeSet<usize> {
        // The taint of a drain that has been undone may still be there.
        let kept = contexts
            .iter()
            .filter(|it| it.stage() == ScalingState::Kept && it.pool.is_some() && !it.member.machine.spec.paused);
        for facts in kept.filter_map(|it| it.node).filter(|it| it.has_taint(TO_BE_DELETED)) {
            trial.set_node(&untainted(&facts.node));
        }
        let is_coming = |it: &MachineContext<'_>| {
            it.stage() == ScalingState::Waking && (it.node.is_some() || it.member.can_wake().is_ok())
        };
        contexts
            .iter()
            .zip(&self.infos)
            .filter(|(it, _)| is_coming(it))
            .map(|(_, info)| admit(pass, trial, info))
            .collect()
    }

    /// Wakes the best machine for a pod, or ends its drain, and returns its slot.
    pub fn take(
        &mut self,
        pass: &Pass<'_>,
        contexts: &mut [MachineContext<'_>],
        trial: &mut Simulation<'_>,
        search: &NodeSearch<'_>,
        pod: &Pod,
    ) -> Result<usize, PlacementError> {
        let position = search.find(trial.cache, pod, &self.hosts, Some(&self.infos))?;
        let index = self.hosts.remove(position).index;
        let (case, why) = (&mut contexts[index], format!("the pod {} needs it", pod.key()));
        if case.is_awake() {
            case.enter(ScalingState::Kept, reason("PodsExpected", why));
        } else if let Some((position, pool)) = case.pool {
            case.wake(&why);
            case.memory.woken_for = Some(Arc::clone(&pod.uid));
            self.on[position] += 1;
            if self.on[position] >= pool.max_on {
                self.bar_full_pools(contexts);
            }
        }
        Ok(admit(pass, trial, &self.infos[index]))
    }
}

fn untainted(node: &Node) -> Arc<Node> {
    let mut node = node.clone();
    node.taints.retain(|taint| taint.key != TO_BE_DELETED);
    Arc::new(node)
}

fn node_of(case: &MachineContext<'_>, cache: &Cache) -> Option<NodeInfo> {
    if case.stage() != ScalingState::Draining {
        return Some(NodeInfo { node: Arc::clone(&case.member.last_node.as_ref()?.node), ..NodeInfo::default() });
    }
    let mut info = cache.node_info(cache.slot(case.member.name())?).clone();
    info.node = untainted(&info.node);
    // Their successors are among the pods that ask for this room.
    let ending = Vec::from_iter(info.pods.iter().filter(|pod| pod.terminating).cloned());
    ending.iter().for_each(|pod| drop(info.remove_pod(&pod.uid)));
    Some(info)
}

fn admit(pass: &Pass<'_>, trial: &mut Simulation<'_>, info: &NodeInfo) -> usize {
    let slot = trial.set_node(&info.node);
    let present =
        Vec::from_iter(trial.cache.node_info(slot).pods.iter().filter_map(|it| pass.facts.drainability.get(&it.uid)));
    for daemon in info.pods.iter().filter(|_| !info.exists) {
        if !present.iter().any(|it| matches!(it, Drainability::Daemon(set) if **set == *daemon.uid)) {
            trial.place(&Pod { uid: format!("{}/{slot}", daemon.uid).into(), ..Pod::clone(daemon) }, slot);
        }
    }
    slot
}
