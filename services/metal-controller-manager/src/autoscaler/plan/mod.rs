//! Decides which Machines the autoscaler wakes (powers on) and which it puts to sleep (drains and powers off). This
//! module performs no I/O, except that it reads the CPU clock that it is given.
//!
//! One call of [`Planner::plan`] is a *pass*. It finds the state of each Machine ([`context`]), places the pending pods
//! ([`scale_up`]), and then tries to move the pods off underused Machines ([`scale_down`]). Both scale-up and
//! scale-down change the scheduler's cache in a [`simulation`], which is rolled back afterwards. Finally, [`mod@write`]
//! computes the patches.

mod blockers;
mod candidates;
mod context;
mod node_groups;
mod scale_down;
mod scale_up;
mod search;
mod simulation;
#[cfg(test)]
mod tests;
mod write;

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use scheduler_framework::pod::Pod;
use scheduler_framework::profile::Profile;
use scheduler_framework::spec::DEFAULT_SCHEDULER_NAME;

use super::cluster_state::{ClusterState, Facts};
use super::kinds::{CachedMachine, Pool};
use context::{MachineContext, ObservedState};
use search::NodeSearch;
use simulation::Simulation;
pub use write::Write;

/// Even a cluster without changes gets a pass at this interval, which repeats the Events that are about to expire.
const MAX_PASS_INTERVAL: Duration = Duration::from_secs(600);
/// Limits the writes per pass that only update a reason or a message, so that a large number of them cannot delay the
/// scale-up for a new pending pod. Each write causes another pass, which continues with the rest.
const MAX_ROUTINE_WRITES: usize = 32;

/// The Machines and pools at the start of a pass. Both lists are sorted by name.
pub struct Snapshot {
    pub machines: Vec<Arc<CachedMachine>>,
    pub pools: Vec<Arc<Pool>>,
    pub now: Instant,
    /// The time of the wall clock, for the timestamps in statuses.
    pub time: Timestamp,
}

impl Snapshot {
    /// Returns true if a pool enables autoscaling by setting `sleep_after`, or if a Machine still has a status from the
    /// autoscaler.
    pub fn has_work(&self) -> bool {
        self.pools.iter().any(|pool| pool.sleep_after.is_some())
            || self.machines.iter().any(|machine| machine.status().is_some())
    }
}

/// What the autoscaler does for a pending pod.
#[derive(Clone, Debug, PartialEq)]
pub enum ScaleUpStatus {
    /// The Machine with this name is waking for the pod.
    Triggered(Arc<str>),
    /// The scheduler should find a running node for the pod.
    FitsRunningNode,
    /// No Machine is woken for the pod. The text explains why.
    NotTriggered(Arc<str>),
}

pub struct PendingPod {
    pub pod: Arc<Pod>,
    pub status: ScaleUpStatus,
}

pub struct Plan {
    pub writes: Vec<Write>,
    /// The pods to evict, by the name of their node.
    pub evictions: HashMap<Arc<str>, Vec<Arc<Pod>>>,
    pub pending_pods: Vec<PendingPod>,
    /// The time at which the next pass is needed even if nothing changes.
    pub next_pass: Instant,
}

/// The state that is kept from one pass to the next. It exists only in memory, so a new leader starts every timeout
/// again, and undoes the drains that it finds.
#[derive(Default)]
pub struct Planner {
    /// The state of each Machine after the previous pass, by the Machine's UID.
    observed: HashMap<String, ObservedState>,
    /// The name of the Machine that each pending pod is waiting for, by the pod's UID. If the pods were packed from
    /// scratch in each pass, a different packing might wake one more Machine.
    hints: HashMap<Arc<str>, Arc<str>>,
}

/// The inputs of one pass, and the time at which the next pass is needed.
pub struct Pass<'a> {
    snapshot: &'a Snapshot,
    /// What the scheduler's cache lacks, such as pending pods and PodDisruptionBudgets.
    facts: &'a Facts,
    next_pass: Cell<Instant>,
}

impl Pass<'_> {
    /// Returns true if `duration` has passed since `since`. If the deadline is still in the future, this method also
    /// schedules a pass for that time.
    fn has_elapsed(&self, since: Instant, duration: Duration) -> bool {
        let deadline = since + duration;
        if deadline > self.snapshot.now {
            self.next_pass.set(self.next_pass.get().min(deadline));
        }
        deadline <= self.snapshot.now
    }
}

impl Planner {
    /// Makes one pass. `cpu_clock` returns the CPU time of this thread, and is used to limit the time that is spent on
    /// the pods of each namespace.
    pub fn plan(&mut self, snapshot: &Snapshot, cluster: &mut ClusterState, cpu_clock: &dyn Fn() -> Duration) -> Plan {
        // The filters of the scheduler must also find the devices and storage of sleeping Machines, which are recorded
        // in `status.lastNode`.
        cluster.sync_recorded_resources(&snapshot.machines);
        let pass = Pass { snapshot, facts: &cluster.facts, next_pass: Cell::new(snapshot.now + MAX_PASS_INTERVAL) };
        let mut contexts = Vec::new();
        for machine in &snapshot.machines {
            let observed = self.observed.remove(&machine.object.metadata.uid);
            contexts.push(MachineContext::new(&pass, &cluster.cache, machine, observed));
        }
        let mut pending_pods = Vec::new();
        // Creating a profile can only fail for invalid plugin arguments, and there are none.
        if let Ok(profile) = Profile::with_args(DEFAULT_SCHEDULER_NAME, &BTreeMap::new()) {
            let mut simulation = Simulation::new(&mut cluster.cache);
            let search = NodeSearch::new(&profile, cpu_clock);
            pending_pods = scale_up::place_pending_pods(&pass, &mut contexts, &mut simulation, search, &self.hints);
            scale_down::find_unneeded(&pass, &mut contexts, &mut simulation, NodeSearch::new(&profile, cpu_clock));
            // Undo all simulated changes.
            simulation.roll_back_to(0);
        }
        self.hints = HashMap::new();
        for pending in &pending_pods {
            if let ScaleUpStatus::Triggered(machine) = &pending.status {
                self.hints.insert(Arc::clone(&pending.pod.uid), Arc::clone(machine));
            }
        }
        let evictions = scale_down::advance_drains(&pass, &mut contexts, &cluster.cache);
        let all_writes = contexts.iter().filter_map(|context| write::for_machine(snapshot, context));
        let (mut writes, routine_writes): (Vec<_>, Vec<_>) = all_writes.partition(|write| write.is_urgent);
        writes.extend(routine_writes.into_iter().take(MAX_ROUTINE_WRITES));
        self.observed = contexts
            .into_iter()
            .map(|context| (context.machine.object.metadata.uid.clone(), context.observed))
            .collect();
        Plan { writes, evictions, pending_pods, next_pass: pass.next_pass.get() }
    }
}
