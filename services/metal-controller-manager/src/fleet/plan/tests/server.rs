//! A simulated server and its BMC, for the tests of the plan. Times are in seconds from the start of the test.

use bmc::{Action, Power};

use crate::fleet::kinds::{Health, Node};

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
    Hung,
    /// The server and its store member run, but its kubelet says that it is not ready.
    KubeletNotReady,
    /// No power cycle helps.
    Broken,
}

#[derive(Clone, Debug, Default)]
pub struct Server {
    pub bmc: BmcBehavior,
    pub fault: Option<Fault>,
    pub is_off: bool,
    pub cut_off_until: u64,
    /// The BMC uses IPMI, which reports no MAC addresses.
    pub has_ipmi: bool,
    pub has_stuck_pod: bool,
    /// The server runs a pod that must not run twice.
    pub has_workload: bool,
    pub has_no_node: bool,
    pub ignores_annotation: bool,
    /// The server has no operating system, so it registers no Node when it starts.
    pub is_blank: bool,
    pub boots_from_network: bool,
    /// The time at which the shutdown in progress ends.
    pub halts_at: Option<u64>,
    pub pending: Option<(Action, u64)>,
    pub bmc_jobs: usize,
    pub ready_at: u64,
    boots_at: u64,
    reported_boot: u64,
    heartbeat: u64,
}

impl Server {
    pub fn runs(&self, time: u64) -> bool {
        !self.is_off && time >= self.boots_at && matches!(self.fault, None | Some(Fault::KubeletNotReady))
    }

    pub fn receive_command(&mut self, action: Action, time: u64) {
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

    /// Plays the firmware, machined and the kubelet.
    pub fn advance(&mut self, time: u64, node: &mut Node) {
        let (is_off, is_hung) = (self.is_off, self.fault == Some(Fault::Hung));
        self.is_off |= self.halts_at.take_if(|due| is_off || (*due <= time && !is_hung)).is_some();
        node.health = self.health(time, node.health);
        node.is_shutting_down &= node.health != Health::Unknown;
        if self.heartbeat != time {
            return;
        }
        if std::mem::take(&mut self.has_no_node) {
            (node.is_to_be_deleted, node.is_shutdown_requested, node.out_of_service) = (false, false, None);
            self.has_workload = true;
        }
        node.is_shutdown_requested &= std::mem::replace(&mut self.reported_boot, self.boots_at) == self.boots_at;
        node.is_shutting_down = node.is_shutdown_requested && !self.ignores_annotation;
        if node.is_shutting_down {
            (node.health, self.halts_at) = (Health::NotReady, Some(time + 30));
        }
    }

    /// Carries out a command that is due, and returns the health of the Node, which lags by the grace period.
    fn health(&mut self, time: u64, before: Health) -> Health {
        match self.pending.take_if(|(_, due)| *due <= time) {
            Some((Action::On, _)) if self.is_off => (self.is_off, self.boots_at) = (false, time + 120),
            Some((Action::On, _)) | None => {}
            Some(_) => (self.is_off, self.fault) = (true, self.fault.filter(|fault| *fault == Fault::Broken)),
        }
        if !self.runs(time)
            || time < self.cut_off_until
            || self.halts_at.is_some()
            || self.is_blank
            || self.boots_from_network
        {
            return if time - self.heartbeat > 50 { Health::Unknown } else { before };
        }
        self.heartbeat = time;
        if self.fault.is_some() {
            return Health::NotReady;
        }
        self.ready_at = time;
        Health::Ready
    }
}
