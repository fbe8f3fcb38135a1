//! Evaluates pod and container restart policies. Pure.

use crate::observed::{ContainerState, RuntimePod};
use crate::pod::{Container, Pod, RestartPolicy, RestartRule};

const RESTART_ALL: &str = "RestartAllContainers";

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
    if let Some(action) = action(container, exit_code) {
        return Some(action == "Restart");
    }
    match container.restart_policy.as_deref() {
        Some("Always") => Some(true),
        Some("OnFailure") => Some(exit_code != 0),
        Some("Never") => Some(false),
        _ => None,
    }
}

/// Returns the action of the first rule that matches.
fn action(container: &Container, exit_code: i32) -> Option<&str> {
    let matches = |rule: &&RestartRule| {
        rule.exit_codes.as_ref().is_some_and(|codes| match codes.operator.as_str() {
            "In" => codes.values.contains(&exit_code),
            "NotIn" => !codes.values.contains(&exit_code),
            _ => false,
        })
    };
    container.restart_policy_rules.iter().find(matches).map(|rule| rule.action.as_str())
}

pub fn may_restart_all(pod: &Pod) -> bool {
    pod.init_and_main_containers().flat_map(|c| &c.restart_policy_rules).any(|rule| rule.action == RESTART_ALL)
}

/// One run of a pod from its first init container on. The action `RestartAllContainers` (KEP-5532) begins the next.
///
/// Each instance records its round with the runtime, so the kubelet may end at any moment of a restart. Upstream
/// removes the old instances instead; here their logs and exit codes remain, and the back-off applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Round {
    /// Instances with a lower number are outdated.
    pub number: u32,
    /// True until a container of this round exists.
    pub is_due: bool,
}

impl Round {
    pub fn of(pod: &Pod, observed: &RuntimePod) -> Round {
        let last = observed.containers.iter().map(|instance| instance.round).max().unwrap_or(0);
        let is_due = pod.init_and_main_containers().filter(|c| !c.restart_policy_rules.is_empty()).any(|container| {
            let ended =
                observed.latest(&container.name).filter(|c| c.round == last && c.state == ContainerState::Exited);
            ended.is_some_and(|instance| action(container, instance.exit_code) == Some(RESTART_ALL))
        });
        Round { number: last.saturating_add(is_due.into()), is_due }
    }
}
