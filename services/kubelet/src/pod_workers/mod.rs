//! One task per pod drives the [`state`] machine and performs its actions serially. A stop request cancels the current
//! action at its next safe point.

#[cfg(test)]
mod model_tests;
pub mod state;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use controller::Change;
use daemon::backoff::Backoff;
use daemon::{Shutdown, task};
use futures_util::StreamExt as _;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

use crate::metrics::POD_WORKER;
use crate::pod::{MIRROR_ANNOTATION, Pod};
use crate::probes::Wake;
use crate::runtime::ListEntry;
use crate::shared::Shared;
use crate::status::compute::PodFailure;
use crate::sync::cancel::Cancel;
use crate::sync::error::SyncError;
use crate::sync::{KillPod, PodSync};
use state::{Action, Event, PodState, Stage};

/// Interval for resyncing a pod in the absence of events.
const RESYNC: Duration = Duration::from_secs(300);

#[derive(Clone, Debug)]
enum Message {
    Pod(Arc<Pod>),
    /// The API object is gone. Carries the grace period in seconds.
    Removed(i64),
    Wake,
    /// The kubelet is killing the pod, with this grace period in seconds.
    KillPod(PodFailure, i64),
    /// The node is shutting down. Carries the grace period in seconds.
    Halt(i64, Busy),
}

/// Dropped once a worker has nothing left to do.
pub type Busy = mpsc::Sender<!>;

type Workers = Arc<Mutex<HashMap<String, Handle>>>;

struct Handle {
    sender: mpsc::UnboundedSender<Message>,
    /// `namespace/name` of a static pod, and its grace period in seconds.
    static_pod: Option<(String, i64)>,
}

#[derive(Clone)]
pub struct PodWorkers {
    shared: Arc<Shared>,
    workers: Workers,
    exits: Arc<Notify>,
}

impl PodWorkers {
    pub fn new(shared: Arc<Shared>) -> Self {
        PodWorkers { shared, workers: Arc::default(), exits: Arc::default() }
    }

    /// Dispatches updates from the pod informer until shutdown.
    pub async fn run(&self, shutdown: Shutdown) {
        let mut changes = self.shared.pods.subscribe();
        let mut lists = std::pin::pin!(self.shared.pods.lists());
        loop {
            let change = tokio::select! {
                // The changes that precede a list must be handled before it.
                biased;
                () = shutdown.wait() => return,
                change = changes.recv() => change,
                Some(()) = lists.next() => {
                    for pod in self.shared.pods.iter() {
                        self.shared.status_manager.reconcile_listed(apimachinery::meta::uid(&pod), &pod);
                    }
                    continue;
                }
            };
            match change {
                Some(Change::Applied { new, .. }) => self.on_update(&new),
                Some(Change::Deleted(last)) => self.on_delete(&last),
                None => return,
            }
        }
    }

    fn on_update(&self, object: &Value) {
        // Mirror pods are not run; their static pods are.
        if is_mirror(object) {
            return;
        }
        match Pod::from_value(object) {
            Ok(pod) => {
                self.shared.status_manager.reconcile(&pod.metadata.uid, object);
                let pod = Arc::new(pod);
                self.dispatch(Arc::clone(&pod), Message::Pod(pod));
            }
            Err(error) => tracing::error!(%error, pod = %object["metadata"]["name"], "pod cannot be read"),
        }
    }

    fn on_delete(&self, object: &Value) {
        if is_mirror(object) {
            return;
        }
        let Ok(pod) = Pod::from_value(object) else { return };
        // Without a grace period of its deletion it was deleted by force, and gets only a moment to exit.
        self.remove(&pod.metadata.uid, pod.metadata.deletion_grace_period_seconds.unwrap_or_default().max(1));
    }

    fn send(&self, uid: &str, message: Message) {
        if let Some(handle) = self.workers.lock().get(uid) {
            let _ = handle.sender.send(message);
        }
    }

    /// Reports that the pod no longer exists, giving its containers `grace` seconds.
    pub fn remove(&self, uid: &str, grace: i64) {
        self.send(uid, Message::Removed(grace));
    }

    pub fn run_static(&self, pod: Pod) {
        let pod = Arc::new(pod);
        self.dispatch(Arc::clone(&pod), Message::Pod(pod));
    }

    /// The static pods that have a worker: uid, `namespace/name` and grace period in seconds.
    pub fn static_pods(&self) -> Vec<(String, String, i64)> {
        let workers = self.workers.lock();
        let known = |(uid, handle): (&String, &Handle)| {
            let (name, grace) = handle.static_pod.clone()?;
            Some((uid.clone(), name, grace))
        };
        workers.iter().filter_map(known).collect()
    }

    /// Returns a handle that is notified whenever a worker exits.
    pub fn exits(&self) -> Arc<Notify> {
        Arc::clone(&self.exits)
    }

    /// Requests a sync of the pod.
    pub fn wake(&self, uid: &str) {
        self.send(uid, Message::Wake);
    }

    pub fn wake_all(&self) {
        for handle in self.workers.lock().values() {
            let _ = handle.sender.send(Message::Wake);
        }
    }

    /// Kills a pod on the kubelet's initiative, for eviction, preemption or node shutdown.
    pub fn kill(&self, uid: &str, failure: PodFailure, grace: i64) {
        self.send(uid, Message::KillPod(failure, grace));
    }

    /// Stops a pod's containers until the next boot.
    pub fn halt(&self, uid: &str, grace: i64, busy: Busy) {
        self.send(uid, Message::Halt(grace, busy));
    }

    pub fn has_worker(&self, uid: &str) -> bool {
        self.workers.lock().contains_key(uid)
    }

    /// Starts a worker to clean up the containers of a deleted pod.
    pub fn adopt_orphan(&self, listed: &ListEntry) {
        let mut pod = Pod::default();
        pod.metadata.uid.clone_from(&listed.uid);
        pod.metadata.name.clone_from(&listed.name);
        pod.metadata.namespace.clone_from(&listed.namespace);
        tracing::info!(pod = %pod.full_name(), "cleaning up an orphaned pod");
        self.dispatch(Arc::new(pod), Message::Removed(1));
    }

    /// Sends a message to the pod's worker, starting one if needed.
    fn dispatch(&self, pod: Arc<Pod>, message: Message) {
        let mut workers = self.workers.lock();
        let uid = &pod.metadata.uid;
        let message = match workers.get(uid) {
            Some(handle) => match handle.sender.send(message) {
                Ok(()) => return,
                Err(mpsc::error::SendError(message)) => message,
            },
            None => message,
        };
        let (sender, receiver) = mpsc::unbounded_channel();
        let waker = sender.clone();
        let wake: Wake = Arc::new(move || drop(waker.send(Message::Wake)));
        let _ = sender.send(message);
        let m = &pod.metadata;
        let static_pod = pod.is_static().then(|| (format!("{}/{}", m.namespace, m.name), pod.grace_period()));
        workers.insert(uid.clone(), Handle { sender, static_pod });
        let others = self.clone();
        let kill_pod: KillPod = Arc::new(move |uid, failure, grace| others.kill(uid, failure, grace));
        let worker = Worker {
            sync: PodSync::new(Arc::clone(&self.shared), wake, kill_pod),
            shared: Arc::clone(&self.shared),
            lifecycle: PodLifecycle { state: PodState::default(), pod, known: false, failure: None, busy: None },
            backoff: retry(),
        };
        let workers = Arc::clone(&self.workers);
        let exits = Arc::clone(&self.exits);
        tokio::spawn(task::finite("pod worker", async move {
            worker.run(receiver, workers).await;
            exits.notify_one();
        }));
    }
}

fn is_mirror(object: &Value) -> bool {
    object["metadata"]["annotations"][MIRROR_ANNOTATION].is_string()
}

fn retry() -> Backoff {
    Backoff::new(Duration::from_millis(500), Duration::from_secs(60))
}

struct Worker {
    sync: PodSync,
    shared: Arc<Shared>,
    lifecycle: PodLifecycle,
    backoff: Backoff,
}

/// A worker's lifecycle state and the latest pod object.
struct PodLifecycle {
    state: PodState,
    pod: Arc<Pod>,
    /// True once the first pod update has been processed.
    known: bool,
    /// Reason for a kill request that has not been passed to the sync yet.
    failure: Option<PodFailure>,
    busy: Option<Busy>,
}

struct Next {
    action: Option<Action>,
    at: Option<Instant>,
}

impl PodLifecycle {
    fn handle_message(&mut self, message: Message) -> Option<Action> {
        let event = match message {
            Message::Wake => Event::Woken,
            Message::Removed(grace) => Event::Removed(grace),
            Message::KillPod(failure, grace) => {
                self.failure.get_or_insert(failure);
                Event::Terminal(grace)
            }
            Message::Halt(grace, busy) => {
                self.busy = Some(busy);
                Event::NodeShutdown(grace)
            }
            Message::Pod(pod) => {
                let old = std::mem::replace(&mut self.pod, pod);
                if self.known && !needs_sync(&old, &self.pod) {
                    return None;
                }
                self.known = true;
                event_of(&self.pod)
            }
        };
        self.state.step(event)
    }
}

impl Worker {
    async fn run(mut self, mut messages: mpsc::UnboundedReceiver<Message>, workers: Workers) {
        let mut next = Next { action: None, at: None };
        loop {
            if let (Some(action), None) = (next.action, next.at) {
                if action == Action::Exit {
                    break;
                }
                next = self.perform(action, &mut messages).await;
                continue;
            }
            // A shutdown does not wait for retries.
            self.lifecycle.busy = None;
            let due = next.at.unwrap_or_else(|| Instant::now() + RESYNC);
            tokio::select! {
                message = messages.recv() => {
                    let Some(message) = message else { break };
                    if let Some(action) = self.lifecycle.handle_message(message) {
                        next = Next { action: Some(action), at: None };
                    } else if self.lifecycle.busy.is_some() {
                        // A shutdown is the last chance for an action that has failed.
                        next.at = None;
                    }
                }
                () = tokio::time::sleep_until(due) => {
                    let action = next.action.or_else(|| self.lifecycle.state.step(Event::Woken));
                    next = Next { action, at: None };
                }
            }
        }
        let uid = self.lifecycle.pod.metadata.uid.clone();
        self.shared.status_manager.forget(&uid);
        workers.lock().remove(&uid);
    }

    /// Performs one action while continuing to receive messages.
    async fn perform(&mut self, action: Action, messages: &mut mpsc::UnboundedReceiver<Message>) -> Next {
        let pod = Arc::clone(&self.lifecycle.pod);
        if let Some(failure) = self.lifecycle.failure.take() {
            self.sync.fail(failure);
        }
        let mut queued: Option<Action> = None;
        let cancel = Cancel::default();
        self.sync.begin(cancel.clone());
        let outcome = {
            let work = run_action(&mut self.sync, action, &pod);
            tokio::pin!(work);
            // Never drop the future: it may be in the middle of a mutating call.
            loop {
                tokio::select! {
                    outcome = &mut work => break outcome,
                    Some(message) = messages.recv() => {
                        let Some(next) = self.lifecycle.handle_message(message) else { continue };
                        if matches!(next, Action::Stop(_) | Action::Halt(_)) {
                            cancel.cancel();
                        }
                        queued = Some(next);
                    }
                }
            }
        };
        self.next_step(action, outcome, queued)
    }

    fn next_step(&mut self, action: Action, outcome: Result<Done, SyncError>, queued: Option<Action>) -> Next {
        let done = match outcome {
            Ok(done) => done,
            Err(SyncError::Cancelled(_)) => return Next { action: queued.or(Some(action)), at: None },
            Err(error) => {
                tracing::warn!(pod = %self.lifecycle.pod.full_name(), %error, ?action, "pod sync failed; retrying");
                let at = Instant::now() + self.backoff.next_delay();
                // An update may have fixed the failure, so skip the back-off.
                return match queued {
                    Some(queued) => Next { action: Some(queued), at: None },
                    None => Next { action: Some(action), at: Some(at) },
                };
            }
        };
        self.backoff = retry();
        if let Some(event) = done.event {
            let next = self.lifecycle.state.step(event);
            if next.is_none() && event == Event::Done {
                self.lifecycle.state.settle();
            }
            if next.is_some() {
                return Next { action: next, at: None };
            }
        }
        if let Some(queued) = queued {
            return Next { action: Some(queued), at: None };
        }
        let running = self.lifecycle.state.stage == Stage::Running;
        Next { action: None, at: done.requeue_after.filter(|_| running).map(|delay| Instant::now() + delay) }
    }
}

/// Checks whether an update needs a sync, ignoring echoes of the kubelet's own status writes.
fn needs_sync(old: &Pod, new: &Pod) -> bool {
    let foreign = |pod: &Pod| -> Vec<Value> {
        let all = pod.status["conditions"].as_array().into_iter().flatten();
        all.filter(|c| !crate::status::patch::is_kubelet_owned(c)).cloned().collect()
    };
    let ended = |pod: &Pod| matches!(pod.phase(), "Succeeded" | "Failed");
    let mut same_version = old.metadata.clone();
    same_version.resource_version.clone_from(&new.metadata.resource_version);
    old.spec != new.spec || same_version != new.metadata || foreign(old) != foreign(new) || ended(old) != ended(new)
}

fn event_of(pod: &Pod) -> Event {
    if pod.is_deleted() {
        return Event::Updated(Some(pod.grace_period()));
    }
    match pod.phase() {
        "Succeeded" | "Failed" => Event::Terminal(pod.grace_period()),
        _ => Event::Updated(None),
    }
}

#[derive(Default)]
struct Done {
    event: Option<Event>,
    requeue_after: Option<Duration>,
}

async fn run_action(sync: &mut PodSync, action: Action, pod: &Arc<Pod>) -> Result<Done, SyncError> {
    let operation = match action {
        Action::Sync if sync.is_new() => Some("create"),
        Action::Sync => Some("sync"),
        Action::Stop(_) | Action::Halt(_) => Some("kill"),
        _ => None,
    };
    let start = std::time::Instant::now();
    let outcome = perform(sync, action, pod).await;
    if let Some(operation) = operation {
        POD_WORKER.observe_since([operation], start);
    }
    outcome
}

async fn perform(sync: &mut PodSync, action: Action, pod: &Arc<Pod>) -> Result<Done, SyncError> {
    let done = Done { event: Some(Event::Done), requeue_after: None };
    match action {
        Action::Sync => {
            let round = sync.sync(pod).await?;
            Ok(Done {
                event: round.is_terminal.then(|| Event::Terminal(pod.grace_period())),
                requeue_after: round.requeue_after,
            })
        }
        Action::Stop(grace) => sync.stop(pod, grace).await.map(|()| done),
        Action::Halt(grace) => sync.halt(pod, grace).await.map(|()| Done::default()),
        Action::Release => sync.release(pod).await.map(|()| done),
        Action::Remove => sync.remove(pod).await.map(|()| done),
        Action::Finalize => {
            sync.finalize(pod);
            Ok(Done::default())
        }
        Action::Exit => Ok(Done::default()),
    }
}
