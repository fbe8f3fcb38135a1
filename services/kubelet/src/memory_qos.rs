//! Memory protection and throttling on cgroup v2 (KEP-2570). Pure. By default there is neither.

use crate::config::KubeletConfiguration;
use crate::pod::{Container, Pod, QosClass, amount, request};

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct MemoryQos {
    /// The value of `memoryThrottlingFactor`.
    throttling_factor: Option<f64>,
    /// True for `memoryReservationPolicy: TieredReservation`.
    pub reserves: bool,
}

/// Cgroup files with their values. The kernel rounds these down to pages.
type Files = Vec<(String, String)>;

impl MemoryQos {
    pub fn of(config: &KubeletConfiguration) -> Self {
        let reserves = config.options.memory_reservation_policy == "TieredReservation";
        MemoryQos { throttling_factor: config.options.memory_throttling_factor, reserves }
    }

    /// `allocatable` is the node's memory in bytes, which stands in for a missing limit. Under a pod-level limit, the
    /// pod's cgroup throttles instead.
    pub fn container(self, pod: &Pod, container: &Container, allocatable: i128) -> Files {
        let own = &container.resources;
        let ceiling = match amount(&own.limits, "memory") / 1000 {
            0 if pod_level_limit(pod) == 0 => allocatable,
            limit => limit,
        };
        self.files(pod, amount(&own.requests, "memory") / 1000, ceiling)
    }

    pub fn pod(self, pod: &Pod) -> Files {
        self.files(pod, request(pod, "memory") / 1000, pod_level_limit(pod))
    }

    fn files(self, pod: &Pod, request: i128, ceiling: i128) -> Files {
        let protection = if pod.qos() == QosClass::Guaranteed { "memory.min" } else { "memory.low" };
        let reserved = self.reserves.then(|| (protection.to_owned(), request.to_string()));
        let high = self.throttling_factor.map(|factor| {
            #[allow(clippy::cast_possible_truncation)]
            let high = request + ((ceiling - request) as f64 * factor) as i128;
            // A resize can take the room for throttling away, so the absence of a threshold is written too.
            ("memory.high".to_owned(), if high > request { high.to_string() } else { "max".to_owned() })
        });
        reserved.into_iter().chain(high).collect()
    }
}

fn pod_level_limit(pod: &Pod) -> i128 {
    pod.spec.resources.as_ref().map_or(0, |resources| amount(&resources.limits, "memory") / 1000)
}

/// Returns the protection of `kubepods` and of `kubepods/burstable`, which caps that of the pods below.
pub fn of_classes<'a>(pods: impl Iterator<Item = &'a Pod> + Clone) -> [Files; 2] {
    let sum = |class| pods.clone().filter(|pod| pod.qos() == class).map(|pod| request(pod, "memory") / 1000).sum();
    let [guaranteed, burstable]: [i128; 2] = [QosClass::Guaranteed, QosClass::Burstable].map(sum);
    let low = ("memory.low".to_owned(), burstable.to_string());
    [vec![("memory.min".to_owned(), (guaranteed + burstable).to_string()), low.clone()], vec![low]]
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(pod_level: Option<[&str; 2]>, own: [&str; 2]) -> Pod {
        let resources = |[request, limit]: [&str; 2]| -> Value {
            json!({"requests": {"cpu": "1", "memory": request}, "limits": {"cpu": "1", "memory": limit}})
        };
        let spec = json!({"resources": pod_level.map(resources), "containers": [{"resources": resources(own)}]});
        Pod::from_value(&json!({"spec": spec})).unwrap()
    }

    fn text(files: Files) -> String {
        files.iter().map(|(file, value)| format!("{file}={value}")).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn memory_qos_does_nothing_while_the_throttling_factor_is_unset() {
        let qos = MemoryQos::of(&KubeletConfiguration::default());
        let pod = pod(Some(["100", "300"]), ["100", "200"]);
        assert_eq!((qos.pod(&pod), qos.container(&pod, &pod.spec.containers[0], 1000)), (Vec::new(), Vec::new()));
    }

    #[test]
    fn requests_are_protected_and_the_way_to_the_limit_is_throttled() {
        let qos = MemoryQos { throttling_factor: Some(0.5), reserves: true };
        for (pod_level, own, of_container, of_pod) in [
            (None, ["100", "200"], "memory.low=100 memory.high=150", "memory.low=100 memory.high=max"),
            (None, ["100", "0"], "memory.low=100 memory.high=550", "memory.low=100 memory.high=max"),
            (None, ["100", "100"], "memory.min=100 memory.high=max", "memory.min=100 memory.high=max"),
            (Some(["200", "400"]), ["100", "0"], "memory.low=100 memory.high=max", "memory.low=200 memory.high=300"),
        ] {
            let pod = pod(pod_level, own);
            assert_eq!(text(qos.container(&pod, &pod.spec.containers[0], 1000)), of_container, "{own:?}");
            assert_eq!(text(qos.pod(&pod)), of_pod, "{own:?}");
        }
        let pods = [pod(None, ["100", "200"]), pod(None, ["30", "30"])];
        assert_eq!(of_classes(pods.iter()).map(text), ["memory.min=130 memory.low=100", "memory.low=100"]);
    }
}
