//! What the current leader has observed about one Machine: the readings of its BMC, the power commands sent to it, and
//! how long its Node has been in its present state.
//!
//! This state is kept only in memory. A newly elected leader starts without it, and therefore waits out every timeout
//! again and confirms every power-off again.
//!
//! A *job* is a background task that may send one power command, and then reads the BMC (a *reading*). An *operation*,
//! such as a repair, is a sequence of *steps* in the Machine's status. A *pass* is one reconciliation.

use std::time::{Duration, Instant};

use bmc::{Action, Identity, Power};
use metal_api::{Machine, OperationStep, ProvisioningStep};

use crate::fleet::kinds::{Health, Node};
use crate::fleet::reason::Reason;

/// The time between power commands. A BMC takes up to 11 s to carry one out, and may drop a command that arrives
/// meanwhile.
const COMMAND_INTERVAL: Duration = Duration::from_secs(30);
/// The time between Wake-on-LAN packets, which a server ignores until its shutdown has finished.
const WAKE_PACKET_INTERVAL: Duration = Duration::from_secs(5);
/// A reading that is older than this is not used to confirm that a server is off.
const MAX_READING_AGE: Duration = Duration::from_secs(15);

/// The reason for a BMC that rejects the credentials.
pub const UNAUTHORIZED: &str = "Unauthorized";
/// The reason for a BMC that rejects the override for a network boot.
pub const NO_NETWORK_BOOT: &str = "NoNetworkBoot";
/// The reason for a reading that has failed because the server has only Wake-on-LAN.
pub const WAKE_ON_LAN: &str = "WakeOnLAN";

/// The outcome of a [`super::Job`].
#[derive(Clone, Debug)]
pub struct JobReport {
    /// The time at which the job ended.
    pub at: Instant,
    pub command: Option<CommandResult>,
    /// The reading that was taken after the command.
    pub reading: Result<Reading, Reason>,
    pub evacuation: Evacuation,
}

#[derive(Clone, Debug)]
pub struct CommandResult {
    pub action: Action,
    /// `Ok` means that the BMC has acknowledged the command, not that it has carried it out.
    pub result: Result<(), Reason>,
}

/// What a BMC reports about its server.
#[derive(Clone, Debug)]
pub struct Reading {
    pub identity: Identity,
    pub power: Power,
}

/// Tells whether pods and volume attachments have left a Node.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Evacuation {
    NotChecked,
    Incomplete,
    Complete,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum NodeState {
    Absent,
    Unready,
    Ready,
}

#[derive(Clone, Copy, Debug)]
struct SentCommand {
    action: Action,
    at: Instant,
}

#[derive(Debug, Default)]
pub struct ObservedState {
    pub(super) last_report: Option<JobReport>,
    /// The error of the last power command in the current step.
    pub(super) command_error: Option<Reason>,
    /// True while a job is running for the Machine.
    pub(super) has_job: bool,
    /// True if the running job has a power command.
    pub(super) job_has_command: bool,
    node_state: Option<NodeState>,
    /// The time at which the Node last appeared, disappeared or changed its readiness.
    pub(super) node_state_since: Option<Instant>,
    /// Set while the Node exists and is not Ready.
    pub(super) unready_since: Option<Instant>,
    /// The time at which the Node was last Ready, or its repair was last blocked. A repair must wait for `repair.after`
    /// from this time. A new leader does not know the time, and uses the time of its first pass.
    pub(super) grace_period_start: Option<Instant>,
    /// Set while the BMC reports Off although the Node is Ready.
    pub(super) off_but_ready_since: Option<Instant>,
    step: Option<OperationStep>,
    /// The time at which this leader first saw the current step of the Machine's operation.
    pub(super) step_since: Option<Instant>,
    /// The step that this leader has decided to record, until the cache shows another step than before.
    pub(super) recorded_step: Option<OperationStep>,
    /// True if this leader has neither recorded the current step nor seen the server off during it; see
    /// [`super::inherited`].
    pub(super) is_step_inherited: bool,
    /// The time of the first request for a graceful shutdown in the current step.
    pub(super) shutdown_since: Option<Instant>,
    /// True if the last thing that the kubelet has reported is a graceful shutdown.
    pub(super) has_seen_shutdown: bool,
    /// The time at which this leader last tried to add the out-of-service taint.
    pub(super) taint_sent_at: Option<Instant>,
    last_command: Option<SentCommand>,
    /// True if the BMC has acknowledged a ForceOff, and has reported the same identity in every reading since.
    is_forced_off: bool,
}

impl ObservedState {
    /// Records the outcome of the Machine's job.
    pub fn finish_job(&mut self, report: JobReport) {
        let reading = report.reading.as_ref().ok();
        // If the server has started again after a ForceOff, the next ForceOff need not wait for the interval.
        let has_started = self.power() == Some(Power::Off) && reading.is_some_and(|new| new.power != Power::Off);
        if has_started && self.last_action() == Some(Action::ForceOff) {
            self.last_command = None;
        }
        if reading.is_some_and(|new| new.power == Power::Off) {
            self.is_step_inherited = false;
        }
        if let Some(CommandResult { action, result }) = report.command.clone() {
            self.last_command = Some(SentCommand { action, at: report.at });
            self.is_forced_off = action == Action::ForceOff && result.is_ok();
            self.command_error = result.err();
            track_since(&mut self.shutdown_since, action == Action::SoftOff, report.at);
        }
        // After a failed reading or a change of identity, a later Off might describe another server.
        if reading.is_none_or(|new| self.identity() != Some(&new.identity)) {
            self.is_forced_off = false;
        }
        self.last_report = Some(report);
        self.has_job = false;
        self.job_has_command = false;
    }

    /// Updates the timers from the current state of the Machine and its Node. Each pass calls this once.
    pub(super) fn update(&mut self, machine: &Machine, node: Option<&Node>, now: Instant) {
        let node_state = match node {
            None => NodeState::Absent,
            Some(node) if node.health == Health::Ready => NodeState::Ready,
            Some(_) => NodeState::Unready,
        };
        if self.node_state != Some(node_state) {
            self.node_state = Some(node_state);
            self.node_state_since = Some(now);
        }
        // When the Node's health becomes Unknown, the kubelet's last message in the Ready condition is overwritten. So
        // `has_seen_shutdown` keeps its previous value while the health is Unknown.
        if node.is_none_or(|node| node.health != Health::Unknown) {
            self.has_seen_shutdown = node.is_some_and(|node| node.is_shutting_down);
        }
        if node_state == NodeState::Ready || self.grace_period_start.is_none() {
            self.grace_period_start = Some(now);
        }
        track_since(&mut self.unready_since, node_state == NodeState::Unready, now);
        let is_off_but_ready = node_state == NodeState::Ready && self.power() == Some(Power::Off);
        track_since(&mut self.off_but_ready_since, is_off_but_ready, now);
        if self.step != machine.operation_step() {
            self.step = machine.operation_step();
            self.step_since = Some(now);
            self.is_step_inherited = self.recorded_step.take() != self.step;
            self.command_error = None;
            self.shutdown_since = None;
            // The operation has succeeded, so its power-on has taken effect and must not delay the next command.
            if self.step == Some(OperationStep::Succeeded) && self.last_action() == Some(Action::On) {
                self.last_command = None;
            }
        }
        // A ForceOff counts only while the operation is powering the server off or keeping it off (fenced).
        if !matches!(self.step, Some(OperationStep::PoweringOff | OperationStep::Fenced)) {
            self.is_forced_off = false;
        }
    }

    fn last_action(&self) -> Option<Action> {
        self.last_command.map(|command| command.action)
    }

    /// Returns the reading of the last job, or `None` if the reading failed.
    fn reading(&self) -> Option<&Reading> {
        self.last_report.as_ref()?.reading.as_ref().ok()
    }

    pub(super) fn identity(&self) -> Option<&Identity> {
        self.reading().map(|reading| &reading.identity)
    }

    pub(super) fn power(&self) -> Option<Power> {
        self.reading().map(|reading| reading.power)
    }

    pub(super) fn evacuation(&self) -> Evacuation {
        self.last_report.as_ref().map_or(Evacuation::NotChecked, |report| report.evacuation)
    }

    /// Returns the time of the last attempt to read the BMC.
    pub(super) fn read_at(&self) -> Option<Instant> {
        self.last_report.as_ref().map(|report| report.at)
    }

    /// Returns true if the BMC reports Off after our own ForceOff. An Off without that command is not trusted, because
    /// the server may be in the middle of a power cycle.
    pub(super) fn power_off_confirmed(&self) -> bool {
        self.is_forced_off && self.power() == Some(Power::Off)
    }

    pub(super) fn has_fresh_reading(&self, now: Instant) -> bool {
        self.read_at().is_some_and(|at| now - at <= MAX_READING_AGE)
    }

    /// Returns the time since the step last changed or a command was last sent, whichever is later.
    pub(super) fn time_since_last_action(&self, now: Instant) -> Duration {
        let command_sent_at = self.last_command.map(|command| command.at);
        let latest = [self.step_since, command_sent_at].into_iter().flatten().max();
        latest.map_or(Duration::MAX, |at| now - at)
    }

    /// Returns true if the rate limit allows a power command now. A command must wait for the interval if it repeats
    /// the last command or follows a power-on. Any other command may be sent at once.
    pub(super) fn may_send(&self, machine: &Machine, action: Action, now: Instant) -> bool {
        let Some(last) = self.last_command else { return true };
        let is_wake_packet = machine.uses_wake_on_lan() && machine.is_waking();
        let interval = if is_wake_packet { WAKE_PACKET_INTERVAL } else { COMMAND_INTERVAL };
        let is_rate_limited = last.action == action || last.action == Action::On;
        if is_rate_limited { now - last.at >= interval } else { true }
    }

    /// Returns true if it is time to poll the BMC. Polling is needed because BMCs have no common way to send
    /// notifications.
    pub(super) fn is_reading_due(&self, machine: &Machine, now: Instant) -> bool {
        let Some(report) = &self.last_report else { return true };
        let is_idle = machine.active_operation().is_none_or(|operation| operation.step == OperationStep::Asleep)
            && machine.provisioning_step() != Some(ProvisioningStep::Booting);
        let interval = match &report.reading {
            // BMCs lock an account after a few failed logins.
            Err(error) if error.name == UNAUTHORIZED => Duration::from_secs(600),
            _ if is_idle => Duration::from_secs(60),
            // A step has just begun or a command was just sent, so the power state is about to change.
            Ok(_) if self.time_since_last_action(now) < COMMAND_INTERVAL => Duration::from_millis(500),
            _ => Duration::from_secs(10),
        };
        now - report.at >= interval
    }
}

/// Keeps in `since` the time from which a condition has held without interruption.
fn track_since(since: &mut Option<Instant>, holds: bool, now: Instant) {
    if !holds {
        *since = None;
    } else if since.is_none() {
        *since = Some(now);
    }
}
