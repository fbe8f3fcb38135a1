//! Decides which machines wake and sleep. Pure, but for the cpu_clock of processor time that it is given.
//!
//! A pass finds the stage of each machine ([`context`]), places the pending pods ([`scale_up`]), and then moves the pods of
//! underused machines ([`scale_down`]), all in a [`simulation`] that is taken back. [`write`] says what differs from the API.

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

/// Even a quiet cluster gets a pass, which repeats the Events that are about to expire.
const LONGEST_REST: Duration = Duration::from_secs(600);
/// A pod that turns up must not wait for a thousand writes that only explain. Each write leads to another pass.
const MAX_ROUTINE_WRITES: usize = 32;

pub struct Snapshot {
    /// Both are sorted by name.
    pub machines: Vec<Arc<CachedMachine>>,
    pub pools: Vec<Arc<Pool>>,
    pub now: Instant,
    pub time: Timestamp,
}

impl Snapshot {
    pub fn has_work(&self) -> bool {
        self.pools.iter().any(|pool| pool.sleep_after.is_some()) || self.machines.iter().any(|it| it.status.is_some())
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum ScaleUpStatus {
    /// With the name of the Machine.
    Wakes(Arc<str>),
    /// The scheduler should find a running node for it.
    Fits,
    /// With the reasons.
    Waits(Arc<str>),
}

pub struct PendingPod {
    pub pod: Arc<Pod>,
    pub outlook: ScaleUpStatus,
}

pub struct Plan {
    pub writes: Vec<Write>,
    /// By node.
    pub evictions: HashMap<Arc<str>, Vec<Arc<Pod>>>,
    /// One for each pending pod.
    pub notices: Vec<PendingPod>,
    /// The time of the next pass, if nothing changes.
    pub due: Instant,
}

/// What one leader remembers. The next begins every wait again, and undoes the drains that it finds.
#[derive(Default)]
pub struct Planner {
    /// By the Machine's UID.
    memories: HashMap<String, ObservedState>,
    /// The machine that each pod waits for. Packed anew, the same pods might need one more.
    hints: HashMap<Arc<str>, Arc<str>>,
}

pub struct Pass<'a> {
    fleet: &'a Snapshot,
    facts: &'a Facts,
    due: Cell<Instant>,
}

impl Pass<'_> {
    /// If not, there will be a pass when it has.
    fn has_lasted(&self, since: Instant, time: Duration) -> bool {
        let end = since + time;
        if end > self.fleet.now {
            self.due.set(self.due.get().min(end));
        }
        end <= self.fleet.now
    }
}

impl Planner {
    pub fn plan(&mut self, fleet: &Snapshot, world: &mut ClusterState, cpu_clock: &dyn Fn() -> Duration) -> Plan {
        world.cast_shadows(&fleet.machines);
        let pass = Pass { fleet, facts: &world.facts, due: Cell::new(fleet.now + LONGEST_REST) };
        let mut contexts = Vec::new();
        for member in &fleet.machines {
            contexts.push(MachineContext::new(
                &pass,
                &world.cache,
                member,
                self.memories.remove(&member.machine.metadata.uid),
            ));
        }
        let mut notices = Vec::new();
        // This fails only for arguments.
        if let Ok(profile) = Profile::with_args(DEFAULT_SCHEDULER_NAME, &BTreeMap::new()) {
            let mut trial = Simulation::new(&mut world.cache);
            notices =
                scale_up::wake(&pass, &mut contexts, &mut trial, NodeSearch::new(&profile, cpu_clock), &self.hints);
            scale_down::find_unneeded(&pass, &mut contexts, &mut trial, NodeSearch::new(&profile, cpu_clock));
            trial.undo_to(0);
        }
        let hint = |notice: &PendingPod| match &notice.outlook {
            ScaleUpStatus::Wakes(machine) => Some((Arc::clone(&notice.pod.uid), Arc::clone(machine))),
            _ => None,
        };
        self.hints = notices.iter().filter_map(hint).collect();
        let evictions = scale_down::drain(&pass, &mut contexts, &world.cache);
        let all = contexts.iter().filter_map(|case| write::of(fleet, case));
        let (mut writes, routine): (Vec<_>, Vec<_>) = all.partition(|write| write.is_urgent);
        writes.extend(routine.into_iter().take(MAX_ROUTINE_WRITES));
        self.memories = contexts.into_iter().map(|it| (it.member.machine.metadata.uid.clone(), it.memory)).collect();
        Plan { writes, evictions, notices, due: pass.due.get() }
    }
}
