//! NodePorts: rejects nodes on which another pod uses one of the pod's host ports.

use component_helpers::host_ports::HostPort;

use crate::cache::Cache;
use crate::framework::{ClusterEvent, Cycle, Filter, Plugin};
use crate::pod::Pod;
use crate::status::Status;

pub struct NodePorts;

impl Plugin for NodePorts {
    fn name(&self) -> &'static str {
        "NodePorts"
    }

    fn filter<'a>(&'a self, cycle: &Cycle<'a>) -> Option<Filter<'a>> {
        let requested = &cycle.pod.spec.host_ports;
        if requested.is_empty() {
            return None;
        }
        Some(Box::new(move |info| {
            let reason = "node(s) didn't have free ports for the requested pod ports";
            have_conflict(requested, &info.used_ports).then(|| Status::unschedulable(reason))
        }))
    }

    fn is_node_local(&self) -> bool {
        true
    }

    fn queueing_hint(&self, pod: &Pod, event: &ClusterEvent, _: &Cache) -> bool {
        match event {
            ClusterEvent::Node { old, .. } => old.is_none(),
            ClusterEvent::AssignedPodDeleted(deleted) => have_conflict(&pod.spec.host_ports, &deleted.spec.host_ports),
            ClusterEvent::NodeDeleted
            | ClusterEvent::AssignedPod { .. }
            | ClusterEvent::Storage { .. }
            | ClusterEvent::Devices => false,
        }
    }
}

fn have_conflict(requested: &[HostPort], used: &[HostPort]) -> bool {
    used.iter().any(|used| requested.iter().any(|requested| requested.conflicts(used)))
}
