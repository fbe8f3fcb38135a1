//! Jobs and CronJobs: pods that run to completion.

use apimachinery::selector::LabelSelector;
use apimachinery::time::load_location;
use apimachinery::{cron, meta};
use serde_json::{Value, json};

use super::GarbageCollectionPolicy;
use super::hooks::Strategy;
use super::pod_defaults;
use super::tree::{
    at, bool_at, default, each_indexed, has, int_at, items, map_at, object, remove, restore, same, set, str_at,
};
use super::validation::{
    IMMUTABLE, dns_label, immutable, non_negative, one_of, optional_one_of, qualified_name, required_one_of,
    validate_label_selector,
};
use super::workload::validate_template_spec;
use crate::errors::FieldError;

pub static JOB: Strategy = Strategy {
    defaults: |j| set_defaults_job_spec(object(j, "spec")),
    prepare_for_create: |_, j| {
        if !bool_at(j, &["spec", "manualSelector"]) {
            generate_selector(j);
        }
        label_from_template(j);
        Ok(())
    },
    prepare_for_update: |_, _, new, _| {
        label_from_template(new);
        Ok(())
    },
    validate: |errors, j| {
        let spec = at(j, &["spec"]).unwrap_or(&Value::Null);
        validate_spec(errors, "spec", spec);
        validate_selector(errors, j);
    },
    validate_create: validate_job_create,
    validate_update: validate_job_update,
    selectable_fields: |j| vec![("status.successful", int_at(j, &["status", "succeeded"]).unwrap_or(0).to_string())],
    garbage_collection_policy: GarbageCollectionPolicy::OrphanDependents,
    ..Strategy::SPEC_STATUS
};

pub static CRON_JOB: Strategy = Strategy {
    defaults: |c| {
        let spec = object(c, "spec");
        default(spec, "concurrencyPolicy", "Allow");
        default(spec, "suspend", false);
        default(spec, "successfulJobsHistoryLimit", 3);
        default(spec, "failedJobsHistoryLimit", 1);
        let job = object(spec, "jobTemplate");
        object(job, "metadata");
        pod_defaults::set_defaults_template(object(job, "spec"));
    },
    validate: validate_cron_job,
    validate_create: validate_cron_job_create,
    validate_update: validate_cron_job_update,
    ..Strategy::SPEC_STATUS
};

/// Leaves room for the 11-character suffix of the Jobs' names.
const CRON_NAME_MAX: usize = 52;
const MANAGED_BY_MAX: usize = 63;
/// Maximum parallelism of an indexed Job.
const PARALLEL_MAX: i64 = 100_000;
/// Limit on parallelism and maxFailedIndexes with backoffLimitPerIndex and more than [`PARALLEL_MAX`] completions.
const MANY_PARALLEL_MAX: i64 = 10_000;
const POLICY_RULES_MAX: usize = 20;
/// Maximum length of an index list, in bytes.
const INDEXES_MAX: usize = 64 * 1024;
const LEGACY_UID_LABEL: &str = "controller-uid";
const UID_LABEL: &str = "batch.kubernetes.io/controller-uid";
const NAME_LABEL: &str = "batch.kubernetes.io/job-name";

fn set_defaults_job_spec(spec: &mut Value) {
    // Both unset is one run; only parallelism set is a work queue without a fixed number of completions.
    if !has(spec, "completions") && !has(spec, "parallelism") {
        set(spec, "completions", 1);
    }
    default(spec, "parallelism", 1);
    default(spec, "backoffLimit", if has(spec, "backoffLimitPerIndex") { i64::from(i32::MAX) } else { 6 });
    default(spec, "completionMode", "NonIndexed");
    default(spec, "suspend", false);
    default(spec, "podReplacementPolicy", if has(spec, "podFailurePolicy") { "Failed" } else { "TerminatingOrFailed" });
    if let Some(rules) = spec.pointer_mut("/podFailurePolicy/rules").and_then(Value::as_array_mut) {
        for rule in rules {
            super::tree::each(rule, "onPodConditions", |c| default(c, "status", "True"));
        }
    }
    pod_defaults::set_defaults_template(spec);
}

/// Copies the template's labels, including the generated ones, to a Job that has none.
fn label_from_template(job: &mut Value) {
    if map_at(job, &["metadata", "labels"]).is_none_or(serde_json::Map::is_empty)
        && let Some(labels) = at(job, &["spec", "template", "metadata", "labels"]).cloned()
        && labels.as_object().is_some_and(|l| !l.is_empty())
    {
        set(object(job, "metadata"), "labels", labels);
    }
}

fn generate_selector(job: &mut Value) {
    set(&mut job["spec"], "manualSelector", false);
    let uid = str_at(job, &["metadata", "uid"]).to_owned();
    let name = str_at(job, &["metadata", "name"]).to_owned();
    let labels = object(object(object(&mut job["spec"], "template"), "metadata"), "labels");
    // Conflicting values from the client are kept, and rejected by validation.
    for (key, value) in [(LEGACY_UID_LABEL, &uid), ("job-name", &name), (UID_LABEL, &uid), (NAME_LABEL, &name)] {
        default(labels, key, value.clone());
    }
    let selector = object(&mut job["spec"], "selector");
    default(object(selector, "matchLabels"), UID_LABEL, uid);
}

/// Validates a JobSpec in a Job or in a CronJob's template.
fn validate_spec(errors: &mut Vec<FieldError>, path: &str, spec: &Value) {
    let counted = [
        "parallelism",
        "completions",
        "activeDeadlineSeconds",
        "backoffLimit",
        "ttlSecondsAfterFinished",
        "backoffLimitPerIndex",
        "maxFailedIndexes",
    ];
    for field in counted {
        non_negative(errors, &format!("{path}.{field}"), spec.get(field));
    }
    validate_indexes(errors, path, spec);
    if let Some(manager) = at(spec, &["managedBy"]).and_then(Value::as_str) {
        super::validation::validate_domain_prefixed_path(errors, &format!("{path}.managedBy"), manager);
        if manager.len() > MANAGED_BY_MAX {
            errors.push(FieldError::too_long(format!("{path}.managedBy"), MANAGED_BY_MAX));
        }
    }
    if let Some(policy) = at(spec, &["podFailurePolicy"]) {
        validate_failure_policy(errors, &format!("{path}.podFailurePolicy"), policy, spec);
    }
    if let Some(policy) = at(spec, &["successPolicy"]) {
        validate_success_policy(errors, &format!("{path}.successPolicy"), policy, spec);
    }
    let known: &[&str] = if has(spec, "podFailurePolicy") { &["Failed"] } else { &["Failed", "TerminatingOrFailed"] };
    optional_one_of(errors, path, spec, "podReplacementPolicy", known);
    validate_template_spec(errors, &format!("{path}.template"), at(spec, &["template"]).unwrap_or(&Value::Null));
    let restart = str_at(spec, &["template", "spec", "restartPolicy"]);
    let path = format!("{path}.template.spec.restartPolicy");
    match restart {
        "" | "Always" => errors.push(FieldError::required(path, "valid values: \"OnFailure\", \"Never\"")),
        "OnFailure" if has(spec, "podFailurePolicy") => {
            let detail = "only \"Never\" is supported when podFailurePolicy is specified";
            errors.push(FieldError::invalid(path, restart, detail));
        }
        other => one_of(errors, &path, other, &["OnFailure", "Never"]),
    }
}

/// Pods of an indexed Job get the hostname `NAME-INDEX`, which must be a DNS label.
fn validate_job_create(errors: &mut Vec<FieldError>, job: &Value) {
    let name = str_at(job, &["metadata", "name"]);
    let spec = at(job, &["spec"]).unwrap_or(&Value::Null);
    let completions = int_at(spec, &["completions"]).unwrap_or(0);
    let host = format!("{name}-{}", completions - 1);
    if str_at(spec, &["completionMode"]) == "Indexed" && completions > 0 && !dns_label(&host).is_empty() {
        let detail = format!("will not able to create pod with invalid DNS label: {host}");
        errors.push(FieldError::invalid("metadata.name", name, detail));
    }
    validate_generated_selector(errors, job);
}

/// Requires the generated labels and selector unless `manualSelector` is set, so that a Job cannot adopt other pods by
/// accident.
fn validate_generated_selector(errors: &mut Vec<FieldError>, job: &Value) {
    if bool_at(job, &["spec", "manualSelector"]) {
        return;
    }
    let name = str_at(job, &["metadata", "name"]);
    let uid = str_at(job, &["metadata", "uid"]);
    let own = [(LEGACY_UID_LABEL, uid), ("job-name", name), (UID_LABEL, uid), (NAME_LABEL, name)];
    let labels = at(job, &["spec", "template", "metadata", "labels"]).unwrap_or(&Value::Null);
    for (key, want) in own {
        let path = format!("spec.template.metadata.labels[{key}]");
        match labels.get(key).and_then(Value::as_str) {
            None => errors.push(FieldError::required(path, format!("must be '{want}'"))),
            Some(is) if is != want => {
                errors.push(FieldError::invalid(path, labels.clone(), format!("must be '{want}'")));
            }
            Some(_) => {}
        }
    }
    let expected = own.into_iter().map(|(k, v)| (k.to_owned(), Value::from(v))).collect();
    let selector = at(job, &["spec", "selector"]).unwrap_or(&Value::Null);
    if LabelSelector::from_object(selector).is_ok_and(|s| !s.matches(Some(&expected))) {
        errors.push(FieldError::invalid("spec.selector", selector.clone(), "`selector` not auto-generated"));
    }
}

fn validate_indexes(errors: &mut Vec<FieldError>, path: &str, spec: &Value) {
    let mode = str_at(spec, &["completionMode"]);
    let indexed = mode == "Indexed";
    if !mode.is_empty() {
        one_of(errors, &format!("{path}.completionMode"), mode, &["NonIndexed", "Indexed"]);
    }
    if indexed && !has(spec, "completions") {
        errors.push(FieldError::required(format!("{path}.completions"), "when completion mode is Indexed"));
    }
    let parallel = int_at(spec, &["parallelism"]).unwrap_or(0);
    if indexed && parallel > PARALLEL_MAX {
        let detail = format!("must be less than or equal to {PARALLEL_MAX} when completion mode is Indexed");
        errors.push(FieldError::invalid(format!("{path}.parallelism"), parallel, detail));
    }
    if has(spec, "maxFailedIndexes") && !has(spec, "backoffLimitPerIndex") {
        let detail = "when maxFailedIndexes is specified";
        errors.push(FieldError::required(format!("{path}.backoffLimitPerIndex"), detail));
    }
    let failed = int_at(spec, &["maxFailedIndexes"]);
    let completions = int_at(spec, &["completions"]).unwrap_or(0);
    let mut too_many = |field: &str, n: i64, detail: String| {
        errors.push(FieldError::invalid(format!("{path}.{field}"), n, detail));
    };
    if !indexed {
        for field in ["backoffLimitPerIndex", "maxFailedIndexes"] {
            if let Some(n) = int_at(spec, &[field]) {
                too_many(field, n, "requires indexed completion mode".to_owned());
            }
        }
        return;
    }
    if let Some(n) = failed.filter(|n| has(spec, "completions") && *n > completions) {
        too_many("maxFailedIndexes", n, "must be less than or equal to completions".to_owned());
    }
    if let Some(n) = failed.filter(|n| *n > PARALLEL_MAX) {
        too_many("maxFailedIndexes", n, format!("must be less than or equal to {PARALLEL_MAX}"));
    }
    if completions <= PARALLEL_MAX || !has(spec, "backoffLimitPerIndex") {
        return;
    }
    let most = |limit: i64| {
        format!(
            "must be less than or equal to {limit} when completions are above {PARALLEL_MAX} and used with backoff limit per index"
        )
    };
    if parallel > MANY_PARALLEL_MAX {
        too_many("parallelism", parallel, most(MANY_PARALLEL_MAX));
    }
    match failed {
        Some(n) if n > MANY_PARALLEL_MAX => too_many("maxFailedIndexes", n, most(MANY_PARALLEL_MAX)),
        Some(_) => {}
        None => {
            let detail = format!("must be specified when completions is above {PARALLEL_MAX}");
            errors.push(FieldError::required(format!("{path}.maxFailedIndexes"), detail));
        }
    }
}

fn validate_failure_policy(errors: &mut Vec<FieldError>, path: &str, policy: &Value, spec: &Value) {
    let rules = items(policy, &["rules"]);
    if rules.len() > POLICY_RULES_MAX {
        errors.push(FieldError::too_many(format!("{path}.rules"), rules.len(), POLICY_RULES_MAX));
    }
    for (i, rule) in rules.iter().enumerate() {
        let path = format!("{path}.rules[{i}]");
        let action = str_at(rule, &["action"]);
        validate_enum(errors, &format!("{path}.action"), action, &["Count", "FailIndex", "FailJob", "Ignore"]);
        if action == "FailIndex" && !has(spec, "backoffLimitPerIndex") {
            let detail = "requires the backoffLimitPerIndex to be set";
            errors.push(FieldError::invalid(format!("{path}.action"), action, detail));
        }
        let codes = at(rule, &["onExitCodes"]);
        let conditions = items(rule, &["onPodConditions"]);
        match (codes, conditions.is_empty()) {
            (Some(_), false) => {
                let detail = "specifying both OnExitCodes and OnPodConditions is not supported";
                errors.push(FieldError::invalid_omitted(path.clone(), detail));
            }
            (None, true) => {
                let detail = "specifying one of OnExitCodes and OnPodConditions is required";
                errors.push(FieldError::invalid_omitted(path.clone(), detail));
            }
            _ => {}
        }
        if let Some(codes) = codes {
            validate_exit_codes(errors, &format!("{path}.onExitCodes"), codes, spec);
        }
        if conditions.len() > POLICY_RULES_MAX {
            errors.push(FieldError::too_many(format!("{path}.onPodConditions"), conditions.len(), POLICY_RULES_MAX));
        }
        for (j, c) in conditions.iter().enumerate() {
            let path = format!("{path}.onPodConditions[{j}]");
            super::validation::validate_format(errors, &format!("{path}.type"), str_at(c, &["type"]), qualified_name);
            validate_enum(errors, &format!("{path}.status"), str_at(c, &["status"]), &["False", "True", "Unknown"]);
        }
    }
}

/// Like [`required_one_of`], but the error for an empty value lists the valid ones.
fn validate_enum(errors: &mut Vec<FieldError>, path: &str, v: &str, allowed: &[&str]) {
    if v.is_empty() {
        let list = allowed.iter().map(|a| format!("{a:?}")).collect::<Vec<_>>().join(" ");
        errors.push(FieldError::required(path, format!("valid values: [{list}]")));
    } else {
        one_of(errors, path, v, allowed);
    }
}

fn validate_exit_codes(errors: &mut Vec<FieldError>, path: &str, codes: &Value, spec: &Value) {
    let operator = str_at(codes, &["operator"]);
    validate_enum(errors, &format!("{path}.operator"), operator, &["In", "NotIn"]);
    let name = at(codes, &["containerName"]).and_then(Value::as_str);
    let lists = ["containers", "initContainers"].iter().flat_map(|l| items(spec, &["template", "spec", l]));
    if let Some(name) = name
        && !lists.into_iter().any(|c| str_at(c, &["name"]) == name)
    {
        let detail = "must be one of the container or initContainer names in the pod template";
        errors.push(FieldError::invalid(format!("{path}.containerName"), name, detail));
    }
    let values: Vec<i64> = items(codes, &["values"]).iter().filter_map(Value::as_i64).collect();
    let path = format!("{path}.values");
    if values.is_empty() {
        errors.push(FieldError::invalid(path.clone(), values.clone(), "at least one value is required"));
    } else if values.len() > 255 {
        errors.push(FieldError::too_many(path.clone(), values.len(), 255));
    }
    for (i, n) in values.iter().enumerate() {
        if operator == "In" && *n == 0 {
            errors.push(FieldError::invalid(format!("{path}[{i}]"), 0, "must not be 0 for the In operator"));
        }
        if values[..i].contains(n) {
            errors.push(FieldError::duplicate(format!("{path}[{i}]"), *n));
        }
    }
    if !values.is_sorted() {
        errors.push(FieldError::invalid(path, values, "must be ordered"));
    }
}

fn validate_success_policy(errors: &mut Vec<FieldError>, path: &str, policy: &Value, spec: &Value) {
    if str_at(spec, &["completionMode"]) != "Indexed" {
        errors.push(FieldError::invalid(path, policy.clone(), "requires indexed completion mode"));
        return;
    }
    let rules = items(policy, &["rules"]);
    if rules.is_empty() {
        errors.push(FieldError::required(
            format!("{path}.rules"),
            "at least one rules must be specified when the successPolicy is specified",
        ));
    }
    if rules.len() > POLICY_RULES_MAX {
        errors.push(FieldError::too_many(format!("{path}.rules"), rules.len(), POLICY_RULES_MAX));
    }
    let completions = int_at(spec, &["completions"]).unwrap_or(0);
    for (i, rule) in rules.iter().enumerate() {
        let path = format!("{path}.rules[{i}]");
        let count = int_at(rule, &["succeededCount"]);
        let chosen = at(rule, &["succeededIndexes"]);
        if count.is_none() && chosen.is_none() {
            let detail = "at least one of succeededCount or succeededIndexes must be specified";
            errors.push(FieldError::required(path.clone(), detail));
        }
        let mut named = None;
        if let Some(text) = chosen.and_then(Value::as_str) {
            let path = format!("{path}.succeededIndexes");
            if text.len() > INDEXES_MAX {
                errors.push(FieldError::too_long(path.clone(), INDEXES_MAX));
            }
            named = Some(count_indexes(text, completions).unwrap_or_else(|reason| {
                errors.push(FieldError::invalid(path, text, format!("error parsing succeededIndexes: {reason}")));
                0
            }));
        }
        let Some(n) = count else { continue };
        let path = format!("{path}.succeededCount");
        non_negative(errors, &path, Some(&json!(n)));
        if n > completions {
            let detail = format!("must be less than or equal to {completions} (the number of specified completions)");
            errors.push(FieldError::invalid(path.clone(), n, detail));
        }
        if let Some(most) = named.filter(|most| n > *most) {
            let detail = format!(
                "must be less than or equal to {most} (the number of indexes in the specified succeededIndexes field)"
            );
            errors.push(FieldError::invalid(path, n, detail));
        }
    }
}

/// Counts the indexes in a list such as `1,3-5`. They must be ascending and below `completions`.
pub fn count_indexes(text: &str, completions: i64) -> Result<i64, String> {
    if text.is_empty() {
        return Ok(0);
    }
    let number = |t: &str| match t.parse::<i64>() {
        Err(_) => Err(format!("cannot convert string to integer for index: {t:?}")),
        Ok(n) if n >= completions => Err(format!("too large index: {t:?}")),
        Ok(n) => Ok(n),
    };
    let disorder = |before: i64, now: i64| format!("non-increasing order, previous: {before}, current: {now}");
    let mut last = None;
    let mut total = 0;
    for part in text.split(',') {
        let limits: Vec<&str> = part.split('-').collect();
        let (from, to) = match limits.as_slice() {
            [one] => (number(one)?, number(one)?),
            [from, to] => match (number(from)?, number(to)?) {
                (from, to) if from >= to => return Err(disorder(from, to)),
                ends => ends,
            },
            _ => {
                return Err(format!(
                    "the fragment {part:?} violates the requirement that an index interval can have at most two parts separated by '-'"
                ));
            }
        };
        if let Some(last) = last.filter(|last| *last >= from) {
            return Err(disorder(last, from));
        }
        total += to - from + 1;
        last = Some(to);
    }
    Ok(total)
}

fn validate_selector(errors: &mut Vec<FieldError>, job: &Value) {
    let Some(selector) = at(job, &["spec", "selector"]) else {
        errors.push(FieldError::required("spec.selector", ""));
        return;
    };
    validate_label_selector(errors, "spec.selector", selector);
    let own = map_at(job, &["spec", "template", "metadata", "labels"]);
    if LabelSelector::from_object(selector).is_ok_and(|s| !s.matches(own)) {
        let value = at(job, &["spec", "template", "metadata", "labels"]).cloned().unwrap_or(Value::Null);
        errors.push(FieldError::invalid(
            "spec.template.metadata.labels",
            value,
            "`selector` does not match template `labels`",
        ));
    }
}

/// The fields of a pod template that are mutable while its Job is at rest, besides node affinity and resources.
const SCHEDULING_DIRECTIVES: [&str; 3] = ["nodeSelector", "tolerations", "schedulingGates"];

fn validate_job_update(errors: &mut Vec<FieldError>, sub: Option<&str>, new: &Value, old: &Value) {
    if sub == Some("status") {
        super::job_status_validation::validate(errors, new, old);
    }
    if sub.is_some() {
        return;
    }
    // Jobs that predate the prefixed labels are exempt.
    let older = at(old, &["spec", "template", "metadata", "labels", UID_LABEL]).is_none();
    if bool_at(old, &["spec", "manualSelector"]) || !older {
        validate_generated_selector(errors, new);
    }
    let indexed = str_at(new, &["spec", "completionMode"]) == "Indexed";
    let is = at(new, &["spec", "completions"]);
    let was = at(old, &["spec", "completions"]);
    if !indexed {
        immutable(errors, "spec.completions", is, was);
    } else if !same(is, was) && is.is_some() && int_at(new, &["spec", "parallelism"]) != is.and_then(Value::as_i64) {
        let detail = "can only be modified in tandem with spec.parallelism";
        errors.push(FieldError::invalid("spec.completions", is.cloned().unwrap_or(json!(null)), detail));
    }
    for field in
        ["selector", "completionMode", "podFailurePolicy", "backoffLimitPerIndex", "managedBy", "successPolicy"]
    {
        immutable(errors, &format!("spec.{field}"), at(new, &["spec", field]), at(old, &["spec", field]));
    }
    validate_template_update(errors, new, old);
}

/// The template is immutable, unless the Job is suspended and has no active pod (KEP-5440).
fn validate_template_update(errors: &mut Vec<FieldError>, new: &Value, old: &Value) {
    let [template, before] = [new, old].map(|job| &job["spec"]["template"]);
    let is_stopped = at(old, &["status", "startTime"]).is_none() || meta::is_condition_true(old, "Suspended");
    let is_at_rest = bool_at(old, &["spec", "suspend"]) && is_stopped && int_at(old, &["status", "active"]) <= Some(0);
    if !is_at_rest {
        return immutable(errors, "spec.template", Some(template), Some(before));
    }
    let before = &before["spec"];
    let mut rest = template["spec"].clone();
    for field in SCHEDULING_DIRECTIVES {
        restore(&mut rest, before, field);
    }
    restore(object(&mut rest, "affinity"), &before["affinity"], "nodeAffinity");
    if !has(before, "affinity") && rest["affinity"] == json!({}) {
        remove(&mut rest, "affinity");
    }
    for list in ["containers", "initContainers"] {
        each_indexed(&mut rest, list, |i, container| restore(container, &before[list][i], "resources"));
    }
    if !same(Some(&rest), Some(before)) {
        errors.push(FieldError::invalid("spec.template.spec", template["spec"].clone(), IMMUTABLE));
    }
}

fn validate_cron_job(errors: &mut Vec<FieldError>, c: &Value) {
    let spec = at(c, &["spec"]).unwrap_or(&Value::Null);
    match str_at(spec, &["schedule"]) {
        "" => errors.push(FieldError::required("spec.schedule", "")),
        text => {
            if let Err(reason) = cron::parse(text) {
                errors.push(FieldError::invalid("spec.schedule", text, reason.to_string()));
            }
        }
    }
    let policy = str_at(spec, &["concurrencyPolicy"]);
    required_one_of(errors, "spec.concurrencyPolicy", policy, &["Allow", "Forbid", "Replace"]);
    for field in ["startingDeadlineSeconds", "successfulJobsHistoryLimit", "failedJobsHistoryLimit"] {
        non_negative(errors, &format!("spec.{field}"), spec.get(field));
    }
    let job = at(spec, &["jobTemplate", "spec"]).unwrap_or(&Value::Null);
    validate_spec(errors, "spec.jobTemplate.spec", job);
    if let Some(selector) = at(job, &["selector"]) {
        let detail = "`selector` will be auto-generated";
        errors.push(FieldError::invalid("spec.jobTemplate.spec.selector", selector.clone(), detail));
    }
    if bool_at(job, &["manualSelector"]) {
        errors.push(FieldError::not_supported("spec.jobTemplate.spec.manualSelector", true, &["nil", "false"]));
    }
}

fn validate_cron_job_create(errors: &mut Vec<FieldError>, c: &Value) {
    let name = str_at(c, &["metadata", "name"]);
    if name.len() > CRON_NAME_MAX {
        let detail = format!("must be no more than {CRON_NAME_MAX} characters");
        errors.push(FieldError::invalid("metadata.name", name, detail));
    }
    let schedule = str_at(c, &["spec", "schedule"]);
    if schedule.contains("TZ") {
        let detail = "cannot use TZ or CRON_TZ in schedule, use timeZone field instead";
        errors.push(FieldError::invalid("spec.schedule", schedule, detail));
    }
    if let Some(zone) = at(c, &["spec", "timeZone"]).and_then(Value::as_str) {
        validate_time_zone(errors, zone);
    }
}

/// Tolerates TZ in the schedule if the old schedule had it.
fn validate_cron_job_update(errors: &mut Vec<FieldError>, sub: Option<&str>, new: &Value, old: &Value) {
    if sub.is_some() {
        return;
    }
    let schedule = str_at(new, &["spec", "schedule"]);
    let is = at(new, &["spec", "timeZone"]);
    let was = at(old, &["spec", "timeZone"]);
    let tolerated = str_at(old, &["spec", "schedule"]).contains("TZ");
    let detail = match (schedule.contains("TZ"), tolerated, is.is_some()) {
        (true, true, true) => "cannot use both timeZone field and TZ or CRON_TZ in schedule",
        (true, false, _) => "cannot use TZ or CRON_TZ in schedule, use timeZone field instead",
        _ => "",
    };
    if !detail.is_empty() {
        errors.push(FieldError::invalid("spec.schedule", schedule, detail));
    }
    if let Some(zone) = is.filter(|_| is != was).and_then(Value::as_str) {
        validate_time_zone(errors, zone);
    }
}

fn validate_time_zone(errors: &mut Vec<FieldError>, zone: &str) {
    let path = "spec.timeZone";
    let good = |part: &str| {
        (1..=14).contains(&part.len())
            && !matches!(part, "." | "..")
            && !part.starts_with('-')
            && part.bytes().all(|b| b.is_ascii_alphanumeric() || b".-_+".contains(&b))
    };
    if zone.is_empty() {
        errors.push(FieldError::invalid(path, zone, "timeZone must be nil or non-empty string"));
    } else if !zone.split('/').all(good) {
        errors.push(FieldError::invalid(path, zone, format!("unknown time zone {zone}")));
    } else {
        if zone.eq_ignore_ascii_case("local") {
            let detail = "timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones";
            errors.push(FieldError::invalid(path, zone, detail));
        }
        if let Err(reason) = load_location(zone) {
            errors.push(FieldError::invalid(path, zone, reason.to_string()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_lists() {
        assert_eq!(count_indexes("0,2-4", 5), Ok(4));
        for (text, expected) in
            [("1,1", "non-increasing"), ("5", "too large"), ("a", "cannot convert"), ("3-2", "non-increasing")]
        {
            assert!(count_indexes(text, 5).is_err_and(|e| e.contains(expected)), "{text}");
        }
    }
}
