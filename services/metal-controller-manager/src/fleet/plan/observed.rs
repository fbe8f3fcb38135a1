//! What this leader has seen of one Machine. A new leader starts with nothing, so it waits and confirms again.

use std::time::{Duration, Instant};

use bmc::{Action, Identity, Power};

use crate::fleet::kinds::{Health, Machine, Node, OperationStep, ProvisioningStep, Reason};

/// A BMC takes up to 11 s to follow an order, and may lose one that comes meanwhile.
const ORDER_INTERVAL: Duration = Duration::from_secs(30);
/// Wake-on-LAN is lost on a server that has not finished its shutdown.
const PACKET_INTERVAL: Duration = Duration::from_secs(5);
/// An older reading confirms nothing.
const FRESH: Duration = Duration::from_secs(15);
pub const UNAUTHORIZED: &str = "Unauthorized";
pub const NO_NETWORK_BOOT: &str = "NoNetworkBoot";
pub const WAKE_ON_LAN: &str = "WakeOnLAN";

/// The outcome of a [`super::Job`].
#[derive(Clone, Debug)]
pub struct JobReport {
    pub at: Instant,
    pub order: Option<(Action, Result<(), Reason>)>,
    /// Taken after the order.
    pub reading: Result<(Identity, Power), Reason>,
    /// Whether pods and attachments have left the Node, if the job was to look.
    pub is_evacuated: Option<bool>,
}

#[derive(Debug, Default)]
pub struct ObservedState {
    pub(super) report: Option<JobReport>,
    /// Why the last order failed.
    pub(super) refusal: Option<Reason>,
    pub(super) is_busy: bool,
    /// The job that runs has an order.
    pub(super) is_ordering: bool,
    /// Whether the Node is Ready, if there is one, and since when.
    pub(super) readiness: Option<(Option<bool>, Instant)>,
    pub(super) unready_since: Option<Instant>,
    /// When it was last Ready, or kept from being repaired by a limit. A new leader must assume that it just was.
    pub(super) grace_period_start: Option<Instant>,
    pub(super) off_but_ready_since: Option<Instant>,
    pub(super) step_since: Option<Instant>,
    /// When the power button was first pressed in this step.
    pub(super) shutdown_since: Option<Instant>,
    /// The kubelet has reported a shutdown, and nothing since.
    pub(super) has_seen_shutdown: bool,
    step: Option<OperationStep>,
    order: Option<(Action, Instant)>,
    /// The BMC has taken a ForceOff, and has answered for the same server ever since.
    is_forced_off: bool,
}

impl ObservedState {
    pub fn finish(&mut self, report: JobReport) {
        let reading = report.reading.as_ref().ok();
        let has_started = self.power() == Some(Power::Off) && reading.is_some_and(|(_, power)| *power != Power::Off);
        if has_started {
            self.order.take_if(|(action, _)| *action == Action::ForceOff);
        }
        if let Some((action, outcome)) = report.order.clone() {
            self.order = Some((action, report.at));
            self.is_forced_off = action == Action::ForceOff && outcome.is_ok();
            self.refusal = outcome.err();
            self.shutdown_since = (action == Action::SoftOff).then(|| self.shutdown_since.unwrap_or(report.at));
        }
        self.is_forced_off &= reading.is_some_and(|(identity, _)| self.identity() == Some(identity));
        (self.report, self.is_busy, self.is_ordering) = (Some(report), false, false);
    }

    pub(super) fn observe(&mut self, machine: &Machine, node: Option<&Node>, now: Instant) {
        let health = node.map(|node| node.health);
        if health != Some(Health::Unknown) {
            self.has_seen_shutdown = node.is_some_and(|node| node.is_shutting_down);
        }
        let since = |old: Option<Instant>, holds: bool| holds.then(|| old.unwrap_or(now));
        let is_ready = health == Some(Health::Ready);
        self.grace_period_start = self.grace_period_start.filter(|_| !is_ready).or(Some(now));
        self.unready_since = since(self.unready_since, health.is_some() && !is_ready);
        self.off_but_ready_since = since(self.off_but_ready_since, is_ready && self.power() == Some(Power::Off));
        let readiness = health.map(|_| is_ready);
        self.readiness = self.readiness.filter(|(old, _)| *old == readiness).or(Some((readiness, now)));
        if self.step != machine.step() {
            (self.step, self.step_since) = (machine.step(), Some(now));
            (self.refusal, self.shutdown_since) = (None, None);
            // That order has been followed, and must not delay the next start.
            self.order.take_if(|(action, _)| *action == Action::On && self.step == Some(OperationStep::Succeeded));
        }
        self.is_forced_off &= matches!(self.step, Some(OperationStep::PoweringOff | OperationStep::Fenced));
    }

    pub(super) fn identity(&self) -> Option<&Identity> {
        Some(&self.report.as_ref()?.reading.as_ref().ok()?.0)
    }

    pub(super) fn power(&self) -> Option<Power> {
        Some(self.report.as_ref()?.reading.as_ref().ok()?.1)
    }

    pub(super) fn is_evacuated(&self) -> Option<bool> {
        self.report.as_ref()?.is_evacuated
    }

    pub(super) fn read_at(&self) -> Option<Instant> {
        self.report.as_ref().map(|report| report.at)
    }

    /// An Off that follows no order of ours may be the moment before a start.
    pub(super) fn power_off_confirmed(&self) -> bool {
        self.is_forced_off && self.power() == Some(Power::Off)
    }

    pub(super) fn is_fresh(&self, now: Instant) -> bool {
        self.read_at().is_some_and(|at| now - at <= FRESH)
    }

    /// The time since the last step or order.
    pub(super) fn quiet_for(&self, now: Instant) -> Duration {
        self.step_since.max(self.order.map(|(_, at)| at)).map_or(Duration::MAX, |at| now - at)
    }

    pub(super) fn may_order(&self, machine: &Machine, action: Action, now: Instant) -> bool {
        let interval = if machine.wakes_on_lan() && machine.is_waking() { PACKET_INTERVAL } else { ORDER_INTERVAL };
        self.order.is_none_or(|(last, at)| now - at >= interval || (last != action && last != Action::On))
    }

    /// BMCs have no events that work everywhere, so they are polled.
    pub(super) fn is_reading_due(&self, machine: &Machine, now: Instant) -> bool {
        let Some(report) = &self.report else { return true };
        let is_at_rest = machine.operation().is_none_or(|operation| operation.step == OperationStep::Asleep);
        let interval = match &report.reading {
            // BMCs lock an account after a few failures.
            Err(fault) if fault.name == UNAUTHORIZED => Duration::from_secs(600),
            _ if is_at_rest && machine.stage() != Some(ProvisioningStep::Booting) => Duration::from_secs(60),
            Ok(_) if self.quiet_for(now) < ORDER_INTERVAL => Duration::from_millis(500),
            _ => Duration::from_secs(10),
        };
        now - report.at >= interval
    }
}
