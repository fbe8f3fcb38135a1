//! The watches that feed the autoscaler's [`ClusterState`]: all the watches of the scheduler, and also watches of
//! DaemonSets, LocalVolumes and LocalSnapshots.

use std::collections::HashSet;

use client::follow::{Delta, Identity, PartialMetadata, PartialObject, follow};
use client::{Client, Resource};
use daemon::task;
use scheduler_framework::informers::{self, Update};
use scheduler_framework::objects::PodObject;
use serde::Deserialize;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::cluster_state::{ClusterState, Urgency};

// The last argument is `true` because DaemonSets are namespaced.
const DAEMONSETS: Resource = Resource::new("apps", "v1", "daemonsets", "DaemonSet", true);

/// An object of one of the kinds that the scheduler does not watch.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct ExtraObject {
    metadata: Identity,
    spec: ExtraSpec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ExtraSpec {
    /// Only a DaemonSet has this field.
    template: Option<Box<PodObject>>,
    /// Only a LocalVolume or a LocalSnapshot has this field.
    node_name: String,
}

impl PartialObject for ExtraObject {
    fn metadata(&self) -> &impl PartialMetadata {
        &self.metadata
    }
}

/// One event of any of the watches.
pub enum Change {
    Scheduler(Box<Update>),
    Extra(Delta<ExtraObject>),
}

impl Change {
    pub fn apply_to(self, cluster: &mut ClusterState) -> Urgency {
        match self {
            Change::Scheduler(update) => return cluster.apply(*update),
            Change::Extra(Delta::Applied(ExtraObject { metadata, spec })) => match spec.template {
                Some(template) => cluster.set_daemon_set(metadata, *template),
                None => cluster.facts.local_volumes.set(&metadata.uid, vec![spec.node_name], &metadata.name),
            },
            // A deletion does not tell the kind of the object, but UIDs are unique across kinds.
            Change::Extra(Delta::Deleted(deleted)) => {
                cluster.facts.local_volumes.remove(&deleted.uid);
                cluster.facts.daemon_pods.remove(&deleted.uid);
            }
            Change::Extra(Delta::Synced) => {}
        }
        Urgency::Routine
    }
}

pub struct Watches {
    scheduler_updates: mpsc::Receiver<Update>,
    extra_updates: mpsc::Receiver<Delta<ExtraObject>>,
    /// Dropping this stops the watches.
    _tasks: JoinSet<()>,
}

impl Watches {
    /// Starts the watches, and returns once the initial list of each has been applied to `cluster`.
    pub async fn start(client: &Client, cluster: &mut ClusterState) -> Self {
        // Only default topology spread constraints need Services and workloads, and the autoscaler applies none.
        let with_workloads = false;
        let (mut scheduler_updates, mut tasks, resource_count) = informers::start(client, with_workloads);
        // A watch that restarts reports again that it is synced. The set holds the variants of `Update`, one for each
        // resource, so that no watch is counted twice.
        let mut synced = HashSet::new();
        while synced.len() < resource_count
            && let Some(update) = scheduler_updates.recv().await
        {
            if update.is_synced() {
                synced.insert(std::mem::discriminant(&update));
            }
            cluster.apply(update);
        }
        let (sender, mut extra_updates) = mpsc::channel(64);
        for resource in [DAEMONSETS].into_iter().chain(storage_api::Kind::ALL.map(storage_api::Kind::resource)) {
            let watch = follow(client.clone(), resource, "", sender.clone(), |delta: Delta<ExtraObject>| delta);
            tasks.spawn(task::lasting(&format!("watch: {}", resource.plural), watch));
            // `Delta::Synced` does not name its resource, so each watch is synced before the next one starts.
            while let Some(delta) = extra_updates.recv().await
                && !matches!(delta, Delta::Synced)
            {
                Change::Extra(delta).apply_to(cluster);
            }
        }
        Self { scheduler_updates, extra_updates, _tasks: tasks }
    }

    /// Waits for the next change. This method is cancel safe.
    pub async fn next(&mut self) -> Change {
        tokio::select! {
            Some(update) = self.scheduler_updates.recv() => Change::Scheduler(Box::new(update)),
            Some(delta) = self.extra_updates.recv() => Change::Extra(delta),
            else => std::future::pending().await,
        }
    }
}
