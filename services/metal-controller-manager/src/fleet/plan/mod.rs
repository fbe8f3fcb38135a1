//! Decides what to record, what to ask of each BMC and which Nodes to taint. Pure. Start reading at [`steps`].

mod context;
mod identity;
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
use serde_json::{Value, json};

use super::kinds::{Cause, Health, Machine, Node, OperationStep, Pool, PoolStatus, PowerPolicy, Status};
use context::MachineContext;
use identity::IdentityIndex;
use limits::{Limits, Quorum};
pub use observed::{JobReport, NO_NETWORK_BOOT, ObservedState, UNAUTHORIZED, WAKE_ON_LAN};
pub use status::Event;
use steps::{Decision, Next};

/// No routine reading begins while this many jobs run.
const MAX_JOBS: usize = 64;

#[derive(Clone)]
pub struct Snapshot {
    /// Machines and pools are sorted by name, so that every pass gives the same messages.
    pub machines: Vec<Arc<Machine>>,
    pub pools: Vec<Arc<Pool>>,
    pub nodes: Vec<Arc<Node>>,
    /// The Node on which this controller runs.
    pub leader: String,
    /// Waits are measured by this, so that a step of the clock fences nobody.
    pub now: Instant,
    pub time: Timestamp,
}

impl Snapshot {
    fn pools_of<'a>(&'a self, machine: &'a Machine) -> impl Iterator<Item = &'a Pool> {
        self.pools.iter().map(|pool| &**pool).filter(|pool| pool.selector.matches(machine.metadata.labels.as_ref()))
    }

    fn is_older(&self, time: &str, age: Duration) -> bool {
        !time.parse::<Timestamp>().is_ok_and(|time| self.time.duration_since(time).unsigned_abs() < age)
    }
}

/// A write to the API. It must fail if the object has changed since the plan saw it.
#[derive(Debug)]
pub enum Write {
    Create(String),
    /// Adds these fields to the spec.
    Learn(Arc<Machine>, Value),
    Status(Arc<Machine>, Box<Status>, Vec<Event>),
    PoolStatus(Arc<Pool>, PoolStatus, Vec<Event>),
    Taint {
        node: String,
        version: String,
        is_wanted: bool,
    },
    /// Orders the shutdown of this boot, or removes the order.
    Shutdown {
        node: String,
        version: String,
        boot_id: Option<String>,
    },
    DeleteNode {
        node: String,
        version: String,
    },
}

/// A visit to a BMC: perhaps an order, and then a reading. It replaces any other of its Machine.
#[derive(Debug)]
pub struct Job {
    pub machine: Arc<Machine>,
    pub order: Option<Action>,
    pub boots_from_network: bool,
    /// What the plan relied on. A power-off is dropped unless these three still hold just before it.
    pub identity: Option<Identity>,
    pub health: Option<Health>,
    pub quorum: Quorum,
    pub checks_evacuation: bool,
}

#[derive(Debug, Default)]
pub struct Plan {
    pub writes: Vec<Write>,
    pub jobs: Vec<Job>,
}

/// `observed` are by the Machine's UID. Each job that is not replaced must end in [`ObservedState::finish`].
pub fn plan(fleet: &Snapshot, observed: &mut HashMap<String, ObservedState>) -> Plan {
    let claims = IdentityIndex::new(&fleet.machines);
    let mut limits = Limits::new(fleet);
    let mut unclaimed = limits.nodes.clone();
    let mut plan = Plan::default();
    let mut routine = Vec::new();
    for machine in &fleet.machines {
        unclaimed.remove(machine.metadata.name.as_str());
        let memory = observed.entry(machine.metadata.uid.clone()).or_default();
        let context = MachineContext::new(fleet, machine, memory, &claims, &limits);
        let next = steps::next(&context);
        plan.writes.extend(write(machine, &context, &next));
        let is_urgent = (machine.operation().is_some() && !machine.is_planned_outage())
            || (machine.is_waking() && context.memory.read_at().is_none());
        match job(machine, &context, &next) {
            Some(job) if job.order.is_some() || is_urgent => plan.jobs.push(job),
            job => routine.extend(job.map(|job| (context.memory.read_at(), job))),
        }
        if matches!(next, Ok(Decision::Begin(..))) {
            limits.withdraw(&machine.metadata.name);
        }
    }
    routine.sort_by_key(|(read_at, _)| *read_at);
    let room = MAX_JOBS.saturating_sub(observed.values().filter(|memory| memory.is_busy).count());
    plan.jobs.extend(routine.into_iter().take(room).map(|(_, job)| job));
    for job in &plan.jobs {
        let memory = observed.entry(job.machine.metadata.uid.clone()).or_default();
        (memory.is_busy, memory.is_ordering) = (true, job.order.is_some());
    }
    for pool in &fleet.pools {
        let (status, events) = status::of_pool(fleet, pool, &limits);
        plan.writes.extend((status != pool.status).then(|| Write::PoolStatus(Arc::clone(pool), status, events)));
    }
    plan.writes.extend(unclaimed.into_keys().map(|name| Write::Create(name.to_owned())));
    plan
}

fn write(machine: &Arc<Machine>, context: &MachineContext<'_>, next: &Next) -> Option<Write> {
    if let Some(fields) = context.node.and_then(|node| identity::learn(machine, node)) {
        return Some(Write::Learn(Arc::clone(machine), fields));
    }
    if let (
        Some(found),
        Ok(change @ (Decision::Taint | Decision::Untaint | Decision::Shutdown(_) | Decision::DeleteNode)),
    ) = (context.node, next)
    {
        let (node, version) = (found.name.clone(), found.version.clone());
        return Some(match change {
            Decision::Shutdown(is_due) => {
                Write::Shutdown { node, version, boot_id: is_due.then(|| found.boot_id.clone()) }
            }
            Decision::DeleteNode => Write::DeleteNode { node, version },
            _ => Write::Taint { node, version, is_wanted: *change == Decision::Taint },
        });
    }
    let (status, events) = status::of_machine(context, next);
    if status != machine.status {
        return Some(Write::Status(Arc::clone(machine), Box::new(status), events));
    }
    // Only once the status tells of its Node, or it would look like a new server that is to be installed.
    let is_member = status.node_name.is_some() && !machine.spec.accepted;
    is_member.then(|| Write::Learn(Arc::clone(machine), json!({"accepted": true})))
}

fn job(machine: &Arc<Machine>, context: &MachineContext<'_>, next: &Next) -> Option<Job> {
    let (memory, now) = (context.memory, context.fleet.now);
    let order = match *next {
        Ok(Decision::Order(action)) if memory.may_order(machine, action, now) => Some(action),
        _ => None,
    };
    // Pods wait for a waking machine, so its order does not wait for a reading that is under way.
    let is_free = !memory.is_busy || (order.is_some() && machine.is_waking() && !memory.is_ordering);
    let is_due = machine.spec.bmc.is_some() && is_free && (order.is_some() || memory.is_reading_due(machine, now));
    is_due.then(|| Job {
        machine: Arc::clone(machine),
        order,
        boots_from_network: order == Some(Action::On) && install::is_wanted(context) && !machine.wakes_on_lan(),
        identity: memory.identity().filter(|_| context.control.is_ok()).cloned(),
        health: context.node.map(|node| node.health),
        quorum: context.quorum.clone().unwrap_or_default(),
        checks_evacuation: context.node.is_some_and(|node| match machine.step() {
            Some(OperationStep::Fenced) => {
                order.is_none() && machine.spec.power != PowerPolicy::Off && node.taint.is_some()
            }
            Some(OperationStep::ShuttingDown | OperationStep::PoweringOff) => machine.cause() == Some(Cause::Sleep),
            _ => false,
        }),
    })
}
