//! Everything that is known about one Machine in one pass.

use std::time::{Duration, Instant};

use bmc::Power;

use super::identity::IdentityIndex;
use super::limits::{Limits, Quorum};
use super::{ObservedState, Snapshot};
use crate::fleet::kinds::{Health, Machine, Node, OperationStep, Pool, Reason, Repair, reason};

/// After this time a shutdown has ended, an order has taken effect, and a Node without power is no longer Ready.
pub const SETTLE: Duration = Duration::from_secs(300);
/// Large servers test their memory for many minutes.
const BOOT: Duration = Duration::from_secs(900);
/// The reason for as long as this leader has not heard from the BMC. It is never shown.
pub const NOT_READ: &str = "NotRead";

pub struct MachineContext<'a> {
    pub fleet: &'a Snapshot,
    pub machine: &'a Machine,
    pub node: Option<&'a Node>,
    pub pool: Option<&'a Pool>,
    pub memory: &'a ObservedState,
    pub identity: Result<Reason, Reason>,
    /// Whether the BMC can be trusted with a power-off.
    pub control: Result<(), Reason>,
    pub is_contradicted: bool,
    pub quorum: Result<Quorum, Reason>,
    pub repair_blocker: Option<Reason>,
}

impl<'a> MachineContext<'a> {
    pub fn new(
        fleet: &'a Snapshot,
        machine: &'a Machine,
        memory: &'a mut ObservedState,
        claims: &IdentityIndex<'_>,
        limits: &Limits<'a>,
    ) -> Self {
        let name = machine.metadata.name.as_str();
        let node = limits.nodes.get(name).copied();
        memory.observe(machine, node, fleet.now);
        let unready = node.filter(|node| node.health != Health::Ready);
        let repair_blocker = unready.and_then(|node| limits.repair_blocker(machine, node));
        if repair_blocker.is_some() {
            memory.grace_period_start = Some(fleet.now);
        }
        let was_contradicted = machine.status.power.as_ref().is_some_and(|power| power.contradicted);
        let is_contradicted = (was_contradicted && memory.power() != Some(Power::On))
            || memory.off_but_ready_since.is_some_and(|since| fleet.now - since >= SETTLE);
        let control = match memory.report.as_ref().map(|report| &report.reading) {
            _ if machine.spec.bmc.is_none() => Err(reason("NoBMC", "spec.bmc is not set")),
            None => Err(reason(NOT_READ, "")),
            Some(Err(fault)) => Err(fault.clone()),
            Some(Ok((seen, _))) => claims.check_bmc(machine, seen).and_then(|()| match is_contradicted {
                true => Err(reason("Contradicted", "the BMC reported Off while the Node stayed Ready")),
                false => Ok(()),
            }),
        };
        Self {
            fleet,
            machine,
            node,
            pool: fleet.pools_of(machine).next(),
            memory,
            identity: claims.check_node(machine, node),
            control,
            is_contradicted,
            quorum: limits.quorum_without(name),
            repair_blocker,
        }
    }

    pub fn is_ready(&self) -> bool {
        self.node.is_some_and(|node| node.health == Health::Ready)
    }

    pub fn reads(&self, power: Power) -> bool {
        self.memory.power() == Some(power)
    }

    pub fn policy(&self) -> Option<&Repair> {
        self.pool?.repair.as_ref().ok()
    }

    pub fn has_lasted(&self, since: Option<Instant>, time: Duration) -> bool {
        since.is_some_and(|since| self.fleet.now - since >= time)
    }

    pub fn boot_time(&self) -> Duration {
        self.policy().map_or(BOOT, |policy| policy.after.max(BOOT))
    }

    /// Tells whether neither the step nor the Node's readiness has changed.
    pub fn is_steady_for(&self, time: Duration) -> bool {
        self.has_lasted(self.memory.step_since.max(self.memory.readiness.map(|(_, since)| since)), time)
    }

    /// Tells whether no order can still be on its way.
    pub fn has_settled(&self) -> bool {
        self.memory.quiet_for(self.fleet.now) >= SETTLE
    }

    pub fn verify_identity(&self) -> Result<(), Reason> {
        self.identity.clone().and(self.control.clone())
    }

    pub fn may_power_off(&self) -> Result<(), Reason> {
        self.quorum.clone().and(self.verify_identity())
    }

    pub fn may_repair(&self) -> Result<(), Reason> {
        self.repair_blocker.clone().map_or(Ok(()), Err)?;
        self.may_power_off()?;
        // Otherwise the last nodes to return from an outage would be fenced as soon as they are few enough.
        let after = self.policy().map_or(Duration::MAX, |policy| policy.after);
        let is_down = self.reads(Power::Off)
            && matches!(self.machine.step(), Some(OperationStep::PoweringOff | OperationStep::Fenced));
        if !is_down && !self.has_lasted(self.memory.grace_period_start, after) {
            return Err(reason("GracePeriod", "the repair was interrupted, so repair.after begins again"));
        }
        Ok(())
    }
}
