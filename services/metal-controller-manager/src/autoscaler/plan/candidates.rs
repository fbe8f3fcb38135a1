//! The Machines that a scale-up can make available to pending pods: sleeping ones, which can be woken, and draining
//! ones, whose drain can be cancelled. Each is modelled as the node that it would become.
//!
//! A sleeping Machine is powered off. `minOn` and `maxOn` limit the number of Machines that are on in a pool.
//!
//! `contexts` has one entry for each Machine. A *slot* is the index of a node in the scheduler's cache.

use std::collections::BTreeSet;
use std::sync::Arc;

use scheduler_framework::cache::Cache;
use scheduler_framework::node::{Node, NodeInfo};
use scheduler_framework::pod::Pod;

use super::Pass;
use super::context::{MachineContext, ScalingState, count_by_pool};
use super::search::{NodeCapacity, NodeSearch, Nodes, PlacementError, ReasonCounts};
use super::simulation::Simulation;
use crate::autoscaler::kinds::{Drainability, TO_BE_DELETED};
use crate::fleet::reason::reason;

/// Bounds the work that one tenant can cause. Further DaemonSets of a namespace are ignored.
const MAX_DAEMON_SETS_PER_NAMESPACE: usize = 32;

/// The sort key of a candidate. The fields are compared from top to bottom, and the smallest rank is the best.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// `Draining` sorts before `Asleep`, because cancelling a drain is faster than booting.
    state: ScalingState,
    /// A sleeping Machine that still has a Node comes last, because it must finish shutting down first.
    has_node: bool,
    // The remaining fields put small Machines first, which leaves the large Machines for the pods that need them.
    extended_resources: usize,
    milli_cpu: i64,
    memory: i64,
}

pub struct ScaleUpCandidates {
    /// The node that each Machine would become, indexed like the contexts. [`NodeInfo::exists`] is true only for a
    /// draining Machine, which still has a real Node. For a Machine that is simply running, the entry is empty.
    nodes: Vec<NodeInfo>,
    /// The Machines that can still be chosen, the best one first. Their `index` refers to `nodes`, and is not a slot.
    available: Vec<NodeCapacity>,
    /// The numbers of sleeping Machines that cannot be chosen, by reason.
    pub unavailable: ReasonCounts,
    /// The number of Machines that are on or waking in each pool.
    on_by_pool: Vec<usize>,
}

impl ScaleUpCandidates {
    /// Collects the candidates. It also wakes Machines in pools that have fewer than `minOn`.
    pub fn new(pass: &Pass<'_>, contexts: &mut [MachineContext<'_>], cache: &Cache) -> Self {
        let nodes: Vec<NodeInfo> =
            contexts.iter().map(|context| future_node(context, cache).unwrap_or_default()).collect();
        let mut indexes: Vec<usize> = (0..contexts.len())
            .filter(|index| matches!(contexts[*index].state(), ScalingState::Asleep | ScalingState::Draining))
            .collect();
        indexes.sort_by_cached_key(|&index| {
            let context = &contexts[index];
            let size = &nodes[index].node.allocatable;
            Rank {
                state: context.state(),
                has_node: context.node.is_some(),
                extended_resources: size.scalar_resources.len(),
                milli_cpu: size.milli_cpu,
                memory: size.memory,
            }
        });
        let on_by_pool = count_by_pool(pass, contexts, |context| context.is_on());
        let mut candidates = Self { nodes, available: Vec::new(), unavailable: ReasonCounts::new(), on_by_pool };
        for index in indexes {
            let context = &mut contexts[index];
            let Some((pool_index, pool)) = context.pool else { continue };
            let is_asleep = context.state() == ScalingState::Asleep;
            if is_asleep && context.machine.check_can_wake().is_err() {
                *candidates.unavailable.entry("machine(s) cannot be powered on".into()).or_default() += 1;
            } else if is_asleep && candidates.on_by_pool[pool_index] < pool.min_on {
                candidates.on_by_pool[pool_index] += 1;
                context.wake("its pool has fewer than minOn machines powered on");
            } else {
                candidates.available.push(NodeCapacity::new(index, &candidates.nodes[index]));
            }
        }
        candidates.apply_max_on(contexts);
        candidates
    }

    /// Removes a sleeping Machine from the candidates if its pool has reached `maxOn`.
    fn apply_max_on(&mut self, contexts: &[MachineContext<'_>]) {
        let count_before = self.available.len();
        self.available.retain(|node| {
            let context = &contexts[node.index];
            context.is_awake() || context.pool.is_some_and(|(index, pool)| self.on_by_pool[index] < pool.max_on)
        });
        let removed = count_before - self.available.len();
        if removed > 0 {
            *self.unavailable.entry("max node group size reached".into()).or_default() += removed;
        }
    }

    /// Adds to each sleeping or waking Machine the DaemonSet pods that it would run, so that their requests count. A
    /// DaemonSet is skipped once its namespace has used up its budget of CPU time.
    pub fn add_daemon_pods(&mut self, pass: &Pass<'_>, search: &mut NodeSearch<'_>) {
        for pod in pass.facts.daemon_pods.take_per_key(MAX_DAEMON_SETS_PER_NAMESPACE) {
            search.within_budget(pod, |search| {
                // Skip draining Machines, which have their DaemonSet pods already, and empty entries.
                let future_nodes = self.nodes.iter_mut().filter(|info| !info.exists && !info.node.name.is_empty());
                for (iteration, info) in future_nodes.enumerate() {
                    if search.is_over_budget(iteration) {
                        break;
                    }
                    if would_run_daemon_pod(info, pod) {
                        info.add_pod(Arc::clone(pod));
                    }
                }
            });
        }
        // Recompute the free capacity, now that it is reduced by the DaemonSet pods.
        for node in &mut self.available {
            *node = NodeCapacity::new(node.index, &self.nodes[node.index]);
        }
    }

    /// Adds the Machines that are already waking to the simulation, and returns their slots in the scheduler's cache.
    pub fn add_upcoming_nodes(
        &self,
        pass: &Pass<'_>,
        contexts: &[MachineContext<'_>],
        simulation: &mut Simulation<'_>,
    ) -> BTreeSet<usize> {
        // After a drain has been cancelled, the Machine is `Kept` again, but its Node may still have the drain's taint.
        // This pass will remove the taint from the real Node unless the Machine is paused, so remove it from the
        // simulated node in advance.
        for context in contexts {
            let is_kept = context.state() == ScalingState::Kept && context.pool.is_some();
            if let Some(node) = context.node
                && is_kept
                && !context.machine.object.spec.paused
                && node.has_taint(TO_BE_DELETED)
            {
                simulation.set_node(&without_drain_taint(&node.node));
            }
        }
        let mut slots = BTreeSet::new();
        for (context, info) in contexts.iter().zip(&self.nodes) {
            let is_waking = context.state() == ScalingState::Waking;
            // Count on a waking Machine's capacity only if the Machine has a Node already, or can be powered on.
            if is_waking && (context.node.is_some() || context.machine.check_can_wake().is_ok()) {
                slots.insert(add_to_simulation(pass, simulation, info));
            }
        }
        slots
    }

    /// Chooses the best Machine on which the pod fits, and wakes it or cancels its drain. Returns the slot that its
    /// node has in the simulation.
    pub fn take(
        &mut self,
        pass: &Pass<'_>,
        contexts: &mut [MachineContext<'_>],
        simulation: &mut Simulation<'_>,
        search: &NodeSearch<'_>,
        pod: &Pod,
    ) -> Result<usize, PlacementError> {
        let position = search.find(simulation.cache, pod, &self.available, Nodes::Candidates(&self.nodes))?;
        let index = self.available.remove(position).index;
        let context = &mut contexts[index];
        let message = format!("the pod {} needs it", pod.key());
        if context.is_awake() {
            // An awake candidate is a draining Machine. Setting it to `Kept` cancels the drain, and the reason says
            // that it stays on because a pod is expected to be scheduled there.
            context.enter(ScalingState::Kept, reason("PodsExpected", message));
        } else if let Some((pool_index, pool)) = context.pool {
            context.wake(&message);
            context.observed.woken_for = Some(Arc::clone(&pod.uid));
            self.on_by_pool[pool_index] += 1;
            if self.on_by_pool[pool_index] >= pool.max_on {
                self.apply_max_on(contexts);
            }
        }
        Ok(add_to_simulation(pass, simulation, &self.nodes[index]))
    }
}

fn would_run_daemon_pod(info: &NodeInfo, pod: &Pod) -> bool {
    let node = &info.node;
    let mut requested = info.requested.clone();
    requested.merge(&pod.spec.requests, i64::saturating_add);
    !requested.exceeds(&node.allocatable)
        && pod.spec.tolerates_taints(&node.taints)
        && pod.spec.required_node_affinity.matches(&node.name, &node.labels)
}

fn without_drain_taint(node: &Node) -> Arc<Node> {
    let mut node = node.clone();
    node.taints.retain(|taint| taint.key != TO_BE_DELETED);
    Arc::new(node)
}

/// Returns the node that a Machine would be after it has been woken, or after its drain has been cancelled.
fn future_node(context: &MachineContext<'_>, cache: &Cache) -> Option<NodeInfo> {
    if !context.is_draining() {
        let last_node = context.machine.last_node.as_ref()?;
        return Some(NodeInfo { node: Arc::clone(&last_node.node), ..NodeInfo::default() });
    }
    let mut info = cache.node_info(cache.slot(context.machine.name())?).clone();
    info.node = without_drain_taint(&info.node);
    // The replacements of the evicted pods are among the pending pods, and may use the capacity that the terminating
    // pods still hold.
    let terminating: Vec<Arc<Pod>> = info.pods.iter().filter(|pod| pod.terminating).cloned().collect();
    for pod in terminating {
        info.remove_pod(&pod.uid);
    }
    Some(info)
}

/// Adds a node to the simulation, together with the DaemonSet pods that are expected on it but do not exist yet.
/// Returns the node's slot.
fn add_to_simulation(pass: &Pass<'_>, simulation: &mut Simulation<'_>, info: &NodeInfo) -> usize {
    let slot = simulation.set_node(&info.node);
    if info.exists {
        return slot;
    }
    let existing_pods = simulation.cache.node_info(slot).pods.iter();
    let existing: Vec<&Drainability> = existing_pods.filter_map(|pod| pass.facts.drainability.get(&pod.uid)).collect();
    // Each expected pod has the UID of its DaemonSet.
    // The slot is appended to that UID, so that the copies on different nodes are distinct pods.
    for expected in &info.pods {
        if !existing.iter().any(|pod| matches!(pod, Drainability::Daemon(owner) if **owner == *expected.uid)) {
            simulation.place(&Pod { uid: format!("{}/{slot}", expected.uid).into(), ..Pod::clone(expected) }, slot);
        }
    }
    slot
}
