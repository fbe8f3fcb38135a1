//! Evaluates pod and container restart policies. Pure.

use crate::pod::{Container, Pod, RestartPolicy};

/// Decides whether to restart after `exit_code`, by the container's rules, then its policy, then the pod's.
pub fn restarts(pod: &Pod, container: &Container, exit_code: i32) -> bool {
    restart_rule(container, exit_code).unwrap_or(match pod.spec.restart_policy {
        RestartPolicy::Always => true,
        RestartPolicy::OnFailure => exit_code != 0,
        RestartPolicy::Never => false,
    })
}

/// Like [`restarts`] for a failed init container, which is retried under any policy but `Never`.
pub fn init_restarts(pod: &Pod, container: &Container, exit_code: i32) -> bool {
    restart_rule(container, exit_code).unwrap_or(pod.spec.restart_policy != RestartPolicy::Never)
}

/// Evaluates the container-level restart rules and policy (KEP-5307), if any.
fn restart_rule(container: &Container, exit_code: i32) -> Option<bool> {
    let matches = |rule: &crate::pod::RestartRule| {
        rule.exit_codes.as_ref().is_some_and(|codes| match codes.operator.as_str() {
            "In" => codes.values.contains(&exit_code),
            "NotIn" => !codes.values.contains(&exit_code),
            _ => false,
        })
    };
    if container.restart_policy_rules.iter().any(|rule| rule.action == "Restart" && matches(rule)) {
        return Some(true);
    }
    match container.restart_policy.as_deref() {
        Some("Always") => Some(true),
        Some("OnFailure") => Some(exit_code != 0),
        Some("Never") => Some(false),
        _ => None,
    }
}
