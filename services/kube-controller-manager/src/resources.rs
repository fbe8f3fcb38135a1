//! Watches all deletable resources and merges their changes into one stream for the garbage collector, the quota
//! controller and the namespace controller. Discovery is repeated whenever a CRD or an APIService changes.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use apimachinery::tree;
use client::{Client, Resource};
use controller::{Change, Informer};
use daemon::task;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::task::AbortHandle;
use tracing::{info, warn};

use crate::discovery::{self, Discovered, Discovery};
use crate::handlers;
use crate::informers::Informers;

pub type ResourceChange = (Resource<'static>, Change);

/// The resources whose objects add or remove other resources.
const DEFINITIONS: [Resource<'static>; 2] = [
    Resource::new("apiextensions.k8s.io", "v1", "customresourcedefinitions", "CustomResourceDefinition", false),
    Resource::new("apiregistration.k8s.io", "v1", "apiservices", "APIService", false),
];
/// Delay before rediscovery. CRDs are often installed in batches, and the server needs a moment to serve them.
const COALESCE_DELAY: Duration = Duration::from_millis(500);
/// Interval of discovery while an aggregated server exists, since no event announces a change of its resources.
const RESYNC: Duration = Duration::from_secs(30);
/// Channel capacity per subscriber. Further changes stay in the informers' queues, where they take less memory.
const CHANNEL_CAPACITY: usize = 256;

/// The cached discovery result, with an informer for each deletable resource.
pub struct Resources {
    client: Client,
    informers: Informers,
    state: Mutex<State>,
    /// Serializes calls of `refresh`.
    refreshing: tokio::sync::Mutex<()>,
    /// True once the watch on [`DEFINITIONS`] has started.
    following: Mutex<bool>,
}

#[derive(Default)]
struct State {
    known: Arc<[Discovered]>,
    /// See [`Discovery::versions`].
    versions: BTreeMap<String, Vec<String>>,
    /// The tasks that forward each resource's changes.
    watched: HashMap<Resource<'static>, Vec<AbortHandle>>,
    subscribers: Vec<mpsc::Sender<ResourceChange>>,
}

impl Resources {
    pub fn new(client: Client, informers: Informers) -> Self {
        Resources {
            client,
            informers,
            state: Mutex::default(),
            refreshing: tokio::sync::Mutex::default(),
            following: Mutex::default(),
        }
    }

    /// Runs discovery, starts informers for new resources and stops those of removed ones.
    pub async fn refresh(&self) -> Result<Discovery, client::Error> {
        let _one = self.refreshing.lock().await;
        let discovery = discovery::discover(&self.client).await?;
        let mut state = self.state.lock();
        state.known = discovery.merged_with(&state.known).into();
        state.versions.clone_from(&discovery.versions);
        let collectable: Vec<_> = state.known.iter().filter(|d| is_collectable(d)).map(|d| d.resource).collect();
        for resource in &collectable {
            if !state.watched.contains_key(resource) {
                let subscribers = state.subscribers.clone();
                let tasks = subscribers.into_iter().map(|to| forward(&self.informers, *resource, to)).collect();
                state.watched.insert(*resource, tasks);
            }
        }
        let gone: Vec<_> = state.watched.keys().filter(|resource| !collectable.contains(resource)).copied().collect();
        for resource in gone {
            info!(resource = resource.plural, group = resource.group, "resource is no longer served");
            state.watched.remove(&resource).into_iter().flatten().for_each(|task| task.abort());
            self.informers.stop(resource);
        }
        Ok(discovery)
    }

    /// Retries discovery until it has succeeded once, and starts refreshing on changes.
    pub async fn start(self: &Arc<Self>) {
        if !std::mem::replace(&mut *self.following.lock(), true) {
            tokio::spawn(task::lasting("discovery", Arc::clone(self).follow()));
        }
        let mut backoff = daemon::backoff::Backoff::default();
        loop {
            if !self.state.lock().known.is_empty() {
                return;
            }
            match self.refresh().await {
                Ok(discovery) => info!(resources = discovery.resources.len(), "discovery completed"),
                Err(error) => {
                    warn!(%error, "discovery failed, retrying");
                    tokio::time::sleep(backoff.next_delay()).await;
                }
            }
        }
    }

    async fn follow(self: Arc<Self>) {
        let changed = Arc::new(Notify::new());
        for resource in DEFINITIONS {
            let changed = Arc::clone(&changed);
            handlers::on_change(&self.informers.get(resource), move |change| {
                if affects_discovery(&change) {
                    changed.notify_one();
                }
            });
        }
        let [_, api_services] = DEFINITIONS.map(|resource| self.informers.get(resource));
        api_services.synced().await;
        loop {
            let has_remote = api_services.iter().any(|service| service["spec"]["service"].is_object());
            tokio::select! {
                () = changed.notified() => {}
                () = tokio::time::sleep(RESYNC), if has_remote => {}
            }
            tokio::time::sleep(COALESCE_DELAY).await;
            let mut backoff = daemon::backoff::Backoff::default();
            while let Err(error) = self.refresh().await {
                warn!(%error, "discovery failed, retrying");
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }

    /// Subscribes to the changes of all deletable resources. Existing objects arrive first.
    pub fn subscribe(&self) -> mpsc::Receiver<ResourceChange> {
        let (sender, receiver) = mpsc::channel(CHANNEL_CAPACITY);
        let mut state = self.state.lock();
        for (resource, tasks) in &mut state.watched {
            tasks.push(forward(&self.informers, *resource, sender.clone()));
        }
        state.subscribers.push(sender);
        receiver
    }

    /// Returns the informers of all watched resources.
    pub fn watched(&self) -> Vec<Informer> {
        self.state.lock().watched.keys().map(|resource| self.informers.get(*resource)).collect()
    }

    /// Maps a kind to its resource. A miss repeats discovery, because a CRD may just have been created.
    pub async fn of_kind(&self, api_version: &str, kind: &str) -> Result<Option<Resource<'static>>, client::Error> {
        if let Some(resource) = self.known_kind(api_version, kind) {
            return Ok(Some(resource));
        }
        self.refresh().await?;
        Ok(self.known_kind(api_version, kind))
    }

    /// Lists a group's versions that are not stale, the preferred one first; `None` if the group is not served.
    /// Discovery is repeated if there are none, because its server may just have come up.
    pub async fn versions_of(&self, group: &str) -> Result<Option<Vec<String>>, client::Error> {
        let known = self.state.lock().versions.get(group).filter(|versions| !versions.is_empty()).cloned();
        match known {
            Some(versions) => Ok(Some(versions)),
            None => Ok(self.refresh().await?.versions.remove(group)),
        }
    }

    /// Finds a resource in the cached discovery result.
    pub fn of_plural(&self, group: &str, plural: &str) -> Option<Resource<'static>> {
        let known = self.state.lock().known.clone();
        known.iter().find(|d| d.resource.group == group && d.resource.plural == plural).map(|d| d.resource)
    }

    fn known_kind(&self, api_version: &str, kind: &str) -> Option<Resource<'static>> {
        // An owner reference can name an old version, so match only group and kind.
        let group = api_version.split_once('/').map_or("", |(group, _)| group);
        let known = self.state.lock().known.clone();
        known.iter().find(|d| d.resource.group == group && d.resource.kind == kind).map(|d| d.resource)
    }
}

/// Tells whether a definition was added or deleted, or changed its spec or a condition such as Established.
fn affects_discovery(change: &Change) -> bool {
    let Change::Applied { old: Some(old), new } = change else { return true };
    let conditions = |object: &serde_json::Value| {
        let all = tree::items(object, &["status", "conditions"]).iter();
        all.map(|c| (c["type"].clone(), c["status"].clone())).collect::<Vec<_>>()
    };
    old["spec"] != new["spec"] || conditions(old) != conditions(new)
}

fn forward(informers: &Informers, resource: Resource<'static>, to: mpsc::Sender<ResourceChange>) -> AbortHandle {
    let mut changes = informers.get(resource).subscribe();
    let task = tokio::spawn(task::finite("resource events", async move {
        while let Some(change) = changes.recv().await {
            if to.send((resource, change)).await.is_err() {
                return;
            }
        }
    }));
    task.abort_handle()
}

/// Excludes Events, which are numerous, own nothing and expire by themselves.
fn is_collectable(discovered: &Discovered) -> bool {
    discovered.can(&["list", "watch", "delete"])
        && !matches!((discovered.resource.group, discovered.resource.plural), ("" | "events.k8s.io", "events"))
}
