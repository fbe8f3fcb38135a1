//! The memory manager (KEP-1769). The static policy pins the memory of Guaranteed containers to the NUMA nodes on which
//! their requests are reserved.
//!
//! [`plan`] picks nodes and does the accounting (pure); [`state`] is the checkpoint.

mod discovery;
mod plan;
mod state;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use parking_lot::Mutex;

use super::checkpoint::{self, WriteThrough};
use super::error::{AllocationError, CheckpointError};
use super::topology::{NumaMask, TopologyHint, TopologyHints};
use crate::config::KubeletConfiguration;
use crate::pod::{Container, Pod, QosClass, amount};
use crate::status::compute::PodFailure;
use plan::MemoryRequests;
pub use plan::Reusable;
pub use state::Block;
use state::{NumaNodeMap, State};

#[derive(Debug)]
pub struct MemoryManager {
    pinned: bool,
    file: WriteThrough,
    state: Mutex<State>,
}

fn is_memory(resource: &str) -> bool {
    resource == "memory" || resource.starts_with("hugepages-")
}

/// Excludes pods with pod-level resources, which their containers share freely.
fn is_eligible(pod: &Pod) -> bool {
    pod.qos() == QosClass::Guaranteed && pod.spec.resources.is_none()
}

fn container_requests(container: &Container) -> MemoryRequests {
    let requests = &container.resources.requests;
    let limits = &container.resources.limits;
    let names: BTreeSet<&String> = requests.keys().chain(limits.keys()).filter(|name| is_memory(name)).collect();
    let size = |name: &str| {
        let from = if requests.contains_key(name) { requests } else { limits };
        u64::try_from(amount(from, name) / 1000).unwrap_or(0)
    };
    names.into_iter().map(|name| (name.clone(), size(name))).collect()
}

/// Returns the pod's peak requests over the init and main phases, counting sidecars.
fn pod_requests(pod: &Pod) -> MemoryRequests {
    let mut peak = MemoryRequests::new();
    let mut lasting = MemoryRequests::new();
    let add = |to: &mut MemoryRequests, requests: MemoryRequests| {
        requests.into_iter().for_each(|(kind, size)| *to.entry(kind).or_default() += size)
    };
    for container in &pod.spec.init_containers {
        let mut beside = lasting.clone();
        add(&mut beside, container_requests(container));
        beside.into_iter().for_each(|(kind, size)| {
            let most = peak.entry(kind).or_default();
            *most = size.max(*most);
        });
        if container.is_sidecar() {
            add(&mut lasting, container_requests(container));
        }
    }
    pod.spec.containers.iter().for_each(|c| add(&mut lasting, container_requests(c)));
    lasting.into_iter().for_each(|(kind, size)| {
        let most = peak.entry(kind).or_default();
        *most = size.max(*most);
    });
    peak
}

impl MemoryManager {
    /// Restores the checkpoint in `root`. `reserved` is the node allocatable reservation in bytes.
    ///
    /// # Errors
    /// The reservation does not fit the hardware, or the checkpoint assigns memory to pods and does not match the
    /// policy or the hardware.
    pub fn restore(
        root: &Path,
        config: &KubeletConfiguration,
        system: &Path,
        reserved: i128,
    ) -> Result<Self, AllocationError> {
        let pinned = config.memory_manager_policy == "Static";
        let fresh = if pinned {
            discovery::initial_state(&discovery::read(system)?, config, reserved)?
        } else {
            NumaNodeMap::new()
        };
        let file = root.join(state::FILE);
        let refused = |e| AllocationError::RestoreMemory { source: Box::new(e), file: file.clone() };
        let restored = checkpoint::read(&file)?.map(|text| {
            let check = |state| if pinned { plan::check(&fresh, state) } else { Ok(state) };
            checkpoint::discard_if_unused(&text, state::decode(&text, name(pinned)).and_then(check))
        });
        let state = match restored.transpose().map_err(refused)?.flatten() {
            Some(state) => state,
            None => State { nodes: fresh, ..State::default() },
        };
        let file = WriteThrough::create(file, state::encode(name(pinned), &state)?)?;
        Ok(MemoryManager { pinned, file, state: Mutex::new(state) })
    }

    /// Persists what [`Self::allocate`] and [`Self::remove_stale`] have changed.
    pub async fn write_checkpoint(&self) -> Result<(), CheckpointError> {
        self.file.write(|| state::encode(name(self.pinned), &self.state.lock())).await
    }

    pub fn blocks(&self, uid: &str, container: &str) -> Vec<Block> {
        self.state.lock().entries.get(uid).and_then(|c| c.get(container)).cloned().unwrap_or_default()
    }

    /// Returns the container's `cpuset.mems`; empty means unrestricted.
    pub fn nodes(&self, uid: &str, container: &str) -> NumaMask {
        NumaMask::of(self.blocks(uid, container).into_iter().flat_map(|b| b.nodes))
    }

    /// Returns the allocatable memory per NUMA node and type.
    pub fn allocatable(&self) -> Vec<Block> {
        let state = self.state.lock();
        let tables = state.nodes.iter().flat_map(|(id, n)| n.memory_map.iter().map(move |(kind, t)| (*id, kind, t)));
        let some = tables.filter(|(_, _, table)| table.allocatable > 0);
        some.map(|(id, kind, t)| Block { nodes: vec![id], kind: kind.clone(), size: t.allocatable }).collect()
    }

    /// Returns topology hints for a container, or for the whole pod if none is given. Empty means no preference, or
    /// that nothing fits, which [`Self::allocate`] then reports.
    pub fn hints(&self, pod: &Pod, of: Option<&Container>, reusable: &Reusable) -> TopologyHints {
        if !self.pinned || !is_eligible(pod) {
            return TopologyHints::new();
        }
        let requested = of.map_or_else(|| pod_requests(pod), container_requests);
        let own = of.map(|c| self.blocks(&pod.metadata.uid, &c.name)).unwrap_or_default();
        if !own.is_empty() {
            let hint = |b: Block| TopologyHint { nodes: Some(NumaMask::of(b.nodes)), preferred: true };
            return own.into_iter().map(|b| (b.kind.clone(), Some(vec![hint(b)]))).collect();
        }
        let hints = plan::hints(&self.state.lock().nodes, &requested, reusable);
        if hints.is_empty() {
            return TopologyHints::new();
        }
        requested.into_keys().map(|kind| (kind, Some(hints.clone()))).collect()
    }

    /// Reserves the container's memory. Reads and updates `reusable`, the memory of the pod's earlier init containers.
    pub fn allocate(
        &self,
        pod: &Pod,
        container: &Container,
        chosen: TopologyHint,
        reusable: &mut Reusable,
    ) -> Result<(), PodFailure> {
        if !self.pinned || !is_eligible(pod) {
            return Ok(());
        }
        let uid = &pod.metadata.uid;
        let mut blocks = self.blocks(&pod.metadata.uid, &container.name);
        if blocks.is_empty() {
            let requested = container_requests(container);
            let mut state = self.state.lock();
            let on = plan::choose(&state.nodes, &requested, reusable, chosen).map_err(|e| super::unexpected(&e))?;
            let ids: Vec<usize> = on.ids().collect();
            for (kind, size) in requested {
                let again = reusable.get(&(on, kind.clone())).copied().unwrap_or(0);
                plan::reserve(&mut state.nodes, &ids, &kind, size.saturating_sub(again));
                blocks.push(Block { nodes: ids.clone(), kind, size });
            }
            let mine = state.entries.entry(uid.clone()).or_default();
            let once = pod.spec.init_containers.iter().take_while(|c| c.name != container.name);
            let once: BTreeSet<&str> = once.filter(|c| !c.is_sidecar()).map(|c| c.name.as_str()).collect();
            let mut earlier: Vec<&mut Vec<Block>> =
                mine.iter_mut().filter(|(name, _)| once.contains(name.as_str())).map(|(_, b)| b).collect();
            blocks.iter().for_each(|block| plan::deduct_reused(&mut earlier, block));
            mine.insert(container.name.clone(), blocks.clone());
        }
        let runs_once = pod.spec.init_containers.iter().any(|c| c.name == container.name && !c.is_sidecar());
        for block in blocks {
            let left = reusable.entry((NumaMask::of(block.nodes), block.kind)).or_default();
            *left = if runs_once { block.size.max(*left) } else { left.saturating_sub(block.size) };
        }
        Ok(())
    }

    /// Releases the memory of pods that are no longer `live`.
    pub fn remove_stale(&self, live: &dyn Fn(&str) -> bool) {
        let mut state = self.state.lock();
        let gone: Vec<String> = state.entries.keys().filter(|uid| !live(uid)).cloned().collect();
        for uid in gone {
            plan::release(&mut state, &uid);
        }
    }
}

fn name(pinned: bool) -> &'static str {
    if pinned { "Static" } else { "None" }
}

/// Bytes by NUMA node and memory type.
type Sizes = BTreeMap<usize, BTreeMap<String, u64>>;

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
