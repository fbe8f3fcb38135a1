//! Pod status: [`compute`] generates it, [`patch`] diffs it and [`StatusManager`] sends it.

pub mod compute;
pub mod messages;
pub mod patch;
pub mod resize;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use client::{Client, DeleteParams, Patch, resource};
use controller::{Action, Controller, WorkQueue};
use daemon::backoff::jitter;
use daemon::task;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::pod::Pod;

/// Number of concurrent status updates.
const SENDERS: usize = 4;

/// Retry delay; short and constant, so that statuses catch up quickly after an API server outage.
const RETRY: Duration = Duration::from_secs(1);
/// Jitter factor, since all nodes retry after the same outage.
const JITTER: f64 = 0.5;

/// Merges the last published status with the conditions that other components own.
pub fn overlay(server: &Value, published: Option<&Value>) -> Value {
    let Some(published) = published else { return server.clone() };
    let mut merged = published.clone();
    let ours: Vec<Value> = published["conditions"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|c| patch::is_kubelet_owned(c))
        .cloned()
        .collect();
    let foreign =
        server["conditions"].as_array().into_iter().flatten().filter(|c| !patch::is_kubelet_owned(c)).cloned();
    let all: Vec<Value> = ours.into_iter().chain(foreign).collect();
    merged["conditions"] = all.into();
    // Other components can also set a terminal phase.
    if matches!(server["phase"].as_str(), Some("Succeeded" | "Failed")) {
        merged["phase"] = server["phase"].clone();
        for field in ["reason", "message"] {
            if let Some(text) = server[field].as_str() {
                merged[field] = text.into();
            }
        }
    }
    merged
}

#[derive(Clone, Debug)]
struct Entry {
    namespace: String,
    name: String,
    /// The last known status on the API server.
    base: Value,
    /// The resource version of `base`.
    version: u64,
    /// The resource version that the watch has shown last. It lags behind `version` after a write.
    watched: u64,
    /// Null until something is published.
    desired: Value,
    /// Delete the pod once this status is written.
    last: bool,
    /// UID of the API object. For a static pod this is its mirror's, once that exists.
    object: Option<String>,
}

impl Entry {
    fn new(namespace: &str, name: &str, base: Value, object: Option<String>) -> Self {
        let namespace = namespace.to_owned();
        Self {
            namespace,
            name: name.to_owned(),
            base,
            version: 0,
            watched: 0,
            desired: Value::Null,
            last: false,
            object,
        }
    }

    /// Takes the pod's status from the watch, unless a write has returned a newer one. Returns true if `base` changed.
    fn observe(&mut self, object: &Value) -> bool {
        let version = version(object);
        // A watch goes back in time only if the store was restored.
        let is_restored = version < std::mem::replace(&mut self.watched, version);
        if version <= self.version && !is_restored {
            return false;
        }
        self.version = version;
        let status = &object["status"];
        if compute::is_terminal(status) && !compute::is_terminal(&self.desired) {
            // Another component has ended the pod. Its worker is about to agree, so the phase must not be taken back.
            let conditions = status["conditions"].clone();
            return std::mem::replace(&mut self.base["conditions"], conditions) != status["conditions"];
        }
        std::mem::replace(&mut self.base, status.clone()) != *status
    }

    /// Returns the pending patch, if any. A static pod has none until its mirror exists.
    fn patch(&self) -> Option<Value> {
        let object = self.object.as_ref().filter(|_| !self.desired.is_null())?;
        patch::build(&self.base, &self.desired, object)
    }
}

fn version(object: &Value) -> u64 {
    apimachinery::meta::resource_version(object).parse().unwrap_or_default()
}

/// Sends pod statuses in the background, coalescing updates per pod.
#[derive(Clone, Debug)]
pub struct StatusManager(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    client: Client,
    entries: Mutex<HashMap<String, Entry>>,
    queue: WorkQueue<String>,
    sent: Notify,
}

impl StatusManager {
    pub fn start(client: Client) -> Self {
        let inner = Arc::new(Inner { client, entries: Mutex::default(), queue: WorkQueue::new(), sent: Notify::new() });
        let sender = Arc::clone(&inner);
        tokio::spawn(task::lasting("pod status", async move {
            let controller = Controller::with_queue("pod-status", sender.queue.clone()).workers(SENDERS);
            controller.without_cooldown().run(async |uid| Ok(sender.send(&uid).await)).await;
        }));
        StatusManager(inner)
    }

    pub fn publish(&self, pod: &Pod, status: Value) {
        self.put(pod, status, false);
    }

    /// Publishes the final status of a terminating pod and then deletes the API object.
    pub fn finish(&self, pod: &Pod, status: Value) {
        self.put(pod, status, true);
    }

    /// Associates a static pod with its mirror, possibly before its first status.
    pub fn set_mirror(&self, uid: &str, mirror: &Value) {
        let text = |field: &str| mirror["metadata"][field].as_str().unwrap_or_default();
        let object = Some(text("uid").to_owned());
        let mut entries = self.0.entries.lock();
        let entry = entries
            .entry(uid.to_owned())
            .or_insert_with(|| Entry::new(text("namespace"), text("name"), Value::Null, None));
        if entry.object != object {
            entry.object = object;
            entry.base = mirror["status"].clone();
            self.0.queue.add(uid.to_owned());
        }
        drop(entries);
        self.reconcile(uid, mirror);
    }

    /// Writes the status again if the pod in the API differs from it, like upstream's `needsReconcile`. The node
    /// lifecycle controller marks the pods of a silent node not ready, and a restore of the store brings old statuses
    /// back. Only the kubelet can correct either.
    pub fn reconcile(&self, uid: &str, object: &Value) {
        if self.0.entries.lock().get_mut(uid).is_some_and(|entry| entry.observe(object)) {
            self.0.queue.add(uid.to_owned());
        }
    }

    /// Like [`Self::reconcile`], for a pod of a new list, which counts even if it is older than the last write. A
    /// restore of the store can undo a write that the watch never showed.
    pub fn reconcile_listed(&self, uid: &str, object: &Value) {
        if let Some(entry) = self.0.entries.lock().get_mut(uid) {
            entry.version = 0;
        }
        self.reconcile(uid, object);
    }

    /// Waits until every status has been sent, or for the deadline.
    pub async fn flush(&self, deadline: Instant) {
        loop {
            let sent = self.0.sent.notified();
            if !self.0.entries.lock().values().any(|entry| entry.patch().is_some())
                || timeout_at(deadline, sent).await.is_err()
            {
                return;
            }
        }
    }

    pub fn forget(&self, uid: &str) {
        self.0.entries.lock().remove(uid);
    }

    fn put(&self, pod: &Pod, status: Value, last: bool) {
        let uid = pod.metadata.uid.clone();
        {
            let mut entries = self.0.entries.lock();
            let uid = uid.clone();
            let entry = entries.entry(uid.clone()).or_insert_with(|| {
                let object = (!pod.is_static()).then_some(uid);
                Entry::new(&pod.metadata.namespace, &pod.metadata.name, pod.status.clone(), object)
            });
            if entry.desired == status && entry.last == last {
                return;
            }
            entry.desired = status;
            entry.last |= last;
        }
        self.0.queue.add(uid);
    }
}

impl Inner {
    async fn send(&self, uid: &str) -> Action {
        let Some(entry) = self.entries.lock().get(uid).cloned() else { return Action::AwaitChange };
        if let Err(error) = self.sync_pod(uid, &entry).await {
            tracing::warn!(pod = %entry.name, namespace = %entry.namespace, %error, "failed to update pod status");
            // All nodes fail together when the API server is away, so this needs the jitter that backoff lacks.
            return Action::Requeue(jitter(RETRY, JITTER));
        }
        self.sent.notify_waiters();
        Action::AwaitChange
    }

    async fn sync_pod(&self, uid: &str, entry: &Entry) -> Result<(), client::Error> {
        let Some(object) = &entry.object else { return Ok(()) };
        let namespace = Some(entry.namespace.as_str());
        if let Some(body) = entry.patch() {
            let response = self
                .client
                .patch(resource::PODS, namespace, &entry.name, Some("status"), &Patch::Strategic(body))
                .await;
            match response {
                Ok(mut response) => {
                    // If the watch has overtaken this answer, the entry already has a newer status.
                    if let Some(current) = self.entries.lock().get_mut(uid)
                        && current.version <= entry.version.max(version(&response))
                    {
                        current.version = version(&response);
                        current.base = response["status"].take();
                    }
                }
                Err(error) if may_be_gone(&error) => {
                    return self.handle_conflict(uid, object, &entry.name, error).await;
                }
                Err(error) => return Err(error),
            }
        }
        if !entry.last {
            return Ok(());
        }
        let params =
            DeleteParams { grace_period_seconds: Some(0), uid: Some(object.clone()), ..DeleteParams::default() };
        match self.client.delete(resource::PODS, namespace, &entry.name, &params).await {
            Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error),
            _ => {
                self.entries.lock().remove(uid);
                Ok(())
            }
        }
    }

    /// Drops the entry of a deleted pod. A static pod keeps it, because its mirror is recreated.
    fn handle_deleted(&self, uid: &str, object: &str) {
        let mut entries = self.entries.lock();
        match entries.get_mut(uid) {
            Some(entry) if uid != object => entry.object = None,
            _ => drop(entries.remove(uid)),
        }
    }

    /// Checks whether the pod was deleted or recreated, and returns `error` if not.
    async fn handle_conflict(
        &self,
        uid: &str,
        object: &str,
        name: &str,
        error: client::Error,
    ) -> Result<(), client::Error> {
        let namespace = self.entries.lock().get(uid).map(|e| e.namespace.clone());
        let found = self.client.get(resource::PODS, namespace.as_deref(), name).await;
        match found {
            Ok(found) if found["metadata"]["uid"] == object => return Err(error),
            Ok(_) => {}
            Err(other) if other.is_not_found() => {}
            Err(other) => return Err(other),
        }
        self.handle_deleted(uid, object);
        Ok(())
    }
}

/// Tells whether a patch may have failed because its pod was deleted, or recreated under the same name. The API server
/// takes the old UID in a patch as a change of an immutable field, and answers 422 instead of 409.
fn may_be_gone(error: &client::Error) -> bool {
    error.is_not_found() || error.is_conflict() || error.status().is_some_and(|status| status.code == 422)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn an_invalid_patch_may_be_for_a_replaced_pod() {
        for (code, reason, expected) in [(404, "NotFound", true), (422, "Invalid", true), (403, "Forbidden", false)] {
            let status = serde_json::from_value(json!({"code": code, "reason": reason})).unwrap();
            assert_eq!(may_be_gone(&client::Error::Api(status)), expected, "{reason}");
        }
    }

    #[tokio::test]
    async fn mirror_pod_may_precede_first_status() {
        let pod = json!({"metadata": {"name": "p", "namespace": "n", "uid": "static", "annotations":
            {"kubernetes.io/config.source": "file"}}, "spec": {"containers": []}, "status": {}});
        let mirror =
            json!({"metadata": {"name": "p", "namespace": "n", "uid": "mirror"}, "status": {"phase": "Pending"}});
        let dir = std::env::temp_dir().join(format!("kubelet-status-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let client = crate::shared::unreachable_client(&dir);
        std::fs::remove_dir_all(&dir).unwrap();
        let inner = Inner { client, entries: Mutex::default(), queue: WorkQueue::new(), sent: Notify::new() };
        let status_manager = StatusManager(Arc::new(inner));
        status_manager.set_mirror("static", &mirror);
        assert_eq!(status_manager.0.entries.lock()["static"].patch(), None);
        status_manager.publish(&Pod::from_value(&pod).unwrap(), json!({"phase": "Running"}));
        let patch = status_manager.0.entries.lock()["static"].patch().unwrap();
        assert_eq!((&patch["metadata"]["uid"], &patch["status"]["phase"]), (&json!("mirror"), &json!("Running")));
    }

    #[test]
    fn merge_preserves_foreign_conditions_and_terminal_states() {
        let published = json!({"phase": "Running", "podIP": "1", "conditions": [{"type": "Ready", "status": "True"}]});
        let server = json!({"phase": "Pending", "conditions": [{"type": "Ready", "status": "False"}, {"type": "x/y", "status": "True"}]});
        let merged = overlay(&server, Some(&published));
        assert_eq!(merged["phase"], "Running");
        assert_eq!(
            merged["conditions"],
            json!([{"type": "Ready", "status": "True"}, {"type": "x/y", "status": "True"}])
        );
        let evicted = json!({"phase": "Failed", "reason": "Evicted"});
        assert_eq!(overlay(&evicted, Some(&published))["reason"], "Evicted");
    }

    #[test]
    fn a_status_is_sent_again_if_the_api_has_lost_it() {
        let status = |phase: &str, ip: &str, ready: &str| {
            let conditions = json!([{"type": "Ready", "status": ready}]);
            json!({"phase": phase, "podIP": ip, "conditions": conditions})
        };
        let desired = status("Running", "new", "True");
        // The last write has returned version 10, and the watch has reached version 8. `expected` lists the fields of
        // the patch.
        for (version, seen, expected) in [
            ("9", status("Pending", "old", "False"), ""),
            ("11", desired.clone(), ""),
            ("11", status("Running", "new", "False"), "conditions"),
            ("11", status("Running", "old", "True"), "podIP"),
            ("11", status("Failed", "new", "True"), ""),
            ("5", status("Pending", "old", "False"), "conditions phase podIP"),
        ] {
            let new = Entry::new("n", "p", desired.clone(), Some("u".to_owned()));
            let mut entry = Entry { version: 10, watched: 8, desired: desired.clone(), ..new };
            let is_queued = entry.observe(&json!({"metadata": {"resourceVersion": version}, "status": seen}));
            let patch = entry.patch().unwrap_or_default();
            let mut fields: Vec<&str> = patch["status"].as_object().into_iter().flatten().map(|(k, _)| &**k).collect();
            fields.sort_unstable();
            assert_eq!((fields.join(" ").as_str(), is_queued), (expected, !expected.is_empty()), "{version} {seen}");
        }
    }
}
