//! The pod lifecycle event generator: wakes pod workers on events from the runtime. A periodic relist, timed by
//! [`Schedule`], catches missed events and finds orphans. If the runtime has no events, the relist runs every second.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cri_api::v1::runtime_service_client::RuntimeServiceClient;
use cri_api::v1::{ContainerEventResponse, GetEventsRequest};
use daemon::backoff::Backoff;
use daemon::{Shutdown, task};
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use tokio::time::{Instant, sleep, sleep_until};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::metrics::{RELIST_DURATION, RELIST_INTERVAL};
use crate::observed::labels;
use crate::pod_workers::PodWorkers;
use crate::runtime::ListEntry;
use crate::shared::Shared;
use crate::sync::remove_volumes;
use crate::volumes;

/// Initial relist interval after events may have been missed; doubles with each relist.
const MIN_RELIST_PERIOD: Duration = Duration::from_secs(1);
const MAX_RELIST_PERIOD: Duration = Duration::from_secs(300);
/// Maximum delay from an event to the next relist, since the pod may have left orphans.
const RELIST_AFTER_EVENT: Duration = Duration::from_secs(30);
/// The time until a runtime without events is asked for them again, since its configuration may have changed.
const RESUBSCRIBE_PERIOD: Duration = Duration::from_secs(10);

/// Timing of the next relist. Events can advance it but never postpone it.
struct Schedule {
    due: Instant,
    backoff: Backoff,
    /// True if the last relist found nothing to do.
    settled: bool,
    /// Until this time there are no events, so the interval does not grow.
    polling_until: Instant,
}

impl Schedule {
    fn new(now: Instant) -> Self {
        let backoff = Backoff::new(MIN_RELIST_PERIOD, MAX_RELIST_PERIOD).jitter(0.0);
        Schedule { due: now, backoff, settled: true, polling_until: now }
    }

    /// Schedules the next relist, resetting the interval when work first appears.
    fn listed(&mut self, now: Instant, settled: bool) {
        let found_work = std::mem::replace(&mut self.settled, settled) && !settled;
        if found_work || now < self.polling_until {
            self.backoff.reset();
        }
        self.due = now + self.backoff.next_delay();
    }

    fn event(&mut self, now: Instant) {
        self.due = self.due.min(now + RELIST_AFTER_EVENT);
    }

    /// Relists frequently for a while because events may have been missed.
    fn expedite(&mut self, now: Instant) {
        self.backoff.reset();
        self.due = self.due.min(now + MIN_RELIST_PERIOD);
    }

    /// Relists at the shortest interval until the next subscription.
    fn poll(&mut self, now: Instant) {
        self.polling_until = now + RESUBSCRIBE_PERIOD;
        self.expedite(now);
    }
}

pub struct Pleg {
    shared: Arc<Shared>,
    workers: PodWorkers,
    known: HashMap<String, ListEntry>,
    /// True until the first successful relist after startup or a disconnect.
    disconnected: bool,
}

impl Pleg {
    pub fn new(shared: Arc<Shared>, workers: PodWorkers) -> Self {
        Pleg { shared, workers, known: HashMap::new(), disconnected: true }
    }

    /// Processes events and relists until shutdown.
    pub async fn run(mut self, shutdown: Shutdown) {
        let runtime = self.shared.cri.api.runtime.clone();
        let mut schedule = Schedule::new(Instant::now());
        let mut pause = Backoff::default();
        let mut last_relist = None;
        let mut subscribed = Instant::now();
        let mut events = pin!(events(runtime.clone(), Duration::ZERO));
        loop {
            tokio::select! {
                () = shutdown.wait() => return,
                event = events.next() => if let Some(Ok(event)) = event {
                    pause.reset();
                    schedule.event(Instant::now());
                    self.event(&event);
                } else {
                    tracing::debug!(?event, "runtime event stream disconnected");
                    let code = event.and_then(Result::err).map(|status| status.code());
                    let delay = if lacks_events(code, subscribed.elapsed()) {
                        schedule.poll(Instant::now());
                        RESUBSCRIBE_PERIOD
                    } else {
                        self.disconnected = true;
                        schedule.expedite(Instant::now());
                        pause.next_delay()
                    };
                    subscribed = Instant::now() + delay;
                    events.set(self::events(runtime.clone(), delay));
                },
                () = sleep_until(schedule.due) => {
                    let start = std::time::Instant::now();
                    if let Some(last) = last_relist.replace(start) {
                        RELIST_INTERVAL.observe_since([], last);
                    }
                    let settled = self.relist().await;
                    RELIST_DURATION.observe_since([], start);
                    schedule.listed(Instant::now(), settled);
                }
            }
        }
    }

    fn event(&self, event: &ContainerEventResponse) {
        // There are no receivers unless a log is being followed.
        let _ = self.shared.container_events.send(event.container_id.clone());
        let sandbox = event.pod_sandbox_status.as_ref();
        let from_sandbox = sandbox.and_then(|s| s.metadata.as_ref()).map(|m| m.uid.clone());
        let from_container = || event.containers_statuses.first().and_then(|c| c.labels.get(labels::POD_UID).cloned());
        match from_sandbox.or_else(from_container) {
            Some(uid) => self.workers.wake(&uid),
            None => tracing::debug!(id = %event.container_id, "ignoring a runtime event without a pod UID"),
        }
    }

    /// Relists and wakes the pods that changed. Returns false if the runtime is unreachable or orphans remain.
    async fn relist(&mut self) -> bool {
        let now = match self.shared.cri.list().await {
            Ok(now) => now,
            Err(error) => {
                if !std::mem::replace(&mut self.disconnected, true) {
                    tracing::warn!(%error, "failed to relist containers");
                }
                return false;
            }
        };
        if std::mem::take(&mut self.disconnected) {
            // The runtime is back, so cut short any retry back-off.
            self.workers.wake_all();
        }
        for (uid, ids) in changed(&self.known, &now) {
            self.workers.wake(uid);
            for id in ids {
                let _ = self.shared.container_events.send(id.to_owned());
            }
        }
        self.known = now;
        let all_known = self.shared.pods.is_synced() && self.shared.static_pods_read.load(Ordering::Relaxed);
        !all_known || self.remove_orphans().await
    }

    /// Cleans up after deleted pods: containers through a worker; directories, cgroups and claims directly. A cgroup
    /// can leak if the runtime is killed while creating a container. Returns true if there were no orphans.
    async fn remove_orphans(&mut self) -> bool {
        let desired: BTreeSet<String> =
            self.shared.pods.list().iter().filter_map(|p| p["metadata"]["uid"].as_str().map(str::to_owned)).collect();
        let mut orphans: BTreeMap<&str, &ListEntry> = BTreeMap::new();
        for listed in self.known.values().filter(|l| !desired.contains(&l.uid)) {
            orphans.insert(&listed.uid, listed);
        }
        for (uid, listed) in &orphans {
            if !self.workers.has_worker(uid) {
                self.workers.adopt_orphan(listed);
            }
        }
        let shared = &self.shared;
        let is_orphan = |uid: &String| {
            !desired.contains(uid) && !orphans.contains_key(uid.as_str()) && !self.workers.has_worker(uid)
        };
        let mut clean = orphans.is_empty();
        for uid in shared.claims.uids().into_iter().filter(is_orphan) {
            clean = false;
            let claims = Arc::clone(&shared.claims);
            tokio::spawn(task::isolated(async move { log_cleanup_error(&uid, "claims", claims.release(&uid).await) }));
        }
        clean &= !tear_down_volumes(shared, is_orphan);
        if let Some(cgroups) = &shared.cgroups {
            for uid in cgroups.pod_uids().into_iter().filter(is_orphan) {
                clean = false;
                let cgroups = cgroups.clone();
                task::blocking(move || log_cleanup_error(&uid, "cgroup", cgroups.remove(&uid))).await;
            }
        }
        clean
    }
}

/// Starts to remove the volumes of each orphaned pod, unless that is under way. Returns true if there is such a pod.
fn tear_down_volumes(shared: &Arc<Shared>, is_orphan: impl Fn(&String) -> bool) -> bool {
    let uids = volumes::pod_uids(&shared.root);
    // The lock is held across the check, so a pod that returns now is either skipped here or waits for its task.
    let mut teardowns = shared.orphan_teardowns.lock();
    teardowns.retain(|_, teardown| !teardown.is_finished());
    let mut has_orphans = false;
    for uid in uids.into_iter().filter(is_orphan) {
        has_orphans = true;
        let shared = Arc::clone(shared);
        teardowns.entry(uid.clone()).or_insert_with(|| {
            let remove = async move { log_cleanup_error(&uid, "directory", remove_volumes(&shared, &uid).await) };
            tokio::spawn(task::isolated(remove))
        });
    }
    has_orphans
}

/// Opens the event stream after `delay`. The runtime sends no response until the first event, so a pending call says
/// nothing about its health.
fn events(
    mut runtime: RuntimeServiceClient<Channel>,
    delay: Duration,
) -> impl Stream<Item = Result<ContainerEventResponse, Status>> {
    let connect = async move {
        sleep(delay).await;
        runtime.get_container_events(GetEventsRequest {}).await.map(Response::into_inner)
    };
    stream::once(connect).try_flatten()
}

/// Decides from the error, if any, and the age of an ended event stream whether the runtime has no events. cri-dockerd
/// does not implement the call, and CRI-O ends the stream at once unless `enable_pod_events` is set. containerd also
/// ends it without an error, but only when it stops.
fn lacks_events(error: Option<Code>, age: Duration) -> bool {
    error.map_or(age < MIN_RELIST_PERIOD, |code| code == Code::Unimplemented)
}

fn log_cleanup_error(uid: &str, target: &str, outcome: Result<(), impl std::fmt::Display>) {
    if let Err(error) = outcome {
        tracing::warn!(uid, %error, "failed to remove the {target} of an orphaned pod");
    }
}

/// Returns the IDs of the added, removed and changed sandboxes and containers, by the UID of their pod.
fn changed<'a>(
    before: &'a HashMap<String, ListEntry>,
    now: &'a HashMap<String, ListEntry>,
) -> BTreeMap<&'a str, Vec<&'a str>> {
    let fresh = now.iter().filter(|(id, listed)| before.get(*id) != Some(*listed));
    let gone = before.iter().filter(|(id, _)| !now.contains_key(*id));
    let mut pods: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (id, listed) in fresh.chain(gone) {
        pods.entry(&listed.uid).or_default().push(id);
    }
    pods
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_node_is_listed_too() {
        let start = Instant::now();
        let second = |n| start + Duration::from_secs(n);
        let mut schedule = Schedule::new(start);
        let mut listings = Vec::new();
        for now in 0..=400 {
            if schedule.due <= second(now) {
                listings.push(now);
                schedule.listed(second(now), true);
            }
            if now < 100 {
                schedule.event(second(now));
            }
        }
        assert_eq!(listings, [0, 1, 3, 7, 15, 31, 61, 91, 121, 377]);
        schedule.expedite(second(400));
        assert_eq!(schedule.due, second(401));
        let mut after = |now, settled| {
            schedule.listed(second(now), settled);
            (schedule.due - second(now)).as_secs()
        };
        assert_eq!([after(401, true), after(402, true)], [1, 2], "often at first");
        assert_eq!([after(404, false), after(405, false), after(407, true)], [1, 2, 4], "and after a find");
    }

    #[test]
    fn a_runtime_without_events_is_polled() {
        for (error, seconds, expected) in [
            (Some(Code::Unimplemented), 5, true),
            (None, 0, true),
            (None, 5, false),
            (Some(Code::Unavailable), 0, false),
        ] {
            assert_eq!(lacks_events(error, Duration::from_secs(seconds)), expected, "{error:?} after {seconds} s");
        }
        let start = Instant::now();
        let mut schedule = Schedule::new(start);
        schedule.poll(start);
        let listings = [(); 13].map(|()| {
            schedule.listed(schedule.due, true);
            (schedule.due - start).as_secs()
        });
        assert_eq!(listings, [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 12, 16, 24]);
    }

    #[test]
    fn only_changed_pods_are_synced() {
        use crate::observed::ContainerState::{Created, Exited, Running};
        let entry = |(id, uid, state): (&str, &str, _)| {
            (id.to_owned(), ListEntry { uid: uid.into(), name: String::new(), namespace: String::new(), state })
        };
        let before = [("1", "same", Running), ("2", "ended", Running), ("3", "gone", Running), ("5", "brief", Created)];
        let now = [("1", "same", Running), ("2", "ended", Exited), ("4", "new", Running), ("5", "brief", Exited)];
        let [before, now] = [before, now].map(|list| HashMap::from(list.map(entry)));
        let expected = [("brief", vec!["5"]), ("ended", vec!["2"]), ("gone", vec!["3"]), ("new", vec!["4"])];
        assert_eq!(changed(&before, &now), BTreeMap::from(expected));
    }
}
