//! A watch-based cache of the ConfigMaps and Secrets that pods reference. Each object has its own watch, because a node
//! is not authorized to list others. As upstream, that of an immutable object ends once it has been read.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use client::Client;
use controller::{Informer, InformerParams};
use daemon::task;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::mpsc;

use crate::pod::Pod;

/// Time a pod sync waits for a new watch to sync before retrying later.
const CACHE_SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// The most objects of one namespace that a node watches.
const WATCHES_MAX: usize = 1000;

/// A failure to read the ConfigMaps and Secrets of a pod.
#[derive(Debug, thiserror::Error)]
pub enum CacheError {
    #[error("failed to sync {kind:?} {namespace}/{name}: timed out waiting for the API server")]
    Timeout { kind: Kind, namespace: String, name: String },
    #[error("the namespace's pods on this node would refer to more than {WATCHES_MAX} ConfigMaps and Secrets")]
    TooMany,
}

/// Kind, namespace and name.
pub type Key = (Kind, String, String);

/// The watched objects and the pods that reference them.
#[derive(Debug)]
pub struct ObjectCache {
    client: Client,
    entries: Arc<Mutex<HashMap<Key, Entry>>>,
    wake: mpsc::UnboundedSender<String>,
}

#[derive(Debug, Default)]
struct Entry {
    informer: Option<Informer>,
    /// What the last watch found, if it was immutable.
    immutable: Option<Arc<Value>>,
    /// It has been read since the last pod came. An immutable object can be deleted and made anew.
    is_settled: bool,
    users: BTreeSet<String>,
}

impl ObjectCache {
    /// Creates an empty cache. `wake` receives the UIDs of pods whose objects changed.
    pub fn new(client: Client, wake: mpsc::UnboundedSender<String>) -> Self {
        ObjectCache { client, entries: Arc::default(), wake }
    }

    /// Stops the watches that only this pod needs.
    pub fn release(&self, uid: &str) {
        self.entries.lock().retain(|_, entry| {
            entry.users.remove(uid);
            !entry.users.is_empty()
        });
    }

    /// Notes the objects that a pod references. They never become fewer while it lives.
    fn reserve(&self, uid: &str, referenced: &BTreeSet<Key>) -> Result<(), CacheError> {
        let mut entries = self.entries.lock();
        let Some((_, namespace, _)) = referenced.first() else { return Ok(()) };
        let others = entries.keys().filter(|key| key.1 == *namespace && !referenced.contains(key)).count();
        if others + referenced.len() > WATCHES_MAX {
            return Err(CacheError::TooMany);
        }
        for key in referenced {
            let entry = entries.entry(key.clone()).or_default();
            entry.is_settled &= !entry.users.insert(uid.to_owned());
        }
        Ok(())
    }

    fn start(&self, key: &Key) -> Informer {
        let resource = match key.0 {
            Kind::ConfigMap => client::resource::CONFIGMAPS,
            Kind::Secret => client::resource::SECRETS,
        };
        let params = InformerParams {
            namespace: Some(key.1.clone()),
            field_selector: format!("metadata.name={}", key.2),
            ..InformerParams::default()
        };
        let informer = Informer::start(self.client.clone(), resource, params);
        let mut changes = informer.subscribe();
        let entries = Arc::clone(&self.entries);
        let wake = self.wake.clone();
        let key = key.clone();
        // The task exits when the entry and its informer are dropped.
        tokio::spawn(task::finite("object events", async move {
            while changes.recv().await.is_some() {
                let users = entries.lock().get(&key).map(|e| e.users.clone()).unwrap_or_default();
                for uid in users {
                    let _ = wake.send(uid);
                }
            }
        }));
        informer
    }

    /// Watches a pod's objects, and waits for their initial state. They start one by one, since the API server would
    /// answer a burst by throttling the whole node.
    pub async fn watch(&self, uid: &str, referenced: &BTreeSet<Key>) -> Result<(), CacheError> {
        self.reserve(uid, referenced)?;
        for key in referenced {
            let started = |entry: &mut Entry| entry.informer.get_or_insert_with(|| self.start(key)).clone();
            let informer = self.entries.lock().get_mut(key).filter(|entry| !entry.is_settled).map(started);
            let Some(informer) = informer else { continue };
            if tokio::time::timeout(CACHE_SYNC_TIMEOUT, informer.synced()).await.is_err() {
                return Err(CacheError::Timeout { kind: key.0, namespace: key.1.clone(), name: key.2.clone() });
            }
            let immutable = informer.get(&key.1, &key.2).filter(|object| object["immutable"] == true);
            if let Some(entry) = self.entries.lock().get_mut(key).filter(|_| immutable.is_some()) {
                *entry = Entry { informer: None, immutable, is_settled: true, users: std::mem::take(&mut entry.users) };
            }
        }
        Ok(())
    }

    pub fn get(&self, kind: Kind, namespace: &str, name: &str) -> Option<Arc<Value>> {
        let key = (kind, namespace.to_owned(), name.to_owned());
        let entries = self.entries.lock();
        let entry = entries.get(&key)?;
        let watched = entry.informer.as_ref().filter(|informer| informer.is_synced());
        watched.map_or_else(|| entry.immutable.clone(), |informer| informer.get(namespace, name))
    }
}

pub fn references(pod: &Pod) -> BTreeSet<Key> {
    let namespace = &pod.metadata.namespace;
    let mut set = BTreeSet::new();
    let mut add = |kind: Kind, name: &str| {
        if !name.is_empty() {
            set.insert((kind, namespace.clone(), name.to_owned()));
        }
    };
    for container in pod.all_containers() {
        for source in &container.env_from {
            source.config_map_ref.iter().for_each(|r| add(Kind::ConfigMap, &r.name));
            source.secret_ref.iter().for_each(|r| add(Kind::Secret, &r.name));
        }
        for source in container.env.iter().filter_map(|e| e.value_from.as_ref()) {
            source.config_map_key_ref.iter().for_each(|r| add(Kind::ConfigMap, &r.name));
            source.secret_key_ref.iter().for_each(|r| add(Kind::Secret, &r.name));
        }
    }
    pod.spec.image_pull_secrets.iter().for_each(|r| add(Kind::Secret, &r.name));
    for volume in &pod.spec.volumes {
        volume.config_map.iter().for_each(|v| add(Kind::ConfigMap, &v.name));
        volume.secret.iter().for_each(|v| add(Kind::Secret, &v.secret_name));
        for source in volume.projected.iter().flat_map(|p| &p.sources) {
            source.config_map.iter().for_each(|v| add(Kind::ConfigMap, &v.name));
            source.secret.iter().for_each(|v| add(Kind::Secret, &v.name));
        }
    }
    set
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Kind {
    ConfigMap,
    Secret,
}

impl Kind {
    pub fn name(self) -> &'static str {
        match self {
            Kind::ConfigMap => "configmap",
            Kind::Secret => "secret",
        }
    }

    pub fn title(self) -> &'static str {
        match self {
            Kind::ConfigMap => "ConfigMap",
            Kind::Secret => "Secret",
        }
    }
}

/// Looks up an object in the pod's namespace.
pub type Lookup<'a> = dyn Fn(Kind, &str) -> Option<Arc<Value>> + Sync + 'a;

/// Returns a key's value, base64-decoded where necessary.
pub fn data(kind: Kind, object: &Value, key: &str) -> Option<Vec<u8>> {
    let decode = |text: &str| base64::engine::general_purpose::STANDARD.decode(text).ok();
    match kind {
        Kind::ConfigMap => match object["data"][key].as_str() {
            Some(text) => Some(text.as_bytes().to_vec()),
            None => object["binaryData"][key].as_str().and_then(decode),
        },
        Kind::Secret => object["data"][key].as_str().and_then(decode),
    }
}

/// Returns the object's keys, sorted.
pub fn keys(kind: Kind, object: &Value) -> Vec<String> {
    let fields: &[&str] = if kind == Kind::ConfigMap { &["data", "binaryData"] } else { &["data"] };
    let mut keys: Vec<String> =
        fields.iter().filter_map(|f| object[*f].as_object()).flat_map(|m| m.keys().cloned()).collect();
    keys.sort();
    keys
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn references_come_from_env_and_volumes() {
        let pod = Pod::from_value(&json!({
            "metadata": {"namespace": "n"},
            "spec": {
                "containers": [{"envFrom": [{"secretRef": {"name": "s1"}}],
                    "env": [{"name": "A", "valueFrom": {"configMapKeyRef": {"name": "m1", "key": "k"}}}]}],
                "volumes": [{"name": "v", "configMap": {"name": "m2"}}, {"name": "w", "secret": {"secretName": "s2"}},
                    {"name": "p", "projected": {"sources": [{"configMap": {"name": "m1"}}, {"serviceAccountToken": {"path": "t"}}]}}],
            },
        }))
        .unwrap();
        let names: Vec<String> =
            references(&pod).into_iter().map(|(kind, _, name)| format!("{kind:?}/{name}")).collect();
        assert_eq!(names, ["ConfigMap/m1", "ConfigMap/m2", "Secret/s1", "Secret/s2"]);
    }
}
