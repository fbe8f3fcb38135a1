//! Finds the first node that the scheduler's filters accept, within a namespace's share of processor time.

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

/// Counting pods would not do: one with many terms or with selectors of devices costs as much as thousands.
const SHARE: Duration = Duration::from_millis(300);
/// Reading the cpu_clock costs as much as some runs of ordinary filters.
const RUNS_PER_READING: usize = 32;

/// A node with the room that it has left. Most are full, and this tells so without running a filter.
#[derive(Clone, Copy)]
pub struct NodeCapacity {
    /// The slot in the cache, or the position among the spares.
    pub index: usize,
    /// Pods, processors, memory, and all extended resources together.
    free: [i64; 4],
}

impl NodeCapacity {
    pub fn new(index: usize, info: &NodeInfo) -> Self {
        let (all, used) = (&info.node.allocatable, &info.requested);
        let left = |all: i64, used: i64| all.saturating_sub(used).max(0);
        let extended = all.scalar_resources.iter().map(|(name, all)| left(*all, used.get(name)));
        let free = [
            left(info.node.allowed_pod_number, info.pods.len().try_into().unwrap_or(i64::MAX)),
            left(all.milli_cpu, used.milli_cpu),
            left(all.memory, used.memory),
            extended.fold(0, i64::saturating_add),
        ];
        Self { index, free }
    }
}

/// Numbers of machines by reason.
pub type ReasonCounts = BTreeMap<Cow<'static, str>, usize>;

pub enum PlacementError {
    TooCostly,
    /// No node could take it, for this reason.
    Hopeless(String),
    /// The tally is made only for spares.
    NoRoom(ReasonCounts),
}

pub struct NodeSearch<'a> {
    profile: &'a Profile,
    cpu_clock: &'a dyn Fn() -> Duration,
    spent: HashMap<String, Duration>,
    /// The reading at which the current namespace has had its share.
    limit: Duration,
    /// Those of the cache, and of the spares.
    groups: [RefCell<NodeGroups>; 2],
}

impl<'a> NodeSearch<'a> {
    pub fn new(profile: &'a Profile, cpu_clock: &'a dyn Fn() -> Duration) -> Self {
        Self { profile, cpu_clock, spent: HashMap::new(), limit: Duration::ZERO, groups: Default::default() }
    }

    /// Does work at the cost of a pod's namespace, unless that has had its share.
    pub fn charge<T>(&mut self, pod: &Pod, work: impl FnOnce(&Self) -> T) -> Option<T> {
        let spent = self.spent.get(&pod.spec.namespace).copied().unwrap_or_default();
        let left = SHARE.checked_sub(spent)?;
        let began = (self.cpu_clock)();
        self.limit = began + left;
        let outcome = work(self);
        self.spent.insert(pod.spec.namespace.clone(), spent + (self.cpu_clock)().saturating_sub(began));
        Some(outcome)
    }

    pub fn is_exhausted(&self, runs: usize) -> bool {
        runs % RUNS_PER_READING == 1 && (self.cpu_clock)() > self.limit
    }

    /// Returns a position in `hosts`. Those are in the cache, or else among `spares`: in the cache, a sleeper would
    /// count as an empty domain and keep pods with spread constraints from every other node.
    pub fn find(
        &self,
        cache: &mut Cache,
        pod: &Pod,
        hosts: &[NodeCapacity],
        spares: Option<&[NodeInfo]>,
    ) -> Result<usize, PlacementError> {
        cache.ensure_counts(&self.profile.count_queries(pod, &[]));
        let cache = &*cache;
        let cycle = Cycle { pod, cache, default_constraints: &[] };
        for plugin in self.profile.filter_plugins() {
            plugin.pre_filter(&cycle).map_err(|status| PlacementError::Hopeless(status.reasons.join(", ")))?;
        }
        let plugins = self.profile.filter_plugins();
        let filters = Vec::from_iter(plugins.filter_map(|plugin| Some((plugin.name(), plugin.filter(&cycle)?))));
        let mut groups = self.groups[usize::from(spares.is_some())].borrow_mut();
        let grouping = groups.for_pod(pod);
        // By group, with the number of its hosts.
        let mut refusals: Vec<Option<(Status, usize)>> = Vec::new();
        let requests = &pod.spec.requests;
        let extended = requests.scalar_resources.iter().find(|(name, _)| cache.devices.class_of(name).is_none());
        let (extended, amount) = extended.map_or(("", 0), |(name, amount)| (&**name, *amount));
        let (mut tally, mut short, mut runs) = (ReasonCounts::new(), [0; 4], 0);
        let mut count = |status: Status, hosts: usize| {
            let reasons = status.reasons.into_iter().filter(|_| spares.is_some());
            reasons.for_each(|reason| *tally.entry(reason).or_default() += hosts);
        };
        for (position, host) in hosts.iter().enumerate() {
            match host.free {
                [0, ..] => short[0] += 1,
                [_, cpu, ..] if cpu < requests.milli_cpu => short[1] += 1,
                [.., memory, _] if memory < requests.memory => short[2] += 1,
                [.., others] if others < amount => short[3] += 1,
                _ => {
                    let info = spares.map_or_else(|| cache.node_info(host.index), |spares| &spares[host.index]);
                    let group = grouping.of(host.index, &info.node);
                    if let Some(Some((_, hosts))) = refusals.get_mut(group) {
                        *hosts += 1;
                        continue;
                    }
                    let refusal = filters.iter().find_map(|(plugin, filter)| Some((plugin, filter(info)?)));
                    let Some((plugin, status)) = refusal else { return Ok(position) };
                    // A search for devices can be long, so the cpu_clock is read after each.
                    runs = if pod.spec.num_resource_claims > 0 { 1 } else { runs + 1 };
                    if self.is_exhausted(runs) {
                        return Err(PlacementError::TooCostly);
                    }
                    if GROUP_FILTERS.contains(plugin) {
                        refusals.resize(refusals.len().max(group + 1), None);
                        refusals[group] = Some((status, 1));
                    } else {
                        count(status, 1);
                    }
                }
            }
        }
        refusals.into_iter().flatten().for_each(|(status, hosts)| count(status, hosts));
        for (name, count) in ["pods", "cpu", "memory", extended].into_iter().zip(short) {
            if count > 0 && spares.is_some() {
                *tally.entry(format!("Insufficient {name}").into()).or_default() += count;
            }
        }
        Err(PlacementError::NoRoom(tally))
    }
}
