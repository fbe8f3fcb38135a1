//! Caches the cluster, has each object decided again when something changes that its last plan has read, and makes the
//! writes.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use apimachinery::meta;
use client::{Client, DeleteParams, EventQueue, EventRecorder, Patch, Resource};
use controller::{Change, Informer, InformerParams, WorkQueue};
use daemon::Failure;
use daemon::backoff::Backoff;
use futures_util::future::{join, join_all};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::task::AbortHandle;

use super::plan::{Address, Cache, Event, Plan, Write};
use super::{Decide, MANAGED_BY, NAMESPACE, WATCHES, Watch};
use crate::NAME;

const WORKERS: usize = 8;
const RETRY: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(30));

struct Informers(Vec<(&'static Watch, Informer)>);

impl Informers {
    fn start(client: &Client) -> Self {
        let start = |watch: &'static Watch, field_selector| {
            let is_limited = watch.is_own || !watch.names.is_empty();
            let params = InformerParams {
                mask: None,
                namespace: is_limited.then(|| NAMESPACE.to_owned()),
                label_selector: if watch.is_own { format!("{MANAGED_BY}={NAME}") } else { String::new() },
                field_selector,
                trim: watch.trim,
                compact: true,
                index: None,
            };
            (watch, Informer::start(client.clone(), watch.resource, params))
        };
        let mut all = Vec::new();
        for watch in WATCHES {
            all.extend(watch.names.iter().map(|name| start(watch, format!("metadata.name={name}"))));
            all.extend(watch.names.is_empty().then(|| start(watch, String::new())));
        }
        Informers(all)
    }

    fn of(&self, resource: Resource<'_>) -> impl Iterator<Item = &Informer> {
        self.0.iter().filter(move |(watch, _)| watch.resource.plural == resource.plural).map(|(_, informer)| informer)
    }
}

impl Cache for Informers {
    fn is_synced(&self, resource: Resource<'_>) -> bool {
        self.of(resource).all(Informer::is_synced)
    }

    fn get(&self, resource: Resource<'_>, namespace: &str, name: &str) -> Option<Arc<Value>> {
        self.of(resource).find_map(|informer| informer.get(namespace, name))
    }

    fn list(&self, resource: Resource<'_>, field: Option<(&str, &str)>) -> Vec<Arc<Value>> {
        let list = |informer: &Informer| match field {
            Some((name, value)) => informer.iter_with_field(name, value).collect(),
            None => informer.list(),
        };
        self.of(resource).flat_map(list).collect()
    }
}

/// What the last decision about each object has read. Addresses are hashed, since a collision only costs a decision.
#[derive(Default)]
struct Dependencies {
    hasher: RandomState,
    reads: HashMap<Arc<Address>, Vec<u64>>,
    readers: HashMap<u64, HashSet<Arc<Address>>>,
}

impl Dependencies {
    fn replace<'a>(&mut self, subject: &Arc<Address>, reads: impl Iterator<Item = &'a Address>) {
        for read in self.reads.remove(subject).unwrap_or_default() {
            if self.readers.get_mut(&read).is_some_and(|readers| readers.remove(subject) && readers.is_empty()) {
                self.readers.remove(&read);
            }
        }
        let others = reads.filter(|read| **read != **subject);
        let reads: Vec<u64> = others.map(|read| self.hasher.hash_one(read)).collect();
        for read in &reads {
            self.readers.entry(*read).or_default().insert(Arc::clone(subject));
        }
        if !reads.is_empty() {
            self.reads.insert(Arc::clone(subject), reads);
        }
    }

    fn readers(&self, address: &Address) -> impl Iterator<Item = &Arc<Address>> {
        let reads = [self.hasher.hash_one(address), self.hasher.hash_one(Address::new(address.resource, "", ""))];
        reads.into_iter().filter_map(|read| self.readers.get(&read)).flatten()
    }
}

struct Executor<'a> {
    client: &'a Client,
    binds_snapshots: bool,
    informers: Informers,
    queue: WorkQueue<Arc<Address>>,
    dependencies: Mutex<Dependencies>,
    /// The timer of each object that is to be decided again, and its consecutive failures.
    retries: Mutex<HashMap<Arc<Address>, (AbortHandle, u32)>>,
    recorder: EventRecorder,
    events: EventQueue,
}

/// Never returns. All its parts are one task, so no change can slip between a decision and the record of its reads.
pub async fn run(client: &Client, binds_snapshots: bool) {
    let executor = Executor {
        client,
        binds_snapshots,
        informers: Informers::start(client),
        queue: WorkQueue::new(),
        dependencies: Mutex::default(),
        retries: Mutex::default(),
        recorder: EventRecorder::new(client.clone(), NAME, None),
        events: EventQueue::start(),
    };
    let followers = executor.informers.0.iter().map(|(watch, informer)| executor.follow(watch, informer));
    join(join_all(followers), join_all((0..WORKERS).map(|_| executor.work()))).await;
}

impl Executor<'_> {
    async fn follow(&self, watch: &Watch, informer: &Informer) {
        let mut changes = informer.subscribe();
        while let Some(change) = changes.recv().await {
            // A Node's heartbeat changes nothing that is cached.
            if matches!(&change, Change::Applied { old: Some(old), new } if is_same(old, new)) {
                continue;
            }
            let address = Address::of(watch.resource, change.object());
            self.dependencies.lock().readers(&address).for_each(|reader| self.queue.add(Arc::clone(reader)));
            if watch.decide.is_some() {
                self.queue.add(Arc::new(address));
            }
        }
    }

    async fn work(&self) {
        while let Some(subject) = self.queue.next().await {
            let decide = WATCHES.iter().find(|watch| watch.resource == subject.resource).and_then(|watch| watch.decide);
            if let Some(decide) = decide {
                Box::pin(self.sync(&subject, decide)).await;
            }
            self.queue.done(&subject);
            // Most decisions await nothing, and this thread also renews the Lease and serves the kubelet.
            tokio::task::coop::consume_budget().await;
        }
    }

    async fn sync(&self, subject: &Arc<Address>, decide: Decide) {
        let mut plan = Plan::new(&self.informers, Timestamp::now(), self.binds_snapshots);
        if let Some(object) = plan.get(subject.resource, &subject.namespace, &subject.name) {
            decide(&mut plan, &object);
        }
        self.dependencies.lock().replace(subject, plan.reads.iter().map(|(address, _)| address));
        let is_done = !plan.is_premature
            && self.perform(&plan).await.unwrap_or_else(|error| {
                let message = daemon::chain(&*error);
                tracing::warn!(%subject, error = message, "sync failed");
                plan.on_failure.iter().for_each(|event| self.record(event, message.clone()));
                false
            });
        let mut retries = self.retries.lock();
        let before = retries.remove(subject).inspect(|(timer, _)| timer.abort()).map_or(0, |(_, failures)| failures);
        let failures = if is_done { 0 } else { before.saturating_add(1) };
        if let Some(delay) = if is_done { plan.retry } else { Some(RETRY.after(failures)) } {
            retries.insert(Arc::clone(subject), (self.queue.add_after(Arc::clone(subject), delay), failures));
        }
    }

    /// Returns false if the plan was made from an outdated cache.
    async fn perform(&self, plan: &Plan<'_>) -> Result<bool, Failure> {
        if !plan.writes.is_empty() {
            // Writes may destroy data, so the absence of an object, too, is confirmed by the API server.
            let objects = plan.reads.iter().filter(|(address, _)| !address.name.is_empty());
            for found in join_all(objects.map(|(address, version)| self.has_version(address, version))).await {
                if !found? {
                    return Ok(false);
                }
            }
        }
        for write in &plan.writes {
            match self.write(write).await {
                Err(error) if error.downcast_ref().is_some_and(is_outdated) => return Ok(false),
                result => result?,
            }
        }
        plan.events.iter().for_each(|event| self.record(event, event.message.clone()));
        Ok(true)
    }

    async fn has_version(&self, address: &Address, version: &Option<String>) -> Result<bool, client::Error> {
        match self.client.get(address.resource, Some(&address.namespace), &address.name).await {
            Err(error) if error.is_not_found() => Ok(version.is_none()),
            found => Ok(Some(meta::resource_version(&found?)) == version.as_deref()),
        }
    }

    async fn write(&self, write: &Write) -> Result<(), Failure> {
        let client = self.client;
        match write {
            Write::Create(resource, object) => {
                drop(client.create(*resource, Some(meta::namespace(object)), object).await?)
            }
            Write::Patch(Address { resource, namespace, name }, part, patch) => {
                client.patch(*resource, Some(namespace), name, *part, &Patch::Merge(patch.clone())).await?;
            }
            Write::Delete(Address { resource, namespace, name }, uid) => {
                let params = DeleteParams { uid: Some(uid.clone()), ..DeleteParams::default() };
                client.delete(*resource, Some(namespace), name, &params).await?;
            }
            Write::MakeFolder(folder) => folder.make().await?,
            Write::RemoveFolder(folder) => folder.remove().await?,
        }
        Ok(())
    }

    fn record(&self, event: &Event, message: String) {
        self.events.note(&self.recorder, &event.object, event.kind, event.reason, message);
    }
}

fn is_outdated(error: &client::Error) -> bool {
    error.is_conflict() || error.is_already_exists() || error.is_not_found()
}

/// Returns true if two states of an object differ in their resourceVersion at most.
fn is_same(old: &Value, new: &Value) -> bool {
    let mut old = old.clone();
    old["metadata"]["resourceVersion"] = meta::resource_version(new).into();
    old == *new
}
