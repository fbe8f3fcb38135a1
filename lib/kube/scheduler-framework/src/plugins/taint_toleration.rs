//! TaintToleration: rejects nodes with untolerated NoSchedule or NoExecute taints, and prefers nodes with few
//! untolerated PreferNoSchedule taints.

use crate::cache::Cache;
use crate::framework::{ClusterEvent, Cycle, Filter, Normalize, Plugin, Score};
use crate::node::NodeInfo;
use crate::pod::Pod;
use crate::status::Status;

pub struct TaintToleration;

impl Plugin for TaintToleration {
    fn name(&self) -> &'static str {
        "TaintToleration"
    }

    fn filter<'a>(&'a self, cycle: &Cycle<'a>) -> Option<Filter<'a>> {
        let pod = cycle.pod;
        Some(Box::new(move |info| {
            let tolerated = pod.spec.tolerates_taints(&info.node.taints);
            (!tolerated).then(|| Status::unresolvable("node(s) had untolerated taint(s)"))
        }))
    }

    fn score<'a>(&'a self, cycle: &Cycle<'a>, feasible: &[&'a NodeInfo]) -> Option<Score<'a>> {
        let tolerations = &cycle.pod.spec.tolerations;
        let intolerable_taints = |info: &NodeInfo| {
            let taints = info.node.taints.iter().filter(|taint| taint.effect == "PreferNoSchedule");
            taints.filter(|taint| !tolerations.iter().any(|toleration| toleration.tolerates(taint))).count()
        };
        if feasible.iter().all(|info| intolerable_taints(info) == 0) {
            return None;
        }
        Some(Score {
            of: Box::new(move |info| i64::try_from(intolerable_taints(info)).unwrap_or(i64::MAX)),
            normalize: Normalize::ReversedMax,
        })
    }

    fn is_node_local(&self) -> bool {
        true
    }

    fn queueing_hint(&self, pod: &Pod, event: &ClusterEvent, _: &Cache) -> bool {
        matches!(event, ClusterEvent::Node { new, .. } if pod.spec.tolerates_taints(&new.taints))
    }
}
