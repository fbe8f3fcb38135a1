//! Builds and inspects the pods of a Job. Pure.

use apimachinery::{meta, tree};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::plan;
use super::policy::{self, FailureAction};
use crate::{clock, pod_control, pods};

/// The finalizer of every pod that has not been counted yet.
pub(super) const FINALIZER: &str = "batch.kubernetes.io/job-tracking";
const INDEX: &str = "batch.kubernetes.io/job-completion-index";
const FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
const IGNORED_FAILURES: &str = "batch.kubernetes.io/job-index-ignored-failure-count";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Unknown,
    Succeeded,
    Failed,
}

/// Tells whether the pod still has the tracking finalizer.
pub(super) fn is_tracked(pod: &Value) -> bool {
    meta::finalizers(pod).contains(&FINALIZER)
}

/// Classifies a pod. A terminating pod counts as failed, unless [`replaces_only_failed`] holds.
pub(super) fn outcome(job: &Value, pod: &Value) -> Outcome {
    match tree::str_at(pod, &["status", "phase"]) {
        "Succeeded" => Outcome::Succeeded,
        "Failed" => Outcome::Failed,
        _ if meta::deletion_timestamp(pod).is_some() && !replaces_only_failed(job) => Outcome::Failed,
        _ => Outcome::Unknown,
    }
}

/// Tells whether pods are replaced only after they have reached the Failed phase.
pub(super) fn replaces_only_failed(job: &Value) -> bool {
    tree::str_at(job, &["spec", "podReplacementPolicy"]) == "Failed" || tree::has(&job["spec"], "podFailurePolicy")
}

/// Reads the completion index annotation.
pub(super) fn index(pod: &Value) -> Option<i64> {
    meta::annotation(pod, INDEX)?.parse().ok()
}

fn number(pod: &Value, annotation: &str) -> i64 {
    meta::annotation(pod, annotation).and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Counts the failures of the pod's index, including this pod's.
pub(super) fn failures_after(job: &Value, pod: &Value) -> i64 {
    number(pod, FAILURES) + i64::from(policy::match_failure_policy(job, pod) != FailureAction::Ignore)
}

/// Sums the restart counts of all containers.
pub(super) fn restarts(pod: &Value) -> i64 {
    let all = pods::container_statuses(pod);
    all.map(|status| tree::int_at(status, &["restartCount"]).unwrap_or(0)).sum()
}

/// Returns the time at which the last container terminated, or else the pod's creation time.
pub(super) fn ended_at(pod: &Value) -> Option<Timestamp> {
    let statuses = tree::items(pod, &["status", "containerStatuses"]).iter();
    let ended =
        statuses.filter_map(|s| clock::parse(tree::at(s, &["state", "terminated", "finishedAt"])?.as_str()?)).max();
    ended.or_else(|| clock::parse(meta::creation_timestamp(pod)))
}

/// Builds a pod. For an Indexed Job, `earlier` is the most recently failed pod with the same index.
pub(super) fn build(job: &Value, index: Option<i64>, earlier: Option<&Value>) -> Value {
    let mut pod = pod_control::from_template(job, &job["spec"]["template"]);
    let mut finalizers = tree::items(&pod, &["metadata", "finalizers"]).to_vec();
    finalizers.push(FINALIZER.into());
    pod["metadata"]["finalizers"] = finalizers.into();
    let Some(index) = index.filter(|_| plan::is_indexed(job)) else { return pod };
    let text = index.to_string();
    let host = format!("{}-{index}", meta::name(job));
    pod["metadata"]["generateName"] = format!("{host}-").into();
    meta::set_annotation(&mut pod, INDEX, &text);
    meta::set_label(&mut pod, INDEX, &text);
    pod["spec"]["hostname"] = host.into();
    if tree::has(&job["spec"], "backoffLimitPerIndex") {
        let mut counted = 0;
        let mut ignored = 0;
        if let Some(earlier) = earlier {
            let ignore = policy::match_failure_policy(job, earlier) == FailureAction::Ignore;
            counted = number(earlier, FAILURES) + i64::from(!ignore);
            ignored = number(earlier, IGNORED_FAILURES) + i64::from(ignore);
        }
        meta::set_annotation(&mut pod, FAILURES, &counted.to_string());
        if ignored > 0 {
            meta::set_annotation(&mut pod, IGNORED_FAILURES, &ignored.to_string());
        }
    }
    let from = json!({"fieldRef": {"fieldPath": format!("metadata.labels['{INDEX}']")}});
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
