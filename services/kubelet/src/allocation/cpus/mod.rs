//! The CPU manager (KEP-3570). Under the static policy, Guaranteed containers with integer CPU requests get exclusive
//! CPUs and all others run in the shared pool.
//!
//! [`assign`] picks CPUs (pure), [`state`] is the checkpoint, and [`reconcile`] updates running containers when the
//! shared pool changes.

pub mod assign;
pub mod reconcile;
mod state;
pub mod topology;

use std::path::Path;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::checkpoint::{self, WriteThrough};
use super::error::{AllocationError, CheckpointError};
use super::topology::{NumaMask, TopologyHint};
use crate::config::KubeletConfiguration;
use crate::cpuset::CpuSet;
use crate::pod::{Container, Pod, QosClass, guaranteed_cpus};
use crate::status::compute::PodFailure;
use assign::AssignOptions;
use state::State;
use topology::CpuTopology;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct StaticPolicy {
    topology: CpuTopology,
    /// CPUs that are never allocated exclusively.
    reserved: CpuSet,
    options: AssignOptions,
    align_by_socket: bool,
    /// Excludes reserved CPUs from the shared pool too.
    strict: bool,
}

#[derive(Debug)]
pub struct CpuManager {
    policy: Option<StaticPolicy>,
    file: WriteThrough,
    state: Mutex<State>,
    changed: watch::Sender<()>,
}

impl StaticPolicy {
    fn new(config: &KubeletConfiguration, topology: CpuTopology) -> Result<Self, AllocationError> {
        let is = |name: &str| config.options.cpu_manager_policy_options.get(name).is_some_and(|v| v == "true");
        let options = AssignOptions {
            full_pcpus_only: is("full-pcpus-only"),
            spread: is("distribute-cpus-across-numa"),
            align_by_cache: is("prefer-align-cpus-by-uncorecache"),
        };
        let named = CpuSet::parse(&config.reserved_system_cpus).map_err(AllocationError::InvalidReservedCpus)?;
        let reserved = if named.is_empty() {
            let milli = config.reserved("cpu");
            if milli <= 0 {
                return Err(AllocationError::NoReservedCpus);
            }
            let count = usize::try_from((milli + 999) / 1000).unwrap_or(usize::MAX);
            assign::take(&topology, &topology.all(), count, AssignOptions::default())
                .map_err(|e| AllocationError::ReserveCpus(Box::new(e)))?
        } else {
            let unknown = named.difference(&topology.all());
            if !unknown.is_empty() {
                return Err(AllocationError::UnknownReservedCpus { cpus: unknown });
            }
            named
        };
        let align_by_socket = is("align-by-socket");
        let strict = is("strict-cpu-reservation");
        Ok(StaticPolicy { topology, reserved, options, align_by_socket, strict })
    }

    fn everything(&self) -> CpuSet {
        if self.strict { self.topology.all().difference(&self.reserved) } else { self.topology.all() }
    }

    /// Returns the assignable CPUs, including the `reusable` ones of the pod's init containers.
    fn free(&self, state: &State, reusable: &CpuSet) -> CpuSet {
        state.shared.difference(&self.reserved).union(reusable)
    }

    fn check_cores(&self, state: &State, count: usize, reusable: &CpuSet) -> Result<(), PodFailure> {
        let threads = self.topology.cpus_per_core();
        let text = if !count.is_multiple_of(threads) {
            format!("requested {count} cpus not multiple cpus per core = {threads}")
        } else {
            let broken = self.topology.cpus_sharing(&self.reserved, |p| p.core);
            let whole = self.free(state, reusable).difference(&broken).len();
            if whole >= count {
                return Ok(());
            }
            format!(
                "not enough free physical CPUs: available physical CPUs = {whole}, requested CPUs = {count}, \
                 CPUs per core = {threads}"
            )
        };
        let message = format!("Pod was rejected: SMT Alignment Error: {text}");
        Err(PodFailure { reason: "SMTAlignmentError".into(), message, disruption: false })
    }

    fn choose(&self, free: &CpuSet, count: usize, nodes: Option<NumaMask>) -> Result<CpuSet, AllocationError> {
        let mut taken = CpuSet::default();
        if let Some(nodes) = nodes {
            let mut near = self.topology.all().filter(|cpu| nodes.has(self.topology.cpu_info(cpu).node));
            if self.align_by_socket {
                near = self.topology.cpus_sharing(&near, |p| p.socket);
            }
            let near = free.filter(|cpu| near.0.contains(&cpu));
            taken = assign::take(&self.topology, &near, near.len().min(count), self.options)?;
        }
        let rest = assign::take(&self.topology, &free.difference(&taken), count - taken.len(), self.options)?;
        Ok(taken.union(&rest))
    }

    /// Lists the NUMA masks that can satisfy the request; the narrowest are preferred.
    fn hints(&self, free: &CpuSet, reusable: &CpuSet, count: usize, all: NumaMask) -> Vec<TopologyHint> {
        let inside = |cpus: &CpuSet, set: NumaMask| cpus.filter(|cpu| set.has(self.topology.cpu_info(cpu).node)).len();
        let enough = |set: &NumaMask| inside(&self.topology.all(), *set) >= count;
        let fewest = all.subsets().into_iter().filter(enough).map(NumaMask::count).min().unwrap_or(all.count());
        let possible = all.subsets().into_iter().filter(|set| {
            let reused = inside(reusable, *set);
            (reused == reusable.len() || reused >= count) && inside(free, *set) >= count
        });
        let sockets = |set: NumaMask| {
            let cpus = self.topology.all().filter(|cpu| set.has(self.topology.cpu_info(cpu).node));
            cpus.0
                .iter()
                .map(|cpu| self.topology.cpu_info(*cpu).socket)
                .collect::<std::collections::BTreeSet<_>>()
                .len()
        };
        let per_socket = self.topology.count(|p| p.node) / self.topology.count(|p| p.socket).max(1);
        let sockets_needed = usize::try_from(fewest).unwrap_or(1).div_ceil(per_socket.max(1));
        let preferred =
            |set: NumaMask| set.count() == fewest || (self.align_by_socket && sockets(set) == sockets_needed);
        possible.map(|set| TopologyHint { nodes: Some(set), preferred: preferred(set) }).collect()
    }
}

impl CpuManager {
    /// Restores the checkpoint in `root`.
    ///
    /// # Errors
    /// The checkpoint assigns CPUs to pods, and does not match the policy or the hardware.
    pub fn restore(root: &Path, config: &KubeletConfiguration, system: &Path) -> Result<Self, AllocationError> {
        let policy = match config.cpu_manager_policy.as_str() {
            "static" => Some(StaticPolicy::new(config, CpuTopology::read(system)?)?),
            _ => None,
        };
        let file = root.join(state::FILE);
        let refused = |e| AllocationError::RestoreCpus { source: Box::new(e), file: file.clone() };
        let name = if policy.is_some() { "static" } else { "none" };
        let restored = checkpoint::read(&file)?.map(|text| {
            let state = state::decode(&text, name).and_then(|state| check(policy.as_ref(), state));
            checkpoint::discard_if_unused(&text, state)
        });
        let all = policy.as_ref().map(StaticPolicy::everything).unwrap_or_default();
        let state =
            restored.transpose().map_err(refused)?.flatten().unwrap_or(State { shared: all, ..State::default() });
        let file = WriteThrough::create(file, state::encode(name, &state)?)?;
        Ok(CpuManager { policy, file, state: Mutex::new(state), changed: watch::channel(()).0 })
    }

    /// Persists what [`Self::allocate`] and [`Self::remove_stale`] have changed.
    pub async fn write_checkpoint(&self) -> Result<(), CheckpointError> {
        let name = if self.policy.is_some() { "static" } else { "none" };
        self.file.write(|| state::encode(name, &self.state.lock())).await
    }

    /// Subscribes to possible changes of the shared pool.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Triggers reconciliation, because a new container may have missed an update.
    pub fn request_reconcile(&self) {
        if self.policy.is_some() {
            self.changed.send_replace(());
        }
    }

    /// Checks whether the static policy rules out an in-place resize of the pod.
    pub fn forbids_resize(&self, pod: &Pod) -> bool {
        self.policy.is_some() && pod.qos() == QosClass::Guaranteed
    }

    pub fn exclusive(&self, uid: &str, container: &str) -> CpuSet {
        self.state.lock().entries.get(uid).and_then(|c| c.get(container)).cloned().unwrap_or_default()
    }

    /// Returns the container's cpuset; empty means unrestricted.
    pub fn allowed(&self, uid: &str, container: &str) -> CpuSet {
        let own = self.exclusive(uid, container);
        if own.is_empty() { self.state.lock().shared.clone() } else { own }
    }

    pub fn allocatable(&self) -> CpuSet {
        self.policy.as_ref().map(|p| p.topology.all().difference(&p.reserved)).unwrap_or_default()
    }

    /// Returns topology hints for a container, or for the whole pod if none is given. `None` if it needs no exclusive
    /// CPUs.
    pub fn hints(
        &self,
        pod: &Pod,
        of: Option<&Container>,
        reusable: &CpuSet,
        all: NumaMask,
    ) -> Option<Vec<TopologyHint>> {
        let policy = self.policy.as_ref()?;
        let count = match of {
            Some(container) => guaranteed_cpus(pod, container),
            None => pod_guaranteed_cpus(pod),
        };
        if count == 0 {
            return None;
        }
        let own = of.map(|c| self.exclusive(&pod.metadata.uid, &c.name)).unwrap_or_default();
        let free = if own.is_empty() { policy.free(&self.state.lock(), reusable) } else { own };
        Some(policy.hints(&free, reusable, count, all))
    }

    /// Assigns exclusive CPUs. Reads and updates `reusable`, the CPUs of the pod's earlier init containers.
    pub fn allocate(
        &self,
        pod: &Pod,
        container: &Container,
        nodes: Option<NumaMask>,
        reusable: &mut CpuSet,
    ) -> Result<(), PodFailure> {
        let (Some(policy), count) = (&self.policy, guaranteed_cpus(pod, container)) else { return Ok(()) };
        if count == 0 {
            return Ok(());
        }
        let uid = &pod.metadata.uid;
        let mut own = self.exclusive(uid, &container.name);
        if own.is_empty() {
            let mut state = self.state.lock();
            if policy.options.full_pcpus_only {
                policy.check_cores(&state, count, reusable)?;
            }
            let free = policy.free(&state, reusable);
            own = policy.choose(&free, count, nodes).map_err(|e| super::unexpected(&e))?;
            state.shared = state.shared.difference(&own);
            state.entries.entry(uid.clone()).or_default().insert(container.name.clone(), own.clone());
            drop(state);
            self.changed.send_replace(());
        }
        let runs_once = pod.spec.init_containers.iter().any(|c| c.name == container.name && !c.is_sidecar());
        *reusable = if runs_once { reusable.union(&own) } else { reusable.difference(&own) };
        Ok(())
    }

    /// Releases the CPUs of pods that are no longer `live`.
    pub fn remove_stale(&self, live: &dyn Fn(&str) -> bool) {
        let mut state = self.state.lock();
        let (kept, gone) = std::mem::take(&mut state.entries).into_iter().partition(|(uid, _)| live(uid));
        state.entries = kept;
        let gone: state::Entries = gone;
        for set in gone.values().flat_map(|containers| containers.values()) {
            state.shared = state.shared.union(set);
        }
        drop(state);
        if !gone.is_empty() {
            self.changed.send_replace(());
        }
    }
}

/// Returns the pod's peak number of exclusive CPUs over the init and main phases, counting sidecars.
fn pod_guaranteed_cpus(pod: &Pod) -> usize {
    let mut sidecars = 0;
    let mut peak = 0;
    for container in &pod.spec.init_containers {
        let count = guaranteed_cpus(pod, container);
        peak = peak.max(sidecars + count);
        sidecars += if container.is_sidecar() { count } else { 0 };
    }
    peak.max(sidecars + pod.spec.containers.iter().map(|c| guaranteed_cpus(pod, c)).sum::<usize>())
}

/// Validates a restored state against the topology and the reserved CPUs.
fn check(policy: Option<&StaticPolicy>, state: State) -> Result<State, CheckpointError> {
    let Some(policy) = policy else { return Ok(state) };
    let all = policy.everything();
    let shared = &state.shared;
    if !policy.strict && !policy.reserved.difference(shared).is_empty() {
        let reserved = &policy.reserved;
        return Err(CheckpointError::ReservedCpusMissing { reserved: reserved.clone(), default: shared.clone() });
    }
    let given = state.entries.values().flat_map(|containers| containers.values());
    let known = given.fold(shared.clone(), |sum, set| sum.union(set));
    if known != all {
        let all = all.to_string();
        let known = known.to_string();
        return Err(CheckpointError::CpusChanged { available: all, stored: known });
    }
    Ok(state)
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
