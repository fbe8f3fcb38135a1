//! Validation of Job status updates: consistent conditions, monotonic counters and immutable times.
//!
//! Most rules ratchet: they apply only to changed fields, so that an already inconsistent status can still be updated.

use std::collections::BTreeSet;

use serde_json::Value;

use super::batch::count_indexes;
use super::tree::{at, bool_at, has, int_at, items, same, str_at};
use super::validation::{IMMUTABLE, non_negative};
use crate::errors::FieldError;

const CONDITIONS: &str = "status.conditions";

fn has_condition(job: &Value, kind: &str) -> bool {
    items(job, &["status", "conditions"]).iter().any(|c| str_at(c, &["type"]) == kind && c["status"] == "True")
}

fn is_finished(job: &Value) -> bool {
    has_condition(job, "Complete") || has_condition(job, "Failed")
}

pub fn validate(errors: &mut Vec<FieldError>, new: &Value, old: &Value) {
    for field in ["active", "succeeded", "failed", "ready", "terminating"] {
        non_negative(errors, &format!("status.{field}"), at(new, &["status", field]));
    }
    validate_uncounted(errors, new);
    validate_conditions(errors, new, old);
    validate_times(errors, new, old);
    validate_counts(errors, new, old);
    validate_indexes(errors, new, old);
}

fn reject_conditions(errors: &mut Vec<FieldError>, detail: impl Into<String>) {
    errors.push(FieldError::invalid_omitted(CONDITIONS, detail));
}

fn validate_uncounted(errors: &mut Vec<FieldError>, job: &Value) {
    let mut seen = BTreeSet::new();
    for list in ["succeeded", "failed"] {
        for (i, uid) in items(job, &["status", "uncountedTerminatedPods", list]).iter().enumerate() {
            let path = format!("status.uncountedTerminatedPods.{list}[{i}]");
            let uid = uid.as_str().unwrap_or_default();
            if uid.is_empty() {
                errors.push(FieldError::invalid(path, uid, "must not be empty"));
            } else if !seen.insert(uid) {
                errors.push(FieldError::duplicate(path, uid));
            }
        }
    }
}

/// Checks mutually exclusive and dependent conditions, and that terminal ones are not removed.
fn validate_conditions(errors: &mut Vec<FieldError>, new: &Value, old: &Value) {
    let changed = |kind: &str| has_condition(new, kind) && !has_condition(old, kind);
    let ends = changed("Complete") || changed("Failed");
    if has_condition(new, "Complete") && has_condition(new, "Failed") && ends {
        reject_conditions(errors, "cannot set Complete=True and Failed=true conditions");
    }
    if has_condition(new, "Complete")
        && has_condition(new, "FailureTarget")
        && (changed("Complete") || changed("FailureTarget"))
    {
        reject_conditions(errors, "cannot set Complete=True and FailureTarget=true conditions");
    }
    if changed("Failed") && !has_condition(new, "FailureTarget") {
        reject_conditions(errors, "cannot set Failed=True condition without the FailureTarget=true condition");
    }
    if changed("Complete") && !has_condition(new, "SuccessCriteriaMet") {
        reject_conditions(errors, "cannot set Complete=True condition without the SuccessCriteriaMet=true condition");
    }
    for other in ["Failed", "FailureTarget"] {
        if has_condition(new, "SuccessCriteriaMet") && has_condition(new, other) {
            reject_conditions(errors, format!("cannot set SuccessCriteriaMet=True and {other}=true conditions"));
        }
    }
    if has(&new["spec"], "successPolicy") && has_condition(new, "Complete") && !has_condition(new, "SuccessCriteriaMet")
    {
        let detail = "cannot set Complete=True for Job with SuccessPolicy unless SuccessCriteriaMet=True";
        reject_conditions(errors, detail);
    }
    for kind in
        ["Failed", "Complete", "FailureTarget"].into_iter().filter(|k| has_condition(old, k) && !has_condition(new, k))
    {
        reject_conditions(errors, format!("cannot disable the terminal {kind}=True condition"));
    }
    if has_condition(old, "SuccessCriteriaMet") && !has_condition(new, "SuccessCriteriaMet") {
        reject_conditions(errors, "cannot disable the SuccessCriteriaMet=True condition");
    }
    if has_condition(old, "Complete")
        && !has_condition(old, "SuccessCriteriaMet")
        && has_condition(new, "SuccessCriteriaMet")
    {
        reject_conditions(errors, "cannot set SuccessCriteriaMet=True for Job already has Complete=true conditions");
    }
}

fn validate_times(errors: &mut Vec<FieldError>, new: &Value, old: &Value) {
    let time = |job: &Value, field: &str| at(job, &["status", field]).cloned();
    let start = time(new, "startTime");
    let end = time(new, "completionTime");
    let was_start = time(old, "startTime");
    let was_end = time(old, "completionTime");
    let path = "status.completionTime";
    let completes = has_condition(new, "Complete") != has_condition(old, "Complete");
    let started = start != was_start;
    let stopped = end != was_end;
    if let Some(end) = end.clone().filter(|_| (completes || stopped) && !has_condition(new, "Complete")) {
        let detail = "cannot set completionTime when there is no Complete=True condition";
        errors.push(FieldError::invalid(path, end, detail));
    }
    if end.is_none() && has_condition(new, "Complete") && (completes || stopped) {
        errors.push(FieldError::required(path, "completionTime is required for Complete jobs"));
    }
    let moment = |v: &Value| v.as_str().and_then(|t| t.parse::<jiff::Timestamp>().ok());
    if let (Some(s), Some(e)) = (&start, &end)
        && (started || stopped)
        && moment(e) < moment(s)
    {
        errors.push(FieldError::invalid(path, e.clone(), "must be equal to or after `startTime`"));
    }
    if start.is_none() && is_finished(new) && (started || is_finished(old) != is_finished(new)) {
        errors.push(FieldError::required("status.startTime", "startTime is required for finished job"));
    }
    if let Some(end) = end.filter(|_| was_end.is_some() && stopped && has_condition(old, "Complete")) {
        errors.push(FieldError::invalid(path, end, IMMUTABLE));
    }
    // A suspended Job may clear its startTime, which is set again on resume.
    if was_start.is_some() && start.is_none() && !bool_at(new, &["spec", "suspend"]) {
        errors.push(FieldError::required("status.startTime", "startTime cannot be removed for unsuspended job"));
    }
}

fn validate_counts(errors: &mut Vec<FieldError>, new: &Value, old: &Value) {
    let count = |job: &Value, field: &str| int_at(job, &["status", field]).unwrap_or(0);
    let ends = is_finished(new) && !is_finished(old);
    let grown = |field: &str| ends || count(new, field) != count(old, field);
    for field in ["active", "terminating"] {
        if is_finished(new) && count(new, field) > 0 && grown(field) {
            let detail = format!("{field}>0 is invalid for finished job");
            errors.push(FieldError::invalid(format!("status.{field}"), count(new, field), detail));
        }
    }
    let pods = |job: &Value| at(job, &["status", "uncountedTerminatedPods"]).cloned().unwrap_or_default();
    let some = ["succeeded", "failed"].iter().any(|l| !items(&pods(new), &[l]).is_empty());
    if is_finished(new) && some && (ends || !same(Some(&pods(new)), Some(&pods(old)))) {
        let detail = "must be empty for finished job";
        errors.push(FieldError::invalid("status.uncountedTerminatedPods", pods(new), detail));
    }
    if count(new, "ready") > count(new, "active") && (grown("ready") || grown("active")) {
        let detail = "cannot set more ready pods than active";
        errors.push(FieldError::invalid("status.ready", count(new, "ready"), detail));
    }
    for field in ["failed", "succeeded"] {
        // Scaling down an indexed Job drops the successes of the removed indexes.
        let shrinks = field == "succeeded" && str_at(new, &["spec", "completionMode"]) == "Indexed";
        if count(new, field) < count(old, field) && !shrinks {
            let detail = format!("cannot decrease the {field} counter");
            errors.push(FieldError::invalid(format!("status.{field}"), count(new, field), detail));
        }
    }
}

fn validate_indexes(errors: &mut Vec<FieldError>, new: &Value, old: &Value) {
    let completions = int_at(new, &["spec", "completions"]);
    let indexed = str_at(new, &["spec", "completionMode"]) == "Indexed";
    let text = |job: &Value, field: &str| str_at(job, &["status", field]).to_owned();
    let limited = has(&new["spec"], "backoffLimitPerIndex");
    for (field, applies) in [("completedIndexes", indexed), ("failedIndexes", limited)] {
        let path = format!("status.{field}");
        let value = text(new, field);
        if value == text(old, field) || !has(&new["status"], field) {
            continue;
        }
        if let Some(reason) = completions.filter(|_| applies).and_then(|n| count_indexes(&value, n).err()) {
            errors.push(FieldError::invalid(path.clone(), value.as_str(), format!("error parsing {field}: {reason}")));
        }
        let detail = match field {
            "completedIndexes" => "cannot set non-empty completedIndexes when non-indexed completion mode",
            _ => "cannot set non-null failedIndexes when backoffLimitPerIndex is null",
        };
        if !applies && (field == "failedIndexes" || !value.is_empty()) {
            errors.push(FieldError::invalid(path, value, detail));
        }
    }
    let done = text(new, "completedIndexes");
    let failed = text(new, "failedIndexes");
    if let Some(n) = overlap(&done, &failed)
        .filter(|_| failed != text(old, "failedIndexes") || done != text(old, "completedIndexes"))
    {
        let detail = format!("failedIndexes and completedIndexes overlap at index: {n}");
        errors.push(FieldError::invalid("status.failedIndexes", failed, detail));
    }
}

/// Returns the lowest index that is in both lists.
fn overlap(a: &str, b: &str) -> Option<i64> {
    let spans = |text: &str| -> Vec<(i64, i64)> {
        let span = |part: &str| {
            let (from, to) = part.split_once('-').unwrap_or((part, part));
            Some((from.parse().ok()?, to.parse().ok()?))
        };
        text.split(',').filter_map(span).collect()
    };
    let left = spans(a);
    let right = spans(b);
    let common = left.iter().flat_map(|l| right.iter().map(move |r| (l.0.max(r.0), l.1.min(r.1))));
    common.filter(|(from, to)| from <= to).map(|(from, _)| from).min()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn terminal_conditions_are_consistent_and_immutable() {
        let condition = |kind: &str| json!({"type": kind, "status": "True"});
        let job = |status: Value| json!({"spec": {"completions": 5, "completionMode": "Indexed", "backoffLimitPerIndex": 1}, "status": status});
        let running = job(json!({"startTime": "2026-01-01T00:00:00Z", "active": 2, "failed": 1}));
        let done = json!({"startTime": "2026-01-01T00:00:00Z", "completionTime": "2026-01-01T00:01:00Z", "failed": 1,
            "conditions": [condition("SuccessCriteriaMet"), condition("Complete")]});
        let with = |field: &str, value: Value| {
            let mut status = done.clone();
            status[field] = value;
            job(status)
        };
        let errors_of = |new: &Value, old: &Value| -> Vec<String> {
            let mut errors = Vec::new();
            validate(&mut errors, new, old);
            errors.iter().map(ToString::to_string).collect()
        };
        assert_eq!(errors_of(&job(done.clone()), &running), [""; 0]);
        let table = [
            (
                with("completionTime", Value::Null),
                "status.completionTime: Required value: completionTime is required for Complete jobs",
            ),
            (
                with("conditions", json!([condition("Complete")])),
                "status.conditions: Invalid value: cannot set Complete=True condition without the SuccessCriteriaMet=true condition",
            ),
            (with("active", json!(1)), "status.active: Invalid value: 1: active>0 is invalid for finished job"),
            (
                with("completionTime", json!("2025-01-01T00:00:00Z")),
                "status.completionTime: Invalid value: \"2025-01-01T00:00:00Z\": must be equal to or after `startTime`",
            ),
            (with("failed", json!(0)), "status.failed: Invalid value: 0: cannot decrease the failed counter"),
            (with("ready", json!(1)), "status.ready: Invalid value: 1: cannot set more ready pods than active"),
            (
                with("completedIndexes", json!("9")),
                "status.completedIndexes: Invalid value: \"9\": error parsing completedIndexes: too large index: \"9\"",
            ),
        ];
        for (new, want) in table {
            assert!(
                errors_of(&new, &running).iter().any(|e| e == want),
                "{:#?} instead of {want}",
                errors_of(&new, &running)
            );
        }
        let mut both = done.clone();
        both["completedIndexes"] = json!("0,2-3");
        both["failedIndexes"] = json!("3-4");
        assert_eq!(
            errors_of(&job(both), &running),
            ["status.failedIndexes: Invalid value: \"3-4\": failedIndexes and completedIndexes overlap at index: 3"]
        );
        assert!(
            errors_of(&running, &job(done))
                .iter()
                .any(|e| e.ends_with("cannot disable the terminal Complete=True condition"))
        );
    }
}
