//! NodeAffinity: filters nodes by nodeSelector and required node affinity, scores them by preferred node affinity.

use std::collections::BTreeSet;

use component_helpers::node_affinity::{NodeSelectorTerm, RequiredNodeAffinity};
use serde_json::{Map, Value};

use crate::cache::Cache;
use crate::field_error::FieldError;
use crate::framework::{ClusterEvent, Cycle, Filter, Normalize, Plugin, Score};
use crate::node::NodeInfo;
use crate::objects::PodSpec;
use crate::plugins::args::deny_unknown_fields;
use crate::pod::Pod;
use crate::selectors::{read_preferred_node_affinity, read_required_node_affinity};
use crate::status::Status;

pub struct NodeAffinity {
    /// The addedAffinity of the profile, which applies to all pods in addition to their own.
    added_required: RequiredNodeAffinity,
    /// The preferred terms of addedAffinity, each with its weight.
    added_preferred: Vec<(i64, NodeSelectorTerm)>,
}

impl NodeAffinity {
    pub fn from_args(args: &Value) -> Result<Self, FieldError> {
        deny_unknown_fields(args, &["addedAffinity"])?;
        let added = &args["addedAffinity"];
        let known =
            ["requiredDuringSchedulingIgnoredDuringExecution", "preferredDuringSchedulingIgnoredDuringExecution"];
        deny_unknown_fields(added, &known).map_err(|e| e.within("addedAffinity"))?;
        // Wrap the affinity in a pod spec, so that the parsers for pods can be reused.
        let affinity = Map::from_iter([("nodeAffinity".to_owned(), added.clone())]);
        let spec = PodSpec { affinity: affinity.into(), ..PodSpec::default() };
        Ok(NodeAffinity {
            added_required: read_required_node_affinity(&spec),
            added_preferred: read_preferred_node_affinity(&spec),
        })
    }
}

impl Plugin for NodeAffinity {
    fn name(&self) -> &'static str {
        "NodeAffinity"
    }

    /// Returns the names of the candidate nodes if every required term selects nodes by name, as for the pods of a
    /// DaemonSet. Otherwise returns `None`, and all nodes remain candidates.
    fn pre_filter_nodes(&self, pod: &Pod) -> Option<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        for term in &pod.spec.required_node_affinity.selector.as_ref()?.terms {
            names.extend(term.names()?.iter().cloned());
        }
        Some(names)
    }

    fn filter<'a>(&'a self, cycle: &Cycle<'a>) -> Option<Filter<'a>> {
        let required = &cycle.pod.spec.required_node_affinity;
        if required.is_empty() && self.added_required.is_empty() {
            return None;
        }
        Some(Box::new(move |info| {
            let name = &info.node.name;
            let labels = &info.node.labels;
            if !self.added_required.matches(name, labels) {
                return Some(Status::unresolvable("node(s) didn't match scheduler-enforced node affinity"));
            }
            let matches = required.matches(name, labels);
            (!matches).then(|| Status::unresolvable("node(s) didn't match Pod's node affinity/selector"))
        }))
    }

    fn score<'a>(&'a self, cycle: &Cycle<'a>, _: &[&'a NodeInfo]) -> Option<Score<'a>> {
        let preferred = &cycle.pod.spec.preferred_node_affinity;
        let added = &self.added_preferred;
        if preferred.is_empty() && added.is_empty() {
            return None;
        }
        let score_of = move |info: &NodeInfo| {
            let name = &info.node.name;
            let labels = &info.node.labels;
            let matching = preferred.iter().chain(added).filter(|(_, term)| term.matches(name, labels));
            matching.map(|(weight, _)| weight).sum()
        };
        Some(Score { of: Box::new(score_of), normalize: Normalize::Max })
    }

    fn is_node_local(&self) -> bool {
        true
    }

    fn queueing_hint(&self, pod: &Pod, event: &ClusterEvent, _: &Cache) -> bool {
        let ClusterEvent::Node { new, .. } = event else { return false };
        self.added_required.matches(&new.name, &new.labels)
            && pod.spec.required_node_affinity.matches(&new.name, &new.labels)
    }
}
