//! Computes the CPU, memory and other resources that a pod requests. The scheduler compares these amounts with the
//! allocatable resources of nodes.

use std::collections::BTreeMap;

use component_helpers::resource::{Amount, InitContainer, aggregate, quantity};
use serde_json::{Map, Value};

use crate::objects::{Container, PodSpec};

/// The CPU request that scoring assumes for a container without one, so that pods without requests do not all land on
/// the same node.
const DEFAULT_MILLI_CPU_REQUEST: i64 = 100;
/// The memory request in bytes that scoring assumes for a container without one.
const DEFAULT_MEMORY_REQUEST: i64 = 200 * 1024 * 1024;

/// Amounts of compute resources; upstream's `framework.Resource`. Memory and storage are in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resource {
    pub milli_cpu: i64,
    pub memory: i64,
    pub ephemeral_storage: i64,
    /// Extended resources and huge pages by name.
    pub scalar_resources: BTreeMap<Box<str>, i64>,
}

impl Resource {
    /// Parses a ResourceList. Invalid quantities, which the API server does not accept anyway, count as zero.
    pub fn read(list: &Map<String, Value>) -> Resource {
        let mut resource = Resource::default();
        for (name, value) in list {
            let Some(quantity) = quantity(value) else { continue };
            match name.as_str() {
                "cpu" => resource.milli_cpu = i64::try_from(quantity.milli()).unwrap_or(i64::MAX),
                "memory" => resource.memory = quantity.value(),
                "ephemeral-storage" => resource.ephemeral_storage = quantity.value(),
                // The number of pods is not a compute resource.
                "pods" => {}
                _ if quantity.is_zero() => {}
                _ => {
                    resource.scalar_resources.insert(name.as_str().into(), quantity.value());
                }
            }
        }
        resource
    }

    /// Combines each amount with the amount of the same resource in `other`.
    pub fn merge(&mut self, other: &Resource, combine: impl Fn(i64, i64) -> i64) {
        self.milli_cpu = combine(self.milli_cpu, other.milli_cpu);
        self.memory = combine(self.memory, other.memory);
        self.ephemeral_storage = combine(self.ephemeral_storage, other.ephemeral_storage);
        for (name, amount) in &other.scalar_resources {
            match self.scalar_resources.get_mut(name) {
                Some(own) => *own = combine(*own, *amount),
                None => {
                    self.scalar_resources.insert(name.clone(), combine(0, *amount));
                }
            }
        }
    }

    /// Tells whether any amount is larger than the amount of the same resource in `other`.
    pub fn exceeds(&self, other: &Resource) -> bool {
        self.milli_cpu > other.milli_cpu
            || self.memory > other.memory
            || self.ephemeral_storage > other.ephemeral_storage
            || self.scalar_resources.iter().any(|(name, amount)| *amount > other.get(name))
    }

    /// Looks up an amount by the name that the resource has in the API.
    pub fn get(&self, name: &str) -> i64 {
        match name {
            "cpu" => self.milli_cpu,
            "memory" => self.memory,
            "ephemeral-storage" => self.ephemeral_storage,
            _ => self.scalar_resources.get(name).copied().unwrap_or(0),
        }
    }
}

impl Amount for Resource {
    fn add(&mut self, other: &Self) {
        self.merge(other, i64::saturating_add);
    }

    fn raise_to(&mut self, other: &Self) {
        self.merge(other, i64::max);
    }
}

/// Computes the effective requests of a pod twice: first as specified, and then with default requests for containers
/// that request no CPU or memory.
///
/// Pod-level requests override the containers' aggregate, and the overhead is added.
pub fn requests(spec: &PodSpec) -> (Resource, Resource) {
    (effective_requests(spec, false), effective_requests(spec, true))
}

fn effective_requests(spec: &PodSpec, with_defaults: bool) -> Resource {
    let read = |container: &Container| {
        let requests = &container.resources.requests;
        let mut resource = Resource::read(requests);
        if with_defaults && !requests.contains_key("cpu") {
            resource.milli_cpu = DEFAULT_MILLI_CPU_REQUEST;
        }
        if with_defaults && !requests.contains_key("memory") {
            resource.memory = DEFAULT_MEMORY_REQUEST;
        }
        resource
    };
    let mut peak = of_pod(spec, read, &spec.resources.requests);
    peak.merge(&Resource::read(&spec.overhead), i64::saturating_add);
    peak
}

/// Computes the limits of a pod. The overhead is added only to resources that have a limit.
pub fn limits(spec: &PodSpec) -> Resource {
    let mut peak = of_pod(spec, |container| Resource::read(&container.resources.limits), &spec.resources.limits);
    let add = |limit: i64, overhead| if limit == 0 { 0 } else { limit.saturating_add(overhead) };
    peak.merge(&Resource::read(&spec.overhead), add);
    peak
}

/// Aggregates the amounts of the containers. An amount in `pod_level` replaces the aggregate for that resource.
fn of_pod(spec: &PodSpec, read: impl Fn(&Container) -> Resource, pod_level: &Map<String, Value>) -> Resource {
    let init = |container: &Container| InitContainer {
        amount: read(container),
        is_sidecar: &*container.restart_policy == "Always",
    };
    let mut peak = aggregate(spec.init_containers.iter().map(init), spec.containers.iter().map(&read));
    peak.merge(&Resource::read(pod_level), |sum, pod_level| if pod_level == 0 { sum } else { pod_level });
    peak
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn pod_request_is_max_of_init_and_running() {
        let ask = |cpu: &str| json!({"resources": {"requests": {"cpu": cpu}}});
        let sidecar = |cpu: &str| json!({"restartPolicy": "Always", "resources": {"requests": {"cpu": cpu}}});
        let read = |spec: &Value| requests(&serde_json::from_value(spec.clone()).unwrap());
        // Each row has a pod spec and its request in millicores. A sidecar adds to all containers that start after it.
        let cases = [
            (json!({"containers": [ask("1"), ask("250m")]}), 1250),
            (json!({"containers": [ask("1")], "initContainers": [ask("2")]}), 2000),
            (json!({"containers": [ask("1")], "initContainers": [sidecar("1"), ask("2")]}), 3000),
            (json!({"containers": [ask("3")], "initContainers": [ask("2"), sidecar("1")]}), 4000),
            (json!({"containers": [ask("1")], "overhead": {"cpu": "100m"}}), 1100),
            (json!({"containers": [ask("1")], "resources": {"requests": {"cpu": "5"}}}), 5000),
        ];
        for (spec, expected) in cases {
            assert_eq!(read(&spec).0.milli_cpu, expected, "{spec}");
        }
        // The first container gets the default CPU request, and both get the default memory request.
        let (requested, with_defaults) = read(&json!({"containers": [{}, ask("1")]}));
        assert_eq!((requested.milli_cpu, requested.memory), (1000, 0));
        assert_eq!((with_defaults.milli_cpu, with_defaults.memory), (1100, 2 * DEFAULT_MEMORY_REQUEST));
    }
}
