//! NodeResourcesFit: rejects nodes without room for the pod's requests, and scores the other nodes by a configurable
//! strategy.

use std::sync::Arc;

use apimachinery::tree;
use serde_json::Value;

use crate::cache::Cache;
use crate::devices::Devices;
use crate::field_error::FieldError;
use crate::framework::{ClusterEvent, Cycle, Filter, MAX_NODE_SCORE, Normalize, Plugin, Score};
use crate::node::{Node, NodeInfo};
use crate::plugins::args::{deny_unknown_fields, resource_weights};
use crate::plugins::resource_allocation::allocatable_and_requested;
use crate::plugins::shape::{interpolate, read_shape};
use crate::pod::Pod;
use crate::resource::Resource;
use crate::status::{Code, Status};

/// The ScoringStrategyType with its parameters.
enum ScoringStrategy {
    LeastAllocated,
    MostAllocated,
    /// The points of the scoring curve as (utilization in percent, score), sorted by utilization.
    RequestedToCapacityRatio(Vec<(i64, i64)>),
}

pub struct Fit {
    strategy: ScoringStrategy,
    /// Names and weights of the scored resources.
    resources: Vec<(String, i64)>,
    ignored_resources: Vec<String>,
    ignored_resource_groups: Vec<String>,
}

impl Fit {
    pub fn from_args(args: &Value) -> Result<Self, FieldError> {
        deny_unknown_fields(args, &["ignoredResources", "ignoredResourceGroups", "scoringStrategy"])?;
        let strategy = &args["scoringStrategy"];
        let at = |e: FieldError| e.within("scoringStrategy");
        deny_unknown_fields(strategy, &["type", "resources", "requestedToCapacityRatio"]).map_err(at)?;
        let strings =
            |name: &str| tree::items(args, &[name]).iter().filter_map(Value::as_str).map(str::to_owned).collect();
        Ok(Fit {
            resources: resource_weights(&strategy["resources"], "scoringStrategy.resources")?,
            strategy: match tree::str_at(strategy, &["type"]) {
                "" | "LeastAllocated" => ScoringStrategy::LeastAllocated,
                "MostAllocated" => ScoringStrategy::MostAllocated,
                "RequestedToCapacityRatio" => {
                    let shape = {
                        let ratio = &strategy["requestedToCapacityRatio"];
                        deny_unknown_fields(ratio, &["shape"]).and_then(|()| read_shape(ratio))
                    };
                    let shape = shape.map_err(|e| at(e.within("requestedToCapacityRatio")))?;
                    ScoringStrategy::RequestedToCapacityRatio(shape)
                }
                other => return Err(at(FieldError::new(format!("type: Unsupported value: {other:?}")))),
            },
            ignored_resources: strings("ignoredResources"),
            ignored_resource_groups: strings("ignoredResourceGroups"),
        })
    }

    fn is_ignored(&self, name: &str) -> bool {
        let group = name.split_once('/').map(|(group, _)| group);
        self.ignored_resources.iter().any(|ignored| ignored == name)
            || group.is_some_and(|group| self.ignored_resource_groups.iter().any(|ignored| ignored == group))
    }

    /// Lists the resources that the node lacks, like upstream's `fitsRequest`. Returns `None` if the requests fit.
    fn insufficient_resources(&self, requests: &Resource, info: &NodeInfo, devices: &Devices) -> Option<Status> {
        let allocatable = &info.node.allocatable;
        let requested = &info.requested;
        let mut status = Status::default();
        if i64::try_from(info.pods.len()).unwrap_or(i64::MAX) >= info.node.allowed_pod_number {
            status.reasons.push("Too many pods".into());
        }
        let mut check = |name: &str, request: i64, allocatable: i64, requested: i64| {
            if request > 0 && request > allocatable - requested {
                status.reasons.push(format!("Insufficient {name}").into());
                // Preemption cannot help if the request would not fit even on an empty node.
                if request > allocatable {
                    status.code = Code::UnschedulableAndUnresolvable;
                }
            }
        };
        check("cpu", requests.milli_cpu, allocatable.milli_cpu, requested.milli_cpu);
        check("memory", requests.memory, allocatable.memory, requested.memory);
        let storage = requests.ephemeral_storage;
        check("ephemeral-storage", storage, allocatable.ephemeral_storage, requested.ephemeral_storage);
        for (name, request) in requests.scalar_resources.iter().filter(|(name, _)| !self.is_ignored(name)) {
            // The DynamicResources plugin checks any resource that a DeviceClass provides and the node does not offer.
            let is_provided_by_class = allocatable.get(name) <= 0 && devices.class_of(name).is_some();
            if !is_provided_by_class {
                check(name, *request, allocatable.get(name), requested.get(name));
            }
        }
        (!status.reasons.is_empty()).then_some(status)
    }

    fn fits_empty_node(&self, requests: &Resource, node: &Arc<Node>, devices: &Devices) -> bool {
        let empty = NodeInfo { node: Arc::clone(node), exists: true, ..NodeInfo::default() };
        self.insufficient_resources(requests, &empty, devices).is_none()
    }

    /// Computes the weighted mean of the scores of all resources that matter for the pod.
    fn score_node(&self, pod: &Pod, info: &NodeInfo) -> i64 {
        let mut sum = 0;
        let mut weights = 0;
        let use_default_requests = true;
        for (name, weight) in &self.resources {
            let Some((allocatable, requested)) = allocatable_and_requested(name, use_default_requests, &pod.spec, info)
            else {
                continue;
            };
            let score = self.strategy.score(allocatable, requested);
            // As upstream, this strategy leaves resources with a score of 0 out of the mean.
            if matches!(self.strategy, ScoringStrategy::RequestedToCapacityRatio(_)) && score == 0 {
                continue;
            }
            sum += score * weight;
            weights += weight;
        }
        match (weights, &self.strategy) {
            (0, _) => 0,
            // This is `sum / weights` rounded to the nearest integer, as upstream does for this strategy.
            (_, ScoringStrategy::RequestedToCapacityRatio(_)) => (sum * 2 + weights) / (2 * weights),
            _ => sum / weights,
        }
    }
}

impl ScoringStrategy {
    fn score(&self, allocatable: i64, requested: i64) -> i64 {
        let percentage = |part: i64| {
            i64::try_from(i128::from(part) * i128::from(MAX_NODE_SCORE) / i128::from(allocatable)).unwrap_or(0)
        };
        match self {
            ScoringStrategy::LeastAllocated => percentage((allocatable - requested).max(0)),
            ScoringStrategy::MostAllocated => percentage(requested.min(allocatable)),
            ScoringStrategy::RequestedToCapacityRatio(shape) => {
                interpolate(shape, if requested > allocatable { MAX_NODE_SCORE } else { percentage(requested) })
            }
        }
    }
}

impl Plugin for Fit {
    fn name(&self) -> &'static str {
        "NodeResourcesFit"
    }

    fn filter<'a>(&'a self, cycle: &Cycle<'a>) -> Option<Filter<'a>> {
        let requests = &cycle.pod.spec.requests;
        let devices = &cycle.cache.devices;
        Some(Box::new(move |info| self.insufficient_resources(requests, info, devices)))
    }

    fn score<'a>(&'a self, cycle: &Cycle<'a>, _: &[&'a NodeInfo]) -> Option<Score<'a>> {
        let pod = cycle.pod;
        Some(Score { of: Box::new(move |info| self.score_node(pod, info)), normalize: Normalize::None })
    }

    fn is_node_local(&self) -> bool {
        true
    }

    fn queueing_hint(&self, pod: &Pod, event: &ClusterEvent, cache: &Cache) -> bool {
        match event {
            ClusterEvent::Node { old: None, new } => self.fits_empty_node(&pod.spec.requests, new, &cache.devices),
            ClusterEvent::Node { old: Some(old), new } => {
                (old.allocatable != new.allocatable || old.allowed_pod_number != new.allowed_pod_number)
                    && self.fits_empty_node(&pod.spec.requests, new, &cache.devices)
            }
            // Deleting any pod may help, because even a pod without requests counts towards the node's limit of pods.
            ClusterEvent::AssignedPodDeleted(_) => true,
            // A pod that was scaled down in place frees resources.
            ClusterEvent::AssignedPod { pod: new, old: Some(old) } => old.spec.requests.exceeds(&new.spec.requests),
            ClusterEvent::Devices => cache.devices.can_serve(pod),
            ClusterEvent::NodeDeleted | ClusterEvent::AssignedPod { old: None, .. } | ClusterEvent::Storage { .. } => {
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod::from_json;
    use serde_json::json;

    fn strategy(name: &str, more: Value) -> Value {
        let mut strategy = json!({"type": name});
        for (key, value) in more.as_object().unwrap() {
            strategy[key] = value.clone();
        }
        json!({"scoringStrategy": strategy})
    }

    #[test]
    fn strategies() {
        let node = Node {
            allocatable: Resource { milli_cpu: 1000, memory: 1 << 30, ..Resource::default() },
            ..Node::default()
        };
        let info = NodeInfo { node: Arc::new(node), exists: true, ..NodeInfo::default() };
        let pod = from_json(
            json!({"spec": {"containers": [{"resources": {"requests": {"cpu": "250m", "memory": "512Mi"}}}]}}),
        );
        let linear_shape = json!({"requestedToCapacityRatio": {"shape": [{"utilization": 0, "score": 0}, {"utilization": 100, "score": 10}]}});
        let cpu_weighted = json!({"resources": [{"name": "cpu", "weight": 3}, {"name": "memory", "weight": 1}]});
        let cases = [
            // The pod requests 25 % of the CPU and 50 % of the memory. Each row has the arguments and the score.
            (json!({}), (75 + 50) / 2),
            (strategy("LeastAllocated", cpu_weighted), (3 * 75 + 50) / 4),
            (strategy("MostAllocated", json!({})), (25 + 50) / 2),
            // A shape's scores of 0 to 10 are scaled to 0 to 100, so with this shape each score equals the utilization.
            // The mean of 25 and 50 is rounded up.
            (strategy("RequestedToCapacityRatio", linear_shape), 38),
        ];
        for (args, expected) in cases {
            assert_eq!(Fit::from_args(&args).unwrap().score_node(&pod, &info), expected, "{args}");
        }
    }

    #[test]
    fn invalid_arguments_are_reported() {
        let cases = [
            (json!({"ignored": []}), "unknown field \"ignored\""),
            (strategy("Best", json!({})), "scoringStrategy.type: Unsupported value: \"Best\""),
            (
                strategy("LeastAllocated", json!({"resources": [{"name": "cpu", "weight": 0}]})),
                "scoringStrategy.resources[0].weight: Invalid value: 0: not in valid range [1-100]",
            ),
            (
                strategy("RequestedToCapacityRatio", json!({})),
                "scoringStrategy.requestedToCapacityRatio.shape: Required value: at least one point must be specified",
            ),
        ];
        for (args, expected) in cases {
            assert_eq!(Fit::from_args(&args).err().map(|e| e.to_string()).as_deref(), Some(expected));
        }
    }
}
