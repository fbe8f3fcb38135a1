//! NodeName: rejects every node except the node in `spec.nodeName`.

use crate::cache::Cache;
use crate::framework::{ClusterEvent, Cycle, Filter, Plugin};
use crate::pod::Pod;
use crate::status::Status;

pub struct NodeName;

impl Plugin for NodeName {
    fn name(&self) -> &'static str {
        "NodeName"
    }

    fn filter<'a>(&'a self, cycle: &Cycle<'a>) -> Option<Filter<'a>> {
        let node_name = &*cycle.pod.node_name;
        if node_name.is_empty() {
            return None;
        }
        Some(Box::new(move |info| {
            let matches = &*info.node.name == node_name;
            (!matches).then(|| Status::unresolvable("node(s) didn't match the requested node name"))
        }))
    }

    /// A rejected pod is worth retrying only when the node that it names is created.
    fn queueing_hint(&self, pod: &Pod, event: &ClusterEvent, _: &Cache) -> bool {
        matches!(event, ClusterEvent::Node { old: None, new } if new.name == pod.node_name)
    }
}
