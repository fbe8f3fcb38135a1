//! Computes the resource usage on which NodeResourcesFit and NodeResourcesBalancedAllocation base their scores.

use crate::node::NodeInfo;
use crate::spec::Spec;

/// Returns the node's allocatable and requested amounts of a resource. The requested amount includes the pod that is
/// being scheduled. If `use_default_requests` is set, a container that requests no CPU or memory counts as requesting a
/// default amount.
///
/// `None` if the resource does not affect the score: the node has none of it, or it is an extended resource that the
/// pod does not request.
pub fn allocatable_and_requested(
    name: &str,
    use_default_requests: bool,
    spec: &Spec,
    info: &NodeInfo,
) -> Option<(i64, i64)> {
    let allocatable = info.node.allocatable.get(name);
    let (requests, requested) = if use_default_requests && matches!(name, "cpu" | "memory") {
        (&spec.non_zero_requests, &info.non_zero_requested)
    } else {
        (&spec.requests, &info.requested)
    };
    let request = requests.get(name);
    let is_native = matches!(name, "cpu" | "memory" | "ephemeral-storage");
    let affects_score = allocatable > 0 && (request > 0 || is_native);
    if !affects_score {
        return None;
    }
    Some((allocatable, requested.get(name).saturating_add(request)))
}
