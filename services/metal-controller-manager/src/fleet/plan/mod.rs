//! Decides what to record, what to ask of each BMC and which Nodes to taint. Pure. Start reading at [`steps`].

mod case;
mod identity;
mod install;
mod limits;
mod memory;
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

use super::kinds::{Cause, Health, Machine, Node, Pool, PoolStatus, PowerPolicy, Status, Step};
use case::Case;
use identity::Claims;
use limits::{Limits, Quorum};
pub use memory::{Memory, NO_NETWORK_BOOT, Report, UNAUTHORIZED, WAKE_ON_LAN};
pub use status::Event;
use steps::{Move, Next};

/// No routine reading begins while this many jobs run.
const MAX_JOBS: usize = 64;

#[derive(Clone)]
pub struct Fleet {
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

impl Fleet {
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

/// `memories` are by the Machine's UID. Each job that is not replaced must end in [`Memory::finish`].
pub fn plan(fleet: &Fleet, memories: &mut HashMap<String, Memory>) -> Plan {
    let claims = Claims::new(&fleet.machines);
    let mut limits = Limits::new(fleet);
    let mut unclaimed = limits.nodes.clone();
    let mut plan = Plan::default();
    let mut routine = Vec::new();
    for machine in &fleet.machines {
        unclaimed.remove(machine.metadata.name.as_str());
        let memory = memories.entry(machine.metadata.uid.clone()).or_default();
        let case = Case::new(fleet, machine, memory, &claims, &limits);
        let next = steps::next(&case);
        plan.writes.extend(write(machine, &case, &next));
        let is_urgent = (machine.operation().is_some() && !machine.is_excused())
            || (machine.is_waking() && case.memory.read_at().is_none());
        match job(machine, &case, &next) {
            Some(job) if job.order.is_some() || is_urgent => plan.jobs.push(job),
            job => routine.extend(job.map(|job| (case.memory.read_at(), job))),
        }
        if matches!(next, Ok(Move::Begin(..))) {
            limits.withdraw(&machine.metadata.name);
        }
    }
    routine.sort_by_key(|(read_at, _)| *read_at);
    let room = MAX_JOBS.saturating_sub(memories.values().filter(|memory| memory.is_busy).count());
    plan.jobs.extend(routine.into_iter().take(room).map(|(_, job)| job));
    for job in &plan.jobs {
        let memory = memories.entry(job.machine.metadata.uid.clone()).or_default();
        (memory.is_busy, memory.is_ordering) = (true, job.order.is_some());
    }
    for pool in &fleet.pools {
        let (status, events) = status::of_pool(fleet, pool, &limits);
        plan.writes.extend((status != pool.status).then(|| Write::PoolStatus(Arc::clone(pool), status, events)));
    }
    plan.writes.extend(unclaimed.into_keys().map(|name| Write::Create(name.to_owned())));
    plan
}

fn write(machine: &Arc<Machine>, case: &Case<'_>, next: &Next) -> Option<Write> {
    if let Some(fields) = case.node.and_then(|node| identity::learn(machine, node)) {
        return Some(Write::Learn(Arc::clone(machine), fields));
    }
    if let (Some(found), Ok(change @ (Move::Taint | Move::Untaint | Move::Shutdown(_) | Move::DeleteNode))) =
        (case.node, next)
    {
        let (node, version) = (found.name.clone(), found.version.clone());
        return Some(match change {
            Move::Shutdown(is_due) => Write::Shutdown { node, version, boot_id: is_due.then(|| found.boot_id.clone()) },
            Move::DeleteNode => Write::DeleteNode { node, version },
            _ => Write::Taint { node, version, is_wanted: *change == Move::Taint },
        });
    }
    let (status, events) = status::of_machine(case, next);
    if status != machine.status {
        return Some(Write::Status(Arc::clone(machine), Box::new(status), events));
    }
    // Only once the status tells of its Node, or it would look like a new server that is to be installed.
    let is_member = status.node_name.is_some() && !machine.spec.accepted;
    is_member.then(|| Write::Learn(Arc::clone(machine), json!({"accepted": true})))
}

fn job(machine: &Arc<Machine>, case: &Case<'_>, next: &Next) -> Option<Job> {
    let (memory, now) = (case.memory, case.fleet.now);
    let order = match *next {
        Ok(Move::Order(action)) if memory.may_order(machine, action, now) => Some(action),
        _ => None,
    };
    // Pods wait for a waking machine, so its order does not wait for a reading that is under way.
    let is_free = !memory.is_busy || (order.is_some() && machine.is_waking() && !memory.is_ordering);
    let is_due = machine.spec.bmc.is_some() && is_free && (order.is_some() || memory.is_reading_due(machine, now));
    is_due.then(|| Job {
        machine: Arc::clone(machine),
        order,
        boots_from_network: order == Some(Action::On) && install::is_wanted(case) && !machine.wakes_on_lan(),
        identity: memory.identity().filter(|_| case.control.is_ok()).cloned(),
        health: case.node.map(|node| node.health),
        quorum: case.quorum.clone().unwrap_or_default(),
        checks_evacuation: case.node.is_some_and(|node| match machine.step() {
            Some(Step::Fenced) => order.is_none() && machine.spec.power != PowerPolicy::Off && node.taint.is_some(),
            Some(Step::ShuttingDown | Step::PoweringOff) => machine.cause() == Some(Cause::Sleep),
            _ => false,
        }),
    })
}
