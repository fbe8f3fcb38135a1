//! Registers the Node, keeps its status up to date and renews its Lease.
//!
//! [`object`] computes the Node (pure) and this module sends it: when it has changed, when the Node in the API has
//! [`drift`]ed from it, and now and then as a heartbeat. A Node that is deleted is registered again, with the settings
//! of its [`predecessor`].

mod drift;
mod lease;
pub mod object;
mod predecessor;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client::{Patch, resource};
use controller::{Change, Changes};
use daemon::backoff::{Backoff, jitter};
use serde_json::{Value, json};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::config::Flags;
use crate::shared::{Shared, ShutdownPhase};
use drift::{Drift, Written};
pub use lease::renew;
use object::ReadinessError;

/// Poll interval while the node is not ready; short to minimize the time from boot to Ready.
const NOT_READY_INTERVAL: Duration = Duration::from_millis(250);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Upstream's jitter factor, which desynchronizes nodes that started together.
const JITTER: f64 = 0.04;
/// The time from a foreign change of the status to its correction. It limits the writes if another client insists.
const DRIFT_DELAY: Duration = Duration::from_secs(1);
/// The time for which a deleted Node stays away. The removal of a machine revokes its certificates and then deletes its
/// Node, and the revocation can take this long to reach all API servers.
const REGISTRATION_DELAY: Duration = Duration::from_secs(5);

/// Updates the node status until it has reported the end of a node shutdown, or until the kubelet exits. `reconnected`
/// is notified when the Lease has been renewed after an outage.
pub async fn run(shared: Arc<Shared>, flags: Flags, network: watch::Sender<bool>, reconnected: Arc<Notify>) {
    shared.node_event(false, "Starting", "Starting kubelet.");
    if shared.cgroups.is_some() && shared.config.enforce_node_allocatable.iter().any(|level| level == "pods") {
        shared.node_event(false, "NodeAllocatableEnforced", "Updated Node Allocatable limit across pods");
    }
    let mut pressure = shared.pressure.clone();
    let mut devices = shared.allocation.devices.changes();
    let mut shutdown_phase = shared.shutdown_phase.subscribe();
    let mut node = Reporter::new(shared.clone(), flags, network);
    let mut failures = Backoff::new(NOT_READY_INTERVAL, MAX_RETRY_DELAY);
    loop {
        let is_last = *shutdown_phase.borrow_and_update() == ShutdownPhase::Finished;
        if shared.is_shutting_down() && !node.registered && node.last_seen.is_some() {
            // A machine that shuts down leaves its deleted Node deleted.
            return;
        }
        let pause = match node.sync().await {
            Ok(_) if is_last => return,
            Ok(Synced::Deleted) if shared.is_shutting_down() => return,
            Ok(Synced::Ready) => {
                failures.reset();
                jitter(node.shared.config.node_status_update_frequency.0, JITTER)
            }
            Ok(Synced::NotReady) => {
                failures.reset();
                NOT_READY_INTERVAL
            }
            Ok(Synced::Deleted) => {
                tracing::warn!("the Node was deleted; registering it again");
                tokio::time::sleep(REGISTRATION_DELAY).await;
                continue;
            }
            Err(error) => {
                tracing::warn!(%error, "failed to update the node status");
                failures.next_delay()
            }
        };
        tokio::select! {
            Ok(()) = shutdown_phase.changed() => {}
            () = node.wait(pause) => {}
            () = reconnected.notified() => node.is_cache_suspect = true,
            Ok(()) = pressure.changed() => {}
            Ok(()) = devices.changed() => {}
            () = shared.volumes_in_use.update_needed.notified() => {}
        }
    }
}

enum Synced {
    Ready,
    NotReady,
    /// The Node was deleted, or a restored store lacks it.
    Deleted,
}

struct Reporter {
    shared: Arc<Shared>,
    flags: Flags,
    network: watch::Sender<bool>,
    changes: Changes,
    /// The latest state of the Node that the watch has shown, even if the Node has been deleted since.
    last_seen: Option<Arc<Value>>,
    /// True after an outage, from which the watch may not have recovered yet.
    is_cache_suspect: bool,
    registered: bool,
    /// The last `spec.unschedulable` value reported in an event.
    cordoned: bool,
    written: Option<(Instant, Written)>,
}

impl Reporter {
    fn new(shared: Arc<Shared>, flags: Flags, network: watch::Sender<bool>) -> Self {
        Reporter {
            changes: shared.node.subscribe(),
            shared,
            flags,
            network,
            last_seen: None,
            is_cache_suspect: false,
            registered: false,
            cordoned: false,
            written: None,
        }
    }

    /// Waits for `pause`, or less if the Node drifts or is deleted.
    async fn wait(&mut self, pause: Duration) {
        let mut due = Instant::now() + pause;
        while let Ok(Some(change)) = tokio::time::timeout_at(due, self.changes.recv()).await {
            if self.observe(change) {
                due = due.min(Instant::now() + DRIFT_DELAY);
            }
        }
    }

    /// Notes a change of the Node. Returns true if it may need a correction.
    fn observe(&mut self, change: Change) -> bool {
        let Change::Applied { new, .. } = change else { return true };
        let has_drifted = self.drift(&new).is_some();
        self.last_seen = Some(new);
        has_drifted
    }

    fn drift(&self, node: &Value) -> Option<Drift> {
        self.written.as_ref().and_then(|(_, written)| written.drift(node))
    }

    /// Syncs the node status once.
    async fn sync(&mut self) -> Result<Synced, client::Error> {
        let snapshot = self.snapshot().await;
        let network = snapshot.network.is_ok();
        self.network.send_if_modified(|old| std::mem::replace(old, network) != network);
        let synced = if snapshot.runtime.is_ok() && network { Synced::Ready } else { Synced::NotReady };
        while let Ok(change) = self.changes.try_recv() {
            self.observe(change);
        }
        if !self.registered {
            self.register(&snapshot).await?;
            (self.registered, self.written) = (true, None);
        }
        let mut desired = object::status(&snapshot);
        let cached = self.shared.node.get("", &self.shared.node_name);
        if let Some(node) = &cached {
            object::merge_extended_resources(&mut desired, &node["status"]);
            let cordoned = node["spec"]["unschedulable"] == true;
            if std::mem::replace(&mut self.cordoned, cordoned) != cordoned {
                self.record_event(if cordoned { "NodeNotSchedulable" } else { "NodeSchedulable" });
            }
        }
        // Resend an unchanged status periodically to refresh its heartbeat times.
        let heartbeat = self.shared.config.node_status_report_frequency.0;
        let is_due = match &self.written {
            Some((at, written)) => at.elapsed() >= heartbeat || object::differs(&written.sent, &desired),
            None => true,
        };
        if !is_due && !self.is_cache_suspect && cached.is_some_and(|node| self.drift(&node).is_none()) {
            self.shared.volumes_in_use.confirm(snapshot.volumes_in_use);
            return Ok(synced);
        }
        // The cache may only be lagging, so the API server decides whether the Node has drifted.
        let current = match self.shared.client.get(resource::NODES, None, &self.shared.node_name).await {
            Err(error) if error.is_not_found() => {
                self.registered = false;
                return Ok(Synced::Deleted);
            }
            other => other?,
        };
        let drift = self.drift(&current);
        if drift == Some(Drift::Replaced) {
            // This restores the kubelet's labels.
            self.register(&snapshot).await?;
        }
        if is_due || drift.is_some() {
            self.write(desired, &current).await?;
        }
        self.is_cache_suspect = false;
        self.shared.volumes_in_use.confirm(snapshot.volumes_in_use);
        Ok(synced)
    }

    async fn write(&mut self, mut desired: Value, current: &Value) -> Result<(), client::Error> {
        object::keep_transitions(&mut desired, &current["status"]);
        self.record_transitions(&current["status"], &desired);
        let mut body = json!({"status": desired});
        if body["status"].get("volumesInUse").is_none() {
            // A patch leaves omitted fields unchanged, so clear it explicitly.
            body["status"]["volumesInUse"] = Value::Null;
        }
        if let Some(addresses) = body["status"]["addresses"].as_array_mut() {
            // The list is merged by type, which the InternalIPs of two families share.
            addresses.push(json!({"$patch": "replace"}));
        }
        let (name, patch) = (&self.shared.node_name, Patch::Strategic(body));
        let stored = self.shared.client.patch(resource::NODES, None, name, Some("status"), &patch).await?;
        self.written = Some((Instant::now(), Written::new(desired, &stored)));
        Ok(())
    }

    fn record_event(&self, reason: &str) {
        let message = format!("Node {} status is now: {reason}", self.shared.node_name);
        self.shared.node_event(false, reason, message);
    }

    fn record_transitions(&self, old: &Value, new: &Value) {
        for reason in object::transitions(old, new) {
            self.record_event(reason);
        }
        let boot = |status: &Value| status["nodeInfo"]["bootID"].as_str().unwrap_or_default().to_owned();
        let before = boot(old);
        let now = boot(new);
        if !before.is_empty() && before != now {
            let message = format!("Node {} has been rebooted, boot id: {now}", self.shared.node_name);
            self.shared.node_event(true, "Rebooted", message);
        }
    }

    async fn snapshot(&self) -> object::NodeSnapshot {
        let cri = &self.shared.cri;
        let response = cri.status().await;
        let find = |kind: &str| -> Result<(), ReadinessError> {
            let conditions = match &response {
                Err(error) => return Err(ReadinessError::Down(error.clone())),
                Ok(response) => response.status.as_ref().map(|s| s.conditions.as_slice()).unwrap_or_default(),
            };
            match conditions.iter().find(|c| c.r#type == kind) {
                Some(c) if c.status => Ok(()),
                Some(c) => Err(ReadinessError::NotReady {
                    condition: kind.to_lowercase(),
                    reason: c.reason.clone(),
                    message: c.message.clone(),
                }),
                None => Err(ReadinessError::NotReported { condition: kind.to_owned() }),
            }
        };
        let mut runtime = find("RuntimeReady");
        if runtime.is_ok() && cri.uses_systemd().await {
            runtime = Err(ReadinessError::SystemdCgroups);
        }
        let network = find("NetworkReady");
        let images = if runtime.is_ok() { cri.images().await.unwrap_or_default() } else { Vec::new() };
        if let Ok(response) = &response {
            self.shared.handlers.lock().clone_from(&response.runtime_handlers);
        }
        let response = response.unwrap_or_default();
        let config = &self.shared.config;
        let pressure = *self.shared.pressure.borrow();
        let shutting_down = self.shared.is_shutting_down();
        let (mut capacity, mut allocatable) = self.shared.allocation.devices.amounts();
        capacity.append(&mut self.shared.machine.capacity(config));
        allocatable.append(&mut self.shared.machine.allocatable(config));
        object::NodeSnapshot {
            now: apimachinery::time::now_rfc3339(),
            name: self.shared.node_name.clone(),
            ips: self.shared.host_ips.clone(),
            capacity,
            allocatable,
            machine: self.shared.machine.clone(),
            pressure,
            volumes_in_use: self.shared.volumes_in_use.list().await,
            shutting_down,
            port: config.port,
            runtime_version: cri.version().await.map(|version| version.to_string()).unwrap_or_default(),
            handlers: response.runtime_handlers,
            groups_policy: response.features.map(|f| f.supplemental_groups_policy),
            images_max: usize::try_from(config.node_status_max_images).ok(),
            images: images
                .into_iter()
                .map(|i| object::Image { names: i.repo_digests.into_iter().chain(i.repo_tags).collect(), size: i.size })
                .collect(),
            runtime,
            network,
        }
    }

    /// Creates the Node, or reconciles the kubelet's labels on an existing one.
    async fn register(&self, snapshot: &object::NodeSnapshot) -> Result<(), client::Error> {
        let config = &self.shared.config;
        let mut node = object::node(snapshot, &self.flags.node_labels, &self.flags.register_with_taints);
        let flags = node["spec"]["taints"].as_array().into_iter().flatten();
        // A Node with two taints of the same key and effect is invalid, so the last one counts.
        let keyed = |taint: &Value| ((taint["key"].to_string(), taint["effect"].to_string()), taint.clone());
        let taints: BTreeMap<_, _> = config.register_with_taints.iter().chain(flags).map(keyed).collect();
        if !taints.is_empty() {
            node["spec"]["taints"] = taints.into_values().collect();
        }
        if !config.provider_id.is_empty() {
            node["spec"]["providerID"] = config.provider_id.as_str().into();
        }
        if !config.register_node {
            self.shared.client.get(resource::NODES, None, &snapshot.name).await?;
            return Ok(());
        }
        let labels = json!({"metadata": {"labels": node["metadata"]["labels"]}});
        if let Some(predecessor) = &self.last_seen {
            predecessor::inherit(&mut node, predecessor);
        }
        match self.shared.client.create(resource::NODES, None, &node).await {
            Ok(_) => {
                tracing::info!(node = %snapshot.name, "node registered");
                self.record_transitions(&Value::Null, &node["status"]);
                Ok(())
            }
            Err(error) if error.is_already_exists() => {
                // Like upstream, record the initial conditions at startup. NodeReady follows with a status update.
                for reason in object::transitions(&Value::Null, &node["status"]).iter().filter(|r| **r != "NodeReady") {
                    self.record_event(reason);
                }
                let patched =
                    self.shared.client.patch(resource::NODES, None, &snapshot.name, None, &Patch::Merge(labels)).await;
                patched.map(drop)
            }
            Err(error) => Err(error),
        }
    }
}
