//! NodeResourcesBalancedAllocation: prefers nodes whose resources would be utilized to similar fractions.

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

    /// Scores a node by the standard deviation of its utilization: 100 if all fractions are equal.
    #[expect(
        clippy::cast_precision_loss,
        clippy::cast_possible_truncation,
        reason = "fractions of 0 to 1, scores of 0 to 100"
    )]
    fn score_node(&self, pod: &Pod, info: &NodeInfo) -> i64 {
        let fraction = |name: &String| {
            let (allocatable, requested) = allocatable_and_requested(name, false, &pod.spec, info)?;
            Some((requested as f64 / allocatable as f64).min(1.0))
        };
        let mut sum = 0.0;
        let mut squares = 0.0;
        let mut count = 0.0;
        for fraction in self.resources.iter().filter_map(fraction) {
            sum += fraction;
            squares += fraction * fraction;
            count += 1.0;
        }
        let deviation = if count > 1.0 {
            let mean: f64 = sum / count;
            (squares / count - mean * mean).max(0.0).sqrt()
        } else {
            0.0
        };
        ((1.0 - deviation) * MAX_NODE_SCORE as f64) as i64
    }
}

impl Plugin for BalancedAllocation {
    fn name(&self) -> &'static str {
        "NodeResourcesBalancedAllocation"
    }

    fn score<'a>(&'a self, cycle: &Cycle<'a>, _: &[&'a NodeInfo]) -> Option<Score<'a>> {
        let pod = cycle.pod;
        // Best-effort pods do not change the balance; scoring them would pile them onto one node.
        if self.resources.iter().all(|name| pod.spec.requests.get(name) == 0) {
            return None;
        }
        Some(Score { of: Box::new(move |info| self.score_node(pod, info)), normalize: Normalize::None })
    }

    fn queueing_hint(&self, _: &Pod, _: &ClusterEvent, _: &Cache) -> bool {
        false
    }
}
