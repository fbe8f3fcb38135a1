//! A simulated server and its BMC, for the tests of the fleet controller's power decisions. Times are in seconds from
//! the start of the test.

use bmc::{Action, Power};

use crate::fleet::kinds::{Health, Node};

const BOOT_SECONDS: u64 = 120;
const SHUTDOWN_SECONDS: u64 = 30;
/// The time without a heartbeat after which the health of a Node becomes Unknown.
const NODE_GRACE_SECONDS: u64 = 50;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum BmcBehavior {
    #[default]
    Normal,
    /// Carries out a command after 20 s, and drops any that arrive meanwhile.
    Slow,
    Unreachable,
    WrongPassword,
    /// Acknowledges commands, but does nothing.
    IgnoresCommands,
    /// Ignores commands, and always reports this power state.
    Stuck(Power),
    /// Controls the server with this index instead.
    Miswired(usize),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    /// The operating system has crashed. A power cycle fixes it.
    Hung,
    /// The server runs, and can vote in the control plane's quorum, but its kubelet says that it is not ready.
    KubeletNotReady,
    /// No power cycle helps.
    Broken,
}

#[derive(Clone, Debug, Default)]
pub struct Server {
    pub bmc: BmcBehavior,
    pub fault: Option<Fault>,
    pub is_off: bool,
    /// The time until which the server cannot reach the control plane.
    pub cut_off_until: u64,
    /// The BMC uses IPMI, which reports no MAC addresses.
    pub has_ipmi: bool,
    /// A pod stays on the Node even after the out-of-service taint has been added.
    pub has_stuck_pod: bool,
    /// The server runs a pod that must not run twice.
    pub has_workload: bool,
    pub has_no_node: bool,
    /// machined ignores the annotation that requests a shutdown.
    pub ignores_annotation: bool,
    /// The server has no operating system, so it registers no Node when it starts.
    pub is_blank: bool,
    pub boots_from_network: bool,
    /// The time at which the shutdown in progress ends.
    pub halts_at: Option<u64>,
    /// The command that the BMC has accepted, and the time at which it takes effect.
    pub pending: Option<(Action, u64)>,
    /// The number of jobs that have contacted the BMC.
    pub bmc_jobs: usize,
    /// The last time at which the kubelet reported Ready.
    pub ready_at: u64,
    /// The time at which the latest boot finishes. It also serves as the ID of that boot.
    boots_at: u64,
    /// The value of `boots_at` when the kubelet last reported.
    reported_boot: u64,
    /// The time of the kubelet's last report.
    heartbeat: u64,
}

impl Server {
    pub fn runs(&self, time: u64) -> bool {
        !self.is_off && time >= self.boots_at && matches!(self.fault, None | Some(Fault::KubeletNotReady))
    }

    pub fn receive_command(&mut self, action: Action, time: u64) {
        // A soft power-off asks the operating system to shut down, so it takes time and needs a running system.
        let delay = if self.bmc == BmcBehavior::Slow || action == Action::SoftOff { 20 } else { 0 };
        let has_effect = action != Action::SoftOff || self.runs(time);
        if has_effect && !matches!(self.bmc, BmcBehavior::IgnoresCommands | BmcBehavior::Stuck(_)) {
            self.pending.get_or_insert((action, time + delay));
        }
    }

    pub fn power(&self) -> Power {
        match self.bmc {
            BmcBehavior::Stuck(power) => power,
            _ if self.is_off => Power::Off,
            _ => Power::On,
        }
    }

    /// Simulates the firmware, machined and the kubelet.
    pub fn advance(&mut self, time: u64, node: &mut Node) {
        let (is_off, is_hung) = (self.is_off, self.fault == Some(Fault::Hung));
        // A shutdown ends when it is due or the power is cut. A hung server never finishes it.
        if self.halts_at.take_if(|due| is_off || (*due <= time && !is_hung)).is_some() {
            self.is_off = true;
        }
        self.run_due_command(time);
        node.health = self.send_heartbeat(time, node.health);
        if node.health == Health::Unknown {
            node.is_shutting_down = false;
        }
        // Only the kubelet makes the changes below, so skip them unless it has just sent a heartbeat.
        if self.heartbeat != time {
            return;
        }
        // The kubelet registers a new Node, which has no taints and gets pods at once.
        if std::mem::take(&mut self.has_no_node) {
            node.is_to_be_deleted = false;
            node.is_shutdown_requested = false;
            node.out_of_service = None;
            self.has_workload = true;
        }
        // A shutdown request only applies to the boot for which it was made.
        if self.reported_boot != self.boots_at {
            self.reported_boot = self.boots_at;
            node.is_shutdown_requested = false;
        }
        node.is_shutting_down = node.is_shutdown_requested && !self.ignores_annotation;
        if node.is_shutting_down {
            node.health = Health::NotReady;
            self.halts_at = Some(time + SHUTDOWN_SECONDS);
        }
    }

    /// Carries out the BMC's pending command, if it is due.
    fn run_due_command(&mut self, time: u64) {
        match self.pending.take_if(|(_, due)| *due <= time) {
            Some((Action::On, _)) if self.is_off => {
                self.is_off = false;
                self.boots_at = time + BOOT_SECONDS;
            }
            Some((Action::On, _)) | None => {}
            // A power-off clears every fault except `Broken`.
            Some(_) => {
                self.is_off = true;
                self.fault = self.fault.filter(|fault| *fault == Fault::Broken);
            }
        }
    }

    /// Sends the kubelet's heartbeat if it can, and returns the health of the Node. The health stays at `before` for
    /// [`NODE_GRACE_SECONDS`] after the last heartbeat.
    fn send_heartbeat(&mut self, time: u64, before: Health) -> Health {
        // In all of these cases, the kubelet sends no heartbeat.
        if !self.runs(time)
            || time < self.cut_off_until
            || self.halts_at.is_some()
            || self.is_blank
            || self.boots_from_network
        {
            return if time - self.heartbeat > NODE_GRACE_SECONDS { Health::Unknown } else { before };
        }
        self.heartbeat = time;
        // The server runs, so the only possible fault is `KubeletNotReady`.
        if self.fault.is_some() {
            return Health::NotReady;
        }
        self.ready_at = time;
        Health::Ready
    }
}
