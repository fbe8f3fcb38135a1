//! A simulated server and its BMC. Times are in seconds.

use bmc::{Action, Power};

use crate::fleet::kinds::Health;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Habit {
    #[default]
    Honest,
    /// Follows an order after 20 s, and loses those that come meanwhile.
    Slow,
    Gone,
    WrongPassword,
    /// Takes orders, and does nothing.
    Deaf,
    /// Deaf, and always reads this.
    Stuck(Power),
    /// Belongs to this other server.
    Miswired(usize),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    Hung,
    /// It runs and votes, but its kubelet says that it is not ready.
    Sick,
    /// No power cycle helps.
    Broken,
}

#[derive(Clone, Debug, Default)]
pub struct Server {
    pub habit: Habit,
    pub fault: Option<Fault>,
    pub is_off: bool,
    pub cut_off_until: u64,
    /// Its BMC tells no MAC addresses.
    pub has_ipmi: bool,
    pub has_stuck_pod: bool,
    pub pending: Option<(Action, u64)>,
    pub visits: usize,
    pub ready_at: u64,
    boots_at: u64,
    heartbeat: u64,
}

impl Server {
    pub fn runs(&self, time: u64) -> bool {
        !self.is_off && time >= self.boots_at && matches!(self.fault, None | Some(Fault::Sick))
    }

    pub fn order(&mut self, action: Action, time: u64) {
        let delay = if self.habit == Habit::Slow || action == Action::SoftOff { 20 } else { 0 };
        let is_heard = action != Action::SoftOff || self.runs(time);
        if is_heard && !matches!(self.habit, Habit::Deaf | Habit::Stuck(_)) {
            self.pending.get_or_insert((action, time + delay));
        }
    }

    pub fn power(&self) -> Power {
        match self.habit {
            Habit::Stuck(power) => power,
            _ if self.is_off => Power::Off,
            _ => Power::On,
        }
    }

    /// Returns the health of its Node, which lags by the grace period.
    pub fn advance(&mut self, time: u64, before: Health) -> Health {
        match self.pending.take_if(|(_, due)| *due <= time) {
            Some((Action::On, _)) if self.is_off => (self.is_off, self.boots_at) = (false, time + 120),
            Some((Action::On, _)) | None => {}
            Some(_) => (self.is_off, self.fault) = (true, self.fault.filter(|fault| *fault == Fault::Broken)),
        }
        if !self.runs(time) || time < self.cut_off_until {
            return if time - self.heartbeat > 50 { Health::Silent } else { before };
        }
        self.heartbeat = time;
        if self.fault.is_some() {
            return Health::NotReady;
        }
        self.ready_at = time;
        Health::Ready
    }
}
