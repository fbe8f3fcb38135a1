//! PodTopologySpread: spreads matching pods evenly over topology domains, such as zones. It uses the pod's own
//! constraints, or default constraints if the pod has none and belongs to a workload.
//!
//! A *hard* constraint (DoNotSchedule) rejects nodes, and a *soft* constraint (ScheduleAnyway) only affects scores. The
//! *skew* of a domain is how many more matching pods it has than the domain with the fewest.

use std::collections::HashSet;
use std::sync::Arc;

use apimachinery::selector::LabelSelector;
use apimachinery::tree;
use serde_json::Value;

use crate::cache::Cache;
use crate::field_error::FieldError;
use crate::framework::{ClusterEvent, Cycle, Filter, Normalize, Plugin, Score};
use crate::index::DomainCounts;
use crate::node::NodeInfo;
use crate::plugins::args::{deny_unknown_fields, number};
use crate::pod::Pod;
use crate::selectors::label;
use crate::status::Status;
use crate::topology::{CountQuery, NodeMatcher, PodMatcher, TopologySpreadConstraint};

const HOSTNAME: &str = "kubernetes.io/hostname";
const ZONE: &str = "topology.kubernetes.io/zone";

/// A constraint for pods that have none of their own. The pod selector comes from the pod's workload.
#[derive(Clone, Debug)]
struct DefaultConstraint {
    max_skew: i64,
    topology_key: String,
    is_hard: bool,
}

pub struct PodTopologySpread {
    default_constraints: Vec<DefaultConstraint>,
    /// Whether nodes that lack one of the topology labels are ignored. This is false for the system defaults, which
    /// must work in clusters without zones.
    require_all_topologies: bool,
}

impl PodTopologySpread {
    pub fn from_args(args: &Value) -> Result<Self, FieldError> {
        deny_unknown_fields(args, &["defaultConstraints", "defaultingType"])?;
        let configured = tree::items(args, &["defaultConstraints"]);
        let is_list = match tree::str_at(args, &["defaultingType"]) {
            "" | "System" => false,
            "List" => true,
            other => return Err(FieldError::new(format!("defaultingType: Unsupported value: {other:?}"))),
        };
        if is_list {
            let read = |(index, constraint)| {
                read_default_constraint(constraint).map_err(|e| e.within(format_args!("defaultConstraints[{index}]")))
            };
            let default_constraints = configured.iter().enumerate().map(read).collect::<Result<_, FieldError>>()?;
            return Ok(PodTopologySpread { default_constraints, require_all_topologies: true });
        }
        if !configured.is_empty() {
            return Err(FieldError::new("defaultConstraints: Invalid value: when .defaultingType is System"));
        }
        let soft = |max_skew, key: &str| DefaultConstraint { max_skew, topology_key: key.to_owned(), is_hard: false };
        // These are upstream's system defaults: a maximum skew of 3 between nodes and of 5 between zones.
        let default_constraints = vec![soft(3, HOSTNAME), soft(5, ZONE)];
        Ok(PodTopologySpread { default_constraints, require_all_topologies: false })
    }
}

fn read_default_constraint(constraint: &Value) -> Result<DefaultConstraint, FieldError> {
    deny_unknown_fields(constraint, &["maxSkew", "topologyKey", "whenUnsatisfiable"])?;
    if constraint["maxSkew"].is_null() {
        return Err(FieldError::new("maxSkew: Required value"));
    }
    Ok(DefaultConstraint {
        max_skew: number(constraint, "maxSkew", 0, 1..=i64::MAX)?,
        topology_key: tree::str_at(constraint, &["topologyKey"]).to_owned(),
        is_hard: match tree::str_at(constraint, &["whenUnsatisfiable"]) {
            "DoNotSchedule" => true,
            "ScheduleAnyway" => false,
            other => return Err(FieldError::new(format!("whenUnsatisfiable: Unsupported value: {other:?}"))),
        },
    })
}

/// Returns the constraints that apply to a pod: its own, or else the defaults.
fn constraints<'a>(pod: &'a Pod, defaults: &'a [TopologySpreadConstraint]) -> &'a [TopologySpreadConstraint] {
    if pod.spec.topology_spread_constraints.is_empty() { defaults } else { &pod.spec.topology_spread_constraints }
}

/// Returns the hard or the soft constraints that apply to a pod, each with the number of matching pods per domain.
fn counted_constraints<'a>(cycle: &Cycle<'a>, hard: bool) -> Vec<(&'a TopologySpreadConstraint, &'a DomainCounts)> {
    let constraints = constraints(cycle.pod, cycle.default_constraints).iter();
    constraints.filter(|c| c.is_hard == hard).filter_map(|c| Some((c, cycle.count(&c.count)?))).collect()
}

fn hard_constraints<'a>(cycle: &Cycle<'a>) -> Vec<(&'a TopologySpreadConstraint, &'a DomainCounts)> {
    counted_constraints(cycle, true)
}

fn soft_constraints<'a>(cycle: &Cycle<'a>) -> Vec<(&'a TopologySpreadConstraint, &'a DomainCounts)> {
    counted_constraints(cycle, false)
}

impl Plugin for PodTopologySpread {
    fn name(&self) -> &'static str {
        "PodTopologySpread"
    }

    fn default_constraints(&self, pod: &Pod, workload: &[LabelSelector]) -> Vec<TopologySpreadConstraint> {
        if workload.is_empty() || !pod.spec.topology_spread_constraints.is_empty() {
            return Vec::new();
        }
        let node_affinity = &pod.spec.required_node_affinity;
        let constraint = |default: &DefaultConstraint| {
            // With `require_all_topologies`, a hard constraint counts a node only if the node has the topology labels
            // of all hard constraints, and likewise for soft constraints. Without that setting, no label is required.
            let mut required_keys: Vec<String> = Vec::new();
            if self.require_all_topologies {
                let same_kind = self.default_constraints.iter().filter(|other| other.is_hard == default.is_hard);
                required_keys.extend(same_kind.map(|other| other.topology_key.clone()));
            }
            let nodes = NodeMatcher {
                topology_keys: required_keys.into(),
                node_affinity: (!node_affinity.is_empty()).then(|| Arc::clone(node_affinity)),
                tolerations: None,
            };
            let pods = PodMatcher::Selectors { namespace: pod.spec.namespace.clone(), selectors: workload.to_vec() };
            TopologySpreadConstraint {
                max_skew: default.max_skew,
                topology_key: default.topology_key.clone(),
                is_hard: default.is_hard,
                min_domains: 1,
                matches_self: true,
                count: Arc::new(CountQuery::new(default.topology_key.clone(), pods, nodes, default.is_hard)),
            }
        };
        self.default_constraints.iter().map(constraint).collect()
    }

    fn count_queries(&self, pod: &Pod, defaults: &[TopologySpreadConstraint]) -> Vec<Arc<CountQuery>> {
        constraints(pod, defaults).iter().map(|constraint| Arc::clone(&constraint.count)).collect()
    }

    fn filter<'a>(&'a self, cycle: &Cycle<'a>) -> Option<Filter<'a>> {
        let constraints = hard_constraints(cycle);
        if constraints.is_empty() {
            return None;
        }
        Some(Box::new(move |info| {
            for (constraint, counts) in &constraints {
                let Some(domain) = label(&info.node.labels, &constraint.topology_key) else {
                    return Some(Status::unresolvable(
                        "node(s) didn't match pod topology spread constraints (missing required label)",
                    ));
                };
                let num_domains = i64::try_from(counts.num_domains()).unwrap_or(i64::MAX);
                // With fewer domains than `minDomains`, the missing domains count as empty.
                let global_min = if num_domains < constraint.min_domains { 0 } else { counts.min() };
                let skew = counts.pods_in(domain) + i64::from(constraint.matches_self) - global_min;
                if skew > constraint.max_skew {
                    return Some(Status::unschedulable("node(s) didn't match pod topology spread constraints"));
                }
            }
            None
        }))
    }

    fn score<'a>(&'a self, cycle: &Cycle<'a>, feasible: &[&'a NodeInfo]) -> Option<Score<'a>> {
        let constraints = soft_constraints(cycle);
        if constraints.is_empty() {
            return None;
        }
        // A node is scored only if it has all topology labels, except when the system default constraints are in use.
        let require_all = self.require_all_topologies || !cycle.pod.spec.topology_spread_constraints.is_empty();
        let keys: Vec<&'a str> = constraints.iter().map(|(constraint, _)| constraint.topology_key.as_str()).collect();
        let is_scored =
            move |info: &NodeInfo| !require_all || keys.iter().all(|key| info.node.labels.contains_key(*key));
        let scored: Vec<&NodeInfo> = feasible.iter().copied().filter(|info| is_scored(info)).collect();
        let weighted = |(constraint, counts)| WeightedConstraint::new(constraint, counts, &scored);
        let constraints: Vec<WeightedConstraint<'a>> = constraints.into_iter().map(weighted).collect();
        // A negative raw score tells the normalization to ignore the node.
        let of = move |info: &NodeInfo| if is_scored(info) { score_node(&constraints, info) } else { -1 };
        Some(Score { of: Box::new(of), normalize: Normalize::TopologySpread })
    }

    fn queueing_hint(&self, pod: &Pod, event: &ClusterEvent, _: &Cache) -> bool {
        let changes_skew = |other: &Pod| {
            let constraints = &pod.spec.topology_spread_constraints;
            let is_selected = || constraints.iter().filter(|c| c.is_hard).any(|c| c.selects(&other.spec.labels));
            // Without constraints of its own, the pod uses defaults, which may select any pod of its namespace.
            other.spec.namespace == pod.spec.namespace && (constraints.is_empty() || is_selected())
        };
        match event {
            ClusterEvent::Node { old: None, .. } | ClusterEvent::NodeDeleted => true,
            ClusterEvent::Node { old: Some(old), new } => old.labels != new.labels || old.taints != new.taints,
            ClusterEvent::AssignedPod { pod: other, .. } | ClusterEvent::AssignedPodDeleted(other) => {
                changes_skew(other)
            }
            ClusterEvent::Storage { .. } | ClusterEvent::Devices => false,
        }
    }
}

/// A soft constraint with its counts and the weight of its topology.
struct WeightedConstraint<'a> {
    constraint: &'a TopologySpreadConstraint,
    counts: &'a DomainCounts,
    weight: f64,
}

impl<'a> WeightedConstraint<'a> {
    /// Computes upstream's weight, ln(domains + 2). It grows with the number of domains, because each domain then holds
    /// fewer pods. The 2 keeps the weight positive.
    #[expect(clippy::cast_precision_loss, reason = "numbers of domains, far below 2^52")]
    fn new(constraint: &'a TopologySpreadConstraint, counts: &'a DomainCounts, scored: &[&NodeInfo]) -> Self {
        let num_domains = if constraint.topology_key == HOSTNAME {
            scored.len()
        } else {
            let domains = scored.iter().filter_map(|info| label(&info.node.labels, &constraint.topology_key));
            domains.collect::<HashSet<&str>>().len()
        };
        WeightedConstraint { constraint, counts, weight: ((num_domains + 2) as f64).ln() }
    }
}

/// Computes upstream's raw score, where lower is better. Adding `max_skew - 1` reduces the relative differences between
/// domains if the constraint tolerates more skew.
#[expect(clippy::cast_precision_loss, clippy::cast_possible_truncation, reason = "counts of pods, far below 2^52")]
fn score_node(constraints: &[WeightedConstraint<'_>], info: &NodeInfo) -> i64 {
    let mut score = 0.0;
    for WeightedConstraint { constraint, counts, weight } in constraints {
        if let Some(domain) = label(&info.node.labels, &constraint.topology_key) {
            score += counts.pods_in(domain) as f64 * weight + (constraint.max_skew - 1) as f64;
        }
    }
    score.round() as i64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_default_constraint_needs_a_maximum_skew() {
        let constraint = serde_json::json!({"topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"});
        assert!(read_default_constraint(&constraint).is_err_and(|error| error.to_string().contains("maxSkew")));
    }
}
