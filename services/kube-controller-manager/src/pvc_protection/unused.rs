//! The condition Unused, which says since when no pod has referred to a bound claim. Pure.

use std::collections::{HashMap, HashSet};

use apimachinery::{meta, time, tree};
use controller::Change;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::{object, pods};

/// The names of the pods that refer to each claim and have not terminated, by the claim's key. Searching the cache
/// instead would decode all pods of a namespace for each change of one of its claims.
#[derive(Default)]
pub(super) struct Users(HashMap<String, HashSet<String>>);

impl Users {
    /// Returns the keys of the claims that have gained or lost a user.
    pub(super) fn observe(&mut self, change: &Change) -> Vec<String> {
        let (before, after) = match change {
            Change::Applied { old, new } => (old.as_deref().map(keys).unwrap_or_default(), keys(new)),
            Change::Deleted(pod) => (super::claim_keys(pod).collect(), HashSet::new()),
        };
        let pod = meta::name(change.object());
        for key in before.difference(&after) {
            self.0.get_mut(key).map(|users| users.remove(pod));
            if self.0.get(key).is_some_and(HashSet::is_empty) {
                self.0.remove(key);
            }
        }
        for key in after.difference(&before) {
            self.0.entry(key.clone()).or_default().insert(pod.to_owned());
        }
        before.symmetric_difference(&after).cloned().collect()
    }

    pub(super) fn of(&self, key: &str) -> impl Iterator<Item = &String> {
        self.0.get(key).into_iter().flatten()
    }
}

fn keys(pod: &Value) -> HashSet<String> {
    let is_running = |status: &Value| status["state"]["running"].is_object();
    let has_stopped = pods::is_terminating(pod) && !pods::container_statuses(pod).any(is_running);
    if pods::is_finished(pod) || has_stopped { HashSet::new() } else { super::claim_keys(pod).collect() }
}

/// Returns the claim with its new condition, or `None` if there is nothing to write.
pub(super) fn plan(claim: &Value, is_used: bool, now: Timestamp) -> Option<Value> {
    if claim["status"]["phase"] != "Bound" || meta::deletion_timestamp(claim).is_some() {
        return None;
    }
    let (status, reason, message) = if is_used {
        ("False", "PodUsingPVC", "A pod is currently referencing this PVC")
    } else {
        ("True", "NoPodsUsingPVC", "No pods are currently referencing this PVC")
    };
    let condition = json!({"type": "Unused", "status": status, "reason": reason, "message": message});
    let mut conditions = tree::items(claim, &["status", "conditions"]).to_vec();
    object::set_condition(&mut conditions, condition, &time::rfc3339(now)).then(|| {
        let mut claim = claim.clone();
        claim["status"]["conditions"] = conditions.into();
        claim
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn only_a_bound_claim_gets_the_condition_and_only_once() {
        let claim = |phase: &str| json!({"status": {"phase": phase, "conditions": [{"type": "Resizing"}]}});
        assert_eq!(plan(&claim("Pending"), false, Timestamp::UNIX_EPOCH), None);
        let unused = plan(&claim("Bound"), false, Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(unused["status"]["conditions"][1]["reason"], "NoPodsUsingPVC");
        assert_eq!(plan(&unused, false, Timestamp::MAX), None);
        let used = plan(&unused, true, Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(used["status"]["conditions"][1]["reason"], "PodUsingPVC");
    }

    #[test]
    fn a_pod_is_a_user_until_it_terminates() {
        let pod = |phase: &str| {
            Arc::new(json!({"metadata": {"namespace": "n", "name": "p"}, "status": {"phase": phase},
                            "spec": {"volumes": [{"persistentVolumeClaim": {"claimName": "c"}}]}}))
        };
        let mut users = Users::default();
        for (old, new, changed, count) in
            [(None, "Pending", 1, 1), (Some("Pending"), "Running", 0, 1), (Some("Running"), "Succeeded", 1, 0)]
        {
            let keys = users.observe(&Change::Applied { old: old.map(pod), new: pod(new) });
            assert_eq!((keys.len(), users.of("n/c").count()), (changed, count), "{new}");
        }
        users.observe(&Change::Applied { old: None, new: pod("Running") });
        users.observe(&Change::Deleted(pod("Failed")));
        assert!(users.0.is_empty());
    }
}
