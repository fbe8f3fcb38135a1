//! The state machine of a VRRP router with preemption (RFC 9568, section 6.4). This module does no I/O.
//!
//! Each machine that can hold the virtual IP is a "router". The *active* router holds the address and *advertises* its
//! priority at intervals. The other routers are *backups*, and take over when the advertisements stop.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

/// The interval of advertisements. A backup takes over after almost four of them are missing.
pub(super) const INTERVAL: Duration = Duration::from_millis(250);
/// The priority with which the active router tells the backups not to wait for it.
pub(super) const RESIGNING: u8 = 0;
/// How often gratuitous ARP is repeated after the first announcement, in case frames are lost. One repetition is sent
/// with each advertisement.
const REPEATS: u8 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Advertisement {
    pub(super) from: Ipv4Addr,
    pub(super) priority: u8,
    pub(super) interval: Duration,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Event {
    /// The deadline has passed.
    Timer,
    Heard(Advertisement),
    /// This machine has a new priority.
    Priority(u8),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Sends an advertisement with this priority.
    Advertise(u8),
    /// Sends gratuitous ARP for the address.
    Announce,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// Stands by. The field is the IP address of the active router, once an advertisement has arrived from one.
    Backup(Option<Ipv4Addr>),
    /// Holds the virtual IP. The number counts the gratuitous ARP announcements that remain to be sent.
    Active(u8),
}

#[derive(Debug)]
pub(super) struct Router {
    own: Ipv4Addr,
    priority: u8,
    pub(super) state: State,
    pub(super) deadline: Instant,
}

impl Router {
    pub(super) fn new(own: Ipv4Addr, priority: u8, now: Instant) -> Self {
        Self { own, priority, state: State::Backup(None), deadline: now + INTERVAL * 3 + skew(priority, INTERVAL) }
    }

    pub(super) fn step(&mut self, event: Event, now: Instant) -> Vec<Action> {
        match (self.state, event) {
            (State::Backup(_), Event::Timer) => return self.advertise(REPEATS + 1, now),
            (State::Active(left), Event::Timer) => return self.advertise(left, now),
            (State::Backup(_), Event::Heard(heard)) if heard.priority == RESIGNING => {
                self.deadline = now + skew(self.priority, heard.interval);
            }
            (State::Backup(_), Event::Heard(heard)) if heard.priority >= self.priority => self.follow(heard, now),
            // The active router has a lower priority. The timer keeps running, so that this machine preempts that
            // router.
            (State::Backup(_), Event::Heard(heard)) => self.state = State::Backup(Some(heard.from)),
            // Two routers are active. The higher priority wins, and the higher address breaks a tie.
            (State::Active(_), Event::Heard(heard)) if (heard.priority, heard.from) > (self.priority, self.own) => {
                self.follow(heard, now);
                // This extends the RFC. There is no virtual MAC address, so the winner must send gratuitous ARP again,
                // which this last advertisement prompts it to do.
                return vec![Action::Advertise(self.priority)];
            }
            // The other router has lost or resigned. Hosts may have learned its MAC address, so announce ours again.
            (State::Active(_), Event::Heard(_)) => return self.advertise(REPEATS + 1, now),
            // This extends the RFC. When its priority drops, the active router sends a resignation, followed by an
            // advertisement with the new priority. Backups with a higher priority then take over quickly, while the
            // remaining backups accept the advertisement and keep waiting. This router keeps the address until a backup
            // takes over.
            (State::Active(left), Event::Priority(priority)) if priority < self.priority => {
                self.priority = priority;
                return [vec![Action::Advertise(RESIGNING)], self.advertise(left, now)].concat();
            }
            (_, Event::Priority(priority)) => self.priority = priority,
        }
        Vec::new()
    }

    /// Becomes or stays active, and advertises. If any `announcements` remain, one of them is sent too.
    fn advertise(&mut self, announcements: u8, now: Instant) -> Vec<Action> {
        self.state = State::Active(announcements.saturating_sub(1));
        self.deadline = now + INTERVAL;
        let mut actions = vec![Action::Advertise(self.priority)];
        if announcements > 0 {
            actions.push(Action::Announce);
        }
        actions
    }

    /// Becomes or stays a backup of the router that sent `active`, and restarts the timer for taking over.
    fn follow(&mut self, active: Advertisement, now: Instant) {
        self.state = State::Backup(Some(active.from));
        self.deadline = now + active.interval * 3 + skew(self.priority, active.interval);
    }
}

/// Returns the RFC's Skew_Time, which lets the backup with the highest priority time out first.
fn skew(priority: u8, interval: Duration) -> Duration {
    interval * (256 - u32::from(priority)) / 256
}

#[cfg(test)]
mod tests {
    use super::Action::{Advertise, Announce};
    use super::State::{Active, Backup};
    use super::*;

    fn host(number: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, 0, number)
    }

    fn heard(from: u8, priority: u8) -> Event {
        Event::Heard(Advertisement { from: host(from), priority, interval: INTERVAL })
    }

    #[test]
    fn transitions_of_router_5_with_priority_40() {
        // The router starts with this deadline, so expecting it means that the timer is left alone.
        const SAME: u64 = 7;
        // `behind(n)` is a backup of host n, and `heard(n, priority)` is an advertisement from host n.
        let behind = |number| Backup(Some(host(number)));
        // Each row has the state, the event, the next state, the next deadline in milliseconds, and the actions. The
        // skew for priority 40 is 210 ms, and 960 ms is three intervals plus the skew.
        let table: &[(State, Event, State, u64, &[Action])] = &[
            (Backup(None), Event::Timer, Active(REPEATS), 250, &[Advertise(40), Announce]),
            (Backup(None), heard(1, 50), behind(1), 960, &[]),
            (Backup(None), heard(1, 40), behind(1), 960, &[]),
            (Backup(None), heard(9, 30), behind(9), SAME, &[]),
            (behind(1), heard(1, RESIGNING), behind(1), 210, &[]),
            (behind(1), Event::Priority(10), behind(1), SAME, &[]),
            (Active(1), Event::Timer, Active(0), 250, &[Advertise(40), Announce]),
            (Active(0), Event::Timer, Active(0), 250, &[Advertise(40)]),
            (Active(0), heard(1, 50), behind(1), 960, &[Advertise(40)]),
            (Active(0), heard(9, 40), behind(9), 960, &[Advertise(40)]),
            (Active(0), heard(1, 40), Active(REPEATS), 250, &[Advertise(40), Announce]),
            (Active(0), heard(9, 30), Active(REPEATS), 250, &[Advertise(40), Announce]),
            (Active(0), heard(9, RESIGNING), Active(REPEATS), 250, &[Advertise(40), Announce]),
            (Active(0), Event::Priority(50), Active(0), SAME, &[]),
            (Active(0), Event::Priority(30), Active(0), 250, &[Advertise(RESIGNING), Advertise(30)]),
        ];
        let now = Instant::now();
        for &(state, event, after, millis, actions) in table {
            let mut router = Router { own: host(5), priority: 40, state, deadline: now + Duration::from_millis(SAME) };
            assert_eq!(router.step(event, now), actions, "{state:?} {event:?}");
            let found = (router.state, (router.deadline - now).as_millis());
            assert_eq!(found, (after, millis.into()), "{state:?} {event:?}");
        }
    }

    /// Runs the routers for three seconds, with or without a network between them, and returns the active ones.
    fn run(routers: &mut [Router], now: &mut Instant, is_connected: bool) -> Vec<usize> {
        // The advertisements in flight, each as its sender's index and priority. They arrive after one millisecond.
        let mut wire: Vec<(usize, u8)> = Vec::new();
        for _ in 0..3000 {
            *now += Duration::from_millis(1);
            let arrived = std::mem::take(&mut wire);
            for (index, router) in routers.iter_mut().enumerate() {
                let others = arrived.iter().filter(|(from, _)| is_connected && *from != index);
                let events = others.map(|&(from, priority)| heard(from as u8, priority));
                let mut actions: Vec<Action> = events.flat_map(|event| router.step(event, *now)).collect();
                if router.deadline <= *now {
                    actions.extend(router.step(Event::Timer, *now));
                }
                for action in actions {
                    if let Advertise(priority) = action {
                        wire.push((index, priority));
                    }
                }
            }
        }
        (0..routers.len()).filter(|index| matches!(routers[*index].state, Active(_))).collect()
    }

    #[test]
    fn the_highest_priority_wins_and_an_equal_priority_does_not_preempt() {
        let now = &mut Instant::now();
        let mut routers = [0, 1, 2].map(|number| Router::new(host(number), 10, *now));
        let connected = true;
        let partitioned = false;
        // If several routers of equal priority are active, the highest address wins.
        assert_eq!(run(&mut routers, now, connected), [2]);
        // In each step, the router `index` gets a new priority, after which `holder` has the address.
        // Router 0 preempts router 2, and keeps the address when router 1 only equals its priority. It hands over to
        // router 1 when it drops to 40, and router 1 keeps the address when all three are at 40.
        for (index, priority, holder) in [(0, 50, 0), (1, 50, 0), (2, 40, 0), (0, 40, 1), (1, 40, 1)] {
            routers[index].step(Event::Priority(priority), *now);
            assert_eq!(run(&mut routers, now, connected), [holder], "after {index} got {priority}");
        }
        // In a partition, every router becomes active. Afterwards, the highest address again breaks the tie.
        assert_eq!(run(&mut routers, now, partitioned), [0, 1, 2]);
        assert_eq!(run(&mut routers, now, connected), [2]);
    }
}
