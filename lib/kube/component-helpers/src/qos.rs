//! The quality of service class of a pod; upstream's `qos.ComputePodQOS`.

use apimachinery::tree::{at, items};
use serde_json::Value;

use crate::resource::quantity;

const RESOURCES: [&str; 2] = ["cpu", "memory"];

/// The QoS class, which determines a pod's cgroup, OOM score and quota scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QosClass {
    Guaranteed,
    Burstable,
    BestEffort,
}

impl QosClass {
    /// Classifies a pod by its ResourceRequirements, of type `R`. `request_and_limit` returns the request and the limit
    /// for a resource name, in any unit.
    ///
    /// If pod-level resources are set, the resources of the init containers and main containers are ignored.
    pub fn compute<'a, R>(
        pod_level: Option<&'a R>,
        containers: impl Iterator<Item = &'a R>,
        request_and_limit: impl Fn(&R, &str) -> [Option<i128>; 2],
    ) -> Self {
        let is_set = |resources: &&R| RESOURCES.iter().any(|name| request_and_limit(resources, name) != [None; 2]);
        let considered: Vec<&R> = match pod_level.filter(is_set) {
            Some(pod_level) => vec![pod_level],
            None => containers.collect(),
        };
        let mut has_any = false;
        let mut is_guaranteed = true;
        for resources in considered {
            for name in RESOURCES {
                let [request, limit] = request_and_limit(resources, name);
                let has_request = request.is_some_and(|amount| amount > 0);
                let has_limit = limit.is_some_and(|amount| amount > 0);
                has_any |= has_request || has_limit;
                // An unset request defaults to its limit.
                is_guaranteed &= has_limit && (request.is_none() || request == limit);
            }
        }
        if !has_any {
            Self::BestEffort
        } else if is_guaranteed {
            Self::Guaranteed
        } else {
            Self::Burstable
        }
    }

    /// Classifies a Pod by its spec.
    pub fn of(pod: &Value) -> Self {
        let containers = items(pod, &["spec", "containers"]).iter().chain(items(pod, &["spec", "initContainers"]));
        let resources = containers.map(|container| &container["resources"]);
        Self::compute(at(pod, &["spec", "resources"]), resources, |resources, name| {
            ["requests", "limits"].map(|which| quantity(&resources[which][name]).map(|amount| amount.milli()))
        })
    }

    /// Returns the value of `status.qosClass`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Guaranteed => "Guaranteed",
            Self::Burstable => "Burstable",
            Self::BestEffort => "BestEffort",
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn quality_of_service() {
        let pod = |resources: Value| json!({"spec": {"containers": [{"resources": resources}]}});
        for (resources, want) in [
            (json!({}), "BestEffort"),
            (json!({"requests": {"cpu": "0"}}), "BestEffort"),
            (json!({"requests": {"cpu": "1"}}), "Burstable"),
            (
                json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "1000m", "memory": "1024Mi"}}),
                "Guaranteed",
            ),
            (
                json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "500m", "memory": "1Gi"}}),
                "Burstable",
            ),
            (json!({"limits": {"cpu": "1"}, "requests": {"cpu": "1"}}), "Burstable"),
            (json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "0", "memory": "1Gi"}}), "Burstable"),
        ] {
            assert_eq!(QosClass::of(&pod(resources.clone())).as_str(), want, "{resources}");
        }
    }
}
