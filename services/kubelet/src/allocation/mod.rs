//! Allocates exclusive, NUMA-aligned devices, CPUs and memory to containers.
//!
//! Everything is allocated at admission, container by container, on the nodes that [`topology`] picks. An allocation is
//! checkpointed before it takes effect and removed only once it is released. Checkpoints use upstream's formats, so
//! they survive both a restart and a switch of kubelet.

mod checkpoint;
pub mod claims;
pub mod cpus;
pub mod devices;
pub mod error;
pub mod health;
pub mod memory;
mod numa;
#[cfg(test)]
mod tests;
pub mod topology;

use std::path::Path;
use std::sync::Arc;

use cri_api::v1;
use tokio::sync::mpsc;

use crate::config::{KubeletConfiguration, NUMA_NODES_MAX};
use crate::cpuset::CpuSet;
use crate::pod::{Container, Pod};
use crate::status::compute::PodFailure;
use cpus::CpuManager;
use devices::{DeviceManager, Reusable};
use error::{AllocationError, CheckpointError, DeviceError};
use memory::MemoryManager;
use topology::{NumaInfo, Policy, TopologyHint, TopologyHints};

/// The sysfs directory that describes CPUs and NUMA nodes.
pub const SYSTEM: &str = "/sys/devices/system";

/// The device, CPU and memory managers under one topology policy.
#[derive(Debug)]
pub struct ResourceManagers {
    pub devices: Arc<DeviceManager>,
    pub cpus: CpuManager,
    pub memory: MemoryManager,
    policy: Policy,
    pod_scope: bool,
    numa: NumaInfo,
    /// Serializes admission so that nothing is allocated twice.
    allocation_lock: tokio::sync::Mutex<()>,
}

fn unexpected(error: &dyn std::error::Error) -> PodFailure {
    PodFailure {
        reason: "UnexpectedAdmissionError".into(),
        message: format!("Pod was rejected: Allocate failed due to {error}, which is unexpected"),
        disruption: false,
    }
}

fn topology_affinity_error() -> PodFailure {
    PodFailure {
        reason: "TopologyAffinityError".into(),
        message: "Pod was rejected: Resources cannot be allocated with Topology locality".into(),
        disruption: false,
    }
}

impl ResourceManagers {
    /// Restores the checkpoints under `root`. `reserved` is the node allocatable memory reservation in bytes; `system`
    /// is normally [`SYSTEM`]. `wake` receives the UIDs of pods that a device plugin has news for.
    pub fn restore(
        root: &Path,
        config: &KubeletConfiguration,
        system: &Path,
        reserved: i128,
        wake: mpsc::UnboundedSender<String>,
    ) -> Result<Self, AllocationError> {
        let option = |name: &str| config.options.topology_manager_policy_options.get(name).map(String::as_str);
        let numa = numa::read(&system.join("node"), option("prefer-closest-numa-nodes") == Some("true"));
        let policy = Policy::parse(&config.topology_manager_policy).unwrap_or_default();
        let most = option("max-allowable-numa-nodes").and_then(|n| n.parse().ok()).unwrap_or(NUMA_NODES_MAX);
        if policy != Policy::None && numa.all.count() > most {
            return Err(AllocationError::TooManyNumaNodes { limit: most });
        }
        Ok(ResourceManagers {
            devices: Arc::new(DeviceManager::restore(&root.join("device-plugins"), wake)),
            cpus: CpuManager::restore(root, config, system)?,
            memory: MemoryManager::restore(root, config, system, reserved)?,
            policy,
            pod_scope: policy != Policy::None && config.topology_manager_scope == "pod",
            numa,
            allocation_lock: tokio::sync::Mutex::default(),
        })
    }

    /// Allocates for all of the pod's containers or for none, after releasing pods that are no longer `live`.
    pub async fn admit(&self, pod: &Pod, live: &(dyn Fn(&str) -> bool + Sync)) -> Result<(), PodFailure> {
        let _guard = self.allocation_lock.lock().await;
        self.devices.remove_stale(live);
        self.cpus.remove_stale(live);
        self.memory.remove_stale(live);
        let mut allocated = self.allocate(pod).await;
        // Other pods need no checkpoint, and can start even if the disk is full.
        if allocated.is_ok()
            && let Err(error) = self.write_checkpoints().await
            && self.has_exclusive_resources(pod)
        {
            allocated = Err(unexpected(&error));
        }
        if allocated.is_err() {
            self.forget(&pod.metadata.uid).await;
        }
        allocated
    }

    /// Returns true if a container of the pod has exclusive CPUs or pinned memory.
    fn has_exclusive_resources(&self, pod: &Pod) -> bool {
        let uid = &pod.metadata.uid;
        pod.init_and_main_containers().any(|container| {
            !self.cpus.exclusive(uid, &container.name).is_empty()
                || !self.memory.blocks(uid, &container.name).is_empty()
        })
    }

    /// Writes the checkpoints of the CPU and memory managers if they have changed, and logs any failure.
    async fn write_checkpoints(&self) -> Result<(), CheckpointError> {
        let cpus = self.cpus.write_checkpoint().await;
        if let Err(error) = &cpus {
            tracing::error!(%error, "failed to write the CPU manager checkpoint");
        }
        let memory = self.memory.write_checkpoint().await;
        if let Err(error) = &memory {
            tracing::error!(%error, "failed to write the memory manager checkpoint");
        }
        cpus.and(memory)
    }

    async fn allocate(&self, pod: &Pod) -> Result<(), PodFailure> {
        let mut devices = Reusable::new();
        let mut cpus = CpuSet::default();
        let mut memory = memory::Reusable::new();
        let whole = if self.pod_scope { Some(self.merge_hints(&self.pod_hints(pod))?) } else { None };
        for container in pod.init_and_main_containers() {
            let hint = match whole {
                Some(hint) => hint,
                None => self.merge_hints(&self.hints(pod, container, &devices, &cpus, &memory))?,
            };
            self.cpus.allocate(pod, container, hint.nodes, &mut cpus)?;
            self.memory.allocate(pod, container, hint, &mut memory)?;
            let allocated = self.devices.allocate(pod, container, hint.nodes, &mut devices).await;
            allocated.map_err(|e| unexpected(&e))?;
        }
        Ok(())
    }

    fn hints(
        &self,
        pod: &Pod,
        container: &Container,
        devices: &Reusable,
        cpus: &CpuSet,
        memory: &memory::Reusable,
    ) -> Vec<TopologyHints> {
        let all = self.numa.all;
        let of_cpus = self.cpus.hints(pod, Some(container), cpus, all);
        vec![
            self.devices.hints(&pod.metadata.uid, container, devices, all),
            of_cpus.into_iter().map(|hints| ("cpu".to_owned(), Some(hints))).collect(),
            self.memory.hints(pod, Some(container), memory),
        ]
    }

    fn pod_hints(&self, pod: &Pod) -> Vec<TopologyHints> {
        let all = self.numa.all;
        let of_cpus = self.cpus.hints(pod, None, &CpuSet::default(), all);
        vec![
            self.devices.pod_hints(pod, all),
            of_cpus.into_iter().map(|hints| ("cpu".to_owned(), Some(hints))).collect(),
            self.memory.hints(pod, None, &memory::Reusable::new()),
        ]
    }

    fn merge_hints(&self, hints: &[TopologyHints]) -> Result<TopologyHint, PodFailure> {
        if self.policy == Policy::None {
            return Ok(TopologyHint { nodes: None, preferred: false });
        }
        let (hint, admitted) = topology::merge(self.policy, &self.numa, hints);
        if admitted { Ok(hint) } else { Err(topology_affinity_error()) }
    }

    /// Releases everything allocated to the pod.
    pub async fn forget(&self, uid: &str) {
        self.devices.remove_stale(&|other| other != uid);
        self.cpus.remove_stale(&|other| other != uid);
        self.memory.remove_stale(&|other| other != uid);
        // A failure is logged, and the next admission writes them again.
        let _ = self.write_checkpoints().await;
    }

    /// Applies the container's cpusets and devices to its configuration.
    pub async fn configure_container(
        &self,
        pod: &Pod,
        name: &str,
        config: &mut v1::ContainerConfig,
    ) -> Result<(), DeviceError> {
        if let Some(resources) = config.linux.as_mut().and_then(|l| l.resources.as_mut()) {
            resources.cpuset_cpus = self.cpus.allowed(&pod.metadata.uid, name).to_string();
            resources.cpuset_mems = CpuSet(self.memory.nodes(&pod.metadata.uid, name).ids().collect()).to_string();
        }
        // As upstream does. Otherwise a container would start without its devices once the checkpoint is lost.
        if let Some(container) = pod.container(name).filter(|c| self.devices.lacks_allocation(&pod.metadata.uid, c)) {
            let _guard = self.allocation_lock.lock().await;
            self.devices.allocate(pod, container, None, &mut Reusable::new()).await?;
        }
        self.devices.configure_container(&pod.metadata.uid, name, config).await
    }
}
