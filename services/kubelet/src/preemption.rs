//! Critical pod preemption: selects as few victims as possible, in the order BestEffort, Burstable, Guaranteed. Pure.
//! Amounts are in milli-units.

use std::collections::BTreeMap;

use crate::pod::{Pod, QosClass, request};
use crate::status::compute::PodFailure;

/// Amount to free by resource.
pub type Shortfall = BTreeMap<String, i128>;

/// Event and status message for victims.
pub const MESSAGE: &str = "Preempted in order to admit critical pod";

/// Selects the pods to preempt from `others`.
///
/// # Errors
/// The shortfall that would remain after preempting every candidate.
pub fn victims<'a>(pod: &Pod, others: &[&'a Pod], missing: &Shortfall) -> Result<Vec<&'a Pod>, Shortfall> {
    let of = |class: QosClass| -> Vec<&'a Pod> {
        others.iter().copied().filter(|other| can_preempt(pod, other) && other.qos() == class).collect()
    };
    let best_effort = of(QosClass::BestEffort);
    let burstable = of(QosClass::Burstable);
    let guaranteed = of(QosClass::Guaranteed);
    let least = without(missing, &[&best_effort[..], &burstable, &guaranteed].concat());
    if !least.is_empty() {
        return Err(least);
    }
    // Take from each class only what the lower classes and the victims already chosen cannot cover.
    let high = select_by_distance(guaranteed, without(&without(missing, &best_effort), &burstable));
    let middle = select_by_distance(burstable, without(&without(missing, &best_effort), &high));
    let low = select_by_distance(best_effort, without(&without(missing, &middle), &high));
    Ok([low, middle, high].concat())
}

/// Builds the rejection for a critical pod that preemption cannot make room for.
pub fn rejection(missing: &Shortfall) -> PodFailure {
    // Upstream reports CPU in millicores and everything else in whole units.
    let amount = |resource: &str, thousandths: i128| if resource == "cpu" { thousandths } else { thousandths / 1000 };
    let list: String = missing.iter().map(|(name, q)| format!("(res: {name}, q: {}), ", amount(name, *q))).collect();
    PodFailure {
        reason: "UnexpectedAdmissionError".into(),
        message: format!(
            "Pod was rejected: Unexpected error while attempting to recover from admission failure: preemption: error \
             finding a set of pods to preempt: no set of running pods found to reclaim resources: [{list}]"
        ),
        disruption: false,
    }
}

fn can_preempt(pod: &Pod, other: &Pod) -> bool {
    let higher = pod.spec.priority.zip(other.spec.priority).is_some_and(|(own, theirs)| own > theirs);
    (pod.is_critical() && !other.is_critical()) || higher
}

fn held(pod: &Pod, resource: &str) -> i128 {
    if resource == "pods" { 1000 } else { request(pod, resource) }
}

/// Returns the shortfall after removing the given pods.
fn without(missing: &Shortfall, gone: &[&Pod]) -> Shortfall {
    let left = |(resource, amount): (&String, &i128)| {
        (resource.clone(), amount - gone.iter().map(|pod| held(pod, resource)).sum::<i128>())
    };
    missing.iter().map(left).filter(|(_, amount)| *amount > 0).collect()
}

/// Greedily picks the pod that best covers the shortfall, preferring smaller pods on ties.
fn select_by_distance(mut pods: Vec<&Pod>, mut missing: Shortfall) -> Vec<&Pod> {
    let mut taken = Vec::new();
    while !missing.is_empty() {
        let distance = |pod: &Pod| -> f64 {
            let part = |(resource, amount): (&String, &i128)| {
                let left = (amount - held(pod, resource)).max(0);
                (left as f64 / *amount as f64).powi(2)
            };
            missing.iter().map(part).sum()
        };
        let size = |pod: &Pod| (held(pod, "memory"), held(pod, "cpu"));
        let order = |a: &&Pod, b: &&Pod| distance(a).total_cmp(&distance(b)).then_with(|| size(a).cmp(&size(b)));
        let Some((at, _)) = pods.iter().enumerate().min_by(|(_, a), (_, b)| order(a, b)) else { break };
        let pod = pods.swap_remove(at);
        missing = without(&missing, &[pod]);
        taken.push(pod);
    }
    taken
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod(name: &str, priority: i64, resources: serde_json::Value) -> Pod {
        let spec = json!({"priority": priority, "containers": [{"resources": resources}]});
        Pod::from_value(&json!({"metadata": {"name": name}, "spec": spec})).unwrap()
    }

    #[test]
    fn the_fewest_pods_of_the_lowest_class_are_preempted() {
        let requests = |cpu: &str| json!({"requests": {"cpu": cpu}});
        let limits =
            |cpu: &str| json!({"limits": {"cpu": cpu, "memory": "1Mi"}, "requests": {"cpu": cpu, "memory": "1Mi"}});
        let all = [
            pod("free", 0, json!({})),
            pod("small", 0, requests("100m")),
            pod("large", 0, requests("1")),
            pod("larger", 0, requests("2")),
            pod("sure", 0, limits("1")),
            pod("critical", 2_000_000_000, requests("4")),
        ];
        let others: Vec<&Pod> = all.iter().collect();
        let critical = pod("new", 2_000_000_000, requests("1"));
        let names = |resource: &str, amount: i128| -> Option<Vec<String>> {
            let found = victims(&critical, &others, &Shortfall::from([(resource.to_owned(), amount)]));
            Some(found.ok()?.iter().map(|p| p.metadata.name.clone()).collect())
        };
        let some = |names: &[&str]| Some(names.iter().map(|n| (*n).to_owned()).collect::<Vec<_>>());
        assert_eq!(names("cpu", 50), some(&["small"]));
        assert_eq!(names("cpu", 900), some(&["large"]), "one that is large enough, and no larger");
        assert_eq!(names("cpu", 3000), some(&["larger", "large"]));
        assert_eq!(names("cpu", 3500), some(&["larger", "large", "sure"]));
        assert_eq!(names("pods", 1000), some(&["free"]));
        assert_eq!(names("cpu", 9000), None);
        let plain = pod("plain", 0, requests("1"));
        let missing = Shortfall::from([("cpu".to_owned(), 50), ("memory".to_owned(), 7_000)]);
        assert_eq!(
            victims(&plain, &others, &missing),
            Err(missing.clone()),
            "pods of equal priority are not preempted"
        );
        assert!(rejection(&missing).message.ends_with("reclaim resources: [(res: cpu, q: 50), (res: memory, q: 7), ]"));
    }
}
