//! NodeDeclaredFeatures: rejects nodes whose `status.declaredFeatures` lacks something that the pod needs.

use crate::cache::Cache;
use crate::framework::{ClusterEvent, Cycle, Filter, Plugin};
use crate::node::Node;
use crate::pod::Pod;
use crate::status::Status;

pub struct NodeDeclaredFeatures;

impl Plugin for NodeDeclaredFeatures {
    fn name(&self) -> &'static str {
        "NodeDeclaredFeatures"
    }

    fn filter<'a>(&'a self, cycle: &Cycle<'a>) -> Option<Filter<'a>> {
        let pod = cycle.pod;
        if pod.spec.required_features.is_empty() {
            return None;
        }
        let reason = "node(s) didn't match Pod's required features";
        Some(Box::new(move |info| (!has_features(&info.node, pod)).then(|| Status::unresolvable(reason))))
    }

    fn is_node_local(&self) -> bool {
        true
    }

    fn queueing_hint(&self, pod: &Pod, event: &ClusterEvent, _: &Cache) -> bool {
        let ClusterEvent::Node { old, new } = event else { return false };
        has_features(new, pod) && !old.as_ref().is_some_and(|old| has_features(old, pod))
    }
}

fn has_features(node: &Node, pod: &Pod) -> bool {
    pod.spec
        .required_features
        .iter()
        .all(|feature| node.declared_features.iter().any(|declared| **declared == **feature))
}
