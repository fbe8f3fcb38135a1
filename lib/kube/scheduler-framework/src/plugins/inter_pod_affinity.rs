//! InterPodAffinity: filters and scores nodes by the pod's affinity and anti-affinity terms, and by those of the pods
//! that are assigned already, which are called *existing* pods.
//!
//! A *domain* is the set of nodes that have the same value for a term's topology key, such as one zone.

use std::collections::HashMap;
use std::sync::Arc;

use serde_json::Value;

use crate::cache::Cache;
use crate::field_error::FieldError;
use crate::framework::{ClusterEvent, Cycle, Filter, Normalize, Plugin, Score};
use crate::index::{DomainCounts, ExistingTerm, TermKind};
use crate::node::NodeInfo;
use crate::plugins::args::{deny_unknown_fields, number};
use crate::pod::Pod;
use crate::selectors::label;
use crate::status::Status;
use crate::topology::{CountQuery, PodAffinityTerm, TopologySpreadConstraint};

pub struct InterPodAffinity {
    /// Score for each existing pod whose required affinity matches the pod being scheduled.
    hard_pod_affinity_weight: i64,
    /// If true, the terms of existing pods do not affect the score of a pod that has no preferred terms itself.
    ignore_preferred_terms_of_existing_pods: bool,
}

impl InterPodAffinity {
    pub fn from_args(args: &Value) -> Result<Self, FieldError> {
        deny_unknown_fields(args, &["hardPodAffinityWeight", "ignorePreferredTermsOfExistingPods"])?;
        Ok(InterPodAffinity {
            hard_pod_affinity_weight: number(args, "hardPodAffinityWeight", 1, 0..=100)?,
            ignore_preferred_terms_of_existing_pods: args["ignorePreferredTermsOfExistingPods"] == true,
        })
    }
}

/// The contribution of one term to a node's score: weight times the value of the node's domain.
struct TermScore<'a> {
    topology_key: &'a str,
    weight: i64,
    domains: DomainValues<'a>,
}

enum DomainValues<'a> {
    /// Numbers of existing pods that match a term of the pod being scheduled.
    MatchingPods(&'a DomainCounts),
    /// Weights of a term that existing pods have and that matches the pod being scheduled.
    ExistingTerm(&'a HashMap<Box<str>, i64>),
}

impl TermScore<'_> {
    fn on(&self, info: &NodeInfo) -> i64 {
        let Some(domain) = label(&info.node.labels, self.topology_key) else { return 0 };
        let value = match self.domains {
            DomainValues::MatchingPods(counts) => counts.pods_in(domain),
            DomainValues::ExistingTerm(domains) => domains.get(domain).copied().unwrap_or(0),
        };
        value * self.weight
    }
}

impl Plugin for InterPodAffinity {
    fn name(&self) -> &'static str {
        "InterPodAffinity"
    }

    fn count_queries(&self, pod: &Pod, _: &[TopologySpreadConstraint]) -> Vec<Arc<CountQuery>> {
        let affinity = &pod.spec.pod_affinity;
        let anti_affinity = &pod.spec.pod_anti_affinity;
        let preferred = affinity.preferred.iter().chain(&anti_affinity.preferred).map(|(_, term)| term);
        let terms = anti_affinity.required.iter().chain(preferred).filter_map(|term| term.count.as_ref());
        affinity.all_required.iter().chain(terms).map(Arc::clone).collect()
    }

    fn filter<'a>(&'a self, cycle: &Cycle<'a>) -> Option<Filter<'a>> {
        let cycle = *cycle;
        let affinity = &cycle.pod.spec.pod_affinity;
        let anti_affinity = &cycle.pod.spec.pod_anti_affinity;
        // Find the anti-affinity terms of existing pods that repel the pod being scheduled.
        let existing = cycle.cache.index().terms.of_kind(TermKind::RequiredAntiAffinity, &cycle.pod.spec.namespace);
        let existing: Vec<_> = existing.filter(|existing| cycle.is_matched_by(&existing.term)).collect();
        if existing.is_empty() && affinity.required.is_empty() && anti_affinity.required.is_empty() {
            return None;
        }
        // `all_required` has one query for each required term, in the same order. Each query counts only the pods that
        // match all required terms at once.
        let counts = affinity.all_required.iter().map(|query| cycle.count(query));
        let affinity_terms: Vec<_> = affinity.required.iter().zip(counts).collect();
        let anti_affinity_terms: Vec<_> =
            anti_affinity.required.iter().map(|term| (term, counts_of(&cycle, term))).collect();
        // If a group of pods has affinity to itself, its first pod finds no matching pod anywhere. That pod may go to
        // any node that has the topology labels. Without this exception, the group could never start.
        let matches_no_pod = affinity_terms.iter().all(|(_, counts)| counts.is_none_or(|counts| counts.total() == 0));
        let is_first_of_group = matches_no_pod && affinity.required.iter().all(|term| cycle.is_matched_by(term));
        Some(Box::new(move |info| {
            let domain = |topology_key: &str| label(&info.node.labels, topology_key);
            // Tells whether the node's domain has a matching pod. Returns `None` if the node lacks the topology label.
            let has_match = |(term, counts): &(&Arc<PodAffinityTerm>, Option<&DomainCounts>)| {
                domain(&term.topology_key).map(|domain| counts.is_some_and(|counts| counts.pods_in(domain) > 0))
            };
            if !affinity_terms.iter().all(|term| has_match(term).is_some_and(|matches| is_first_of_group || matches)) {
                return Some(Status::unresolvable("node(s) didn't match pod affinity rules"));
            }
            if anti_affinity_terms.iter().any(|term| has_match(term) == Some(true)) {
                return Some(Status::unschedulable("node(s) didn't match pod anti-affinity rules"));
            }
            let repels = |existing: &&ExistingTerm| {
                domain(&existing.term.topology_key).is_some_and(|domain| existing.domains.contains_key(domain))
            };
            let reason = "node(s) didn't satisfy existing pods anti-affinity rules";
            existing.iter().any(repels).then(|| Status::unschedulable(reason))
        }))
    }

    fn score<'a>(&'a self, cycle: &Cycle<'a>, _: &[&'a NodeInfo]) -> Option<Score<'a>> {
        let spec = &cycle.pod.spec;
        let attracting = spec.pod_affinity.preferred.iter().map(|(weight, term)| (*weight, term));
        let repelling = spec.pod_anti_affinity.preferred.iter().map(|(weight, term)| (-weight, term));
        let own_term = |(weight, term): (i64, &'a Arc<PodAffinityTerm>)| {
            let domains = DomainValues::MatchingPods(counts_of(cycle, term)?);
            Some(TermScore { topology_key: &term.topology_key, weight, domains })
        };
        let mut scores: Vec<TermScore<'a>> = attracting.chain(repelling).filter_map(own_term).collect();
        let ignore_existing = self.ignore_preferred_terms_of_existing_pods && scores.is_empty();
        let terms = &cycle.cache.index().terms;
        // The index already includes the weights of preferred terms, so their factor here is 1.
        for (kind, weight) in [(TermKind::RequiredAffinity, self.hard_pod_affinity_weight), (TermKind::Preferred, 1)] {
            if weight == 0 || ignore_existing {
                continue;
            }
            let matching = terms.of_kind(kind, &spec.namespace).filter(|existing| cycle.is_matched_by(&existing.term));
            scores.extend(matching.map(|existing| TermScore {
                topology_key: &existing.term.topology_key,
                weight,
                domains: DomainValues::ExistingTerm(&existing.domains),
            }));
        }
        if scores.is_empty() {
            return None;
        }
        let of = move |info: &NodeInfo| scores.iter().map(|score| score.on(info)).sum();
        Some(Score { of: Box::new(of), normalize: Normalize::MinMax })
    }

    fn queueing_hint(&self, pod: &Pod, event: &ClusterEvent, cache: &Cache) -> bool {
        let matches = |terms: &[Arc<PodAffinityTerm>], candidate: &Pod| {
            let spec = &candidate.spec;
            terms.iter().any(|term| term.matches(&spec.namespace, &spec.labels, &|name| cache.namespace(name)))
        };
        match event {
            ClusterEvent::Node { old: Some(old), new } => old.labels != new.labels,
            ClusterEvent::Node { old: None, .. } => true,
            // An existing pod was updated. If its labels have changed, it may newly match an affinity term or no longer
            // match an anti-affinity term. The labels are not compared here, so every update causes a retry.
            ClusterEvent::AssignedPod { old: Some(_), .. } => true,
            ClusterEvent::AssignedPod { pod: assigned, .. } => matches(&pod.spec.pod_affinity.required, assigned),
            ClusterEvent::AssignedPodDeleted(deleted) => {
                matches(&pod.spec.pod_anti_affinity.required, deleted)
                    || matches(&deleted.spec.pod_anti_affinity.required, pod)
            }
            ClusterEvent::NodeDeleted | ClusterEvent::Storage { .. } | ClusterEvent::Devices => false,
        }
    }
}

fn counts_of<'a>(cycle: &Cycle<'a>, term: &PodAffinityTerm) -> Option<&'a DomainCounts> {
    cycle.count(term.count.as_ref()?)
}
