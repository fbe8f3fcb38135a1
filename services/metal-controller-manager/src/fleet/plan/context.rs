//! Gathers everything that one pass of the fleet controller knows about one Machine, and provides the checks that must
//! succeed before the server's power is cut.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bmc::Power;
use metal_api::{Machine, OperationStep, PowerPolicy};

use super::identity::IdentityIndex;
use super::limits::{Limits, Quorum};
use super::{ObservedState, Snapshot};
use crate::fleet::kinds::{Health, Node, Pool, RepairPolicy};
use crate::fleet::reason::{Reason, reason};

/// The longest wait for a shutdown to end, for a power command to take effect, or for the Node of a server without
/// power to stop being Ready.
pub const SETTLE_TIME: Duration = Duration::from_secs(300);
/// The least time that a server is given to boot. Large servers test their memory for many minutes.
const MIN_BOOT_TIMEOUT: Duration = Duration::from_secs(900);
/// The reason in `power_control` until this leader has read the BMC for the first time. It is never written to a
/// condition.
pub const NOT_READ: &str = "NotRead";

pub struct MachineContext<'a> {
    pub snapshot: &'a Snapshot,
    pub machine: &'a Machine,
    /// The Node that has the Machine's name.
    pub node: Option<&'a Arc<Node>>,
    /// The first pool that selects the Machine.
    pub pool: Option<&'a Pool>,
    pub observed: &'a ObservedState,
    /// The condition Identified. It is `Ok` if the Machine and its Node are clearly the same server.
    pub identified: Result<Reason, Reason>,
    /// The condition PowerControl. It is `Ok` if the BMC answers, belongs to this server, and is not contradicted by
    /// the Node (see `is_bmc_contradicted`).
    pub power_control: Result<(), Reason>,
    /// True if the BMC has reported Off while the Node stayed Ready, and has not reported On since.
    pub is_bmc_contradicted: bool,
    /// The control-plane machines that must stay up if this Machine is powered off, or an error if there are too few.
    pub quorum: Result<Quorum, Reason>,
    /// Set if the Node is unready, but a policy or a limit forbids its repair.
    pub repair_blocker: Option<Reason>,
}

impl<'a> MachineContext<'a> {
    /// Builds the context, after updating `observed` with the current state of the Machine and its Node.
    pub fn new(
        snapshot: &'a Snapshot,
        machine: &'a Machine,
        observed: &'a mut ObservedState,
        identities: &IdentityIndex<'_>,
        limits: &Limits<'a>,
    ) -> Self {
        let name = machine.metadata.name.as_str();
        let node = limits.nodes.get(name).copied();
        observed.update(machine, node.map(Arc::as_ref), snapshot.now);
        let repair_blocker = match node {
            Some(node) if node.health != Health::Ready => limits.repair_blocker(machine, node),
            _ => None,
        };
        // The grace period before a repair starts only once nothing blocks the repair; see `may_repair`.
        if repair_blocker.is_some() {
            observed.grace_period_start = Some(snapshot.now);
        }
        // A contradiction that the status has recorded lasts until the BMC reports On. A new contradiction arises once
        // the BMC has reported Off for `SETTLE_TIME` while the Node stayed Ready.
        let was_contradicted = machine.status.fleet.power.as_ref().is_some_and(|power| power.contradicted);
        let is_bmc_contradicted = (was_contradicted && observed.power() != Some(Power::On))
            || observed.off_but_ready_since.is_some_and(|since| snapshot.now - since >= SETTLE_TIME);
        let mut power_control = check_last_reading(machine, observed, identities);
        if power_control.is_ok() && is_bmc_contradicted {
            power_control = Err(reason("Contradicted", "the BMC reported Off while the Node stayed Ready"));
        }
        Self {
            snapshot,
            machine,
            node,
            pool: snapshot.pools_of(machine).next(),
            observed,
            identified: identities.check_node(machine, node.map(Arc::as_ref)),
            power_control,
            is_bmc_contradicted,
            quorum: limits.quorum_without(name),
            repair_blocker,
        }
    }

    pub fn is_node_ready(&self) -> bool {
        self.node.is_some_and(|node| node.health == Health::Ready)
    }

    /// Returns true if the last reading of the BMC gave this power state.
    pub fn bmc_reports(&self, power: Power) -> bool {
        self.observed.power() == Some(power)
    }

    pub fn has_fresh_reading(&self) -> bool {
        self.observed.has_fresh_reading(self.snapshot.now)
    }

    /// Returns true if `spec.power` is Off.
    pub fn wants_off(&self) -> bool {
        self.machine.spec.power == PowerPolicy::Off
    }

    pub fn repair_policy(&self) -> Option<&RepairPolicy> {
        self.pool?.repair.as_ref().ok()
    }

    /// Returns true if `since` is set and is at least `duration` ago.
    pub fn has_elapsed(&self, since: Option<Instant>, duration: Duration) -> bool {
        since.is_some_and(|since| self.snapshot.now - since >= duration)
    }

    /// Returns the time after a power-on within which the Node must become Ready.
    pub fn boot_timeout(&self) -> Duration {
        self.repair_policy().map_or(MIN_BOOT_TIMEOUT, |policy| policy.after.max(MIN_BOOT_TIMEOUT))
    }

    /// Returns true if neither the operation's step nor the Node's readiness has changed for `duration`.
    pub fn step_and_readiness_unchanged_for(&self, duration: Duration) -> bool {
        let latest_change = [self.observed.step_since, self.observed.node_state_since].into_iter().flatten().max();
        self.has_elapsed(latest_change, duration)
    }

    /// Returns true if no power command can still take effect, not even one that an earlier leader sent in this step.
    pub fn has_settled(&self) -> bool {
        self.observed.time_since_last_action(self.snapshot.now) >= SETTLE_TIME
    }

    /// Checks that the Machine, its Node and its BMC are the same server, and that the Node does not contradict the
    /// power state that the BMC reports.
    pub fn verify_identity(&self) -> Result<(), Reason> {
        self.identified.clone()?;
        self.power_control.clone()
    }

    /// Checks the conditions for any power-off: the control plane keeps its quorum, and the BMC belongs to this server.
    pub fn may_power_off(&self) -> Result<(), Reason> {
        if let Err(error) = &self.quorum {
            return Err(error.clone());
        }
        self.verify_identity()
    }

    /// Checks the conditions for cutting the power in order to repair the server.
    pub fn may_repair(&self) -> Result<(), Reason> {
        if let Some(blocker) = &self.repair_blocker {
            return Err(blocker.clone());
        }
        self.may_power_off()?;
        // The grace period (`repair.after`) starts again whenever a repair was blocked. If it kept running, the last
        // nodes to return from a large outage would be powered off as soon as the pool is back within `maxUnhealthy`. A
        // server that this repair has already powered off needs no grace period.
        let grace_period = self.repair_policy().map_or(Duration::MAX, |policy| policy.after);
        let is_powered_off = self.bmc_reports(Power::Off)
            && matches!(self.machine.operation_step(), Some(OperationStep::PoweringOff | OperationStep::Fenced));
        if !is_powered_off && !self.has_elapsed(self.observed.grace_period_start, grace_period) {
            return Err(reason("GracePeriod", "the repair was interrupted, so the wait for repair.after starts again"));
        }
        Ok(())
    }
}

/// Checks that the last reading of the BMC has succeeded, and that it came from this Machine's server.
fn check_last_reading(
    machine: &Machine,
    observed: &ObservedState,
    identities: &IdentityIndex<'_>,
) -> Result<(), Reason> {
    if machine.spec.bmc.is_none() {
        return Err(reason("NoBMC", "spec.bmc is not set"));
    }
    let Some(report) = &observed.last_report else { return Err(reason(NOT_READ, "")) };
    match &report.reading {
        Ok(reading) => identities.check_bmc(machine, &reading.identity),
        Err(error) => Err(error.clone()),
    }
}
