//! The decisions of the fleet controller, which powers servers on and off through their BMCs, for example to repair
//! them. This module decides which progress to record in each Machine's status, which commands to send to BMCs, and
//! which Nodes to taint. It performs no I/O.
//!
//! One call of [`plan`] is a *pass*. For each Machine it builds a [`MachineContext`], lets the state machine in
//! [`steps`] make a [`Decision`], and turns that into at most one [`Write`] and one [`Job`]. Start reading at
//! [`steps`].

mod context;
mod identity;
mod inherited;
mod install;
mod limits;
mod observed;
mod phase;
mod sleep;
mod status;
mod steps;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bmc::{Action, Identity};
use jiff::Timestamp;
use metal_api::{Cause, FleetStatus, Machine, MachinePoolStatus, OperationStep, PowerPolicy};
use serde_json::{Value, json};

use super::kinds::{Health, Node, Pool};
use super::reason::{Event, Reason};
use context::MachineContext;
use identity::IdentityIndex;
use limits::{Limits, Quorum};
pub use observed::{
    CommandResult, Evacuation, JobReport, NO_NETWORK_BOOT, ObservedState, Reading, UNAUTHORIZED, WAKE_ON_LAN,
};
use steps::Decision;

/// No routine job starts while this many jobs are running. A job is routine if it only reads the power state, and no
/// repair or wake-up is waiting for the result.
const MAX_JOBS: usize = 64;

/// The state of the cluster at the start of a pass.
#[derive(Clone)]
pub struct Snapshot {
    /// Sorted by name, like `pools`, so that every pass produces the same messages.
    pub machines: Vec<Arc<Machine>>,
    pub pools: Vec<Arc<Pool>>,
    pub nodes: Vec<Arc<Node>>,
    /// The name of the Node on which this controller runs.
    pub own_node: String,
    /// The monotonic time. All timeouts use it, so that a jump of the wall clock cannot cause a repair.
    pub now: Instant,
    /// The time of the wall clock, for the timestamps in statuses.
    pub time: Timestamp,
}

impl Snapshot {
    fn pools_of<'a>(&'a self, machine: &'a Machine) -> impl Iterator<Item = &'a Pool> {
        self.pools.iter().map(Arc::as_ref).filter(|pool| pool.selects(machine))
    }

    /// Returns true if an RFC 3339 timestamp is less than `age` away from now. An invalid timestamp is not recent.
    fn is_recent(&self, timestamp: &str, age: Duration) -> bool {
        timestamp.parse::<Timestamp>().is_ok_and(|time| self.time.duration_since(time).unsigned_abs() < age)
    }
}

/// A write to the Kubernetes API. It must fail if the object has changed since the plan saw it.
#[derive(Debug)]
pub enum Write {
    /// Creates an empty Machine for the Node with this name.
    CreateMachine(String),
    /// Merges these fields into the spec.
    MachineSpec(Arc<Machine>, Value),
    MachineStatus(Arc<Machine>, Box<FleetStatus>, Vec<Event>),
    PoolStatus(Arc<Pool>, MachinePoolStatus, Vec<Event>),
    /// Adds the out-of-service taint.
    AddTaint(Arc<Node>),
    RemoveTaint(Arc<Node>),
    /// Sets the annotation that makes machined shut the node down.
    RequestShutdown(Arc<Node>),
    CancelShutdown(Arc<Node>),
    DeleteNode(Arc<Node>),
}

/// A request to a BMC: an optional power command, followed by a reading of the power state.
///
/// `identity`, `health` and `quorum` are the facts on which the plan has relied. A power-off is dropped unless all
/// three still hold just before it is sent.
#[derive(Debug)]
pub struct Job {
    pub machine: Arc<Machine>,
    pub command: Option<Action>,
    /// True if the command `On` must make the server boot from the network.
    pub boots_from_network: bool,
    /// The identity that the BMC last reported, if it has been verified to match this Machine.
    pub identity: Option<Identity>,
    /// The health of the Machine's Node, if it has one.
    pub health: Option<Health>,
    /// The other control-plane machines that must answer before this one may be powered off.
    pub quorum: Quorum,
    /// True if the job must first check whether the Node's pods have left. If they have not, it sends no command.
    pub checks_evacuation: bool,
}

#[derive(Debug, Default)]
pub struct Plan {
    pub writes: Vec<Write>,
    /// Each of these replaces any job that is still running for the same Machine.
    pub jobs: Vec<Job>,
}

/// Makes one pass. `observed` is keyed by the Machine's UID, and must be kept from one pass to the next.
///
/// When a job ends, the caller must pass its report to [`ObservedState::finish_job`], unless the job was replaced.
pub fn plan(snapshot: &Snapshot, observed: &mut HashMap<String, ObservedState>) -> Plan {
    let identities = IdentityIndex::new(&snapshot.machines);
    // The limits decide whether a power-off is safe, given the other Machines. They also index the Nodes by name.
    let mut limits = Limits::new(snapshot);
    let mut nodes_without_machine = limits.nodes.clone();
    let mut plan = Plan::default();
    let mut routine_jobs = Vec::new();
    for machine in &snapshot.machines {
        nodes_without_machine.remove(machine.metadata.name.as_str());
        // A Machine that cannot be decoded still counts in the limits. It is not written to, because a write would
        // overwrite what a later release has recorded.
        if machine.decode_error.is_some() {
            continue;
        }
        let state = observed.entry(machine.metadata.uid.clone()).or_default();
        let context = MachineContext::new(snapshot, machine, state, &identities, &limits);
        let decision = steps::decide(&context);
        if let Some(write) = write_for(machine, &context, &decision) {
            plan.writes.push(write);
        }
        if let Some(job) = job_for(machine, &context, &decision) {
            let read_at = context.observed.read_at();
            let wake_up_needs_reading = machine.is_waking() && read_at.is_none();
            let is_urgent = job.command.is_some() || machine.is_being_repaired() || wake_up_needs_reading;
            if is_urgent {
                plan.jobs.push(job);
            } else {
                routine_jobs.push((read_at, job));
            }
        }
        if decision == Ok(Decision::AddTaint) {
            state.taint_sent_at = Some(snapshot.now);
        }
        if let Ok(Decision::Begin { step, .. } | Decision::Enter(step)) = decision {
            state.recorded_step = Some(step);
        }
        // An operation begins on this Machine, so the decisions for the remaining Machines must not count on it.
        if matches!(decision, Ok(Decision::Begin { .. })) {
            limits.exclude_from_quorum(&machine.metadata.name);
        }
    }
    // The BMCs that have never been read (`None`) come first, followed by those that were read longest ago.
    routine_jobs.sort_by_key(|(read_at, _)| *read_at);
    let running_jobs = observed.values().filter(|state| state.has_job).count();
    plan.jobs.extend(routine_jobs.into_iter().take(MAX_JOBS.saturating_sub(running_jobs)).map(|(_, job)| job));
    for job in &plan.jobs {
        let state = observed.entry(job.machine.metadata.uid.clone()).or_default();
        state.has_job = true;
        state.job_has_command = job.command.is_some();
    }
    for pool in &snapshot.pools {
        let (status, events) = status::of_pool(snapshot, pool, &limits);
        if status != pool.status {
            plan.writes.push(Write::PoolStatus(Arc::clone(pool), status, events));
        }
    }
    plan.writes.extend(nodes_without_machine.into_keys().map(|name| Write::CreateMachine(name.to_owned())));
    plan
}

/// Returns the most important write that a Machine or its Node needs. Any others follow in later passes.
fn write_for(
    machine: &Arc<Machine>,
    context: &MachineContext<'_>,
    decision: &Result<Decision, Reason>,
) -> Option<Write> {
    if let Some(node) = context.node {
        if let Some(fields) = identity::missing_spec_fields(machine, node) {
            return Some(Write::MachineSpec(Arc::clone(machine), fields));
        }
        match decision {
            Ok(Decision::AddTaint) => return Some(Write::AddTaint(Arc::clone(node))),
            Ok(Decision::RemoveTaint) => return Some(Write::RemoveTaint(Arc::clone(node))),
            Ok(Decision::RequestShutdown) => return Some(Write::RequestShutdown(Arc::clone(node))),
            Ok(Decision::CancelShutdown) => return Some(Write::CancelShutdown(Arc::clone(node))),
            Ok(Decision::DeleteNode) => return Some(Write::DeleteNode(Arc::clone(node))),
            _ => {}
        }
    }
    let (status, events) = status::of_machine(context, decision);
    if status != machine.status.fleet {
        return Some(Write::MachineStatus(Arc::clone(machine), Box::new(status), events));
    }
    // Set `spec.accepted` for a server that has joined without being provisioned by the cluster. This waits until the
    // status records the Node, because an accepted Machine without a Node looks like a new server to install.
    if status.node_name.is_some() && !machine.spec.accepted {
        return Some(Write::MachineSpec(Arc::clone(machine), json!({"accepted": true})));
    }
    None
}

/// Returns a job if a command or a reading is due.
fn job_for(machine: &Arc<Machine>, context: &MachineContext<'_>, decision: &Result<Decision, Reason>) -> Option<Job> {
    let observed = context.observed;
    let now = context.snapshot.now;
    let command = match *decision {
        Ok(Decision::Send(action)) if observed.may_send(machine, action, now) => Some(action),
        _ => None,
    };
    // Pods are waiting for a waking server, so its command replaces a reading that is in progress.
    let replaces_reading = command.is_some() && machine.is_waking() && !observed.job_has_command;
    let is_due = command.is_some() || observed.is_reading_due(machine, now);
    if machine.spec.bmc.is_none() || !is_due || (observed.has_job && !replaces_reading) {
        return None;
    }
    let checks_evacuation = context.node.is_some_and(|node| match machine.operation_step() {
        // A fenced server has been powered off for a repair. Its pods must have left before it is started again.
        Some(OperationStep::Fenced) => {
            command.is_none() && machine.spec.power != PowerPolicy::Off && node.out_of_service.is_some()
        }
        // A server that goes to sleep has been drained. Its pods must have left before it loses power.
        Some(OperationStep::ShuttingDown | OperationStep::PoweringOff) => {
            machine.operation_cause() == Some(Cause::Sleep)
        }
        _ => false,
    });
    Some(Job {
        machine: Arc::clone(machine),
        command,
        boots_from_network: command == Some(Action::On) && install::is_wanted(context) && !machine.uses_wake_on_lan(),
        identity: if context.power_control.is_ok() { observed.identity().cloned() } else { None },
        health: context.node.map(|node| node.health),
        quorum: context.quorum.clone().unwrap_or_default(),
        checks_evacuation,
    })
}
