//! Caches filter results and preemption dry runs for the most recently scheduled pod spec.
//!
//! Replicas share a [`Spec`](crate::spec::Spec), so the next replica gets the same result from every node that is
//! unchanged. This holds only while all plugins concerned look at nothing but the pod and the node
//! ([`Plugin::is_node_local`](crate::framework::Plugin::is_node_local)). An entry is valid for one
//! [`NodeInfo::generation`](crate::node::NodeInfo::generation).
//!
//! Preemption removes pods from a node temporarily. It does so in `Cache::simulate`, which preserves the generation,
//! so that the node's entries stay valid.
//!
//! Entries are indexed by *slot*, the index of a node in the scheduler cache. A *dry run* is the result of simulating
//! preemption on one node.

use std::collections::HashMap;
use std::sync::Arc;

use crate::candidate::DryRun;
use crate::node::NodeInfo;
use crate::status::Status;

/// Result of the filter plugins for one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FilterResult {
    Feasible,
    /// Rejected, with an index for [`EquivalenceCache::status`].
    Rejected(usize),
}

/// A value with the generation of the node that it was computed for; no node has generation 0.
type Versioned<T> = (u64, T);

/// Results for one spec, by node slot.
#[derive(Debug, Default)]
pub struct EquivalenceCache {
    /// The spec that the entries belong to; nothing is cached without one.
    spec_id: Option<u64>,
    /// The node that the current pod is nominated to. That node is not cached, since other replicas get a different
    /// result there.
    nominated_slot: Option<usize>,
    results: Vec<Versioned<Option<FilterResult>>>,
    /// The dry runs by slot. They are valid only while the disruption budgets have the version `budgets_version`.
    dry_runs: HashMap<usize, Versioned<Arc<DryRun>>>,
    budgets_version: u64,
    /// The distinct rejections, each with the name of its plugin. Most nodes are rejected for the same few reasons.
    statuses: Vec<(&'static str, Status)>,
}

impl EquivalenceCache {
    /// Prepares for a pod, and clears the cache unless the previous pod had the same spec. A `spec_id` of `None`
    /// disables caching, which is needed if the result for one node depends on other nodes.
    pub fn begin(&mut self, spec_id: Option<u64>, nominated_slot: Option<usize>) {
        self.nominated_slot = nominated_slot;
        if spec_id.is_none() || self.spec_id != spec_id {
            self.spec_id = spec_id;
            self.results.clear();
            self.dry_runs.clear();
            self.statuses.clear();
        }
    }

    fn is_cacheable(&self, slot: usize) -> bool {
        self.spec_id.is_some() && self.nominated_slot != Some(slot)
    }

    pub fn get(&self, slot: usize, info: &NodeInfo) -> Option<FilterResult> {
        let (generation, result) = self.results.get(slot)?;
        if *generation == info.generation && self.is_cacheable(slot) { *result } else { None }
    }

    /// Stores the outcome of the filters and returns it as a [`FilterResult`].
    pub fn insert(
        &mut self,
        slot: usize,
        info: &NodeInfo,
        outcome: Result<(), (&'static str, Status)>,
    ) -> FilterResult {
        let result = match outcome {
            Ok(()) => FilterResult::Feasible,
            Err(rejection) => FilterResult::Rejected(self.intern(rejection)),
        };
        if self.is_cacheable(slot) {
            if self.results.len() <= slot {
                self.results.resize(slot + 1, (0, None));
            }
            self.results[slot] = (info.generation, Some(result));
        }
        result
    }

    /// Returns the index of a rejection in `statuses`, and adds the rejection if it is new.
    fn intern(&mut self, rejection: (&'static str, Status)) -> usize {
        if let Some(index) = self.statuses.iter().position(|known| *known == rejection) {
            return index;
        }
        self.statuses.push(rejection);
        self.statuses.len() - 1
    }

    /// The plugin and the status behind a [`FilterResult::Rejected`].
    pub fn status(&self, index: usize) -> &(&'static str, Status) {
        &self.statuses[index]
    }

    pub fn dry_run(&self, slot: usize, info: &NodeInfo, budgets_version: u64) -> Option<Arc<DryRun>> {
        let (generation, dry_run) = self.dry_runs.get(&slot)?;
        let is_valid = *generation == info.generation && self.budgets_version == budgets_version;
        if is_valid && self.is_cacheable(slot) { Some(Arc::clone(dry_run)) } else { None }
    }

    pub fn insert_dry_run(&mut self, slot: usize, info: &NodeInfo, budgets_version: u64, dry_run: &Arc<DryRun>) {
        if self.budgets_version != budgets_version {
            self.budgets_version = budgets_version;
            self.dry_runs.clear();
        }
        if self.is_cacheable(slot) {
            self.dry_runs.insert(slot, (info.generation, Arc::clone(dry_run)));
        }
    }
}
