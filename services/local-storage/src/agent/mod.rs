//! Makes the driver follow the LocalVolumes and LocalSnapshots that name this node, and reports on them and on the
//! node's disks. An object that disappears erases nothing.

mod backups;
mod plan;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::cron::Schedule;
use apimachinery::meta;
use client::{Client, Patch, Resource};
use controller::{Informer, InformerParams, WorkQueue};
use daemon::Outcome;
use daemon::backoff::Backoff;
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde_json::{Value, json};
use storage_api::{Disk, Kind, NodeStatus, Problem, Reason, Record, Source, Spec, Status};
use tokio::task::AbortHandle;
use tonic::Code;

use crate::driver::{self, Driver};
use crate::resources::{self, STORAGE_NODES};
use backups::Backups;
use plan::Step;

const WORKERS: usize = 16;
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(120));
/// No event tells of a disk's free space.
const CAPACITY_INTERVAL: Duration = Duration::from_secs(30);
/// The limit of the texts in a status, by its schema.
const MAX_MESSAGE_CHARS: usize = 1000;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Key(Kind, String);

impl std::fmt::Display for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.0.plural(), self.1)
    }
}

struct Agent {
    client: Client,
    node: String,
    driver: Arc<Driver>,
    volumes: Informer,
    snapshots: Informer,
    storage_node: Informer,
    queue: WorkQueue<Key>,
    /// The timer of each object whose last sync has failed, and the number of such failures.
    retries: Mutex<HashMap<Key, (AbortHandle, u32)>>,
    /// A copy or a restore may take hours, so a namespace gets one worker for each of the two. Holds those that wait.
    lanes: Mutex<HashMap<(String, bool), Vec<Key>>>,
    backups: Backups,
}

/// Never returns.
pub async fn run(client: Client, node: String, driver: Arc<Driver>, schedule: Option<Schedule>) -> Outcome {
    let follow = |resource| {
        let field_selector = format!("spec.nodeName={node}");
        Informer::start(
            client.with_watch_proxy(),
            resource,
            InformerParams { field_selector, compact: true, ..Default::default() },
        )
    };
    let agent = Agent {
        volumes: follow(resources::LOCAL_VOLUMES),
        snapshots: follow(resources::LOCAL_SNAPSHOTS),
        storage_node: follow(STORAGE_NODES),
        backups: Backups::new(&client, &node, schedule),
        queue: WorkQueue::new(),
        retries: Mutex::default(),
        lanes: Mutex::default(),
        client,
        node,
        driver,
    };
    tokio::join!(
        join_all(Kind::ALL.map(|kind| agent.follow(kind))),
        join_all((0..WORKERS).map(|_| agent.work())),
        agent.follow_disks(),
        agent.backups.run(&agent),
    );
    Ok(())
}

impl Agent {
    fn informer(&self, kind: Kind) -> &Informer {
        if kind == Kind::Volume { &self.volumes } else { &self.snapshots }
    }

    async fn follow(&self, kind: Kind) {
        let mut changes = self.informer(kind).subscribe();
        while let Some(change) = changes.recv().await {
            // A status that differs only in the figures of its problem must not cause the next attempt.
            if !matches!(&change, controller::Change::Applied { old: Some(old), new } if is_own_report(old, new)) {
                self.queue.add(Key(kind, meta::name(change.object()).to_owned()));
            }
        }
    }

    async fn work(&self) {
        while let Some(key) = self.queue.next().await {
            let is_done = Box::pin(self.sync(&key)).await.unwrap_or(true);
            let mut retries = self.retries.lock();
            let failures = retries.remove(&key).inspect(|(timer, _)| timer.abort()).map_or(0, |(_, count)| count) + 1;
            if !is_done {
                retries.insert(key.clone(), (self.queue.add_after(key.clone(), RETRY.after(failures)), failures));
            }
            self.queue.done(&key);
        }
    }

    /// Returns false if it must be retried, and `None` if there is nothing to report.
    async fn sync(&self, key: &Key) -> Option<bool> {
        let Key(kind, id) = key;
        let object = self.informer(*kind).get("", id)?;
        let spec = resources::spec(&object)?;
        let mut status = resources::status(&object)?;
        let is_copy = spec.source.is_some() && status.created.is_none() && !spec.erase;
        let outcome = if is_copy {
            self.copy(key, &spec, &mut status).await?
        } else {
            self.converge(key, &spec, &mut status).await
        };
        status.problem = outcome.err();
        status.observed_generation = meta::generation(&object);
        if let Some(problem) = &status.problem {
            tracing::warn!(%key, problem = problem.message, "sync failed");
            if problem.reason == Reason::NoRoom {
                // Otherwise the scheduler would choose this node again.
                self.publish(self.driver.disks().await).await;
            }
        }
        if let Some(record) = self.driver.record(*kind, id) {
            (status.format, status.bytes) = (Some(record.layout.format), record.bytes);
            status.backup = self.backups.observe(&self.driver, &spec, &record);
            status.created = Some(record.created);
        }
        let is_written = resources::status(&object).as_ref() == Some(&status)
            || self.write_status(resources::local(*kind), &object, json!(status)).await;
        Some(is_written && status.problem.is_none_or(|problem| problem.reason == Reason::Lost))
    }

    /// Converges in the namespace's lane. Returns `None` if that is taken, or if the copy is no longer wanted.
    async fn copy(&self, key: &Key, spec: &Spec, status: &mut Status) -> Option<Result<(), Problem>> {
        let lane = (spec.claim_ref.namespace.clone(), matches!(spec.source, Some(Source::Backup(_))));
        match self.lanes.lock().entry(lane.clone()) {
            Entry::Occupied(mut waiting) => {
                waiting.get_mut().push(key.clone());
                return None;
            }
            Entry::Vacant(free) => drop(free.insert(Vec::new())),
        }
        let mut changes = self.informer(key.0).subscribe();
        let is_erased = |object: &Value| meta::name(object) == key.1 && object["spec"]["erase"] == true;
        let outcome = tokio::select! {
            outcome = self.converge(key, spec, status) => Some(outcome),
            () = async { while changes.recv().await.is_some_and(|change| !is_erased(change.object())) {} } => None,
        };
        self.lanes.lock().remove(&lane).into_iter().flatten().for_each(|waiting| self.queue.add(waiting));
        outcome
    }

    async fn converge(&self, Key(kind, id): &Key, spec: &Spec, status: &mut Status) -> Result<(), Problem> {
        // Enough for a creation, an update and an expansion.
        for _ in 0..3 {
            let is_missing = status.created.is_some() && self.driver.record(*kind, id).is_none();
            let disks = if is_missing { self.driver.disks().await } else { Vec::new() };
            let disk = disks.iter().find(|disk| disk.name == spec.layout.disk);
            match plan::step(spec, status, self.driver.record(*kind, id).as_ref(), disk) {
                Step::Create => {
                    let Spec { claim_ref, layout, bytes, source, .. } = spec.clone();
                    let wanted =
                        Record { id: id.clone(), kind: *kind, claim_ref, layout, bytes, source, ..Record::default() };
                    self.driver.create(wanted).await.map_err(problem)?;
                }
                Step::Update => self.driver.update(*kind, id, &spec.claim_ref, spec.sealed).await.map_err(problem)?,
                Step::Expand => drop(self.driver.expand(id, spec.bytes).await.map_err(problem)?),
                Step::Erase => {
                    self.driver.delete(*kind, id).await.map_err(problem)?;
                    status.erased = true;
                    break;
                }
                Step::Report(problem) => return Err(problem),
                Step::Nothing => break,
            }
        }
        Ok(())
    }

    async fn write_status(&self, resource: Resource<'_>, object: &Value, status: Value) -> bool {
        // An object of the same name may have been made since. The UID cannot be patched, so this is a precondition.
        let patch = Patch::Merge(json!({"metadata": {"uid": meta::uid(object)}, "status": status}));
        let name = meta::name(object);
        match self.client.patch(resource, None, name, Some("status"), &patch).await {
            Err(error) if !error.is_not_found() => {
                tracing::warn!(resource = resource.plural, name, %error, "failed to write status");
                false
            }
            _ => true,
        }
    }

    async fn follow_disks(&self) {
        let mut driver_changes = self.driver.changes();
        let mut object_changes = self.storage_node.subscribe();
        let mut retry = RETRY;
        let mut is_exact = true;
        let mut failures = Vec::new();
        loop {
            let disks = self.driver.disks().await;
            let before = std::mem::replace(&mut failures, disks.iter().map(|disk| disk.failure.is_some()).collect());
            if before != failures {
                Kind::ALL.into_iter().for_each(|kind| self.sync_all(kind));
            }
            let published = self.storage_node.get("", &self.node).map(|object| resources::node_status(&object).disks);
            let published = published.unwrap_or_default();
            let grew = |(old, new): (&Disk, &Disk)| new.available_bytes > old.available_bytes;
            if is_exact && published.iter().zip(&disks).any(grew) {
                let lacks_room = |Key(kind, id): &&Key| {
                    let object = self.informer(*kind).get("", id);
                    object.is_some_and(|object| object["status"]["problem"]["reason"] == json!(Reason::NoRoom))
                };
                self.retries.lock().keys().filter(lacks_room).for_each(|key| self.queue.add(key.clone()));
            }
            let is_due = if is_exact { published != disks } else { plan::has_drifted(&published, &disks) };
            let succeeded = !is_due || self.publish(disks).await;
            is_exact = tokio::select! {
                Ok(()) = driver_changes.changed() => true,
                Some(_) = object_changes.recv() => false,
                () = tokio::time::sleep(CAPACITY_INTERVAL) => false,
                () = retry.wait_after(succeeded) => true,
            };
        }
    }

    async fn publish(&self, disks: Vec<Disk>) -> bool {
        let Some(object) = self.storage_node.get("", &self.node) else { return true };
        self.write_status(STORAGE_NODES, &object, json!(NodeStatus { disks })).await
    }

    fn sync_all(&self, kind: Kind) {
        self.informer(kind).iter().for_each(|object| self.queue.add(Key(kind, meta::name(&object).to_owned())));
    }
}

fn is_own_report(old: &Value, new: &Value) -> bool {
    meta::uid(old) == meta::uid(new) && old["spec"] == new["spec"] && new["status"]["problem"].is_object()
}

fn problem(error: driver::Error) -> Problem {
    let reason = if error.code() == Code::ResourceExhausted { Reason::NoRoom } else { Reason::Failed };
    Problem { reason, message: shorten(&daemon::chain(&error)) }
}

fn shorten(message: &str) -> String {
    message.chars().take(MAX_MESSAGE_CHARS).collect()
}
