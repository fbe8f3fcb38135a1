//! The pods of this node, reduced to what scraping, log collection and alerts need to know about them.
//!
//! All three share one [`Pods`]. It exists before there is a client for the API server, and stays empty if the
//! process only ships logs. [`object`] converts the API's Pod objects.

mod object;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use client::Client;
use controller::{Change, Informer};
use jiff::Timestamp;
use parking_lot::RwLock;
use telemetry_api::series::Labels;
use tokio::sync::watch;

use self::object::PodObject;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pod {
    pub namespace: String,
    pub name: String,
    /// The UID that the kubelet uses. For a static pod, it differs from the UID of the mirror pod in the API.
    pub uid: String,
    pub labels: Labels,
    /// Only the annotations that begin with `prometheus.io/`.
    pub annotations: Labels,
    /// The kind and name of the pod's controller, as in `replicaset/web-5d8f`.
    pub owner: Option<String>,
    /// The top-level object that users manage, as in `deployment/web`.
    pub workload: Option<String>,
    /// `None` unless the pod is in the phase Running.
    pub ip: Option<IpAddr>,
    /// The TCP ports that its containers declare, with their names.
    pub ports: Vec<(String, u16)>,
    /// One entry for each container that has been restarted. Containers that will not run again are left out: those of
    /// a pod that has ended, and init containers that have succeeded.
    pub crashes: Vec<Crash>,
}

/// The most recent termination of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Crash {
    pub container: String,
    pub restarts: i64,
    /// Such as `exit code 1` or `OOMKilled`.
    pub exit: String,
    pub started: Timestamp,
    pub finished: Timestamp,
}

/// The current pods of this node, by UID.
#[derive(Debug, Default)]
pub struct Pods {
    is_synced: AtomicBool,
    by_uid: RwLock<HashMap<String, Arc<Pod>>>,
    changes: watch::Sender<()>,
}

impl Pods {
    pub fn all(&self) -> Vec<Arc<Pod>> {
        self.by_uid.read().values().cloned().collect()
    }

    pub fn get(&self, uid: &str) -> Option<Arc<Pod>> {
        self.by_uid.read().get(uid).cloned()
    }

    /// Returns true once the initial list has arrived. Before that, a pod that is missing here may still exist.
    pub fn is_synced(&self) -> bool {
        self.is_synced.load(Ordering::Relaxed)
    }

    /// Returns a receiver that is notified whenever a pod is added, changed or removed.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    pub fn insert(&self, pod: impl Into<Arc<Pod>>) {
        let pod = pod.into();
        let previous = self.by_uid.write().insert(pod.uid.clone(), Arc::clone(&pod));
        if previous != Some(pod) {
            self.changes.send_replace(());
        }
    }

    pub fn remove(&self, uid: &str) {
        self.by_uid.write().remove(uid);
        self.changes.send_replace(());
    }

    /// Watches the pods of `node` and keeps this set current. Never returns.
    pub async fn follow(self: Arc<Self>, client: Client, node: String) {
        let informer = Informer::<PodObject>::builder(&client.with_watch_proxy())
            .fields(format!("spec.nodeName={node}"))
            .trim(PodObject::summarize)
            .start();
        informer.synced().await;
        let mut changes = informer.subscribe();
        for object in informer.iter() {
            self.insert(Arc::clone(&object.summary));
        }
        self.is_synced.store(true, Ordering::Relaxed);
        while let Some(change) = changes.recv().await {
            match change {
                Change::Deleted(object) => self.remove(&object.summary.uid),
                Change::Applied { old, new } => {
                    // After a relist, an update can replace a pod with another of the same name.
                    if let Some(old) = old
                        && old.summary.uid != new.summary.uid
                    {
                        self.remove(&old.summary.uid);
                    }
                    self.insert(Arc::clone(&new.summary));
                }
            }
        }
    }
}
