//! The supervisor, a pure state machine that turns events and the current time into actions.
//!
//! [`Supervisor::step`] records an event, and [`Supervisor::reconcile`] moves each service toward its desired state.

use init_api::{Service, State as Public, Target};
use node_services::{Spec, position};

/// Back-off after a first failure; it doubles up to [`MAX_BACKOFF_MS`].
pub const INITIAL_BACKOFF_MS: u64 = 1_000;
/// Upper bound of the restart back-off.
pub const MAX_BACKOFF_MS: u64 = 30_000;
/// Uptime after which a service's back-off is reset.
pub const HEALTHY_AFTER_MS: u64 = 60_000;
/// How long a shutdown waits for a service after SIGKILL. A process that is blocked on a network volume whose server is
/// gone cannot exit.
pub const KILL_TIMEOUT_MS: u64 = 10_000;

/// An input of the state machine. Services are identified by their row in the table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// machined selected a new target.
    Target(Target),
    /// An administrator started the service, which also clears its failure and back-off.
    Start(usize),
    /// An administrator stopped the service. It stays down until `Start` or `Restart`.
    Stop(usize),
    /// An administrator restarted the service. Its dependents keep running.
    Restart(usize),
    /// The service asked for a new termination grace period, in milliseconds.
    Grace(usize, u64),
    /// [`Action::Spawn`] succeeded with this PID.
    Started(usize, i32),
    /// [`Action::Spawn`] failed; `permanent` if a retry cannot succeed.
    NotStarted { row: usize, reason: String, permanent: bool },
    /// The process exited with this status.
    Exited(usize, String),
    /// Time has advanced, possibly past a deadline.
    Tick,
    /// The machine is shutting down.
    StopAll,
}

/// A side effect for the event loop to perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Start the process and report back with `Started` or `NotStarted`.
    Spawn(usize),
    /// Send SIGTERM to the process.
    Terminate(usize),
    /// Send SIGKILL to the process.
    Kill(usize),
    /// Print a console message about the service.
    Log(usize, String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum State {
    Waiting,
    Starting,
    Running { pid: i32, since: u64 },
    Stopping { pid: i32, kill_at: u64 },
    Killed { pid: i32, since: u64 },
    Backoff { until: u64 },
    Failed(String),
}

#[derive(Debug)]
struct Entry {
    state: State,
    /// Stopped by an administrator.
    held: bool,
    /// False while the machine configuration switches the service off.
    is_enabled: bool,
    restarts: u32,
    last_exit: String,
    delay: u64,
    /// Milliseconds from SIGTERM to SIGKILL.
    grace: u64,
}

/// The actual and desired state of all services.
#[derive(Debug)]
pub struct Supervisor {
    specs: &'static [Spec],
    entries: Vec<Entry>,
    target: Target,
    stop_all: bool,
}

impl Supervisor {
    /// Starts with no running services and the Maintenance target.
    pub fn new(specs: &'static [Spec]) -> Supervisor {
        let entry = |spec: &Spec| Entry {
            state: State::Waiting,
            held: false,
            is_enabled: true,
            restarts: 0,
            last_exit: String::new(),
            delay: INITIAL_BACKOFF_MS,
            grace: spec.grace_ms,
        };
        Supervisor { specs, entries: specs.iter().map(entry).collect(), target: Target::Maintenance, stop_all: false }
    }

    /// Records which services the machine configuration enables. The next event acts on it.
    pub fn enable(&mut self, is_enabled: impl Fn(&Spec) -> bool) {
        self.specs.iter().zip(&mut self.entries).for_each(|(spec, entry)| entry.is_enabled = is_enabled(spec));
    }

    /// Applies an event at `now`, in milliseconds since boot, and returns the resulting actions.
    pub fn step(&mut self, event: Event, now: u64) -> Vec<Action> {
        let mut actions = Vec::new();
        match event {
            Event::Target(target) => self.target = target,
            Event::StopAll => self.stop_all = true,
            Event::Tick => {}
            Event::Start(row) => self.release(row),
            Event::Stop(row) => {
                self.entries[row].held = true;
                self.stop(row, now, &mut actions);
            }
            Event::Restart(row) => {
                self.release(row);
                self.stop(row, now, &mut actions);
            }
            Event::Grace(row, ms) => self.entries[row].grace = ms,
            Event::Started(row, pid) => self.started(row, pid, now, &mut actions),
            Event::NotStarted { row, reason, permanent } => self.not_started(row, reason, permanent, now, &mut actions),
            Event::Exited(row, status) => self.exited(row, status, now, &mut actions),
        }
        self.abandon_blocked(now, &mut actions);
        self.reconcile(now, &mut actions);
        actions
    }

    /// Returns the time at which the next [`Event::Tick`] is due.
    pub fn deadline(&self) -> Option<u64> {
        let of = |entry: &Entry| match entry.state {
            State::Backoff { until } => Some(until),
            State::Stopping { kill_at, .. } => Some(kill_at),
            State::Killed { since, .. } if self.stop_all => Some(since + KILL_TIMEOUT_MS),
            _ => None,
        };
        self.entries.iter().filter_map(of).min()
    }

    /// True when no service has a process.
    pub fn all_stopped(&self) -> bool {
        !self.entries.iter().any(|entry| entry.state.is_live())
    }

    /// Returns the status of all services for the control API, without those that are switched off.
    pub fn list(&self) -> Vec<Service> {
        let public = |(spec, entry): (&Spec, &Entry)| Service {
            name: spec.name.to_owned(),
            state: match &entry.state {
                State::Waiting if entry.held => Public::Stopped,
                State::Waiting => Public::Waiting,
                State::Starting => Public::Starting,
                State::Running { pid, since } => Public::Running { pid: pid.cast_unsigned(), since_ms: *since },
                State::Stopping { pid, .. } | State::Killed { pid, .. } => {
                    Public::Stopping { pid: pid.cast_unsigned() }
                }
                State::Backoff { until } => Public::Backoff { until_ms: *until },
                State::Failed(reason) => Public::Failed(reason.clone()),
            },
            restarts: entry.restarts,
            last_exit: entry.last_exit.clone(),
        };
        let rows = self.specs.iter().zip(&self.entries);
        rows.filter(|(_, entry)| entry.is_enabled || entry.state.is_live()).map(public).collect()
    }

    /// During a shutdown, stops waiting for the services that have survived SIGKILL.
    fn abandon_blocked(&mut self, now: u64, actions: &mut Vec<Action>) {
        const REASON: &str = "did not exit after SIGKILL";
        for (row, entry) in self.entries.iter_mut().enumerate() {
            if self.stop_all && matches!(entry.state, State::Killed { since, .. } if since + KILL_TIMEOUT_MS <= now) {
                entry.state = State::Failed(REASON.to_owned());
                actions.push(Action::Log(row, format!("{REASON}; continuing the shutdown")));
            }
        }
    }

    /// Moves each service one step toward its desired state.
    fn reconcile(&mut self, now: u64, actions: &mut Vec<Action>) {
        for row in 0..self.entries.len() {
            let wanted = self.wanted(row);
            match self.entries[row].state {
                State::Waiting if wanted && self.ready(row) => self.spawn(row, actions),
                State::Backoff { until } if wanted && until <= now => {
                    self.entries[row].restarts += 1;
                    // If a dependency has stopped in the meantime, wait for it.
                    self.entries[row].state = State::Waiting;
                    if self.ready(row) {
                        self.spawn(row, actions);
                    }
                }
                State::Backoff { .. } if !wanted => self.entries[row].state = State::Waiting,
                State::Running { .. } if !wanted && !self.has_live_dependents(row) => self.stop(row, now, actions),
                State::Stopping { pid, kill_at } if kill_at <= now => {
                    self.entries[row].state = State::Killed { pid, since: now };
                    actions.push(Action::Log(row, "did not exit within its grace period; killing it".to_owned()));
                    actions.push(Action::Kill(row));
                }
                _ => {}
            }
        }
    }

    fn wanted(&self, row: usize) -> bool {
        let entry = &self.entries[row];
        !self.stop_all && entry.is_enabled && !entry.held && self.specs[row].target <= self.target
    }

    fn ready(&self, row: usize) -> bool {
        self.specs[row]
            .after
            .iter()
            .filter_map(|name| position(self.specs, name))
            .all(|other| matches!(self.entries[other].state, State::Running { .. }))
    }

    /// Returns true if a service that must stop first is still running: a dependent, or one that this service outlives
    /// and that is to stop too.
    fn has_live_dependents(&self, row: usize) -> bool {
        let own = &self.specs[row];
        let stops_first = |other: usize| {
            let spec = &self.specs[other];
            spec.after.contains(&own.name) || (own.outlives.contains(&spec.name) && !self.wanted(other))
        };
        (0..self.specs.len()).any(|other| stops_first(other) && self.entries[other].state.is_live())
    }

    fn spawn(&mut self, row: usize, actions: &mut Vec<Action>) {
        self.entries[row].state = State::Starting;
        actions.push(Action::Spawn(row));
    }

    /// Clears an administrator's stop, a failure and the back-off.
    fn release(&mut self, row: usize) {
        let entry = &mut self.entries[row];
        entry.held = false;
        entry.delay = INITIAL_BACKOFF_MS;
        if matches!(entry.state, State::Failed(_) | State::Backoff { .. }) {
            entry.state = State::Waiting;
        }
    }

    fn stop(&mut self, row: usize, now: u64, actions: &mut Vec<Action>) {
        let entry = &mut self.entries[row];
        let kill_at = now.saturating_add(entry.grace);
        match entry.state {
            State::Running { pid, .. } => {
                entry.state = State::Stopping { pid, kill_at };
                actions.push(Action::Terminate(row));
            }
            State::Backoff { .. } | State::Failed(_) => entry.state = State::Waiting,
            State::Waiting | State::Starting | State::Stopping { .. } | State::Killed { .. } => {}
        }
    }

    fn started(&mut self, row: usize, pid: i32, now: u64, actions: &mut Vec<Action>) {
        self.entries[row].state = State::Running { pid, since: now };
        // A stop request arrived during the start. `reconcile` handles target changes.
        if self.entries[row].held {
            self.stop(row, now, actions);
        }
    }

    fn not_started(&mut self, row: usize, reason: String, permanent: bool, now: u64, actions: &mut Vec<Action>) {
        let entry = &mut self.entries[row];
        entry.last_exit.clone_from(&reason);
        if permanent {
            actions.push(Action::Log(row, format!("failed to start: {reason}")));
            entry.state = State::Failed(reason);
        } else {
            self.back_off(row, &reason, now, actions);
        }
    }

    fn exited(&mut self, row: usize, status: String, now: u64, actions: &mut Vec<Action>) {
        self.entries[row].last_exit.clone_from(&status);
        match self.entries[row].state {
            State::Stopping { .. } | State::Killed { .. } => {
                self.entries[row].state = State::Waiting;
                actions.push(Action::Log(row, format!("stopped ({status})")));
            }
            State::Running { since, .. } => {
                if now.saturating_sub(since) >= HEALTHY_AFTER_MS {
                    self.entries[row].delay = INITIAL_BACKOFF_MS;
                }
                self.back_off(row, &status, now, actions);
            }
            State::Waiting | State::Starting | State::Backoff { .. } | State::Failed(_) => {}
        }
    }

    fn back_off(&mut self, row: usize, status: &str, now: u64, actions: &mut Vec<Action>) {
        let wanted = self.wanted(row);
        let entry = &mut self.entries[row];
        if !wanted {
            entry.state = State::Waiting;
            actions.push(Action::Log(row, format!("exited ({status})")));
            return;
        }
        let delay = entry.delay;
        entry.state = State::Backoff { until: now + delay };
        entry.delay = (delay * 2).min(MAX_BACKOFF_MS);
        actions.push(Action::Log(row, format!("exited ({status}); restarting in {} s", delay / 1000)));
    }
}

impl State {
    fn is_live(&self) -> bool {
        matches!(self, State::Starting | State::Running { .. } | State::Stopping { .. } | State::Killed { .. })
    }
}

#[cfg(test)]
mod tests;
