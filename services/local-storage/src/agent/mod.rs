//! The agent, which runs on every node and connects the API server with the node's [`Driver`].
//!
//! It reconciles the LocalVolumes and LocalSnapshots whose `spec.nodeName` is this node: it has the driver create,
//! expand or erase the data, and writes the outcome into the object's status. [`backups`] takes their backups, and
//! [`disks`] reports the free space. Only `spec.erase` erases data. An object that vanishes or cannot be read erases
//! nothing, and neither does a spec that is older than the record on the disk (see [`storage_api::Ownership`]).

mod backups;
mod disks;
pub mod plan;

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use api_types::{Meta as _, Object};
use apimachinery::cron::Schedule;
use client::{Client, Patch};
use controller::{Action, Change, Controller, Error, Informer, WorkQueue, ignore_not_found};
use daemon::Outcome;
use daemon::backoff::Backoff;
use parking_lot::Mutex;
use serde_json::{Value, json};
use storage_api::{
    Kind, LocalData, LocalSnapshot, LocalVolume, Problem, Reason, Record, Source, Spec, Status, StorageNode,
};
use tonic::Code;

use self::backups::Backups;
use self::plan::Step;
use crate::driver::{self, Deleted, Driver};

const WORKERS: usize = 16;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(120));
/// How often to check whether the last pod of a sealed volume has gone, which no event reports reliably. A volume is
/// sealed against new pods before it is moved or replaced, and both wait until the earlier pods have ended.
const SEALED_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The length to which the schema limits the messages in a status.
const MAX_MESSAGE_CHARS: usize = 1000;
/// One reconciliation takes at most a purge, a creation, an update of the record and an expansion.
const MAX_STEPS: usize = 4;

/// Identifies a LocalVolume or LocalSnapshot in the work queue.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Key {
    kind: Kind,
    name: String,
}

impl Key {
    fn of<T: LocalData>(object: &T) -> Self {
        Key { kind: T::KIND, name: object.name().to_owned() }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.kind.plural(), self.name)
    }
}

/// The permission for a namespace to fill one volume or snapshot from its source. Such a copy can take hours. To keep
/// one tenant from occupying all workers, each namespace has only two slots: one for a local copy, and one for a
/// restore from a backup.
#[derive(Clone, PartialEq, Eq, Hash)]
struct CopySlot {
    namespace: String,
    is_restore: bool,
}

struct Agent {
    client: Client,
    node: String,
    driver: Arc<Driver>,
    volumes: Informer<LocalVolume>,
    snapshots: Informer<LocalSnapshot>,
    storage_node: Informer<StorageNode>,
    queue: WorkQueue<Key>,
    /// The slots that are in use, each with the objects that wait for it.
    busy_slots: Mutex<HashMap<CopySlot, Vec<Key>>>,
    /// The objects whose latest reconciliation has found a problem.
    failing: Mutex<HashSet<Key>>,
    backups: Backups,
}

/// Runs until the future is dropped. `schedule` says when to take backups, if backups are configured. A restore
/// drill takes none.
pub async fn run(
    client: Client,
    node: String,
    driver: Arc<Driver>,
    schedule: Option<Schedule>,
    is_drill: bool,
) -> Outcome {
    let agent = Agent {
        volumes: start_informer(&client, &node),
        snapshots: start_informer(&client, &node),
        storage_node: start_informer(&client, &node),
        backups: Backups::new(&client, &node, schedule, is_drill),
        queue: WorkQueue::new(),
        busy_slots: Mutex::default(),
        failing: Mutex::default(),
        client,
        node,
        driver,
    };
    let controller = Controller::with_queue("local-storage-agent", agent.queue.clone())
        .workers(WORKERS)
        .backoff(BACKOFF)
        .watches_optional(&agent.volumes, |change| agent.key_to_reconcile(change))
        .watches_optional(&agent.snapshots, |change| agent.key_to_reconcile(change));
    // Until the cache is filled, any deleted volume may have got its LocalVolume back.
    let is_awaited = |id: &str| !agent.volumes.is_synced() || agent.volumes.get("", id).is_some();
    let trash = Arc::clone(&agent.driver).run_trash(is_awaited);
    tokio::join!(controller.run(|key| agent.reconcile(key)), disks::run(&agent), agent.backups.run(&agent), trash);
    Ok(())
}

fn start_informer<T: Object>(client: &Client, node: &str) -> Informer<T> {
    Informer::builder(&client.with_watch_proxy()).fields(format!("spec.nodeName={node}")).start()
}

impl Agent {
    /// Returns the key to reconcile for a change, or `None` if the change is only the agent's own report of a problem.
    /// The numbers in that report can differ with each attempt, so reacting to it would retry without any backoff.
    ///
    /// If the status shows a problem but the object is not in `failing`, a restore of the store (Corten's etcd) has
    /// brought back an old status. Such an object is reconciled, which corrects its status.
    fn key_to_reconcile<T: LocalData>(&self, change: &Change<T>) -> Option<Key> {
        let object = change.object().as_ref();
        let key = Key::of(object);
        let is_same_spec = change.old().is_some_and(|old| old.spec() == object.spec());
        let has_current_problem =
            object.status().problem.is_some() && object.status().observed_generation == object.metadata().generation;
        if is_same_spec && has_current_problem && self.failing.lock().contains(&key) { None } else { Some(key) }
    }

    async fn reconcile(&self, key: Key) -> Result<Action, Error> {
        match key.kind {
            Kind::Volume => self.reconcile_object(&self.volumes, &key).await,
            Kind::Snapshot => self.reconcile_object(&self.snapshots, &key).await,
        }
    }

    async fn reconcile_object<T: LocalData>(&self, informer: &Informer<T>, key: &Key) -> Result<Action, Error> {
        let Some(object) = informer.get("", &key.name) else {
            self.failing.lock().remove(key);
            return Ok(Action::AwaitChange);
        };
        let spec = object.spec();
        let mut status = object.status().clone();
        // Data that has yet to be copied from a source needs a slot.
        let outcome = if spec.source.is_some() && status.created.is_none() && !spec.erase {
            let Some(outcome) = self.apply_spec_in_slot(informer, key, spec, &mut status).await else {
                return Ok(Action::AwaitChange);
            };
            outcome
        } else {
            self.apply_spec(key, spec, &mut status).await
        };
        status.problem = outcome.err();
        if status.problem.is_some() {
            self.failing.lock().insert(key.clone());
        } else {
            self.failing.lock().remove(key);
        }
        status.observed_generation = object.metadata().generation;
        // Publish the free space before the status reports the problem. With stale numbers, the scheduler would choose
        // this node again.
        if status.has_problem(Reason::NoRoom)
            && let Err(error) = disks::publish(self, self.driver.disks().await).await
        {
            tracing::warn!(%error, "failed to publish the free space");
        }
        if key.kind == Kind::Volume {
            self.driver.record_origin(&key.name, spec).await;
            self.driver.record_backup_label(&key.name, spec, object.metadata().generation).await;
        }
        if let Some(record) = self.driver.record(key.kind, &key.name) {
            status.ownership = Some(record.ownership());
            status.format = Some(record.layout.format);
            status.bytes = record.bytes;
            status.backup = self.backups.observe(&self.driver, spec, &record);
            // If the mounts cannot be read, the last known state decides.
            let was_staged = |_| self.driver.is_in_use(&key.name);
            status.still_mounted =
                record.sealed && self.driver.is_published(&key.name).await.unwrap_or_else(was_staged);
            status.created = Some(record.created);
        } else {
            status.still_mounted = false;
            status.ownership = deleted(&self.driver, key).map(|it| it.record.ownership()).or(status.ownership);
        }
        if status != *object.status() {
            self.write_status(object.as_ref(), json!(status)).await?;
        }
        match status.problem {
            None if status.still_mounted => Ok(Action::Requeue(SEALED_POLL_INTERVAL)),
            None => Ok(Action::AwaitChange),
            // No retry brings lost data back.
            Some(Problem { reason: Reason::Lost, message }) => {
                tracing::warn!(%key, problem = message, "sync failed");
                Ok(Action::AwaitChange)
            }
            Some(problem) => Err(Error::Object(problem.message)),
        }
    }

    /// Calls [`Agent::apply_spec`] while holding the object's [`CopySlot`]. Returns `None` if the slot is busy, or if
    /// the copy was cancelled because the object is to be erased. In both cases the key is queued again later.
    async fn apply_spec_in_slot<T: LocalData>(
        &self,
        informer: &Informer<T>,
        key: &Key,
        spec: &Spec,
        status: &mut Status,
    ) -> Option<Result<(), Problem>> {
        let is_restore = matches!(spec.source, Some(Source::Backup(_)));
        let slot = CopySlot { namespace: spec.claim_ref.namespace.clone(), is_restore };
        match self.busy_slots.lock().entry(slot.clone()) {
            Entry::Occupied(mut waiting) => {
                waiting.get_mut().push(key.clone());
                return None;
            }
            Entry::Vacant(free) => {
                free.insert(Vec::new());
            }
        }
        let erase_requested = informer.wait_for("", &key.name, |object| object.is_some_and(|new| new.spec().erase));
        let outcome = tokio::select! {
            outcome = self.apply_spec(key, spec, status) => Some(outcome),
            _ = erase_requested => None,
        };
        let waiting = self.busy_slots.lock().remove(&slot).unwrap_or_default();
        for key in waiting {
            self.queue.add(key);
        }
        outcome
    }

    /// Has the driver take the steps that bring the data in line with the spec.
    async fn apply_spec(&self, key: &Key, spec: &Spec, status: &mut Status) -> Result<(), Problem> {
        let kind = key.kind;
        let id = key.name.as_str();
        for _ in 0..MAX_STEPS {
            match next_step(&self.driver, key, spec, status).await {
                Step::Create => {
                    let Spec { claim_ref, layout, bytes, source, .. } = spec.clone();
                    let mut wanted =
                        Record { id: id.to_owned(), kind, claim_ref, layout, bytes, source, ..Record::default() };
                    if kind == Kind::Volume {
                        // Recording these afterwards would make the pod wait for another synced write.
                        wanted.claim_template.clone_from(&spec.claim_template);
                        wanted.cluster_uid.clone_from(&spec.cluster_uid);
                    }
                    self.driver.create(wanted).await.map_err(to_problem)?;
                }
                Step::Update => {
                    let (spec, status) = (spec.clone(), status.clone());
                    let change = move |record: &Record| plan::updated_record(&spec, &status, record);
                    self.driver.update(kind, id, change).await.map_err(to_problem)?;
                }
                Step::Undelete => self.driver.undelete(id).await.map_err(to_problem)?,
                Step::Purge => self.driver.erase_from_trash(id).await.map_err(to_problem)?,
                Step::Expand => {
                    self.driver.expand(id, spec.bytes).await.map_err(to_problem)?;
                }
                Step::Erase => {
                    match kind {
                        Kind::Volume => self.driver.move_to_trash(id).await.map_err(to_problem)?,
                        Kind::Snapshot => self.driver.delete(kind, id).await.map_err(to_problem)?,
                    }
                    status.erased = true;
                    break;
                }
                Step::Report(problem) => return Err(problem),
                Step::Nothing => break,
            }
        }
        Ok(())
    }

    /// Patches the status of an object, even if its spec has changed meanwhile. It is no error if the object is gone.
    async fn write_status<T: Object>(&self, object: &T, status: Value) -> Result<(), client::Error> {
        // A UID cannot be changed, so including it makes the patch fail for a newer object of the same name.
        let patch = Patch::Merge(json!({"metadata": {"uid": object.uid()}, "status": status}));
        ignore_not_found(self.client.patch(T::RESOURCE, None, object.name(), Some("status"), &patch).await)?;
        Ok(())
    }

    /// Queues the objects of an informer whose status meets a condition.
    fn enqueue_matching<T: LocalData>(&self, informer: &Informer<T>, condition: impl Fn(&Status) -> bool) {
        for object in informer.iter() {
            if condition(object.status()) {
                self.queue.add(Key::of(object.as_ref()));
            }
        }
    }
}

async fn next_step(driver: &Arc<Driver>, key: &Key, spec: &Spec, status: &Status) -> Step {
    let has_record = driver.record(key.kind, &key.name).is_some();
    // The driver does not list data whose record is unreadable. Such data is neither lost nor free to be replaced.
    if !has_record && let Err(driver::Error::Damaged(file)) = driver.find(key.kind, &key.name).await {
        return Step::Report(Problem::damaged(&file));
    }
    // Measuring the disks is slow. It is only needed to tell lost data from a disk that is not mounted.
    let disks = if plan::has_existed(spec, status) && !has_record { driver.disks().await } else { Vec::new() };
    let disk = disks.iter().find(|disk| disk.name == spec.layout.disk);
    match (driver.record(key.kind, &key.name), deleted(driver, key)) {
        (None, Some(deleted)) => plan::step_for_deleted_volume(spec, status, &deleted),
        (record, _) => plan::next_step(spec, status, record.as_ref(), disk),
    }
}

/// Looks for the data of an object in the trash, which holds only volumes.
fn deleted(driver: &Driver, key: &Key) -> Option<Deleted> {
    if key.kind == Kind::Volume { driver.deleted(&key.name) } else { None }
}

fn to_problem(error: driver::Error) -> Problem {
    let reason = if error.code() == Code::ResourceExhausted { Reason::NoRoom } else { Reason::Failed };
    Problem { reason, message: truncate_message(&daemon::chain(&error)) }
}

fn truncate_message(message: &str) -> String {
    message.chars().take(MAX_MESSAGE_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::from_value;
    use storage_api::{DATA, RECORD_FILE, Settings};

    use super::*;

    #[tokio::test]
    async fn data_with_an_unreadable_record_is_reported_as_damaged() {
        let created = json!({"created": "2026-01-01T00:00:00Z"});
        // The record is cut off, is that of another volume, or is missing.
        for record in [Some("{"), Some(r#"{"id": "other"}"#), None] {
            let root = tempfile::tempdir().unwrap();
            let dir = root.path().canonicalize().unwrap().join(storage_api::directory(DATA)).join("localvolumes/a");
            fs::create_dir_all(&dir).unwrap();
            if let Some(record) = record {
                fs::write(dir.join(RECORD_FILE), record).unwrap();
            }
            let driver = Driver::open(root.path(), "n1", Settings::default()).await.unwrap();
            let key = Key { kind: Kind::Volume, name: "a".to_owned() };
            for (spec, status) in [(json!({}), &created), (json!({"erase": true}), &created), (json!({}), &json!({}))] {
                let (spec, status) = (from_value(spec).unwrap(), from_value(status.clone()).unwrap());
                let step = next_step(&driver, &key, &spec, &status).await;
                assert_eq!(step, Step::Report(Problem::damaged(&dir.join(RECORD_FILE))), "{record:?}");
            }
            fs::remove_dir_all(&dir).unwrap();
            let step = next_step(&driver, &key, &Spec::default(), &from_value(created.clone()).unwrap()).await;
            assert!(matches!(step, Step::Report(Problem { reason: Reason::Lost, .. })), "{step:?}");
        }
    }
}
