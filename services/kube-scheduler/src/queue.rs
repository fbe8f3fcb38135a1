//! The scheduling queue: pods that wait for a node. Pure: time is an argument.
//!
//! ```text
//!  new ──▶ active ──pop──▶ in flight ──selected──▶ binding ──▶ removed
//!            ▲                │ unschedulable  failed │        ▲ deleted, or has a node
//!            │                ▼                       ▼
//!            ├─ back-off ◀─ unschedulable        moved on by an event with a positive queueing hint, or after five
//!            └────────────────────┘              minutes; through back-off if its last attempt is recent
//! ```
//!
//! A pod that waited for its volumes leaves back-off early if no other pod is active, as with upstream's
//! `SchedulerPopFromBackoffQ`: a claim is often created a moment after its pod.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use daemon::backoff::Backoff;
use scheduler_framework::framework::ClusterEvent;
use scheduler_framework::plugins::VOLUME_BINDING;
use scheduler_framework::pod::Pod;

/// Time after which an unschedulable pod is retried without an event; it covers events that hints misjudge. Upstream's
/// `DefaultPodMaxInUnschedulablePodsDuration`.
const MAX_UNSCHEDULABLE_DURATION: Duration = Duration::from_secs(300);

/// Orders active pods by descending priority, then by arrival.
type ActiveKey = (Reverse<i64>, u64, String);

#[derive(Debug)]
enum State {
    Active(ActiveKey),
    Backoff(Instant),
    Unschedulable(Instant),
    /// Being scheduled. Events from this number on have happened since.
    InFlight(u64),
    Binding,
    Gated,
}

#[derive(Debug)]
struct Entry {
    pod: Arc<Pod>,
    state: State,
    failed_attempts: u32,
    unschedulable_plugins: PluginNames,
    last_failure: Option<Instant>,
    added: Instant,
}

type PluginNames = BTreeSet<&'static str>;

/// Decides whether an event may make a pod schedulable that these plugins rejected.
pub type QueueingHint<'a> = &'a dyn Fn(&Pod, &PluginNames, &ClusterEvent) -> bool;

/// Scheduling history of a pod, for metrics.
#[derive(Clone, Copy, Debug)]
pub struct History {
    /// Number of attempts including the current one.
    pub attempts: u32,
    /// Time when the pod entered the queue.
    pub added: Instant,
}

/// Numbers of pods by queue, as in the metric `scheduler_pending_pods`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PendingPods {
    pub active: usize,
    pub backoff: usize,
    pub unschedulable: usize,
    pub gated: usize,
}

/// All pods without a node, by uid.
pub struct SchedulingQueue {
    entries: HashMap<String, Entry>,
    active: BTreeSet<ActiveKey>,
    backoff: BTreeSet<(Instant, String)>,
    /// Those in `backoff` that may leave it early.
    impatient: BTreeSet<(Instant, String)>,
    unschedulable: BTreeSet<(Instant, String)>,
    /// The unschedulable pods by spec and rejecting plugins, so that replicas share one call of the queueing hint.
    unschedulable_groups: HashMap<(u64, PluginNames), BTreeSet<String>>,
    /// Events since the oldest pod in flight was popped, oldest first. The first has the number `first_event`.
    in_flight_events: VecDeque<ClusterEvent>,
    first_event: u64,
    /// Numbers of pods in flight by the event number at which they were popped.
    in_flight: BTreeMap<u64, usize>,
    arrivals: u64,
    gated: usize,
    /// Delay before the next attempt, by number of failures.
    backoff_policy: Backoff,
}

impl SchedulingQueue {
    pub fn new(backoff_policy: Backoff) -> Self {
        SchedulingQueue {
            entries: HashMap::new(),
            active: BTreeSet::new(),
            backoff: BTreeSet::new(),
            impatient: BTreeSet::new(),
            unschedulable: BTreeSet::new(),
            unschedulable_groups: HashMap::new(),
            in_flight_events: VecDeque::new(),
            first_event: 0,
            in_flight: BTreeMap::new(),
            arrivals: 0,
            gated: 0,
            backoff_policy,
        }
    }

    /// Adds or updates a pod. An unschedulable pod whose spec has changed is retried.
    pub fn add_or_update(&mut self, pod: Arc<Pod>, now: Instant) {
        let uid = pod.uid.to_string();
        let Some(entry) = self.entries.get_mut(&uid) else {
            let entry = Entry {
                pod,
                state: State::Gated,
                failed_attempts: 0,
                unschedulable_plugins: BTreeSet::new(),
                last_failure: None,
                added: now,
            };
            self.entries.insert(uid.clone(), entry);
            self.gated += 1;
            return self.activate_unless_gated(&uid);
        };
        let changed = !Arc::ptr_eq(&entry.pod.spec, &pod.spec) || entry.pod.resource_claims() != pod.resource_claims();
        match entry.state {
            State::Gated => {
                entry.pod = pod;
                self.activate_unless_gated(&uid);
            }
            State::Unschedulable(_) if changed => {
                // The group depends on the old spec, so the pod leaves it before it is replaced.
                self.detach(&uid);
                if let Some(entry) = self.entries.get_mut(&uid) {
                    entry.pod = pod;
                }
                self.retry(&uid, now);
            }
            _ => entry.pod = pod,
        }
    }

    /// Removes a pod that was deleted or has a node.
    pub fn remove(&mut self, uid: &str) {
        self.detach(uid);
        self.entries.remove(uid);
    }

    /// Takes the active pod with the highest priority. It is in flight until [`SchedulingQueue::start_binding`] or
    /// [`SchedulingQueue::add_unschedulable`].
    pub fn pop(&mut self, now: Instant) -> Option<Arc<Pod>> {
        self.flush(now);
        if self.active.is_empty()
            && let Some((_, uid)) = self.impatient.first().cloned()
        {
            self.activate(&uid);
        }
        let (_, _, uid) = self.active.pop_first()?;
        let next_event = self.first_event + self.in_flight_events.len() as u64;
        let entry = self.entries.get_mut(&uid)?;
        entry.state = State::InFlight(next_event);
        *self.in_flight.entry(next_event).or_default() += 1;
        Some(Arc::clone(&entry.pod))
    }

    /// Returns the latest state of a pod.
    pub fn get(&self, uid: &str) -> Option<&Arc<Pod>> {
        self.entries.get(uid).map(|entry| &entry.pod)
    }

    pub fn pods(&self) -> impl Iterator<Item = &Arc<Pod>> {
        self.entries.values().map(|entry| &entry.pod)
    }

    pub fn history(&self, uid: &str) -> Option<History> {
        let entry = self.entries.get(uid)?;
        Some(History { attempts: entry.failed_attempts + 1, added: entry.added })
    }

    pub fn pending_pods(&self) -> PendingPods {
        PendingPods {
            active: self.active.len(),
            backoff: self.backoff.len(),
            unschedulable: self.unschedulable.len(),
            gated: self.gated,
        }
    }

    /// Marks a pod as binding. Events are not recorded for it any more.
    pub fn start_binding(&mut self, uid: &str) {
        self.detach(uid);
        if let Some(entry) = self.entries.get_mut(uid) {
            entry.state = State::Binding;
        }
    }

    /// Puts a pod back after a failed attempt. It waits for an event if plugins rejected it, unless one has happened
    /// during the attempt; after any other failure (no plugins) it is retried when its back-off is over.
    pub fn add_unschedulable(
        &mut self,
        uid: &str,
        unschedulable_plugins: PluginNames,
        now: Instant,
        hint: QueueingHint<'_>,
    ) {
        let Some(entry) = self.entries.get_mut(uid) else { return };
        let events_before = match entry.state {
            State::InFlight(since) => usize::try_from(since - self.first_event).unwrap_or(0),
            State::Binding => self.in_flight_events.len(),
            _ => return,
        };
        entry.failed_attempts += 1;
        entry.last_failure = Some(now);
        let mut missed_events = self.in_flight_events.iter().skip(events_before);
        let is_worth_retrying = unschedulable_plugins.is_empty()
            || missed_events.any(|event| hint(&entry.pod, &unschedulable_plugins, event));
        entry.unschedulable_plugins = unschedulable_plugins;
        if is_worth_retrying {
            return self.retry(uid, now);
        }
        self.detach(uid);
        if let Some(entry) = self.entries.get_mut(uid) {
            entry.state = State::Unschedulable(now);
            self.unschedulable.insert((now, uid.to_owned()));
            let group = (entry.pod.spec.id, entry.unschedulable_plugins.clone());
            self.unschedulable_groups.entry(group).or_default().insert(uid.to_owned());
        }
    }

    /// Retries the unschedulable pods that an event may help, and records the event for pods in flight. Upstream's
    /// `MoveAllToActiveOrBackoffQueue`.
    pub fn on_event(&mut self, event: ClusterEvent, now: Instant, hint: QueueingHint<'_>) {
        let is_helped = |((_, unschedulable_plugins), uids): &(&(u64, PluginNames), &BTreeSet<String>)| {
            let replica = uids.first().and_then(|uid| self.entries.get(uid));
            replica.is_some_and(|entry| hint(&entry.pod, unschedulable_plugins, &event))
        };
        let groups = self.unschedulable_groups.iter().filter(is_helped);
        let uids: Vec<String> = groups.flat_map(|(_, uids)| uids.iter().cloned()).collect();
        for uid in uids {
            self.retry(&uid, now);
        }
        if !self.in_flight.is_empty() {
            self.in_flight_events.push_back(event);
        }
    }

    /// Makes a pod active that is backing off.
    pub fn end_backoff(&mut self, uid: &str) {
        if self.entries.get(uid).is_some_and(|entry| matches!(entry.state, State::Backoff(_))) {
            self.activate(uid);
        }
    }

    /// Returns the time when the next pod becomes active without an event.
    pub fn next_deadline(&self) -> Option<Instant> {
        let backoff = self.backoff.first().map(|(due, _)| *due);
        let unschedulable = self.unschedulable.first().map(|(since, _)| *since + MAX_UNSCHEDULABLE_DURATION);
        [backoff, unschedulable].into_iter().flatten().min()
    }

    fn flush(&mut self, now: Instant) {
        while let Some((due, uid)) = self.backoff.first().cloned()
            && due <= now
        {
            self.activate(&uid);
        }
        while let Some((since, uid)) = self.unschedulable.first().cloned()
            && since + MAX_UNSCHEDULABLE_DURATION <= now
        {
            self.activate(&uid);
        }
    }

    fn activate_unless_gated(&mut self, uid: &str) {
        if self.entries.get(uid).is_some_and(|entry| !entry.pod.is_gated()) {
            self.activate(uid);
        }
    }

    /// Moves a pod to the active queue, or to the back-off queue until its back-off is over.
    fn retry(&mut self, uid: &str, now: Instant) {
        let Some(entry) = self.entries.get(uid) else { return };
        let due = entry.last_failure.map_or(now, |failure| failure + self.backoff_policy.after(entry.failed_attempts));
        if due <= now {
            return self.activate(uid);
        }
        self.detach(uid);
        self.backoff.insert((due, uid.to_owned()));
        if let Some(entry) = self.entries.get_mut(uid) {
            entry.state = State::Backoff(due);
            if entry.unschedulable_plugins.contains(VOLUME_BINDING) {
                self.impatient.insert((due, uid.to_owned()));
            }
        }
    }

    fn activate(&mut self, uid: &str) {
        self.detach(uid);
        let Some(entry) = self.entries.get_mut(uid) else { return };
        self.arrivals += 1;
        let key = (Reverse(entry.pod.spec.priority), self.arrivals, uid.to_owned());
        entry.state = State::Active(key.clone());
        self.active.insert(key);
    }

    /// Removes a pod from the queue that its state names. The caller has to set a new state.
    fn detach(&mut self, uid: &str) {
        let Some(entry) = self.entries.get_mut(uid) else { return };
        match std::mem::replace(&mut entry.state, State::Binding) {
            State::Active(key) => drop(self.active.remove(&key)),
            State::Backoff(due) => {
                let key = (due, uid.to_owned());
                self.backoff.remove(&key);
                self.impatient.remove(&key);
            }
            State::Unschedulable(since) => {
                self.unschedulable.remove(&(since, uid.to_owned()));
                let group = (entry.pod.spec.id, entry.unschedulable_plugins.clone());
                if let Some(uids) = self.unschedulable_groups.get_mut(&group) {
                    uids.remove(uid);
                    if uids.is_empty() {
                        self.unschedulable_groups.remove(&group);
                    }
                }
            }
            State::InFlight(since) => self.release_in_flight(since),
            State::Gated => self.gated -= 1,
            State::Binding => {}
        }
    }

    /// Ends the flight of a pod and drops the events that only it had to see.
    fn release_in_flight(&mut self, since: u64) {
        if let Some(count) = self.in_flight.get_mut(&since) {
            *count -= 1;
            if *count == 0 {
                self.in_flight.remove(&since);
            }
        }
        let end = self.first_event + self.in_flight_events.len() as u64;
        let first_needed = self.in_flight.first_key_value().map_or(end, |(since, _)| *since);
        while self.first_event < first_needed {
            self.in_flight_events.pop_front();
            self.first_event += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod(name: &str, priority: i64, gated: bool) -> Arc<Pod> {
        let gates = if gated { json!([{"name": "g"}]) } else { json!([]) };
        Arc::new(crate::testing::from_json(json!({
            "metadata": {"name": name, "uid": name}, "spec": {"priority": priority, "schedulingGates": gates},
        })))
    }

    /// Retries every pod when a node is deleted.
    fn hint(_: &Pod, _: &PluginNames, event: &ClusterEvent) -> bool {
        matches!(event, ClusterEvent::NodeDeleted)
    }

    fn queue() -> SchedulingQueue {
        SchedulingQueue::new(Backoff::new(Duration::from_secs(1), Duration::from_secs(10)))
    }

    fn plugins() -> BTreeSet<&'static str> {
        BTreeSet::from(["Fit"])
    }

    fn name(pod: Option<Arc<Pod>>) -> Option<String> {
        pod.map(|pod| pod.name.to_string())
    }

    #[test]
    fn priority_then_arrival() {
        let mut queue = queue();
        let now = Instant::now();
        for (name, priority) in [("a", 0), ("b", 10), ("c", 0), ("d", 10)] {
            queue.add_or_update(pod(name, priority, false), now);
        }
        queue.remove("c");
        let order: Vec<String> = std::iter::from_fn(|| name(queue.pop(now))).collect();
        assert_eq!(order, ["b", "d", "a"]);
    }

    #[test]
    fn a_gated_pod_waits_for_its_gates() {
        let mut queue = queue();
        let now = Instant::now();
        queue.add_or_update(pod("a", 0, true), now);
        assert!(queue.pop(now).is_none());
        queue.add_or_update(pod("a", 0, false), now);
        assert_eq!(name(queue.pop(now)).as_deref(), Some("a"));
    }

    #[test]
    fn an_unschedulable_pod_waits_for_an_event_and_backs_off() {
        let mut queue = queue();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        queue.add_or_update(pod("a", 0, false), start);
        queue.pop(start);
        queue.add_unschedulable("a", plugins(), start, &hint);
        assert!(queue.pop(at(20)).is_none(), "no event");
        queue.on_event(ClusterEvent::NodeDeleted, start, &hint);
        assert_eq!(queue.next_deadline(), Some(at(1)));
        assert!(queue.pop(start).is_none(), "backing off");
        assert!(queue.pop(at(1)).is_some());

        queue.add_unschedulable("a", plugins(), at(1), &hint);
        queue.on_event(ClusterEvent::NodeDeleted, at(2), &hint);
        assert!(queue.pop(at(2)).is_none(), "the second back-off is two seconds");
        assert!(queue.pop(at(3)).is_some());
        queue.add_unschedulable("a", plugins(), at(3), &hint);
        assert!(queue.pop(at(303)).is_some(), "five minutes without an event");
    }

    #[test]
    fn a_pod_that_waited_for_volumes_backs_off_only_behind_others() {
        let mut queue = queue();
        let now = Instant::now();
        queue.add_or_update(pod("a", 10, false), now);
        queue.pop(now);
        queue.add_unschedulable("a", BTreeSet::from([VOLUME_BINDING]), now, &hint);
        assert!(queue.pop(now).is_none(), "no event");
        queue.on_event(ClusterEvent::NodeDeleted, now, &hint);
        queue.add_or_update(pod("b", 0, false), now);
        let order: Vec<String> = std::iter::from_fn(|| name(queue.pop(now))).collect();
        assert_eq!(order, ["b", "a"]);
    }

    #[test]
    fn an_event_during_the_attempt_is_not_lost() {
        let mut queue = queue();
        let now = Instant::now();
        queue.add_or_update(pod("a", 0, false), now);
        queue.pop(now);
        queue.on_event(ClusterEvent::NodeDeleted, now, &hint);
        queue.add_unschedulable("a", plugins(), now, &hint);
        assert!(queue.pop(now + Duration::from_secs(1)).is_some());
        assert_eq!(queue.in_flight.len(), 1);
        queue.remove("a");
        assert_eq!((queue.in_flight.len(), queue.in_flight_events.len(), queue.entries.len()), (0, 0, 0));
    }

    #[test]
    fn a_changed_pod_is_retried() {
        let mut queue = queue();
        let now = Instant::now();
        let unchanged = pod("a", 0, false);
        queue.add_or_update(Arc::clone(&unchanged), now);
        queue.pop(now);
        queue.add_unschedulable("a", plugins(), now, &hint);
        queue.add_or_update(unchanged, now);
        assert!(queue.pop(now + Duration::from_secs(5)).is_none(), "nothing changed");
        queue.add_or_update(pod("a", 5, false), now + Duration::from_secs(5));
        assert!(queue.pop(now + Duration::from_secs(5)).is_some());
    }
}
