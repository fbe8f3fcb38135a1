//! Nodes. The status is kept on create, because a kubelet registers with its initial status.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::Context;
use super::addresses::validate_cidr;
use super::container_validation::validate_quantity;
use super::hooks::{Fields, Strategy};
use super::tree::{at, bool_at, has, items, map_at, object, remove, restore, same, set, str_at};
use super::validation::{label_value, qualified_name, required_one_of, validate_format};
use crate::errors::{ApiError, FieldError};

const FEATURE_NAME_MAX: usize = 253;

pub static NODE: Strategy =
    Strategy { defaults, prepare_for_update, validate, validate_update, selectable_fields, ..Strategy::BASE };

fn defaults(node: &mut Value) {
    let status = object(node, "status");
    if !has(status, "allocatable") && has(status, "capacity") {
        let capacity = status["capacity"].clone();
        set(status, "allocatable", capacity);
    }
    // Dynamic kubelet configuration has been removed.
    remove(status, "config");
    let spec = object(node, "spec");
    remove(spec, "configSource");
    // Keep podCIDR equal to the first of podCIDRs.
    let one = str_at(spec, &["podCIDR"]).to_owned();
    let many = items(spec, &["podCIDRs"]).to_vec();
    match (one.is_empty(), many.first()) {
        (true, Some(first)) => set(spec, "podCIDR", first.clone()),
        // If they differ, podCIDR wins, for clients that know only that field.
        (false, first) if first.is_none_or(|f| *f != one) => set(spec, "podCIDRs", json!([one])),
        _ => {}
    }
}

fn prepare_for_update(_: &Context<'_>, sub: Option<&str>, new: &mut Value, old: &Value) -> Result<(), ApiError> {
    if sub.is_none() {
        restore(new, old, "status");
    }
    Ok(())
}

/// Taint errors are reported under `metadata`, as upstream does.
fn validate(errors: &mut Vec<FieldError>, node: &Value) {
    let mut seen = BTreeSet::new();
    for (i, t) in items(node, &["spec", "taints"]).iter().enumerate() {
        let path = format!("metadata.taints[{i}]");
        let key = str_at(t, &["key"]);
        let value = str_at(t, &["value"]);
        let effect = str_at(t, &["effect"]);
        validate_format(errors, &format!("{path}.key"), key, qualified_name);
        let problems = label_value(value);
        if !problems.is_empty() {
            errors.push(FieldError::invalid(format!("{path}.value"), value, problems.join(";")));
        }
        let known = ["NoSchedule", "PreferNoSchedule", "NoExecute"];
        required_one_of(errors, &format!("{path}.effect"), effect, &known);
        if !seen.insert((key, effect)) {
            let detail = "taints must be unique by key and effect pair".to_owned();
            errors.push(FieldError { detail, ..FieldError::duplicate(path, t.clone()) });
        }
    }
    for field in ["capacity", "allocatable"] {
        for (name, value) in map_at(node, &["status", field]).into_iter().flatten() {
            validate_quantity(errors, &format!("status.{field}.{name}"), name, value);
        }
    }
    validate_declared_features(errors, items(node, &["status", "declaredFeatures"]));
    validate_pod_cidrs(errors, items(node, &["spec", "podCIDRs"]));
}

fn validate_declared_features(errors: &mut Vec<FieldError>, list: &[Value]) {
    let path = |i: usize| format!("status.declaredFeatures[{i}]");
    let is_segment = |part: &str| {
        part.starts_with(|c: char| c.is_ascii_alphabetic()) && part.bytes().all(|b| b.is_ascii_alphanumeric())
    };
    let mut before = None;
    for (i, name) in list.iter().map(|name| name.as_str().unwrap_or_default()).enumerate() {
        if before == Some(name) {
            errors.push(FieldError::duplicate(path(i), name));
        } else if before > Some(name) {
            errors.push(FieldError::invalid(path(i), name, "list must be sorted alphabetically"));
        }
        before = Some(name);
        let problem = if name.len() > FEATURE_NAME_MAX {
            format!("must be no more than {FEATURE_NAME_MAX} characters")
        } else if name.starts_with(|c: char| c.is_ascii_uppercase()) && name.split('/').all(is_segment) {
            continue;
        } else {
            "must start with an UpperCamelCase segment, with subsequent segments separated by '/' (e.g., MyFeature or \
             MyFeature/mySubFeature), and contain only alphanumeric characters and slashes"
                .to_owned()
        };
        errors.push(FieldError::invalid(path(i), name, format!("invalid feature name {name:?}: {problem}")));
    }
}

/// Allows at most one CIDR per IP family.
fn validate_pod_cidrs(errors: &mut Vec<FieldError>, list: &[Value]) {
    let path = "spec.podCIDRs";
    for (i, range) in list.iter().enumerate() {
        validate_cidr(errors, &format!("{path}[{i}]"), range.as_str().unwrap_or_default());
    }
    let six = list.iter().filter(|r| r.as_str().is_some_and(|t| t.contains(':'))).count();
    if list.len() > 2 || (list.len() == 2 && six != 1) {
        let detail = "may specify no more than one CIDR for each IP family";
        errors.push(FieldError::invalid(path, list.to_vec(), detail));
    }
    for (i, range) in list.iter().enumerate().filter(|(i, r)| list[..*i].contains(r)) {
        errors.push(FieldError::duplicate(format!("{path}[{i}]"), range.clone()));
    }
}

fn validate_update(errors: &mut Vec<FieldError>, sub: Option<&str>, new: &Value, old: &Value) {
    if sub.is_some() {
        validate(errors, new);
    }
    let addresses = items(new, &["status", "addresses"]);
    for (i, address) in addresses.iter().enumerate().filter(|(i, a)| addresses[..*i].contains(a)) {
        errors.push(FieldError::duplicate(format!("status.addresses[{i}]"), address.clone()));
    }
    for (field, detail) in [
        ("podCIDRs", "node updates may not change podCIDR except from \"\" to valid"),
        ("providerID", "node updates may not change providerID except from \"\" to valid"),
    ] {
        let was = at(old, &["spec", field]);
        if was.is_some_and(|w| w != "") && !same(at(new, &["spec", field]), was) {
            errors.push(FieldError::forbidden(format!("spec.{field}"), detail));
        }
    }
    if !same(at(new, &["spec", "externalID"]), at(old, &["spec", "externalID"])) {
        errors.push(FieldError::forbidden("spec.externalID", "may not be updated"));
    }
}

fn selectable_fields(node: &Value) -> Fields {
    vec![("spec.unschedulable", bool_at(node, &["spec", "unschedulable"]).to_string())]
}
