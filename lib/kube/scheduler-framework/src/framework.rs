//! Defines the plugin interface (filters, scores and queueing hints), modeled on upstream's scheduling framework.
//!
//! A plugin prepares its filter and score once per pod as closures, which are then called for each node.

use std::collections::BTreeSet;
use std::sync::Arc;

use apimachinery::selector::LabelSelector;

use crate::cache::Cache;
use crate::index::DomainCounts;
use crate::node::{Node, NodeInfo};
use crate::pod::Pod;
use crate::status::Status;
use crate::topology::{CountQuery, PodAffinityTerm, TopologySpreadConstraint};
use crate::volumes::ClaimKey;

/// Upper bound of a plugin's normalized score.
pub const MAX_NODE_SCORE: i64 = 100;

/// A plugin's filter for one pod; returns a status if the node is infeasible.
pub type Filter<'a> = Box<dyn Fn(&NodeInfo) -> Option<Status> + 'a>;

/// A plugin's score for one pod.
pub struct Score<'a> {
    /// Computes the raw score of a feasible node.
    pub of: Box<dyn Fn(&NodeInfo) -> i64 + 'a>,
    pub normalize: Normalize,
}

/// Mapping of raw scores to the range from 0 to [`MAX_NODE_SCORE`]; upstream's `NormalizeScore`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Normalize {
    /// The raw scores are in range already.
    None,
    /// Divides by the maximum.
    Max,
    /// Divides by the maximum and reverses the order, so that a raw score of zero gets the highest score.
    ReversedMax,
    /// Maps the minimum to 0 and the maximum to 100.
    MinMax,
    /// Prefers domains with few matching pods. Nodes with a negative raw score are ignored and get 0.
    TopologySpread,
}

impl Normalize {
    /// Normalizes the scores of all feasible nodes in place.
    pub fn apply(self, scores: &mut [i64]) {
        let max = scores.iter().copied().max().unwrap_or(0);
        // For topology spreading, a negative score marks an ignored node and must not become the minimum.
        let is_ignored = |score: i64| self == Normalize::TopologySpread && score < 0;
        let min = scores.iter().copied().filter(|score| !is_ignored(*score)).min().unwrap_or(0);
        for score in scores {
            *score = match self {
                Normalize::None => *score,
                Normalize::Max if max == 0 => 0,
                Normalize::Max => *score * MAX_NODE_SCORE / max,
                Normalize::ReversedMax if max == 0 => MAX_NODE_SCORE,
                Normalize::ReversedMax => MAX_NODE_SCORE - *score * MAX_NODE_SCORE / max,
                Normalize::MinMax if max == min => 0,
                Normalize::MinMax => (*score - min) * MAX_NODE_SCORE / (max - min),
                Normalize::TopologySpread if *score < 0 => 0,
                Normalize::TopologySpread if max == 0 => MAX_NODE_SCORE,
                // `max + min - score` reverses the order, so that the lowest raw score becomes 100.
                Normalize::TopologySpread => MAX_NODE_SCORE * (max + min - *score) / max,
            };
        }
    }
}

/// The input of one scheduling cycle.
#[derive(Clone, Copy)]
pub struct Cycle<'a> {
    pub pod: &'a Pod,
    pub cache: &'a Cache,
    /// Spread constraints for pods that have none of their own; empty if no workload or Service selects the pod.
    pub default_constraints: &'a [TopologySpreadConstraint],
}

impl<'a> Cycle<'a> {
    /// Looks up the counts for a query that the plugin returned from [`Plugin::count_queries`].
    pub fn count(&self, query: &CountQuery) -> Option<&'a DomainCounts> {
        self.cache.index().get(query)
    }

    /// Tells whether an affinity term of another pod selects this cycle's pod.
    pub fn is_matched_by(&self, term: &PodAffinityTerm) -> bool {
        term.matches(&self.pod.spec.namespace, &self.pod.spec.labels, &|name| self.cache.namespace(name))
    }
}

/// A change in the cluster that may make an unschedulable pod schedulable.
#[derive(Clone, Debug)]
pub enum ClusterEvent {
    /// Add or update of a node; `old` is none for an add.
    Node {
        old: Option<Arc<Node>>,
        new: Arc<Node>,
    },
    NodeDeleted,
    /// A pod was assigned to a node, or an assigned pod was updated; `old` is its previous state.
    AssignedPod {
        pod: Arc<Pod>,
        old: Option<Arc<Pod>>,
    },
    AssignedPodDeleted(Arc<Pod>),
    /// A change of a PersistentVolumeClaim, PersistentVolume, StorageClass, CSINode, CSIDriver or CSIStorageCapacity.
    Storage {
        /// The only claim that the change affects, if there is one: the changed claim, or the claim for which the
        /// changed volume is reserved.
        claim: Option<ClaimKey>,
    },
    /// Any change of a ResourceSlice, DeviceClass, DeviceTaintRule or ResourceClaim.
    Devices,
}

/// A scheduling plugin. The defaults neither reject nor score anything.
pub trait Plugin: Send + Sync {
    /// The plugin's name in KubeSchedulerConfiguration and metrics.
    fn name(&self) -> &'static str;

    /// Builds the spread constraints of a pod that has none; `workload` holds the selectors of its Services and owner.
    fn default_constraints(&self, _pod: &Pod, _workload: &[LabelSelector]) -> Vec<TopologySpreadConstraint> {
        Vec::new()
    }

    /// Lists the pod counts that `filter` and `score` read; they get the counts from [`Cycle::count`].
    fn count_queries(&self, _pod: &Pod, _defaults: &[TopologySpreadConstraint]) -> Vec<Arc<CountQuery>> {
        Vec::new()
    }

    /// Rejects the pod before any node is evaluated.
    ///
    /// # Errors
    /// No node can take the pod.
    fn pre_filter(&self, _cycle: &Cycle<'_>) -> Result<(), Status> {
        Ok(())
    }

    /// Names the only nodes that can be feasible, if the plugin knows them; upstream's `PreFilterResult.NodeNames`.
    fn pre_filter_nodes(&self, _pod: &Pod) -> Option<BTreeSet<String>> {
        None
    }

    /// Prepares the filter for a pod. `None` if the plugin accepts every node.
    fn filter<'a>(&'a self, _cycle: &Cycle<'a>) -> Option<Filter<'a>> {
        None
    }

    /// Tells whether the filter's result depends on the pod's spec and the [`NodeInfo`] alone, so that it can be
    /// cached.
    fn is_node_local(&self) -> bool {
        false
    }

    /// Prepares the score for a pod. `None` if the plugin has no preference among the feasible nodes.
    fn score<'a>(&'a self, _cycle: &Cycle<'a>, _feasible: &[&'a NodeInfo]) -> Option<Score<'a>> {
        None
    }

    /// The queueing hint (KEP-4247) for a pod that this plugin rejected: tells whether the event may make the pod
    /// schedulable. True is upstream's `Queue`, and false is `QueueSkip`.
    fn queueing_hint(&self, pod: &Pod, event: &ClusterEvent, cache: &Cache) -> bool;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalizing() {
        // Each row has the method, the raw scores of three nodes, and their normalized scores.
        let cases = [
            (Normalize::Max, [0, 5, 10], [0, 50, 100]),
            (Normalize::Max, [0, 0, 0], [0, 0, 0]),
            (Normalize::ReversedMax, [0, 1, 2], [100, 50, 0]),
            (Normalize::ReversedMax, [0, 0, 0], [100, 100, 100]),
            (Normalize::MinMax, [-10, 0, 10], [0, 50, 100]),
            (Normalize::TopologySpread, [2, 4, -1], [100, 50, 0]),
            (Normalize::TopologySpread, [0, 0, 0], [100, 100, 100]),
        ];
        for (how, mut scores, expected) in cases {
            how.apply(&mut scores);
            assert_eq!(scores, expected, "{how:?}");
        }
    }
}
