//! The scheduler's watches, and the few that only the autoscaler needs.

use client::follow::{Delta, Identity, PartialMetadata, PartialObject, follow};
use client::{Client, Resource};
use daemon::task;
use scheduler_framework::informers::{self, Update};
use scheduler_framework::objects::PodObject;
use serde::Deserialize;
use storage_api::{GROUP, Kind, VERSION};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::cluster_state::ClusterState;

const DAEMONSETS: Resource = Resource::new("apps", "v1", "daemonsets", "DaemonSet", true);

/// A DaemonSet, which has a template, or a LocalVolume or LocalSnapshot, which has a node.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Other {
    metadata: Identity,
    spec: OtherSpec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct OtherSpec {
    template: Option<Box<PodObject>>,
    node_name: String,
}

impl PartialObject for Other {
    fn metadata(&self) -> &impl PartialMetadata {
        &self.metadata
    }
}

pub struct Watches {
    updates: mpsc::Receiver<Update>,
    others: mpsc::Receiver<Delta<Other>>,
    _tasks: JoinSet<()>,
}

impl Watches {
    /// Returns when the world has all initial lists.
    pub async fn start(client: &Client, world: &mut ClusterState) -> Self {
        let (mut updates, mut tasks, resources) = informers::start(client, false);
        // A watch may list twice before another has listed once.
        let mut synced = std::collections::HashSet::new();
        while synced.len() < resources
            && let Some(update) = updates.recv().await
        {
            synced.extend(update.is_synced().then(|| std::mem::discriminant(&update)));
            world.apply(update);
        }
        let (sender, mut others) = mpsc::channel(64);
        let local = Kind::ALL.map(|kind| Resource::new(GROUP, VERSION, kind.plural(), kind.name(), false));
        for resource in [DAEMONSETS].into_iter().chain(local) {
            let watch = follow(client.clone(), resource, "", sender.clone(), |delta: Delta<Other>| delta);
            tasks.spawn(task::lasting(&format!("watch: {}", resource.plural), watch));
            while let Some(delta) = others.recv().await.filter(|delta| !matches!(delta, Delta::Synced)) {
                apply(world, delta);
            }
        }
        Self { updates, others, _tasks: tasks }
    }

    /// Applies the next change, and tells whether it is urgent. Cancel-safe.
    pub async fn next(&mut self, world: &mut ClusterState) -> bool {
        tokio::select! {
            Some(update) = self.updates.recv() => return world.apply(update),
            Some(delta) = self.others.recv() => apply(world, delta),
            else => std::future::pending().await,
        }
        false
    }
}

fn apply(world: &mut ClusterState, delta: Delta<Other>) {
    match delta {
        Delta::Applied(Other { metadata, spec }) => match spec.template {
            Some(template) => world.set_daemon(metadata, *template),
            None => world.facts.volumes.set(&metadata.uid, vec![spec.node_name], &metadata.name),
        },
        Delta::Deleted(id) => {
            world.facts.volumes.remove(&id.uid);
            world.facts.daemons.remove(&id.uid);
        }
        Delta::Synced => {}
    }
}
