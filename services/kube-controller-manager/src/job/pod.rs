//! Builds and inspects the pods of a Job. Pure.

use apimachinery::{meta, tree};
use serde_json::{Value, json};

use super::plan;
use super::policy::{self, FailureAction};
use crate::pod_control;
use crate::pods::{JOB_FAILURES, JOB_IGNORED_FAILURES, JOB_INDEX, JOB_TRACKING, Phase, Pod};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Unknown,
    Succeeded,
    Failed,
}

/// Classifies a pod. A terminating pod counts as failed, unless [`replaces_only_failed`] holds.
pub(super) fn outcome(job: &Value, pod: &Pod) -> Outcome {
    match pod.phase {
        Phase::Succeeded => Outcome::Succeeded,
        Phase::Failed => Outcome::Failed,
        _ if pod.is_terminating && !replaces_only_failed(job) => Outcome::Failed,
        _ => Outcome::Unknown,
    }
}

/// Tells whether pods are replaced only after they have reached the Failed phase.
pub(super) fn replaces_only_failed(job: &Value) -> bool {
    tree::str_at(job, &["spec", "podReplacementPolicy"]) == "Failed" || tree::has(&job["spec"], "podFailurePolicy")
}

/// Counts the failures of the pod's index, including this pod's.
pub(super) fn failures_after(job: &Value, pod: &Pod) -> i64 {
    pod.job().failures + i64::from(policy::match_failure_policy(job, pod) != FailureAction::Ignore)
}

/// Builds a pod. For an Indexed Job, `earlier` is the most recently failed pod with the same index.
pub(super) fn build(job: &Value, index: Option<i64>, earlier: Option<&Pod>) -> Value {
    let mut pod = pod_control::from_template(job, &job["spec"]["template"]);
    let mut finalizers = tree::items(&pod, &["metadata", "finalizers"]).to_vec();
    finalizers.push(JOB_TRACKING.into());
    pod["metadata"]["finalizers"] = finalizers.into();
    let Some(index) = index.filter(|_| plan::is_indexed(job)) else { return pod };
    let text = index.to_string();
    let host = format!("{}-{index}", meta::name(job));
    pod["metadata"]["generateName"] = format!("{host}-").into();
    meta::set_annotation(&mut pod, JOB_INDEX, &text);
    meta::set_label(&mut pod, JOB_INDEX, &text);
    pod["spec"]["hostname"] = host.into();
    if tree::has(&job["spec"], "backoffLimitPerIndex") {
        let mut counted = 0;
        let mut ignored = 0;
        if let Some(earlier) = earlier {
            let ignore = policy::match_failure_policy(job, earlier) == FailureAction::Ignore;
            counted = earlier.job().failures + i64::from(!ignore);
            ignored = earlier.job().ignored_failures + i64::from(ignore);
        }
        meta::set_annotation(&mut pod, JOB_FAILURES, &counted.to_string());
        if ignored > 0 {
            meta::set_annotation(&mut pod, JOB_IGNORED_FAILURES, &ignored.to_string());
        }
    }
    let from = json!({"fieldRef": {"fieldPath": format!("metadata.labels['{JOB_INDEX}']")}});
    for list in ["initContainers", "containers"] {
        for container in pod["spec"][list].as_array_mut().into_iter().flatten() {
            let mut env = tree::items(container, &["env"]).to_vec();
            if !env.iter().any(|e| e["name"] == "JOB_COMPLETION_INDEX") {
                env.push(json!({"name": "JOB_COMPLETION_INDEX", "valueFrom": from}));
                container["env"] = env.into();
            }
        }
    }
    pod
}
