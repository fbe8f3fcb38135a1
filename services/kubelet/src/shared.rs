//! State shared across the kubelet: configuration, clients, caches and managers.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use client::{Client, EventQueue, EventRecorder};
use component_helpers::taints::Taint;
use controller::Informer;
use cri_api::v1;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::{broadcast, watch};
use tokio::task::JoinHandle;

use crate::actions::Target;
use crate::admission;
use crate::admission::NodeError;
use crate::allocation::ResourceManagers;
use crate::allocation::claims::DraManager;
use crate::ballast::StopBallast;
use crate::cgroups::Cgroups;
use crate::config::KubeletConfiguration;
use crate::downward_api::DownwardContext;
use crate::drill::Drill;
use crate::images::ImageManager;
use crate::machine_info::{MachineInfo, Pressure, node_labels};
use crate::memory_qos::MemoryQos;
use crate::objects::ObjectCache;
use crate::pod::Pod;
use crate::pod_allocations::PodAllocations;
use crate::probe_metrics::ProbeMetrics;
use crate::resources::{CpuQuotaPolicy, NodeResources};
use crate::runtime::Cri;
use crate::status::StatusManager;
use crate::tokens::TokenManager;
use crate::volumes::csi::CsiManager;
use crate::volumes::exclusive::ExclusiveVolumes;
use crate::volumes::in_use::VolumesInUse;
use crate::volumes::trust_bundle::TrustBundles;

#[derive(Debug)]
pub struct Shared {
    pub config: KubeletConfiguration,
    pub node_name: String,
    pub host_ips: Vec<String>,
    /// The value of `--root-dir`.
    pub root: PathBuf,
    /// The value of `--kubeconfig`.
    pub kubeconfig: PathBuf,
    pub client: Client,
    /// The value of `--node-labels`.
    pub node_labels: Vec<String>,
    /// `None` unless the cluster is a restore drill.
    pub drill: Option<Drill>,
    /// Watches this node's object only.
    pub node: Informer,
    pub pod_allocations: PodAllocations,
    pub seats: crate::runtime_seats::Seats,
    pub ledger: crate::allowance::Ledger,
    pub allocation: ResourceManagers,
    pub claims: Arc<DraManager>,
    pub cri: Cri,
    pub ballast: StopBallast,
    pub objects: ObjectCache,
    pub csi: Arc<CsiManager>,
    pub volumes_in_use: VolumesInUse,
    pub exclusive_volumes: Arc<ExclusiveVolumes>,
    /// The tasks that remove the volumes of orphaned pods, by pod UID. They may block on a storage server.
    pub orphan_teardowns: Mutex<HashMap<String, JoinHandle<()>>>,
    pub trust_bundles: TrustBundles,
    pub tokens: TokenManager,
    pub images: ImageManager,
    /// Source of the service environment variables.
    pub services: Informer,
    /// Watches the pods bound to this node.
    pub pods: Informer,
    pub recorder: EventRecorder,
    pub events: EventQueue,
    pub status_manager: StatusManager,
    /// IDs of containers for which the runtime sent an event, or in which a relist found a change.
    pub container_events: broadcast::Sender<String>,
    pub network_ready: watch::Receiver<bool>,
    pub pressure: watch::Receiver<Pressure>,
    /// Runtime handlers from the latest CRI status.
    pub handlers: Mutex<Vec<v1::RuntimeHandler>>,
    /// Set once static pods are loaded. Until then, no pod may be treated as an orphan.
    pub static_pods_read: AtomicBool,
    /// New pods are rejected once a shutdown of the node has started.
    pub shutdown_phase: watch::Sender<ShutdownPhase>,
    pub machine: MachineInfo,
    /// `None` if `cgroupsPerQOS` is off.
    pub cgroups: Option<Cgroups>,
    pub probe_metrics: ProbeMetrics,
    pub health_checks: client::metrics::HealthChecks,
}

/// How far the shutdown of the node has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShutdownPhase {
    NotStarted,
    StoppingPods,
    /// The pods have stopped and their network volumes are unmounted, or the time for that is up.
    Finished,
}

impl Shared {
    pub fn is_shutting_down(&self) -> bool {
        *self.shutdown_phase.borrow() != ShutdownPhase::NotStarted
    }

    /// Queues an event about a pod without blocking.
    pub fn event(&self, pod: &Pod, warning: bool, reason: impl AsRef<str>, message: impl Into<String>) {
        self.record(&reference(pod), warning, reason.as_ref(), message.into());
    }

    /// Returns true if the pod has mounted a volume that another machine or a pod may serve.
    pub async fn has_network_volumes(&self, uid: &str) -> bool {
        let (root, uid) = (self.root.clone(), uid.to_owned());
        daemon::task::blocking(move || crate::volumes::has_network_volumes(&root, &uid)).await
    }

    pub fn node_event(&self, warning: bool, reason: &str, message: impl Into<String>) {
        // Until the Node is known its name stands in for the UID; `kubectl describe node` searches for both.
        let known = self.node.get("", &self.node_name);
        let uid = known.as_deref().and_then(|node| node["metadata"]["uid"].as_str()).unwrap_or(&self.node_name);
        let node = json!({"kind": "Node", "metadata": {"name": self.node_name, "uid": uid}});
        self.record(&node, warning, reason, message.into());
    }

    pub fn container_event(
        &self,
        pod: &Pod,
        container: &str,
        warning: bool,
        reason: impl AsRef<str>,
        message: impl Into<String>,
    ) {
        let mut object = reference(pod);
        object["fieldPath"] = pod.field_path(container).into();
        self.record(&object, warning, reason.as_ref(), message.into());
    }

    fn record(&self, object: &Value, warning: bool, reason: &str, message: String) {
        let kind = if warning { "Warning" } else { "Normal" };
        self.events.note(&self.recorder, object, kind, reason, message);
    }

    /// Tells whether all pod sources have synced. Until then, an unknown pod may still be running.
    pub fn knows_all_pods(&self) -> bool {
        self.pods.is_synced() && self.static_pods_read.load(Ordering::Relaxed)
    }

    /// Returns the target for a container's lifecycle hooks.
    pub fn target(&self, pod: &Pod, id: &str, sandbox_ips: &[String]) -> Target {
        let ip = if pod.spec.host_network { self.host_ips.first() } else { sandbox_ips.first() };
        Target { id: id.to_owned(), ip: ip.cloned().unwrap_or_default() }
    }

    pub fn downward_context(&self, pod: &Pod, sandbox_ips: &[String]) -> DownwardContext {
        DownwardContext {
            node_name: self.node_name.clone(),
            host_ips: self.host_ips.clone(),
            pod_ips: if pod.spec.host_network { self.host_ips.clone() } else { sandbox_ips.to_vec() },
            allocatable: self.machine.allocatable(&self.config),
        }
    }

    pub fn node_resources(&self) -> NodeResources {
        let config = &self.config;
        let runtime = self.cri.name.get().map_or("", String::as_str);
        let limits_huge_pages = self.cgroups.as_ref().is_none_or(|cgroups| cgroups.accepts_huge_page_limits(runtime));
        NodeResources {
            memory: self.machine.memory,
            allocatable_memory: crate::pod::amount(&self.machine.allocatable(config), "memory") / 1000,
            memory_qos: MemoryQos::of(config),
            cgroup2: self.machine.cgroup2,
            single_process_oom: config.options.single_process_oom_kill.unwrap_or(!self.machine.cgroup2),
            quota_policy: CpuQuotaPolicy::of(config),
            swap: (config.memory_swap.swap_behavior == "LimitedSwap").then_some(self.machine.swap),
            huge_pages: self
                .machine
                .huge_pages
                .iter()
                .filter(|_| limits_huge_pages)
                .map(|(size, _)| crate::machine_info::huge_resource(*size))
                .collect(),
        }
    }

    /// Reports a runtime handler's support for recursive read-only mounts.
    pub fn recursive_read_only(&self, handler: &str) -> bool {
        let handlers = self.handlers.lock();
        handlers
            .iter()
            .find(|h| h.name == handler)
            .and_then(|h| h.features)
            .is_some_and(|f| f.recursive_read_only_mounts)
    }

    /// Snapshots the node state for admission.
    ///
    /// # Errors
    /// The Node is not cached yet. Only static pods may be admitted without its labels.
    pub fn admission_node(&self, pod: &Pod) -> Result<admission::Node, NodeError> {
        let name = self.node_name.clone();
        let object = self.node.get("", &name);
        if object.is_none() && !pod.is_static() {
            return Err(NodeError::NotSynced { name });
        }
        let own = node_labels(&name, &self.node_labels);
        let mut view = admission::Node {
            name,
            labels: own,
            allocatable: self.machine.allocatable(&self.config),
            unsafe_sysctls: self.config.allowed_unsafe_sysctls.clone(),
            apparmor: self.machine.apparmor,
            pressure: *self.pressure.borrow(),
            shutting_down: self.is_shutting_down(),
            ..admission::Node::default()
        };
        let Some(object) = object else { return Ok(view) };
        view.lacks_strict_groups = object["status"]["features"]["supplementalGroupsPolicy"] != true;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        for (key, value) in object["metadata"]["labels"].as_object().into_iter().flatten() {
            view.labels.insert(key.clone(), value.clone());
        }
        for (key, value) in object["status"]["allocatable"].as_object().into_iter().flatten() {
            // Locally computed amounts are fresher than the Node's. The device manager accounts for its own resources.
            if !self.allocation.devices.manages(key) {
                view.allocatable.entry(key.clone()).or_insert_with(|| text(value));
            }
        }
        let taints = object["spec"]["taints"].as_array().into_iter().flatten();
        view.taints = taints.map(Taint::read).collect();
        Ok(view)
    }
}

fn reference(pod: &Pod) -> Value {
    let m = &pod.metadata;
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": m.name, "namespace": m.namespace, "uid": m.uid, "resourceVersion": m.resource_version},
    })
}

/// Returns a client for an unreachable API server.
#[cfg(test)]
pub fn unreachable_client(dir: &std::path::Path) -> Client {
    let config = dir.join("kubeconfig");
    let text = "apiVersion: v1\nkind: Config\ncurrent-context: c\n\
        clusters: [{name: c, cluster: {server: 'https://127.0.0.1:9', certificate-authority-data: AUTHORITY}}]\n\
        users: [{name: c, user: {token: t}}]\ncontexts: [{name: c, context: {cluster: c, user: c}}]\n";
    let authority =
        base64::Engine::encode(&base64::prelude::BASE64_STANDARD, pki::Ca::generate("test").unwrap().cert_pem());
    std::fs::write(&config, text.replace("AUTHORITY", &authority)).unwrap();
    Client::from_kubeconfig(&config).unwrap()
}
