//! NodeResourcesBalancedAllocation: prefers nodes on which the pod makes the utilization of the resources, such as CPU
//! and memory, more even.

use serde_json::Value;

use crate::cache::Cache;
use crate::field_error::FieldError;
use crate::framework::{ClusterEvent, Cycle, MAX_NODE_SCORE, Normalize, Plugin, Score};
use crate::node::NodeInfo;
use crate::plugins::args::{deny_unknown_fields, resource_weights};
use crate::plugins::resource_allocation::allocatable_and_requested;
use crate::pod::Pod;

pub struct BalancedAllocation {
    resources: Vec<String>,
}

impl BalancedAllocation {
    pub fn from_args(args: &Value) -> Result<Self, FieldError> {
        deny_unknown_fields(args, &["resources"])?;
        let resources = resource_weights(&args["resources"], "resources")?;
        Ok(BalancedAllocation { resources: resources.into_iter().map(|(name, _)| name).collect() })
    }

    /// Scores how the pod changes the node's balance: 75 for no change, more for an improvement.
    fn score_node(&self, pod: &Pod, info: &NodeInfo) -> i64 {
        let mut with_pod = Utilizations::default();
        let mut without_pod = Utilizations::default();
        let use_default_requests = false;
        for name in &self.resources {
            let Some((allocatable, requested)) = allocatable_and_requested(name, use_default_requests, &pod.spec, info)
            else {
                continue;
            };
            with_pod.add(requested, allocatable);
            without_pod.add(info.requested.get(name), allocatable);
        }
        // A balance is between 50 and 100, so the pod changes it by -50 to 50. Map that change linearly to a score from
        // 50 to 100.
        MAX_NODE_SCORE / 2 + (MAX_NODE_SCORE / 2 + with_pod.balance() - without_pod.balance()) / 2
    }
}

/// Running sums over the utilizations (from 0 to 1) of a node's resources, for their standard deviation.
#[derive(Default)]
struct Utilizations {
    count: f64,
    sum: f64,
    sum_of_squares: f64,
}

#[expect(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    reason = "fractions of 0 to 1, scores of 0 to 100"
)]
impl Utilizations {
    fn add(&mut self, requested: i64, allocatable: i64) {
        let fraction = (requested as f64 / allocatable as f64).min(1.0);
        self.count += 1.0;
        self.sum += fraction;
        self.sum_of_squares += fraction * fraction;
    }

    /// Returns 100 if all utilizations are equal. The result decreases as their standard deviation grows.
    fn balance(&self) -> i64 {
        let Utilizations { count, sum, sum_of_squares } = *self;
        // The variance is the mean of the squares minus the square of the mean. Rounding can make it slightly negative.
        let deviation =
            if count > 1.0 { (sum_of_squares / count - (sum / count).powi(2)).max(0.0).sqrt() } else { 0.0 };
        ((1.0 - deviation) * MAX_NODE_SCORE as f64) as i64
    }
}

impl Plugin for BalancedAllocation {
    fn name(&self) -> &'static str {
        "NodeResourcesBalancedAllocation"
    }

    fn score<'a>(&'a self, cycle: &Cycle<'a>, _: &[&'a NodeInfo]) -> Option<Score<'a>> {
        let pod = cycle.pod;
        // A pod that requests none of the resources would get the same score on every node, so it is not scored.
        if self.resources.iter().all(|name| pod.spec.requests.get(name) == 0) {
            return None;
        }
        Some(Score { of: Box::new(move |info| self.score_node(pod, info)), normalize: Normalize::None })
    }

    fn queueing_hint(&self, _: &Pod, _: &ClusterEvent, _: &Cache) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resource::Resource;
    use crate::testing::{node, pod, request_cpu};

    #[test]
    fn the_balance_with_the_pod_is_compared_with_that_without_it() {
        let plugin = BalancedAllocation::from_args(&Value::Null).unwrap();
        let pod = pod("p", |pod| request_cpu(pod, "2"));
        // The node has 4 CPUs and 4 GiB, and the pod requests 2 CPUs. Each row has the CPU and memory that are already
        // requested on the node, and the score: 62 for a worse balance, 75 for the same, and 87 for a better one.
        for (milli_cpu, gibibytes, expected) in [(0, 0, 62), (0, 1, 75), (0, 2, 87), (2000, 0, 62)] {
            let requested = Resource { milli_cpu, memory: gibibytes << 30, ..Resource::default() };
            let info = NodeInfo { node: node("n", "4", |_| {}), requested, ..NodeInfo::default() };
            assert_eq!(plugin.score_node(&pod, &info), expected, "{milli_cpu} {gibibytes}");
        }
    }
}
