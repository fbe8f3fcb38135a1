//! The state of one Machine during one pass (one run of the planner) of the autoscaler.
//!
//! [`MachineContext::new`] updates the state of Machines that are asleep or waking, because that needs no simulation of
//! pods. The scale-up and the scale-down then change the state of the Machines that must wake or can be drained.
//!
//! A Machine *sleeps* when the autoscaler has drained it and powered it off. Its Node is then deleted, and
//! `status.lastNode` keeps a record of that Node. A pool autoscales only if it sets `sleepAfter`.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use metal_api::PowerPolicy;
use scheduler_framework::cache::Cache;
use serde_json::Value;

use super::Pass;
use crate::autoscaler::kinds::{CachedMachine, NodeDetails, Pool, RecordedNode};
use crate::fleet::reason::{Reason, reason};

/// The time within which a woken Machine must have a Ready Node. It is the default of upstream's
/// `--max-node-provision-time`.
const WAKE_TIMEOUT: Duration = Duration::from_secs(900);
/// The time within which a drain must finish. The same time is then allowed for the shutdown to begin.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);
const WAKE_TIMED_OUT: &str = "WakeTimedOut";
pub const SCALE_DOWN_FAILED: &str = "ScaleDownFailed";

/// The order of the variants matters: candidates for scale-down and for scale-up are both sorted by it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ScalingState {
    /// The Machine's pods are being evicted.
    Draining,
    /// The Machine's pods would fit elsewhere, and it is drained once it has been in this state for `sleepAfter`.
    Unneeded,
    /// The autoscaler leaves the Machine as it is.
    Kept,
    /// The Machine has been drained, and is off or shutting down.
    Asleep,
    Waking,
    /// The Machine was woken, but has not come back in time.
    WakeTimedOut,
}

/// What the current leader remembers about a Machine from one pass to the next.
pub struct ObservedState {
    pub state: ScalingState,
    /// The time at which the Machine entered `state`.
    pub since: Instant,
    /// The time at which the taint of the current drain was first seen on the Node.
    pub tainted_at: Option<Instant>,
    pub last_failure: Option<ScaleDownFailure>,
    /// The UID of the pod for which the Machine was last woken.
    pub woken_for: Option<Arc<str>>,
}

pub struct ScaleDownFailure {
    pub at: Instant,
    pub message: String,
}

pub struct MachineContext<'a> {
    pub machine: &'a Arc<CachedMachine>,
    /// The Machine's pool and that pool's index in the snapshot. It is `None` unless the pool autoscales.
    pub pool: Option<(usize, &'a Pool)>,
    pub node: Option<&'a NodeDetails>,
    pub observed: ObservedState,
    /// The explanation of the state, for `status.autoscaler`.
    pub reason: Reason,
    /// The new value of `status.lastNode`. It is set when a drain has finished, and makes the Machine go to sleep.
    pub new_last_node: Option<Value>,
    now: Instant,
}

impl<'a> MachineContext<'a> {
    /// `observed` is `None` for a Machine that this leader sees for the first time.
    pub fn new(
        pass: &Pass<'a>,
        cache: &Cache,
        machine: &'a Arc<CachedMachine>,
        observed: Option<ObservedState>,
    ) -> Self {
        let now = pass.snapshot.now;
        let mut pools = pass.snapshot.pools.iter().map(Arc::as_ref).enumerate();
        let pool = pools.find(|(_, pool)| pool.selects(&machine.object));
        let mut context = Self {
            machine,
            pool: pool.filter(|(_, pool)| pool.sleep_after.is_some()),
            node: pass.facts.nodes.get(machine.name()),
            observed: observed.unwrap_or(ObservedState {
                state: ScalingState::Kept,
                since: now,
                tainted_at: None,
                last_failure: None,
                woken_for: None,
            }),
            reason: reason("", ""),
            new_last_node: None,
            now,
        };
        match &machine.last_node {
            Some(last_node) if machine.object.should_sleep() => context.follow_sleep(pass, last_node),
            // A Machine that has a recorded Node but should not sleep has been woken.
            Some(last_node) => context.follow_wake_up(pass, cache, last_node),
            // Reset the state to Kept in two cases. A Machine without an autoscaling pool must not be drained. And a
            // Machine without a recorded Node cannot be asleep or waking, so a state that says so is out of date.
            None if context.pool.is_none() || !context.is_awake() => context.reset(),
            None => {}
        }
        context
    }

    /// Handles a Machine whose status says that it should sleep, and wakes it if it must not sleep any longer.
    fn follow_sleep(&mut self, pass: &Pass<'_>, last_node: &RecordedNode) {
        let machine = &self.machine.object;
        // If something would prevent the Machine from waking, the status shows that obstacle as the reason.
        let explanation = match self.machine.check_can_wake() {
            Ok(()) => asleep_reason(),
            Err(obstacle) => obstacle,
        };
        self.enter(ScalingState::Asleep, explanation);
        // The Node still exists and no power operation is running, so the shutdown has not begun yet.
        let awaits_shutdown = self.node.is_some() && machine.active_operation().is_none();
        if self.pool.is_none() {
            self.wake("it is in no pool with sleepAfter");
        } else if machine.spec.power == PowerPolicy::On {
            self.wake("spec.power is On");
        } else if self.node.is_some_and(|node| node.uid != last_node.uid) {
            self.wake("it was started by other means");
        } else if self.node.is_some_and(|node| node.node.unschedulable || node.is_scale_down_disabled) {
            self.wake("its Node was cordoned or annotated with scale-down-disabled");
        } else if awaits_shutdown && pass.has_elapsed(self.observed.since, DRAIN_TIMEOUT) {
            self.fail_scale_down("its shutdown did not begin".to_owned());
            self.wake("its shutdown did not begin");
        }
    }

    /// Handles a Machine that has been woken, until its Node is back or [`WAKE_TIMEOUT`] has passed.
    fn follow_wake_up(&mut self, pass: &Pass<'_>, cache: &Cache, last_node: &RecordedNode) {
        let machine = self.machine;
        // The Machine stays in the state Waking, with its current message, unless an earlier pass has found that it
        // timed out. The status is checked as well as the state in memory, so that a new leader does not wait again.
        let timed_out_earlier = machine.has_reason(WAKE_TIMED_OUT) || self.state() == ScalingState::WakeTimedOut;
        if !timed_out_earlier {
            self.wake(machine.status().map_or("", |status| &status.message));
        }
        // If the state is not Waking at this point, an earlier pass has found the timeout.
        let has_timed_out = self.state() != ScalingState::Waking || pass.has_elapsed(self.observed.since, WAKE_TIMEOUT);
        let has_all_resources =
            |node: &NodeDetails| last_node.is_matched_by(&node.node, &pass.facts.node_resources(cache, machine.name()));
        // The old Node still looks Ready at the start of its shutdown, so the power operation must have ended too.
        let is_back = self.is_ready() && !self.needs_restoring() && machine.object.active_operation().is_none();
        // After the timeout, a Node counts as back even if some of its former devices or storage are still missing.
        if is_back && (has_timed_out || self.node.is_some_and(has_all_resources)) {
            self.reset();
        } else if has_timed_out {
            let explanation = reason(WAKE_TIMED_OUT, "it has no Ready Node 15 minutes after it was powered on");
            self.enter(ScalingState::WakeTimedOut, explanation);
        }
    }

    /// Sets the state and its reason. The timers restart only if the state changes.
    pub fn enter(&mut self, state: ScalingState, reason: Reason) {
        if self.observed.state != state {
            self.observed.state = state;
            self.observed.since = self.now;
            self.observed.tainted_at = None;
        }
        self.reason = reason;
    }

    /// Enters the state Kept, with the reason NoPool. For a Machine in a pool, the scale-down replaces the reason.
    fn reset(&mut self) {
        self.enter(ScalingState::Kept, reason("NoPool", "it is in no pool with sleepAfter"));
    }

    pub fn wake(&mut self, message: &str) {
        self.enter(ScalingState::Waking, reason("Waking", message));
    }

    pub fn fail_scale_down(&mut self, message: String) {
        self.enter(ScalingState::Kept, reason(SCALE_DOWN_FAILED, &message));
        self.observed.last_failure = Some(ScaleDownFailure { at: self.now, message });
    }

    pub fn state(&self) -> ScalingState {
        self.observed.state
    }

    pub fn is_draining(&self) -> bool {
        self.state() == ScalingState::Draining
    }

    /// Returns true unless the Machine is asleep or on its way back from sleep.
    pub fn is_awake(&self) -> bool {
        matches!(self.state(), ScalingState::Draining | ScalingState::Unneeded | ScalingState::Kept)
    }

    pub fn is_ready(&self) -> bool {
        self.machine.has_condition("Ready") && self.node.is_some_and(NodeDetails::is_ready)
    }

    /// Returns true if the Machine counts towards its pool's `minOn` and `maxOn`.
    pub fn is_on(&self) -> bool {
        let machine = &self.machine.object;
        let is_running = self.state() == ScalingState::Waking || (self.is_awake() && self.node.is_some());
        is_running
            && !machine.status.fleet.control_plane
            && machine.spec.power != PowerPolicy::Off
            && machine.status.fleet.phase != "Failed"
    }

    /// Returns true if the Machine has a new Node that has not yet been given the recorded labels and taints.
    pub fn needs_restoring(&self) -> bool {
        let (Some(last_node), Some(node)) = (&self.machine.last_node, self.node) else { return false };
        last_node.uid != node.uid && !last_node.is_restored
    }
}

pub fn asleep_reason() -> Reason {
    reason("Asleep", "it is powered on when a pod needs it")
}

/// Counts the Machines that match `predicate` in each pool. The result is indexed like the snapshot's pools.
pub fn count_by_pool(
    pass: &Pass<'_>,
    contexts: &[MachineContext<'_>],
    predicate: impl Fn(&MachineContext<'_>) -> bool,
) -> Vec<usize> {
    let mut counts = vec![0; pass.snapshot.pools.len()];
    for context in contexts {
        if predicate(context)
            && let Some((pool_index, _)) = context.pool
        {
            counts[pool_index] += 1;
        }
    }
    counts
}

/// Returns the slots (the indexes) in the scheduler's cache of all nodes that accept pods now, including nodes without
/// a Machine.
pub fn schedulable_slots(pass: &Pass<'_>, contexts: &[MachineContext<'_>], cache: &Cache) -> Vec<usize> {
    let unavailable: HashSet<&str> = contexts
        .iter()
        .filter(|context| !matches!(context.state(), ScalingState::Kept | ScalingState::Unneeded))
        .map(|context| context.machine.name())
        .collect();
    let nodes = pass.facts.nodes.values().filter(|node| node.is_ready() && !unavailable.contains(&*node.node.name));
    nodes.filter_map(|node| cache.slot(&node.node.name)).collect()
}
