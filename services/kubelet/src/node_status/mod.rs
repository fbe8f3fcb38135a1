//! Registers the Node, keeps its status up to date and renews its Lease.
//!
//! [`object`] computes the Node (pure) and this module sends it.

mod lease;
pub mod object;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client::{Patch, resource};
use daemon::backoff::{Backoff, jitter};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::config::Flags;
use crate::shared::Shared;
use crate::volumes::iscsi;
pub use lease::renew;
use object::ReadinessError;

/// Poll interval while the node is not ready; short to minimize the time from boot to Ready.
const NOT_READY_INTERVAL: Duration = Duration::from_millis(250);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Upstream's jitter factor, which desynchronizes nodes that started together.
const JITTER: f64 = 0.04;

/// Updates the node status until it has reported a node shutdown, or until the kubelet exits.
pub async fn run(shared: Arc<Shared>, flags: Flags, network: watch::Sender<bool>) {
    shared.node_event(false, "Starting", "Starting kubelet.");
    if shared.cgroups.is_some() && shared.config.enforce_node_allocatable.iter().any(|level| level == "pods") {
        shared.node_event(false, "NodeAllocatableEnforced", "Updated Node Allocatable limit across pods");
    }
    let mut pressure = shared.pressure.clone();
    let mut devices = shared.allocation.devices.changes();
    let mut shutting_down = shared.shutting_down.subscribe();
    let mut node = Reporter { shared, flags, network, registered: false, cordoned: false, sent: None };
    let mut failures = Backoff::new(NOT_READY_INTERVAL, MAX_RETRY_DELAY);
    loop {
        let is_last = *shutting_down.borrow_and_update();
        let pause = match node.sync().await {
            Ok(_) if is_last => return,
            Ok(ready) => {
                failures.reset();
                if ready {
                    jitter(node.shared.config.node_status_update_frequency.0, JITTER)
                } else {
                    NOT_READY_INTERVAL
                }
            }
            Err(error) => {
                tracing::warn!(%error, "failed to update the node status");
                failures.next_delay()
            }
        };
        tokio::select! {
            Ok(()) = shutting_down.changed() => {}
            () = tokio::time::sleep(pause) => {}
            Ok(()) = pressure.changed() => {}
            Ok(()) = devices.changed() => {}
        }
    }
}

struct Reporter {
    shared: Arc<Shared>,
    flags: Flags,
    network: watch::Sender<bool>,
    registered: bool,
    /// The last `spec.unschedulable` value reported in an event.
    cordoned: bool,
    sent: Option<(Instant, Value)>,
}

impl Reporter {
    /// Syncs the node status once. Returns true if the node is ready.
    async fn sync(&mut self) -> Result<bool, client::Error> {
        let snapshot = self.snapshot().await;
        let network = snapshot.network.is_ok();
        self.network.send_if_modified(|old| std::mem::replace(old, network) != network);
        let ready = snapshot.runtime.is_ok() && network;
        if !self.registered {
            self.register(&snapshot).await?;
            self.shared.csi.ensure_csi_node().await?;
            self.registered = true;
        }
        let mut desired = object::status(&snapshot);
        if let Some(node) = self.shared.node.get("", &self.shared.node_name) {
            object::merge_extended_resources(&mut desired, &node["status"]);
            let cordoned = node["spec"]["unschedulable"] == true;
            if std::mem::replace(&mut self.cordoned, cordoned) != cordoned {
                self.record_event(if cordoned { "NodeNotSchedulable" } else { "NodeSchedulable" });
            }
        } else {
            // The Node was deleted, or a restored snapshot lacks it.
            self.sent = None;
        }
        // Resend an unchanged status periodically to refresh its heartbeat times.
        let heartbeat = self.shared.config.node_status_report_frequency.0;
        let due = match &self.sent {
            Some((at, old)) => at.elapsed() >= heartbeat || object::differs(old, &desired),
            None => true,
        };
        if !due {
            return Ok(ready);
        }
        let name = &self.shared.node_name;
        let current = match self.shared.client.get(resource::NODES, None, name).await {
            Err(error) if error.is_not_found() => {
                self.registered = false;
                return Err(error);
            }
            other => other?,
        };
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
        self.shared.client.patch(resource::NODES, None, name, Some("status"), &Patch::Strategic(body)).await?;
        self.sent = Some((Instant::now(), desired));
        Ok(ready)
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
        let shutting_down = *self.shared.shutting_down.borrow();
        let (mut capacity, mut allocatable) = self.shared.allocation.devices.amounts();
        capacity.append(&mut self.shared.machine.capacity(config));
        allocatable.append(&mut self.shared.machine.allocatable(config));
        let root = self.shared.root.clone();
        let iscsi_volumes: Vec<String> = daemon::task::blocking(move || iscsi::in_use(&root).collect()).await;
        object::NodeSnapshot {
            now: apimachinery::time::now_rfc3339(),
            name: self.shared.node_name.clone(),
            ips: self.shared.host_ips.clone(),
            capacity,
            allocatable,
            machine: self.shared.machine.clone(),
            pressure,
            volumes_in_use: self.shared.csi.in_use().into_iter().chain(iscsi_volumes).collect(),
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
                let labels = json!({"metadata": {"labels": node["metadata"]["labels"]}});
                let patched =
                    self.shared.client.patch(resource::NODES, None, &snapshot.name, None, &Patch::Merge(labels)).await;
                patched.map(drop)
            }
            Err(error) => Err(error),
        }
    }
}
