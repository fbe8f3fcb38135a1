//! The speaker: a thread that runs the election for each load balancer address, sends this machine's claims as
//! heartbeats, and announces the addresses that it wins. A *claim* tells the other machines which addresses this
//! machine holds. An *announcement* is a gratuitous ARP or an unsolicited neighbor advertisement.
//!
//! After a second without a heartbeat, another machine takes over an address, which resets its connections. So this
//! thread must do nothing whose duration a tenant can influence, such as decoding API objects, or listing links while
//! the kernel removes pod interfaces.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use daemon::task;
use tokio::sync::{mpsc, watch};
use tracing::info;

use super::claims::Message;
use super::election::{Claim, Election, HEARTBEAT_INTERVAL, Outcome};
use super::links::Bindings;
use super::sockets::{SocketEvent, Sockets};

/// Number of announcements after a takeover, one per heartbeat, in case frames are lost.
const ANNOUNCEMENT_COUNT: u32 = 4;
/// Limits the rate of the extra heartbeats that conflicting claims trigger.
const MIN_HEARTBEAT_GAP: Duration = Duration::from_millis(25);
/// The delay before a failed socket is replaced.
const REOPEN_DELAY: Duration = Duration::from_secs(1);
const EVENT_QUEUE_CAPACITY: usize = 256;

/// The addresses that this machine can serve, and its health.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Candidate {
    /// The interface on which each address would be announced.
    pub bindings: Bindings,
    /// True if the API server is reachable and the Node is ready.
    pub healthy: bool,
}

/// Starts the thread. The returned channel reports whether this machine announces any address.
///
/// When the sender of `candidate` is dropped, the thread releases all addresses and then closes the returned channel.
pub fn start(candidate: watch::Receiver<Candidate>) -> std::io::Result<watch::Receiver<bool>> {
    let (sender, announcing) = watch::channel(false);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let thread = std::thread::Builder::new().name("speaker".to_owned());
    thread.spawn(move || runtime.block_on(task::local::lasting("speaker", run(candidate, sender))))?;
    Ok(announcing)
}

struct Speaker {
    announcing: watch::Sender<bool>,
    bindings: Bindings,
    election: Election,
    sockets: Sockets,
    /// Newly acquired addresses and their remaining number of announcements.
    pending_announcements: BTreeMap<IpAddr, u32>,
    /// `None` while this machine holds no address.
    next_heartbeat: Option<Instant>,
    last_heartbeat: Instant,
    /// The time at which to replace the sockets that have failed.
    reopen_at: Option<Instant>,
}

async fn run(mut candidate: watch::Receiver<Candidate>, announcing: watch::Sender<bool>) {
    let (sender, mut events) = mpsc::channel(EVENT_QUEUE_CAPACITY);
    let mut speaker = Speaker {
        announcing,
        bindings: BTreeMap::new(),
        election: Election::new(),
        sockets: Sockets::new(sender),
        pending_announcements: BTreeMap::new(),
        next_heartbeat: None,
        last_heartbeat: Instant::now(),
        reopen_at: None,
    };
    loop {
        let due = speaker.next_deadline();
        tokio::select! {
            changed = candidate.changed() => match changed {
                Ok(()) => speaker.update(&candidate.borrow_and_update()),
                Err(_) => break,
            },
            Some(event) = events.recv() => speaker.receive(event),
            () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now).into()), if due.is_some() => {
                // If this thread was stalled, the sockets may hold unread claims. Yield to the tasks that read the
                // sockets, so that a machine whose claims are only unread is not considered dead.
                let now = Instant::now();
                tokio::task::yield_now().await;
                while let Ok(event) = events.try_recv() {
                    speaker.receive(event);
                }
                speaker.tick(now).await;
            }
        }
    }
    speaker.sockets.claim(Claim::Released).await;
}

impl Speaker {
    fn update(&mut self, candidate: &Candidate) {
        self.election.healthy = candidate.healthy;
        self.bindings.clone_from(&candidate.bindings);
        let macs = self.bindings.iter().map(|(ip, binding)| (*ip, binding.mac)).collect();
        let before = self.election.won();
        self.election.set_candidacies(&macs, Instant::now());
        self.apply_election(&before);
    }

    /// Applies the election result to the sockets and timers. `before` is the previous result of [`Election::won`].
    fn apply_election(&mut self, before: &BTreeSet<IpAddr>) {
        let ours = self.election.won();
        self.sockets.set(&self.bindings, &ours);
        if ours != *before {
            info!(addresses = ?ours, "announced addresses changed");
        }
        self.pending_announcements.retain(|ip, _| ours.contains(ip));
        self.announcing.send_replace(!ours.is_empty());
        // Keep the schedule of the heartbeats, or start them now if this is the first address.
        self.next_heartbeat =
            if ours.is_empty() { None } else { Some(self.next_heartbeat.unwrap_or_else(Instant::now)) };
    }

    fn reopen_later(&mut self) {
        self.reopen_at = Some(Instant::now() + REOPEN_DELAY);
    }

    /// Returns the earliest of all timers.
    fn next_deadline(&self) -> Option<Instant> {
        [self.next_heartbeat, self.reopen_at, self.election.next_takeover()].into_iter().flatten().min()
    }

    async fn tick(&mut self, now: Instant) {
        let before = self.election.won();
        // The election result has not changed, but `apply_election` also replaces the sockets that have failed.
        if self.reopen_at.take_if(|at| *at <= now).is_some() {
            self.apply_election(&before);
        }
        let gained = self.election.take_over(now);
        if !gained.is_empty() {
            self.pending_announcements.extend(gained.into_iter().map(|ip| (ip, ANNOUNCEMENT_COUNT)));
            self.apply_election(&before);
            self.next_heartbeat = Some(now);
        }
        if self.next_heartbeat.is_some_and(|at| at <= now) {
            self.heartbeat(now).await;
        }
    }

    /// Sends our claims and any outstanding announcements.
    async fn heartbeat(&mut self, now: Instant) {
        self.sockets.claim(Claim::Held { healthy: self.election.healthy }).await;
        if !self.pending_announcements.is_empty() {
            self.sockets.announce(&self.pending_announcements.keys().copied().collect()).await;
        }
        self.pending_announcements.retain(|_, left| {
            *left -= 1;
            *left > 0
        });
        self.last_heartbeat = now;
        self.next_heartbeat = Some(now + HEARTBEAT_INTERVAL);
    }

    fn receive(&mut self, event: SocketEvent) {
        let Message { from, claim, addresses } = match event {
            SocketEvent::Message(message) => message,
            SocketEvent::Closed => {
                self.reopen_later();
                return;
            }
        };
        let before = self.election.won();
        let now = Instant::now();
        let mut lost = false;
        for ip in addresses {
            match self.election.receive(ip, from, claim, now) {
                Outcome::None => {}
                Outcome::Lost => lost = true,
                Outcome::Conflict => {
                    // Send the next heartbeat early, with one announcement for the neighbors that have cached the other
                    // machine's MAC address.
                    self.pending_announcements.entry(ip).or_insert(1);
                    self.next_heartbeat =
                        self.next_heartbeat.map(|at| at.min(self.last_heartbeat + MIN_HEARTBEAT_GAP).max(now));
                }
            }
        }
        if lost {
            self.apply_election(&before);
        }
    }
}
