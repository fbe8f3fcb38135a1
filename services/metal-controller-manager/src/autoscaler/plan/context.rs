//! One Machine in one pass, and the stages that need no simulation: asleep, and on the way back.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use scheduler_framework::cache::Cache;
use serde_json::Value;

use super::Pass;
use crate::autoscaler::kinds::{CachedMachine, LastNode, NodeDetails, Pool};
use crate::fleet::kinds::{PowerPolicy, Reason, reason};

/// Upstream's `--max-node-provision-time`.
const WAKE_TIMEOUT: Duration = Duration::from_secs(900);
/// For a drain, and again for the shutdown to begin.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);
const WAKE_TIMED_OUT: &str = "WakeTimedOut";
pub const FAILED: &str = "ScaleDownFailed";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ScalingState {
    Draining,
    Unneeded,
    /// The autoscaler leaves it as it is.
    Kept,
    Asleep,
    Waking,
    /// It did not come back in time.
    Lost,
}

pub struct ObservedState {
    pub stage: ScalingState,
    pub since: Instant,
    /// When the taint of this drain was first seen.
    pub tainted: Option<Instant>,
    /// When and why it last failed to go to sleep.
    pub failure: Option<(Instant, String)>,
    /// The UID of the pod that last woke it.
    pub woken_for: Option<Arc<str>>,
}

pub struct MachineContext<'a> {
    pub member: &'a Arc<CachedMachine>,
    /// Only one that autoscales, with its position among the pools.
    pub pool: Option<(usize, &'a Pool)>,
    pub node: Option<&'a NodeDetails>,
    pub memory: ObservedState,
    pub why: Reason,
    /// Set at the end of a drain: the new `lastNode`.
    pub record: Option<Value>,
    now: Instant,
}

impl<'a> MachineContext<'a> {
    pub fn new(pass: &Pass<'a>, cache: &Cache, member: &'a Arc<CachedMachine>, memory: Option<ObservedState>) -> Self {
        let (now, labels) = (pass.fleet.now, member.machine.metadata.labels.as_ref());
        let pool = pass.fleet.pools.iter().map(|it| &**it).enumerate().find(|(_, it)| it.selector.matches(labels));
        let mut case = Self {
            member,
            pool: pool.filter(|(_, pool)| pool.sleep_after.is_some()),
            node: pass.facts.nodes.get(member.name()),
            memory: memory.unwrap_or(ObservedState {
                stage: ScalingState::Kept,
                since: now,
                tainted: None,
                failure: None,
                woken_for: None,
            }),
            why: reason("", ""),
            record: None,
            now,
        };
        match &member.last_node {
            Some(last) if member.machine.should_sleep => case.follow_sleep(pass, last),
            Some(last) => case.follow_return(pass, cache, last),
            None if case.pool.is_none() || !case.is_awake() => case.release(),
            None => {}
        }
        case
    }

    fn follow_sleep(&mut self, pass: &Pass<'_>, last: &LastNode) {
        let machine = &self.member.machine;
        let why = self.member.can_wake().err().unwrap_or_else(|| reason("Asleep", "it wakes when a pod needs it"));
        self.enter(ScalingState::Asleep, why);
        let has_not_begun = self.node.is_some() && machine.operation().is_none();
        if self.pool.is_none() {
            self.wake("it is in no pool with sleepAfter");
        } else if machine.spec.power == PowerPolicy::On {
            self.wake("spec.power is On");
        } else if self.node.is_some_and(|node| node.uid != last.uid) {
            self.wake("it was started by other means");
        } else if self.node.is_some_and(|it| it.node.unschedulable || it.is_scale_down_disabled) {
            self.wake("its Node was cordoned or annotated, which sleep would lose");
        } else if has_not_begun && pass.has_lasted(self.memory.since, DRAIN_TIMEOUT) {
            self.fail("its shutdown did not begin".to_owned());
            self.wake("its shutdown did not begin");
        }
    }

    fn follow_return(&mut self, pass: &Pass<'_>, cache: &Cache, last: &LastNode) {
        let member = self.member;
        if !member.says(WAKE_TIMED_OUT) && self.stage() != ScalingState::Lost {
            self.wake(member.status.as_ref().map_or("", |status| &status.message));
        }
        let is_late = self.stage() != ScalingState::Waking || pass.has_lasted(self.memory.since, WAKE_TIMEOUT);
        let is_whole =
            |new: &NodeDetails| last.is_matched_by(&new.node, &pass.facts.node_resources(cache, member.name()));
        // The old Node looks well in the first moments of a shutdown.
        let is_back = self.is_ready() && !self.needs_restoring() && member.machine.operation().is_none();
        if is_back && (is_late || self.node.is_some_and(is_whole)) {
            self.release();
        } else if is_late {
            self.enter(
                ScalingState::Lost,
                reason(WAKE_TIMED_OUT, "it has no Ready Node 15 minutes after it was woken"),
            );
        }
    }

    pub fn enter(&mut self, stage: ScalingState, why: Reason) {
        if self.memory.stage != stage {
            (self.memory.stage, self.memory.since, self.memory.tainted) = (stage, self.now, None);
        }
        self.why = why;
    }

    /// A Machine in a pool gets its reason later in the pass.
    fn release(&mut self) {
        self.enter(ScalingState::Kept, reason("NoPool", "it is in no pool with sleepAfter"));
    }

    pub fn wake(&mut self, why: &str) {
        self.enter(ScalingState::Waking, reason("Waking", why));
    }

    pub fn fail(&mut self, why: String) {
        self.enter(ScalingState::Kept, reason(FAILED, &why));
        self.memory.failure = Some((self.now, why));
    }

    pub fn stage(&self) -> ScalingState {
        self.memory.stage
    }

    pub fn is_awake(&self) -> bool {
        self.stage() <= ScalingState::Kept
    }

    pub fn is_ready(&self) -> bool {
        self.member.is("Ready") && self.node.is_some_and(NodeDetails::is_ready)
    }

    /// Whether it counts for `minOn` and `maxOn`.
    pub fn is_on(&self) -> bool {
        let machine = &self.member.machine;
        let runs = self.stage() == ScalingState::Waking || (self.is_awake() && self.node.is_some());
        runs && !machine.status.control_plane
            && machine.spec.power != PowerPolicy::Off
            && machine.status.phase != "Failed"
    }

    pub fn needs_restoring(&self) -> bool {
        self.member
            .last_node
            .as_ref()
            .zip(self.node)
            .is_some_and(|(last, new)| last.uid != new.uid && !last.is_restored)
    }
}

/// Counts Machines by the position of their pool.
pub fn count(
    pass: &Pass<'_>,
    contexts: &[MachineContext<'_>],
    counts: impl Fn(&MachineContext<'_>) -> bool,
) -> Vec<usize> {
    let mut all = vec![0; pass.fleet.pools.len()];
    contexts.iter().filter(|case| counts(case)).filter_map(|case| case.pool).for_each(|(pool, _)| all[pool] += 1);
    all
}

/// The slots of the nodes that take pods now, those without a Machine too.
pub fn open_slots(pass: &Pass<'_>, contexts: &[MachineContext<'_>], cache: &Cache) -> Vec<usize> {
    let away = contexts.iter().filter(|case| !matches!(case.stage(), ScalingState::Kept | ScalingState::Unneeded));
    let away: HashSet<&str> = away.map(|case| case.member.name()).collect();
    let running = pass.facts.nodes.values().filter(|it| it.is_ready() && !away.contains(&*it.node.name));
    running.filter_map(|it| cache.slot(&it.node.name)).collect()
}
