//! Keeps the node's ResourceSlices in the API. Upstream's kubelet deletes them all when it starts.
//!
//! Corresponds to the controller in `k8s.io/dynamic-resource-allocation/resourceslice`.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use client::{DeleteParams, ListParams, Resource, resource};
use controller::{Action, All, Change, Controller, Informer, InformerParams, WorkQueue};
use daemon::backoff::Backoff;
use device_api::DRIVER;
use serde_json::{Value, json};
use tokio::sync::SetOnce;
use tracing::{info, warn};

use super::slices::{self, Features};
use crate::Context;

const SLICES: Resource = Resource::new("resource.k8s.io", "v1", "resourceslices", "ResourceSlice", false);
/// The API server may be stopping too.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(2);

/// A slice as this process last wrote it. The server adds defaults, so the stored object is no use for comparing.
#[derive(Debug, Clone)]
struct PublishedSlice {
    name: String,
    resource_version: String,
    /// The hash of its contents.
    digest: u64,
}

struct Publisher<'a> {
    context: &'a Context,
    selector: String,
    features: Features,
    written: Vec<PublishedSlice>,
    generation: i64,
    /// False until a first pass has succeeded, and whenever the API may differ from `written`.
    is_current: bool,
}

pub async fn publish(context: &Context) {
    let selector = selector(context);
    let features = Features { taints: true, counters: true };
    let publisher = Publisher { context, selector, features, written: Vec::new(), generation: 0, is_current: false };
    let publisher = tokio::sync::Mutex::new(publisher);
    // A node without devices needs no watch, so the informer is started only when there is a slice.
    let stored: SetOnce<Informer> = SetOnce::new();
    let reconcile = async |All| {
        let mut publisher = publisher.lock().await;
        if stored.get().is_some_and(|stored| !publisher.matches(stored)) {
            publisher.is_current = false;
        }
        let features = publisher.features;
        let outcome = publisher.write(slices::contents(&context.manager.view(), features)).await;
        publisher.is_current = outcome.is_ok() && publisher.features == features;
        if !stored.initialized() && !publisher.written.is_empty() {
            let _ = stored.set(publisher.start_informer());
        }
        outcome?;
        // If the API server has turned out to lack a feature, the slices are written again without it.
        Ok(if publisher.is_current { Action::AwaitChange } else { Action::Requeue(Duration::ZERO) })
    };
    let queue = WorkQueue::new();
    queue.add(All);
    let watching = async {
        let stored = stored.wait().await;
        stored.synced().await;
        let mut changes = stored.subscribe_from_now();
        // This pass finds slices that were deleted before the watch began.
        queue.add(All);
        while let Some(change) = changes.recv().await {
            // A pass that fails halfway must wait for its backoff, so the echoes of its writes start no new one.
            if !publisher.lock().await.is_own_write(&change) {
                queue.add(All);
            }
        }
    };
    let controller = Controller::with_queue("resource-slices", queue.clone()).backoff(Backoff::default());
    tokio::join!(controller.reconcile_on(context.manager.subscribe().into_events()).run(reconcile), watching);
}

/// Deletes the slices. The process may have been switched off, and nobody would then prepare the claims that the
/// scheduler allocates from them.
pub async fn withdraw(context: &Context) {
    let delete = async {
        let params = ListParams { field_selector: selector(context), ..ListParams::default() };
        for slice in context.client.list(SLICES, None, &params).await?.items {
            context.client.delete(SLICES, None, &written(&slice, 0).name, &DeleteParams::default()).await?;
        }
        Ok::<_, client::Error>(())
    };
    match tokio::time::timeout(WITHDRAWAL_TIMEOUT, delete).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => warn!(%error, "cannot delete the ResourceSlices"),
        Err(_) => warn!("cannot delete the ResourceSlices in time"),
    }
}

fn selector(context: &Context) -> String {
    format!("spec.nodeName={},spec.driver={DRIVER}", context.flags.node_name)
}

fn digest(contents: &Value) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(contents.to_string())
}

fn written(slice: &Value, digest: u64) -> PublishedSlice {
    let text = |field: &str| slice["metadata"][field].as_str().unwrap_or_default().to_owned();
    PublishedSlice { name: text("name"), resource_version: text("resourceVersion"), digest }
}

fn has_taints(spec: &Value) -> bool {
    spec["devices"].as_array().is_some_and(|devices| devices.iter().any(|device| device["taints"].is_array()))
}

fn has_counters(spec: &Value) -> bool {
    let consumes = |device: &Value| device["consumesCounters"].is_array();
    spec["sharedCounters"].is_array() || spec["devices"].as_array().is_some_and(|all| all.iter().any(consumes))
}

impl Publisher<'_> {
    fn start_informer(&self) -> Informer {
        let trim = |slice: &mut Value| slice["spec"] = Value::Null;
        let params = InformerParams { field_selector: self.selector.clone(), trim: Some(trim), ..Default::default() };
        Informer::start(self.context.client.clone(), SLICES, params)
    }

    fn is_own_write(&self, change: &Change) -> bool {
        let Change::Applied { new, .. } = change else { return false };
        self.written.iter().any(|own| new["metadata"]["resourceVersion"] == *own.resource_version)
    }

    /// Returns false if the cache shows anything but the last writes: it lags, or someone else has changed a slice.
    fn matches(&self, stored: &Informer) -> bool {
        let is_as_written = |own: &PublishedSlice| {
            stored.get("", &own.name).is_some_and(|slice| slice["metadata"]["resourceVersion"] == *own.resource_version)
        };
        stored.count() == self.written.len() && self.written.iter().all(is_as_written)
    }

    async fn write(&mut self, contents: Vec<Value>) -> Result<(), client::Error> {
        if !self.is_current {
            self.read().await?;
        }
        let digests: Vec<u64> = contents.iter().map(digest).collect();
        let is_stale = |at: &usize| self.written.get(*at).is_none_or(|slice| slice.digest != digests[*at]);
        let mut stale: Vec<usize> = (0..contents.len()).filter(is_stale).collect();
        // The scheduler uses a pool only when all slices of its newest generation are there.
        if stale.len() > 1 || contents.len() != self.written.len() {
            self.generation += 1;
            self.written.iter_mut().for_each(|slice| slice.digest = 0);
            stale = (0..contents.len()).collect();
        }
        for at in stale {
            let stored = self.write_one(self.written.get(at), &contents[at], contents.len()).await?;
            self.detect_features(&contents[at], &stored["spec"]);
            let slice = written(&stored, digests[at]);
            match self.written.get_mut(at) {
                Some(known) => *known = slice,
                None => self.written.push(slice),
            }
        }
        while let Some(surplus) = self.written.get(contents.len()) {
            self.context.client.delete(SLICES, None, &surplus.name, &DeleteParams::default()).await?;
            self.written.remove(contents.len());
        }
        Ok(())
    }

    /// Corrects `written` from the API. Unless all is as it was left, every slice is written again.
    async fn read(&mut self) -> Result<(), client::Error> {
        let params = ListParams { field_selector: self.selector.clone(), ..ListParams::default() };
        let stored = self.context.client.list(SLICES, None, &params).await?.items;
        let is_known = |slice: &Value| {
            self.written.iter().any(|own| slice["metadata"]["resourceVersion"] == *own.resource_version)
        };
        if stored.len() != self.written.len() || !stored.iter().all(is_known) {
            self.written = stored.iter().map(|slice| written(slice, 0)).collect();
        }
        let generations = stored.iter().filter_map(|slice| slice["spec"]["pool"]["generation"].as_i64());
        self.generation = generations.fold(self.generation, i64::max);
        Ok(())
    }

    async fn write_one(
        &self,
        old: Option<&PublishedSlice>,
        contents: &Value,
        count: usize,
    ) -> Result<Value, client::Error> {
        let client = &self.context.client;
        let node = &self.context.flags.node_name;
        let mut spec = contents.clone();
        (spec["driver"], spec["nodeName"]) = (json!(DRIVER), json!(node));
        spec["pool"] = json!({"name": node, "generation": self.generation, "resourceSliceCount": count});
        // The owner reference has the slices deleted with their Node.
        let uid = client.get(resource::NODES, None, node).await?["metadata"]["uid"].take();
        let owner = json!({"apiVersion": "v1", "kind": "Node", "name": node, "uid": uid, "controller": true});
        let mut slice = json!({
            "apiVersion": SLICES.api_version(), "kind": "ResourceSlice", "spec": spec,
            "metadata": {"generateName": format!("{node}-{DRIVER}-"), "ownerReferences": [owner]},
        });
        let Some(old) = old else { return client.create(SLICES, None, &slice).await };
        (slice["metadata"]["name"], slice["metadata"]["resourceVersion"]) =
            (json!(old.name), json!(old.resource_version));
        client.update(SLICES, None, &old.name, &slice).await
    }

    /// Stops using the fields that the server has dropped. The ledger still rejects what they would have prevented.
    fn detect_features(&mut self, sent: &Value, stored: &Value) {
        let before = self.features;
        self.features.taints &= has_taints(stored) || !has_taints(sent);
        self.features.counters &= has_counters(stored) || !has_counters(sent);
        if self.features != before {
            info!(features = ?self.features, "the API server lacks a feature of ResourceSlices");
        }
    }
}
