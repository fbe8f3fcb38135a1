//! Small kinds: Lease, PriorityClass, RuntimeClass, ComponentStatus and PodDisruptionBudget.

use serde_json::{Value, json};

use super::container_validation::validate_resource_name;
use super::hooks::Strategy;
use super::scheduling_validation::validate_tolerations;
use super::tree::{at, default, int_at, items, remove, str_at, within};
use super::validation::{
    dns_label, immutable, non_negative, one_of, validate_format, validate_label_selector, validate_labels,
};
use super::workload::zero_status;
use crate::errors::FieldError;

pub static LEASE: Strategy = Strategy {
    defaults: drop_disabled_lease_fields,
    validate: |errors, l| {
        if let Some(n) = int_at(l, &["spec", "leaseDurationSeconds"]).filter(|n| *n <= 0) {
            errors.push(FieldError::invalid("spec.leaseDurationSeconds", n, "must be greater than 0"));
        }
        non_negative(errors, "spec.leaseTransitions", at(l, &["spec", "leaseTransitions"]));
    },
    ..Strategy::BASE
};

/// Drops the fields of coordinated leader election, whose feature gate is off (KEP-4355).
fn drop_disabled_lease_fields(lease: &mut Value) {
    within(lease, "spec", |spec| {
        for field in ["preferredHolder", "strategy"] {
            remove(spec, field);
        }
    });
}

/// Highest user-definable priority; system classes are above it.
const MAX_USER_PRIORITY: i64 = 1_000_000_000;
/// Name prefix reserved for system classes.
pub const SYSTEM_PREFIX: &str = "system-";
/// System PriorityClasses as (name, value, description).
pub const SYSTEM_PRIORITIES: [(&str, i64, &str); 2] = [
    (
        "system-node-critical",
        2_000_001_000,
        "Used for system critical pods that must not be moved from their current node.",
    ),
    (
        "system-cluster-critical",
        2_000_000_000,
        "Used for system critical pods that must run in the cluster, but can be moved to another node if necessary.",
    ),
];

pub static PRIORITY_CLASS: Strategy = Strategy {
    tracks_generation: true,
    // The mutable fields, description and globalDefault, do not increment the generation.
    spec_changed: |_, _| false,
    defaults: |p| default(p, "preemptionPolicy", "PreemptLowerPriority"),
    validate: validate_priority,
    validate_update: |errors, _, new, old| {
        if int_at(new, &["value"]).unwrap_or(0) != int_at(old, &["value"]).unwrap_or(0) {
            errors.push(FieldError::forbidden("value", "may not be changed in an update."));
        }
        immutable(errors, "preemptionPolicy", new.get("preemptionPolicy"), old.get("preemptionPolicy"));
    },
    ..Strategy::BASE
};

fn validate_priority(errors: &mut Vec<FieldError>, p: &Value) {
    let name = str_at(p, &["metadata", "name"]);
    let value = int_at(p, &["value"]).unwrap_or(0);
    if name.starts_with(SYSTEM_PREFIX) {
        let known = SYSTEM_PRIORITIES.iter().any(|(n, v, _)| *n == name && *v == value);
        if !known {
            let detail = "priority class names with 'system-' prefix are reserved for system use only. error: ";
            let reason = match SYSTEM_PRIORITIES.iter().find(|(n, _, _)| *n == name) {
                Some((_, v, _)) => format!("value of {name} PriorityClass must be {v}"),
                None => format!("{name} is not a known system priority class"),
            };
            errors.push(FieldError::forbidden("metadata.name", format!("{detail}{reason}")));
        }
    } else if value > MAX_USER_PRIORITY {
        let detail = format!("maximum allowed value of a user defined priority is {MAX_USER_PRIORITY}");
        errors.push(FieldError::forbidden("value", detail));
    }
    one_of(errors, "preemptionPolicy", str_at(p, &["preemptionPolicy"]), &["Never", "PreemptLowerPriority"]);
}

pub static RUNTIME_CLASS: Strategy = Strategy {
    validate: |errors, r| {
        validate_format(errors, "handler", str_at(r, &["handler"]), dns_label);
        if let Some(fixed) = at(r, &["overhead", "podFixed"]) {
            super::container_validation::validate_resources(
                errors,
                "overhead",
                &json!({"limits": fixed}),
                validate_resource_name,
            );
        }
        if let Some(scheduling) = at(r, &["scheduling"]) {
            validate_labels(errors, "scheduling.nodeSelector", at(scheduling, &["nodeSelector"]));
            validate_tolerations(errors, "scheduling.tolerations.tolerations", scheduling);
            let list = items(scheduling, &["tolerations"]);
            for (i, t) in list.iter().enumerate().filter(|(i, t)| list[..*i].contains(t)) {
                errors.push(FieldError::duplicate(format!("scheduling.tolerations[{i}]"), t.clone()));
            }
        }
    },
    validate_update: |errors, _, new, old| immutable(errors, "handler", new.get("handler"), old.get("handler")),
    ..Strategy::BASE
};

/// Read-only, so it needs no rules.
pub static COMPONENT_STATUS: Strategy = Strategy::BASE;

pub static POD_DISRUPTION_BUDGET: Strategy = Strategy {
    defaults: |p| zero_status(p, &["disruptionsAllowed", "currentHealthy", "desiredHealthy", "expectedPods"]),
    validate: |errors, p| {
        if at(p, &["spec", "minAvailable"]).is_some() && at(p, &["spec", "maxUnavailable"]).is_some() {
            let detail = "minAvailable and maxUnavailable cannot be both set";
            errors.push(FieldError::invalid("spec", p["spec"].clone(), detail));
        }
        for field in ["minAvailable", "maxUnavailable"] {
            validate_pod_count(errors, &format!("spec.{field}"), at(p, &["spec", field]));
        }
        if let Some(s) = at(p, &["spec", "selector"]) {
            validate_label_selector(errors, "spec.selector", s);
        }
        if let Some(policy) = at(p, &["spec", "unhealthyPodEvictionPolicy"]).and_then(Value::as_str) {
            one_of(errors, "spec.unhealthyPodEvictionPolicy", policy, &["AlwaysAllow", "IfHealthyBudget"]);
        }
    },
    validate_update: |errors, sub, new, _| {
        if sub == Some("status") {
            for field in ["disruptionsAllowed", "currentHealthy", "desiredHealthy", "expectedPods"] {
                non_negative(errors, &format!("status.{field}"), at(new, &["status", field]));
            }
        }
    },
    ..Strategy::SPEC_STATUS
};

/// Requires a non-negative count or a percentage of at most 100.
fn validate_pod_count(errors: &mut Vec<FieldError>, path: &str, v: Option<&Value>) {
    super::validation::validate_int_or_percent(errors, path, v);
    super::validation::at_most_100_percent(errors, path, v);
}
