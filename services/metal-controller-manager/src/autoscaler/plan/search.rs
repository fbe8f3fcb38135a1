//! Finds the first node in a list that the scheduler's filter plugins accept for a pod.
//!
//! Tenants can write pods that are very expensive to filter. Each namespace therefore has a budget of CPU time in each
//! [`NodeSearch`]. Once the budget is used up, the namespace's remaining pods are skipped.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use scheduler_framework::cache::Cache;
use scheduler_framework::framework::Cycle;
use scheduler_framework::node::NodeInfo;
use scheduler_framework::pod::Pod;
use scheduler_framework::profile::Profile;
use scheduler_framework::status::Status;

use super::node_groups::{GROUP_FILTERS, NodeGroups};

/// The budget is a time rather than a number of pods, because one pod with many affinity terms or device selectors can
/// cost as much as thousands of ordinary ones.
const NAMESPACE_BUDGET: Duration = Duration::from_millis(300);
/// Reading the CPU clock costs as much as several runs of ordinary filters, so the clock is only read once in this many
/// runs.
const RUNS_PER_CLOCK_READING: usize = 32;

/// The unrequested resources of a node. They allow the search to skip full nodes without running any filter.
#[derive(Clone, Copy)]
pub struct NodeCapacity {
    /// Identifies the node, as described by [`Nodes`].
    pub index: usize,
    free_pods: i64,
    free_milli_cpu: i64,
    free_memory: i64,
    /// The sum over all extended resources, which is an upper bound for each of them.
    free_extended: i64,
}

impl NodeCapacity {
    pub fn new(index: usize, info: &NodeInfo) -> Self {
        let allocatable = &info.node.allocatable;
        let free = |total: i64, used: i64| total.saturating_sub(used).max(0);
        let extended = allocatable.scalar_resources.iter().map(|(name, total)| free(*total, info.requested.get(name)));
        Self {
            index,
            free_pods: free(info.node.allowed_pod_number, info.pods.len().try_into().unwrap_or(i64::MAX)),
            free_milli_cpu: free(allocatable.milli_cpu, info.requested.milli_cpu),
            free_memory: free(allocatable.memory, info.requested.memory),
            free_extended: extended.fold(0, i64::saturating_add),
        }
    }
}

/// Tells where the nodes of a search are stored.
#[derive(Clone, Copy)]
pub enum Nodes<'a> {
    /// [`NodeCapacity::index`] is a slot in the scheduler's cache.
    InCache,
    /// [`NodeCapacity::index`] is an index into this list of Machines that could be woken. These Machines are kept out
    /// of the cache. If they were in the cache, each would count as an empty topology domain, so topology spread
    /// constraints would reject the nodes that already run the workload.
    Candidates(&'a [NodeInfo]),
}

/// For each reason, the number of nodes that a pod does not fit for that reason.
pub type ReasonCounts = BTreeMap<Cow<'static, str>, usize>;

pub enum PlacementError {
    /// The pod's namespace has used up its CPU budget.
    OverBudget,
    /// No node could ever take the pod, for example because its claim does not exist. The text says why.
    Unresolvable(String),
    /// None of the given nodes takes the pod. The reasons are only counted for [`Nodes::Candidates`].
    NoFit(ReasonCounts),
}

/// The numbers of nodes that have too little of each resource.
#[derive(Default)]
struct Shortages {
    pods: usize,
    cpu: usize,
    memory: usize,
    extended: usize,
}

impl Shortages {
    /// Adds the counts to `reasons`. `extended_name` is the name of the extended resource that the pod requests.
    fn report(&self, extended_name: &str, reasons: &mut ReasonCounts) {
        let counts = [("pods", self.pods), ("cpu", self.cpu), ("memory", self.memory), (extended_name, self.extended)];
        for (resource, count) in counts {
            if count > 0 {
                *reasons.entry(format!("Insufficient {resource}").into()).or_default() += count;
            }
        }
    }
}

/// A filter's rejection of one node, or of a group of nodes with the same taints and relevant labels.
#[derive(Clone)]
struct Rejection {
    status: Status,
    nodes: usize,
}

impl Rejection {
    fn report(self, reasons: &mut ReasonCounts) {
        for reason in self.status.reasons {
            *reasons.entry(reason).or_default() += self.nodes;
        }
    }
}

pub struct NodeSearch<'a> {
    profile: &'a Profile,
    cpu_clock: &'a dyn Fn() -> Duration,
    spent_by_namespace: HashMap<String, Duration>,
    /// The reading of the CPU clock at which the namespace of the current pod has used up its budget.
    deadline: Duration,
    /// The groups of similar nodes (see [`Self::find`]), for each of the two variants of [`Nodes`].
    cache_groups: RefCell<NodeGroups>,
    candidate_groups: RefCell<NodeGroups>,
}

impl<'a> NodeSearch<'a> {
    pub fn new(profile: &'a Profile, cpu_clock: &'a dyn Fn() -> Duration) -> Self {
        Self {
            profile,
            cpu_clock,
            spent_by_namespace: HashMap::new(),
            deadline: Duration::ZERO,
            cache_groups: RefCell::default(),
            candidate_groups: RefCell::default(),
        }
    }

    /// Runs `work`, and charges its CPU time to the pod's namespace. Returns `None` without running it if that
    /// namespace has no budget left.
    pub fn within_budget<T>(&mut self, pod: &Pod, work: impl FnOnce(&Self) -> T) -> Option<T> {
        let spent = self.spent_by_namespace.get(&pod.spec.namespace).copied().unwrap_or_default();
        let remaining = NAMESPACE_BUDGET.checked_sub(spent)?;
        let start = (self.cpu_clock)();
        self.deadline = start + remaining;
        let output = work(self);
        self.spent_by_namespace.insert(pod.spec.namespace.clone(), spent + (self.cpu_clock)().saturating_sub(start));
        Some(output)
    }

    /// Returns true if the current namespace has used up its budget. `runs` counts the iterations of the caller's loop.
    /// The clock is read after the first iteration, and then only every [`RUNS_PER_CLOCK_READING`] iterations.
    pub fn is_over_budget(&self, runs: usize) -> bool {
        runs % RUNS_PER_CLOCK_READING == 1 && (self.cpu_clock)() > self.deadline
    }

    /// Returns the position in `capacities` of the first node on which the pod fits.
    ///
    /// Nodes with the same taints and relevant labels form a group. If one of the [`GROUP_FILTERS`] rejects a node, the
    /// rest of its group is skipped.
    pub fn find(
        &self,
        cache: &mut Cache,
        pod: &Pod,
        capacities: &[NodeCapacity],
        nodes: Nodes<'_>,
    ) -> Result<usize, PlacementError> {
        cache.ensure_counts(&self.profile.count_queries(pod, &[]));
        let cache = &*cache;
        let cycle = Cycle { pod, cache, default_constraints: &[] };
        for plugin in self.profile.filter_plugins() {
            plugin.pre_filter(&cycle).map_err(|status| PlacementError::Unresolvable(status.reasons.join(", ")))?;
        }
        let plugins = self.profile.filter_plugins();
        let filters: Vec<_> = plugins.filter_map(|plugin| Some((plugin.name(), plugin.filter(&cycle)?))).collect();
        let counts_reasons = matches!(nodes, Nodes::Candidates(_));
        let is_in_cache = matches!(nodes, Nodes::InCache);
        let mut groups = if is_in_cache { self.cache_groups.borrow_mut() } else { self.candidate_groups.borrow_mut() };
        let grouping = groups.for_pod(pod);
        let requests = &pod.spec.requests;
        // The quick check below covers one extended resource. Skip DeviceClass resources, which nodes do not list.
        let extended = requests.scalar_resources.iter().find(|(name, _)| cache.devices.class_of(name).is_none());
        let (extended_name, extended_amount) = extended.map_or(("", 0), |(name, amount)| (&**name, *amount));
        let mut rejections_by_group: Vec<Option<Rejection>> = Vec::new();
        let mut shortages = Shortages::default();
        let mut reasons = ReasonCounts::new();
        let mut runs = 0;
        for (position, capacity) in capacities.iter().enumerate() {
            if capacity.free_pods == 0 {
                shortages.pods += 1;
            } else if capacity.free_milli_cpu < requests.milli_cpu {
                shortages.cpu += 1;
            } else if capacity.free_memory < requests.memory {
                shortages.memory += 1;
            } else if capacity.free_extended < extended_amount {
                shortages.extended += 1;
            } else {
                let info = match nodes {
                    Nodes::InCache => cache.node_info(capacity.index),
                    Nodes::Candidates(infos) => &infos[capacity.index],
                };
                let group = grouping.group_of(capacity.index, &info.node);
                if let Some(Some(rejection)) = rejections_by_group.get_mut(group) {
                    rejection.nodes += 1;
                    continue;
                }
                let failed_filter = filters.iter().find_map(|(name, filter)| filter(info).map(|status| (name, status)));
                let Some((plugin, status)) = failed_filter else { return Ok(position) };
                // Allocating devices is slow. For a pod with claims, `runs` stays 1 so that the clock is always read.
                runs = if pod.spec.num_resource_claims > 0 { 1 } else { runs + 1 };
                if self.is_over_budget(runs) {
                    return Err(PlacementError::OverBudget);
                }
                let rejection = Rejection { status, nodes: 1 };
                if GROUP_FILTERS.contains(plugin) {
                    rejections_by_group.resize(rejections_by_group.len().max(group + 1), None);
                    rejections_by_group[group] = Some(rejection);
                } else if counts_reasons {
                    rejection.report(&mut reasons);
                }
            }
        }
        if counts_reasons {
            for rejection in rejections_by_group.into_iter().flatten() {
                rejection.report(&mut reasons);
            }
            shortages.report(extended_name, &mut reasons);
        }
        Err(PlacementError::NoFit(reasons))
    }
}
