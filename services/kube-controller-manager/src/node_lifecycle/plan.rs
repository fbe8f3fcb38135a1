//! Derives a node's conditions and taints from its heartbeats and status. Pure.

use std::time::Duration;

use apimachinery::{meta, time, tree};
use controller::Change;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::zones::Eviction;

/// Grace period for a node that has never posted a status and may still be booting.
pub const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(60);

const NOT_READY: &str = "node.kubernetes.io/not-ready";
const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
/// Conditions and the NoSchedule taints that they cause when True.
const PRESSURES: [(&str, &str); 4] = [
    ("MemoryPressure", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "node.kubernetes.io/disk-pressure"),
    ("PIDPressure", "node.kubernetes.io/pid-pressure"),
    ("NetworkUnavailable", "node.kubernetes.io/network-unavailable"),
];
const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";
/// The conditions that the kubelet maintains.
const REPORTED: [&str; 4] = ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"];

/// Returns `usual`, or the startup grace period if the node has never posted a status.
pub fn grace(node: &Value, usual: Duration) -> Duration {
    if meta::condition(node, "Ready").is_some() { usual } else { STARTUP_GRACE_PERIOD }
}

/// Tells whether the node is new or its lastHeartbeatTime has changed.
pub fn is_heartbeat(change: &Change) -> bool {
    let heartbeat = |node: &Value| meta::condition(node, "Ready").map(|c| c["lastHeartbeatTime"].clone());
    match change {
        Change::Applied { old: Some(old), new } => heartbeat(old) != heartbeat(new),
        Change::Applied { old: None, .. } => true,
        Change::Deleted(_) => false,
    }
}

/// Returns the event reason and a message fragment for an added or deleted node.
pub fn registration_event(change: &Change) -> Option<(&'static str, String)> {
    let name = meta::name(change.object());
    match change {
        Change::Applied { old: None, .. } => Some(("RegisteredNode", format!("Registered Node {name} in"))),
        Change::Applied { old: Some(_), .. } => None,
        Change::Deleted(_) => Some(("RemovingNode", format!("Removing Node {name} from"))),
    }
}

/// Returns the conditions to set to Unknown, or `None` if all already are.
pub fn unknown_conditions(node: &Value, now: Timestamp) -> Option<Vec<Value>> {
    let now = time::rfc3339(now);
    let unknown = |kind: &&str| {
        let old = meta::condition(node, kind);
        if old.is_some_and(|c| c["status"] == "Unknown") {
            return None;
        }
        let (reason, message) = match old {
            Some(_) => ("NodeStatusUnknown", "Kubelet stopped posting node status."),
            None => ("NodeStatusNeverUpdated", "Kubelet never posted node status."),
        };
        let heartbeat =
            old.and_then(|c| c["lastHeartbeatTime"].as_str()).unwrap_or_else(|| meta::creation_timestamp(node));
        Some(json!({"type": kind, "status": "Unknown", "reason": reason, "message": message,
                    "lastHeartbeatTime": heartbeat, "lastTransitionTime": now}))
    };
    let conditions: Vec<Value> = REPORTED.iter().filter_map(unknown).collect();
    (!conditions.is_empty()).then_some(conditions)
}

/// Returns `None` if the node needs no NoExecute taint, or else whether it already has that taint.
pub fn eviction_taint_state(node: &Value) -> Option<bool> {
    let (key, effect) = desired_taints(node).into_iter().find(|(_, effect)| *effect == "NoExecute")?;
    Some(tree::items(node, &["spec", "taints"]).iter().any(|taint| taint["key"] == key && taint["effect"] == effect))
}

/// Reconciles a node's taints with its conditions. Returns `None` if they are unchanged. NoExecute taints are included
/// only if `eviction` allows them now.
pub fn taints(node: &Value, eviction: Eviction, now: Timestamp) -> Option<Vec<Value>> {
    let mut desired = desired_taints(node);
    if eviction != Eviction::Now {
        desired.retain(|(_, effect)| *effect != "NoExecute");
    }
    let old = tree::items(node, &["spec", "taints"]);
    let is = |taint: &Value, key: &str, effect: &str| taint["key"] == key && taint["effect"] == effect;
    let managed = |taint: &Value| {
        let keys = PRESSURES.iter().map(|(_, key)| *key).chain([UNSCHEDULABLE, NOT_READY, UNREACHABLE]);
        let executes = taint["effect"] == "NoExecute" && (taint["key"] == NOT_READY || taint["key"] == UNREACHABLE);
        executes || (taint["effect"] == "NoSchedule" && keys.into_iter().any(|key| taint["key"] == key))
    };
    let mut new: Vec<Value> = old.to_vec();
    new.retain(|taint| !managed(taint) || desired.iter().any(|(key, effect)| is(taint, key, effect)));
    for (key, effect) in &desired {
        if !new.iter().any(|taint| is(taint, key, effect)) {
            let mut taint = json!({"key": key, "effect": effect});
            if *effect == "NoExecute" {
                taint["timeAdded"] = time::rfc3339(now).into();
            }
            new.push(taint);
        }
    }
    (new != old).then_some(new)
}

fn desired_taints(node: &Value) -> Vec<(&'static str, &'static str)> {
    let mut desired = Vec::new();
    let state = |kind: &str| meta::condition(node, kind).and_then(|c| c["status"].as_str());
    let key = match state("Ready") {
        Some("False") => Some(NOT_READY),
        Some("Unknown") => Some(UNREACHABLE),
        _ => None,
    };
    if let Some(key) = key {
        desired.extend([(key, "NoSchedule"), (key, "NoExecute")]);
    }
    desired
        .extend(PRESSURES.iter().filter(|(kind, _)| state(kind) == Some("True")).map(|(_, key)| (*key, "NoSchedule")));
    if node["spec"]["unschedulable"] == true {
        desired.push((UNSCHEDULABLE, "NoSchedule"));
    }
    desired
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn node_additions_and_removals() {
        let node = Arc::new(json!({"metadata": {"name": "a"}}));
        let applied = |old: Option<&Arc<Value>>| Change::Applied { old: old.cloned(), new: Arc::clone(&node) };
        let describe =
            |change: &Change| registration_event(change).map(|(reason, message)| format!("{reason}: {message}"));
        assert_eq!(describe(&applied(None)).as_deref(), Some("RegisteredNode: Registered Node a in"));
        assert_eq!(describe(&applied(Some(&node))), None);
        assert_eq!(describe(&Change::Deleted(node)).as_deref(), Some("RemovingNode: Removing Node a from"));
    }

    fn node(conditions: &[(&str, &str)]) -> Value {
        let conditions: Vec<Value> = conditions
            .iter()
            .map(|(kind, status)| json!({"type": kind, "status": status, "lastHeartbeatTime": "h"}))
            .collect();
        json!({"metadata": {"name": "n"}, "spec": {"taints": [{"key": "mine", "effect": "NoSchedule"}]},
               "status": {"conditions": conditions}})
    }

    #[test]
    fn taints_follow_conditions_and_leave_others_alone() {
        type Conditions = &'static [(&'static str, &'static str)];
        let cases: &[(Conditions, &[&str])] = &[
            (&[("Ready", "True")], &["mine:NoSchedule"]),
            (&[], &["mine:NoSchedule"]),
            (&[("Ready", "False")], &["mine:NoSchedule", "not-ready:NoSchedule", "not-ready:NoExecute"]),
            (&[("Ready", "Unknown")], &["mine:NoSchedule", "unreachable:NoSchedule", "unreachable:NoExecute"]),
            (&[("Ready", "True"), ("DiskPressure", "True")], &["mine:NoSchedule", "disk-pressure:NoSchedule"]),
        ];
        let mut before = node(&[]);
        for (conditions, expected) in cases {
            let mut now = node(conditions);
            now["spec"] = before["spec"].clone();
            if let Some(taints) = taints(&now, Eviction::Now, Timestamp::UNIX_EPOCH) {
                now["spec"]["taints"] = taints.into();
            }
            let text = |t: &Value| format!("{}:{}", t["key"].as_str().unwrap(), t["effect"].as_str().unwrap());
            let got: Vec<String> = tree::items(&now, &["spec", "taints"]).iter().map(text).collect();
            let got: Vec<&str> = got.iter().map(|t| t.strip_prefix("node.kubernetes.io/").unwrap_or(t)).collect();
            assert_eq!(got, *expected, "{conditions:?}");
            assert!(taints(&now, Eviction::Now, Timestamp::UNIX_EPOCH).is_none(), "settled");
            before = now;
        }
    }

    #[test]
    fn no_execute_taints_respect_the_rate_limit() {
        let effects = |taints: Option<Vec<Value>>| {
            let all = taints.unwrap_or_default().into_iter().map(|t| t["effect"].as_str().unwrap().to_owned());
            all.collect::<Vec<_>>()
        };
        let mut not_ready = node(&[("Ready", "Unknown")]);
        assert_eq!(eviction_taint_state(&not_ready), Some(false));
        let held = taints(&not_ready, Eviction::Never, Timestamp::UNIX_EPOCH);
        assert_eq!(effects(held), ["NoSchedule", "NoSchedule"]);
        not_ready["spec"]["taints"] = taints(&not_ready, Eviction::Now, Timestamp::UNIX_EPOCH).into();
        assert_eq!(eviction_taint_state(&not_ready), Some(true));
        let taken_back = taints(&not_ready, Eviction::Never, Timestamp::UNIX_EPOCH);
        assert_eq!(effects(taken_back), ["NoSchedule", "NoSchedule"], "only the NoSchedule taints remain");
        assert_eq!(eviction_taint_state(&node(&[("Ready", "True")])), None);
    }

    #[test]
    fn missed_heartbeats_set_conditions_unknown_once() {
        let not_ready = node(&[("Ready", "True"), ("DiskPressure", "Unknown")]);
        let conditions = unknown_conditions(&not_ready, Timestamp::UNIX_EPOCH).unwrap();
        let kinds: Vec<_> =
            conditions.iter().map(|c| (c["type"].as_str().unwrap(), c["reason"].as_str().unwrap())).collect();
        assert_eq!(
            kinds,
            [
                ("Ready", "NodeStatusUnknown"),
                ("MemoryPressure", "NodeStatusNeverUpdated"),
                ("PIDPressure", "NodeStatusNeverUpdated")
            ]
        );
        assert_eq!(conditions[0]["lastHeartbeatTime"], "h");
        let all = REPORTED.map(|kind| (kind, "Unknown"));
        assert!(unknown_conditions(&node(&all), Timestamp::UNIX_EPOCH).is_none());
    }
}
