//! Evaluates `spec.podFailurePolicy` and `spec.successPolicy`. Pure.

use apimachinery::tree;
use serde_json::Value;

use super::indexes::{self, Indexes};
use crate::pods::Pod;

/// The action of a pod failure policy rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FailureAction {
    /// Count the failure towards the backoff limit.
    Count,
    Ignore,
    /// Fail the pod's index without retries.
    FailIndex,
    /// Fail the Job with this message.
    FailJob(String),
}

/// Returns the action of the first matching rule, or `Count`.
pub(super) fn match_failure_policy(job: &Value, pod: &Pod) -> FailureAction {
    for (index, rule) in tree::items(job, &["spec", "podFailurePolicy", "rules"]).iter().enumerate() {
        let Some(reason) = by_exit_code(rule, pod).or_else(|| by_condition(rule, pod)) else { continue };
        let action = tree::str_at(rule, &["action"]);
        return match action {
            "FailJob" => FailureAction::FailJob(format!("{reason} matching {action} rule at index {index}")),
            "FailIndex" => FailureAction::FailIndex,
            "Ignore" => FailureAction::Ignore,
            _ => FailureAction::Count,
        };
    }
    FailureAction::Count
}

fn by_exit_code(rule: &Value, pod: &Pod) -> Option<String> {
    let required = rule.get("onExitCodes").filter(|w| !w.is_null())?;
    let name = required["containerName"].as_str();
    let values = tree::items(required, &["values"]);
    for (container, code) in &pod.job().exit_codes {
        if name.is_some_and(|name| **container != *name) {
            continue;
        }
        if values.contains(&Value::from(*code)) == (tree::str_at(required, &["operator"]) == "In") {
            return Some(format!("Container {container} for pod {} failed with exit code {code}", pod.key()));
        }
    }
    None
}

fn by_condition(rule: &Value, pod: &Pod) -> Option<String> {
    let required = tree::items(rule, &["onPodConditions"]).iter();
    let holds = |w: &&Value| {
        let status = w["status"].as_str().unwrap_or("True");
        pod.job().conditions.iter().any(|[kind, actual]| w["type"] == **kind && **actual == *status)
    };
    let found = required.clone().find(holds)?;
    Some(format!("Pod {} has condition {}", pod.key(), tree::str_at(found, &["type"])))
}

/// Returns the condition message for the first success policy rule that is satisfied.
pub(super) fn success(job: &Value, succeeded: &Indexes, completions: i64) -> Option<String> {
    let rules = tree::items(job, &["spec", "successPolicy", "rules"]).iter().enumerate();
    let satisfied = |rule: &Value| {
        let among = rule["succeededIndexes"].as_str().map(|text| indexes::parse(text, completions));
        let count = match &among {
            Some(among) => succeeded.len() + among.len() - succeeded.union(among).len(),
            None => succeeded.len(),
        };
        let required = tree::int_at(rule, &["succeededCount"]).and_then(|n| usize::try_from(n).ok());
        required.or(among.map(|among| among.len())).is_some_and(|required| count >= required)
    };
    let (index, _) = rules.into_iter().find(|(_, rule)| satisfied(rule))?;
    Some(format!("Matched rules at index {index}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_first_matching_rule_decides() {
        let job = json!({"spec": {"podFailurePolicy": {"rules": [
            {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]},
            {"action": "FailJob", "onExitCodes": {"operator": "In", "values": [42]}},
            {"action": "FailIndex", "onExitCodes": {"containerName": "main", "operator": "NotIn", "values": [1, 42]}},
        ]}}});
        let pod = |code: i64, name: &str, disrupted: bool| {
            let condition = json!({"type": "DisruptionTarget", "status": if disrupted { "True" } else { "False" }});
            json!({"metadata": {"name": "p", "namespace": "n", "finalizers": [crate::pods::JOB_TRACKING]},
                "status": {"phase": "Failed", "conditions": [condition],
                "containerStatuses": [{"name": name, "state": {"terminated": {"exitCode": code}}}]}})
        };
        let fail = "Container c for pod n/p failed with exit code 42 matching FailJob rule at index 1".to_owned();
        let cases = [
            (pod(42, "c", true), FailureAction::Ignore),
            (pod(42, "c", false), FailureAction::FailJob(fail)),
            (pod(7, "main", false), FailureAction::FailIndex),
            (pod(7, "side", false), FailureAction::Count),
            (pod(1, "main", false), FailureAction::Count),
            (pod(0, "main", false), FailureAction::Count),
        ];
        for (pod, expected) in cases {
            assert_eq!(match_failure_policy(&job, &Pod::from(&pod)), expected, "{pod}");
        }
    }

    #[test]
    fn early_success() {
        let cases = [
            (json!({"succeededIndexes": "0,2"}), "0,2", true),
            (json!({"succeededIndexes": "0,2"}), "0,1", false),
            (json!({"succeededCount": 2}), "1,3", true),
            (json!({"succeededCount": 1, "succeededIndexes": "0-1"}), "1", true),
            (json!({"succeededCount": 1, "succeededIndexes": "0-1"}), "3", false),
        ];
        for (rule, done, expected) in cases {
            let job = json!({"spec": {"successPolicy": {"rules": [rule]}}});
            let met = success(&job, &indexes::parse(done, 5), 5);
            assert_eq!(met.is_some(), expected, "{job} {done}");
            assert!(met.is_none_or(|message| message == "Matched rules at index 0"));
        }
        assert!(success(&json!({}), &indexes::parse("0-4", 5), 5).is_none());
    }
}
