//! The condition EvictionInProgress of a DeviceTaintRule, in upstream's words. Pure.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use apimachinery::{meta, time, tree};
use component_helpers::devices::is_selected;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::plan;
use crate::devices;

const CONDITION: &str = "EvictionInProgress";

/// What a rule selects, and the pods that it has yet to evict, or would with the effect NoExecute.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Counts {
    published: usize,
    allocated: usize,
    pods: usize,
    namespaces: usize,
    pub evicted: usize,
}

/// `is_running` tells whether an entry of `reservedFor` in a namespace is a pod that can be evicted.
pub fn count(
    rule: &Value,
    slices: &[Arc<Value>],
    claims: impl Iterator<Item = Arc<Value>>,
    is_running: impl Fn(&str, &Value) -> bool,
    now: Timestamp,
) -> Counts {
    let mut allocated = 0;
    let mut pods = BTreeSet::new();
    for claim in claims {
        allocated += devices::results(&claim).iter().filter(|result| plan::selects(rule, result)).count();
        if plan::eviction_time_by_rule(&claim, rule, now).is_some() {
            let namespace = meta::namespace(&claim);
            let running = plan::consumers(&claim).filter(|consumer| is_running(namespace, consumer));
            pods.extend(running.map(|consumer| (namespace.to_owned(), tree::str_at(consumer, &["uid"]).to_owned())));
        }
    }
    let namespaces = pods.iter().map(|(namespace, _)| namespace).collect::<BTreeSet<_>>().len();
    Counts { published: published(rule, slices), allocated, pods: pods.len(), namespaces, evicted: 0 }
}

/// Counts the selected devices in the newest generation of each pool.
fn published(rule: &Value, slices: &[Arc<Value>]) -> usize {
    let mut pools: HashMap<[&str; 2], (i64, usize)> = HashMap::new();
    for spec in slices.iter().map(|slice| &slice["spec"]) {
        let (driver, pool) = (tree::str_at(spec, &["driver"]), tree::str_at(spec, &["pool", "name"]));
        let names = tree::items(spec, &["devices"]).iter().map(|device| tree::str_at(device, &["name"]));
        let selected = names.filter(|name| is_selected(&rule["spec"]["deviceSelector"], [driver, pool, name])).count();
        let generation = tree::int_at(spec, &["pool", "generation"]).unwrap_or(0);
        let (newest, count) = pools.entry([driver, pool]).or_default();
        if generation > *newest {
            (*newest, *count) = (generation, 0);
        }
        if generation == *newest {
            *count += selected;
        }
    }
    pools.values().map(|(_, count)| count).sum()
}

/// Returns the new condition, or `None` if the rule's is up to date. A dry run is reported once for each generation.
pub fn condition(rule: &Value, counts: &Counts, now: Timestamp) -> Option<Value> {
    let generation = &rule["metadata"]["generation"];
    let (status, reason, message) = describe(tree::str_at(rule, &["spec", "taint", "effect"]), counts);
    let old = tree::items(rule, &["status", "conditions"]).iter().find(|old| old["type"] == CONDITION);
    let is_current = |old: &Value| {
        old["observedGeneration"] == *generation
            && old["reason"] == reason
            && (!plan::is_evicting_rule(rule) || tree::str_at(old, &["message"]) == message)
    };
    (!old.is_some_and(is_current)).then(|| {
        json!({"type": CONDITION, "status": status, "reason": reason, "message": message,
               "observedGeneration": generation, "lastTransitionTime": time::rfc3339(now)})
    })
}

/// Returns status, reason and message.
fn describe(effect: &str, counts: &Counts) -> (&'static str, &'static str, String) {
    let number = |count: usize, one: &str, many: &str| format!("{count} {}", if count == 1 { one } else { many });
    let namespaces = number(counts.namespaces, "namespace", "different namespaces");
    let (status, reason, mut message) = match effect {
        "NoExecute" if counts.pods > 0 => {
            let pods = number(counts.pods, "pod needs", "pods need");
            ("True", "PodsPendingEviction", format!("{pods} to be evicted in {namespaces}."))
        }
        "NoExecute" => ("False", if counts.evicted > 0 { "Completed" } else { "NotStarted" }, String::new()),
        "None" => {
            let published = number(counts.published, "published device", "published devices");
            let allocated = number(counts.allocated, "allocated device", "allocated devices");
            let pods = number(counts.pods, "pod", "pods");
            let message = format!(
                "{published} selected. {allocated} selected. {pods} would be evicted in {namespaces} if the effect was \
                 NoExecute. This information will not be updated again. Recreate the DeviceTaintRule to trigger an \
                 update."
            );
            ("False", "NoEffect", message)
        }
        _ => ("False", "OtherEffect", "Eviction only happens for the NoExecute effect.".to_owned()),
    };
    if counts.evicted > 0 {
        message = format!("{message} {} evicted since starting the controller.", number(counts.evicted, "pod", "pods"));
    }
    (status, reason, message.trim_start().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(effect: &str) -> Value {
        json!({"metadata": {"generation": 1},
               "spec": {"deviceSelector": {"pool": "p"}, "taint": {"key": "k", "effect": effect}}})
    }

    #[test]
    fn a_dry_run_counts_what_an_eviction_would_hit() {
        let slice = |pool: &str, generation: i64| {
            Arc::new(json!({"spec": {"pool": {"name": pool, "generation": generation}, "devices": [{}, {}]}}))
        };
        let claim = |pool: &str, tolerated: &str, uid: &str| {
            let tolerations = json!([{"key": tolerated, "operator": "Exists", "effect": "NoExecute"}]);
            Arc::new(json!({"status": {"reservedFor": [{"resource": "pods", "uid": uid}],
                "allocation": {"devices": {"results": [{"pool": pool, "tolerations": tolerations}]}}}}))
        };
        let slices = [slice("p", 1), slice("p", 2), slice("p", 2), slice("p", 1), slice("q", 1)];
        let claims = [("p", "x", "a"), ("p", "x", "a"), ("p", "k", "b"), ("q", "x", "c"), ("p", "x", "gone")];
        let claims = claims.into_iter().map(|(pool, tolerated, uid)| claim(pool, tolerated, uid));
        let counts = count(&rule("None"), &slices, claims, |_, pod| pod["uid"] != "gone", Timestamp::UNIX_EPOCH);
        assert_eq!(counts, Counts { published: 4, allocated: 4, pods: 1, namespaces: 1, evicted: 0 });
    }

    #[test]
    fn only_the_condition_of_an_evicting_rule_follows_the_pods() {
        let now = Timestamp::UNIX_EPOCH;
        for (effect, pods, evicted, reason, start) in [
            ("NoExecute", 0, 0, "NotStarted", ""),
            ("NoExecute", 2, 1, "PodsPendingEviction", "2 pods need to be evicted in 1 namespace. 1 pod evicted"),
            ("NoExecute", 0, 2, "Completed", "2 pods evicted since starting the controller."),
            ("NoSchedule", 1, 0, "OtherEffect", "Eviction only happens"),
            ("None", 1, 0, "NoEffect", "0 published devices selected. 0 allocated devices selected. 1 pod would be"),
        ] {
            let mut rule = rule(effect);
            let counts = Counts { pods, namespaces: 1, evicted, ..Counts::default() };
            let new = condition(&rule, &counts, now).unwrap();
            assert!(new["reason"] == reason && tree::str_at(&new, &["message"]).starts_with(start), "{new}");
            rule["status"]["conditions"] = json!([new]);
            assert_eq!(condition(&rule, &counts, now), None);
            assert_eq!(condition(&rule, &Counts { pods: 9, ..counts }, now).is_some(), effect == "NoExecute");
        }
    }
}
