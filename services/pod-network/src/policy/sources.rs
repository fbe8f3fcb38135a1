//! The watches: NetworkPolicies always, pods and Namespaces only while a policy exists.

use client::follow::{Delta, follow};
use client::{Client, Resource, resource};
use daemon::task;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::cluster::Cluster;
use super::objects::{NamespaceObject, PodObject};
use crate::view;

pub const POLICIES: Resource = Resource::new("networking.k8s.io", "v1", "networkpolicies", "NetworkPolicy", true);
/// Our API server's view of all pods, without anything that a worker should not learn about those of others.
pub const POD_VIEW: Resource = Resource::new("network.corten.dev", "v1", "pods", "Pod", true);

/// The capacity of the channels from the watches.
pub const QUEUE_CAPACITY: usize = 64;

#[derive(Debug)]
pub enum PeerDelta {
    Pod(Box<Delta<PodObject>>),
    Namespace(Delta<NamespaceObject>),
}

/// The watches of pods and Namespaces, which end when it is dropped.
#[derive(Debug)]
pub struct PeerWatches {
    pub deltas: mpsc::Receiver<PeerDelta>,
    has_pods: bool,
    has_namespaces: bool,
    _tasks: JoinSet<()>,
}

impl PeerWatches {
    pub fn start(client: &Client) -> PeerWatches {
        let (sender, deltas) = mpsc::channel(QUEUE_CAPACITY);
        let mut tasks = JoinSet::new();
        tasks.spawn(task::lasting(
            "watch: namespaces",
            follow(client.clone(), resource::NAMESPACES, "", sender.clone(), PeerDelta::Namespace),
        ));
        let client = client.clone();
        tasks.spawn(task::lasting("watch: pods", async move {
            let pods = view::choose(&client, POD_VIEW).await;
            follow(client, pods, "", sender, |delta| PeerDelta::Pod(Box::new(delta))).await;
        }));
        PeerWatches { deltas, has_pods: false, has_namespaces: false, _tasks: tasks }
    }

    /// Returns whether both lists have arrived.
    pub fn is_synced(&self) -> bool {
        self.has_pods && self.has_namespaces
    }

    /// Passes a delta to the cluster, and with it those that are queued behind it.
    pub fn apply(&mut self, first: PeerDelta, cluster: &mut Cluster) {
        let queued = std::iter::from_fn(|| self.deltas.try_recv().ok()).take(QUEUE_CAPACITY);
        for delta in std::iter::once(first).chain(queued) {
            match delta {
                PeerDelta::Pod(delta) => {
                    self.has_pods |= matches!(*delta, Delta::Synced);
                    cluster.update_pod(*delta);
                }
                PeerDelta::Namespace(delta) => {
                    self.has_namespaces |= matches!(delta, Delta::Synced);
                    cluster.update_namespace(delta);
                }
            }
        }
    }
}
