//! The watches: NetworkPolicies always, pods and Namespaces only while a policy exists.

use std::time::Duration;

use client::follow::{Delta, follow};
use client::{Client, ListParams, Resource, resource};
use daemon::backoff::Backoff;
use daemon::task;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tracing::warn;

use super::cluster::Cluster;
use super::objects::{NamespaceObject, PodObject};

pub const POLICIES: Resource = Resource::new("networking.k8s.io", "v1", "networkpolicies", "NetworkPolicy", true);
/// Our API server's view of all pods, without anything that a worker should not learn about those of others.
pub const POD_VIEW: Resource = Resource::new("network.corten.dev", "v1", "pods", "Pod", true);

/// The capacity of the channels from the watches.
pub const QUEUE_CAPACITY: usize = 64;
const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10)).jitter(1.0);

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
            let pods = pod_resource(&client).await;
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

/// Chooses the resource from which to read pods. Upstream's API server lacks the view, so there the administrator
/// grants access to the pods themselves.
async fn pod_resource(client: &Client) -> Resource<'static> {
    let one = ListParams { limit: 1, ..ListParams::default() };
    let mut retry = RETRY;
    loop {
        let error = match client.list(POD_VIEW, None, &one).await {
            Ok(_) => return POD_VIEW,
            Err(error) if error.is_not_found() => match client.list(resource::PODS, None, &one).await {
                Ok(_) => return resource::PODS,
                Err(error) => error,
            },
            Err(error) => error,
        };
        warn!(%error, "failed to list pods, without which NetworkPolicies cannot be enforced");
        tokio::time::sleep(retry.next_delay()).await;
    }
}
