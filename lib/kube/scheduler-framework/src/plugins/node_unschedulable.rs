//! NodeUnschedulable: rejects cordoned nodes unless the pod tolerates the taint `node.kubernetes.io/unschedulable`.

use component_helpers::taints::Taint;

use crate::cache::Cache;
use crate::framework::{ClusterEvent, Cycle, Filter, Plugin};
use crate::pod::Pod;
use crate::status::Status;

pub struct NodeUnschedulable;

impl Plugin for NodeUnschedulable {
    fn name(&self) -> &'static str {
        "NodeUnschedulable"
    }

    fn filter<'a>(&'a self, cycle: &Cycle<'a>) -> Option<Filter<'a>> {
        if tolerates_unschedulable(cycle.pod) {
            return None;
        }
        Some(Box::new(|info| info.node.unschedulable.then(|| Status::unresolvable("node(s) were unschedulable"))))
    }

    fn is_node_local(&self) -> bool {
        true
    }

    fn queueing_hint(&self, _: &Pod, event: &ClusterEvent, _: &Cache) -> bool {
        matches!(event, ClusterEvent::Node { new, .. } if !new.unschedulable)
    }
}

fn tolerates_unschedulable(pod: &Pod) -> bool {
    let taint = Taint {
        key: "node.kubernetes.io/unschedulable".to_owned(),
        value: String::new(),
        effect: "NoSchedule".to_owned(),
    };
    pod.spec.tolerates_taints(std::slice::from_ref(&taint))
}
