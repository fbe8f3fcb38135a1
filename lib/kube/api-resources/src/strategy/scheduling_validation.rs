//! Validation of scheduling constraints: tolerations, topology spread and affinity.

use serde_json::Value;

use super::tree::{at, has, int_at, items, str_at};
use super::validation::{
    dns_label, dns_subdomain, label_value, one_of, optional_one_of, qualified_name, validate_format,
    validate_label_selector,
};
use crate::errors::FieldError;

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

pub fn validate_tolerations(errors: &mut Vec<FieldError>, path: &str, spec: &Value) {
    for (i, t) in items(spec, &["tolerations"]).iter().enumerate() {
        let path = format!("{path}[{i}]");
        let key = str_at(t, &["key"]);
        let operator = str_at(t, &["operator"]);
        let effect = str_at(t, &["effect"]);
        if !key.is_empty() {
            validate_format(errors, &format!("{path}.key"), key, qualified_name);
        } else if operator != "Exists" {
            errors.push(FieldError::invalid(
                format!("{path}.operator"),
                operator,
                "operator must be Exists when `key` is empty, which means \"match all values and all keys\"",
            ));
        }
        if has(t, "tolerationSeconds") && effect != "NoExecute" {
            let detail = "effect must be 'NoExecute' when `tolerationSeconds` is set";
            errors.push(FieldError::invalid(format!("{path}.effect"), effect, detail));
        }
        let value = str_at(t, &["value"]);
        match operator {
            "" | "Equal" => {
                let problems = label_value(value);
                if !problems.is_empty() {
                    errors.push(FieldError::invalid(format!("{path}.operator"), value, problems.join(";")));
                }
            }
            "Exists" if !value.is_empty() => {
                let detail = "value must be empty when `operator` is 'Exists'";
                errors.push(FieldError::invalid(format!("{path}.operator"), value, detail));
            }
            "Exists" => {}
            other => errors.push(FieldError::not_supported(format!("{path}.operator"), other, &["Equal", "Exists"])),
        }
        if !effect.is_empty() {
            one_of(errors, &format!("{path}.effect"), effect, &["NoSchedule", "PreferNoSchedule", "NoExecute"]);
        }
    }
}

pub fn validate_topology_spread(errors: &mut Vec<FieldError>, path: &str, spec: &Value) {
    let list = items(spec, &["topologySpreadConstraints"]);
    for (i, c) in list.iter().enumerate() {
        let path = format!("{path}.topologySpreadConstraints[{i}]");
        let skew = int_at(c, &["maxSkew"]).unwrap_or(0);
        if skew <= 0 {
            errors.push(FieldError::invalid(format!("{path}.maxSkew"), skew, "must be greater than zero"));
        }
        let key = str_at(c, &["topologyKey"]);
        let when = str_at(c, &["whenUnsatisfiable"]);
        if key.is_empty() {
            errors.push(FieldError::required(format!("{path}.topologyKey"), "can not be empty"));
        }
        one_of(errors, &format!("{path}.whenUnsatisfiable"), when, &["DoNotSchedule", "ScheduleAnyway"]);
        let twin = |o: &Value| str_at(o, &["topologyKey"]) == key && str_at(o, &["whenUnsatisfiable"]) == when;
        if list[i + 1..].iter().any(twin) {
            let pair = format!("{{{key}, {when}}}");
            errors.push(FieldError::duplicate(format!("{path}.{{topologyKey, whenUnsatisfiable}}"), pair));
        }
        if let Some(n) = int_at(c, &["minDomains"]) {
            let path = format!("{path}.minDomains");
            if n <= 0 {
                errors.push(FieldError::invalid(path.clone(), n, "must be greater than zero"));
            }
            if when != "DoNotSchedule" {
                let detail = format!("can only use minDomains if whenUnsatisfiable=DoNotSchedule, not {when}");
                errors.push(FieldError::invalid(path, n, detail));
            }
        }
        for field in ["nodeAffinityPolicy", "nodeTaintsPolicy"] {
            optional_one_of(errors, &path, c, field, &["Honor", "Ignore"]);
        }
        if let Some(s) = at(c, &["labelSelector"]) {
            validate_label_selector(errors, &format!("{path}.labelSelector"), s);
        }
        validate_label_keys(errors, &path, c);
    }
}

/// Validates node affinity, pod affinity and pod anti-affinity.
pub fn validate_affinity(errors: &mut Vec<FieldError>, path: &str, spec: &Value) {
    if let Some(node) = at(spec, &["affinity", "nodeAffinity"]) {
        validate_node_affinity(errors, &format!("{path}.nodeAffinity"), node);
    }
    for kind in ["podAffinity", "podAntiAffinity"] {
        for (i, term) in items(spec, &["affinity", kind, REQUIRED]).iter().enumerate() {
            validate_pod_term(errors, &format!("{path}.{kind}.{REQUIRED}[{i}]"), term);
        }
        for (i, weighted) in items(spec, &["affinity", kind, PREFERRED]).iter().enumerate() {
            let path = format!("{path}.{kind}.{PREFERRED}[{i}]");
            validate_weight(errors, &path, weighted);
            let term = at(weighted, &["podAffinityTerm"]).unwrap_or(&Value::Null);
            validate_pod_term(errors, &format!("{path}.podAffinityTerm"), term);
        }
    }
}

fn validate_weight(errors: &mut Vec<FieldError>, path: &str, weighted: &Value) {
    let n = int_at(weighted, &["weight"]).unwrap_or(0);
    if !(1..=100).contains(&n) {
        errors.push(FieldError::invalid(format!("{path}.weight"), n, "must be in the range 1-100"));
    }
}

fn validate_node_affinity(errors: &mut Vec<FieldError>, path: &str, node: &Value) {
    if let Some(required) = at(node, &[REQUIRED]) {
        validate_node_selector(errors, &format!("{path}.{REQUIRED}"), required);
    }
    for (i, weighted) in items(node, &[PREFERRED]).iter().enumerate() {
        let path = format!("{path}.{PREFERRED}[{i}]");
        validate_weight(errors, &path, weighted);
        let preference = at(weighted, &["preference"]).unwrap_or(&Value::Null);
        validate_node_term(errors, &format!("{path}.preference"), preference, false);
    }
}

/// Requires at least one term, and validates each.
pub fn validate_node_selector(errors: &mut Vec<FieldError>, path: &str, selector: &Value) {
    let path = format!("{path}.nodeSelectorTerms");
    let terms = items(selector, &["nodeSelectorTerms"]);
    if terms.is_empty() {
        errors.push(FieldError::required(path.clone(), "must have at least one node selector term"));
    }
    for (i, term) in terms.iter().enumerate() {
        validate_node_term(errors, &format!("{path}[{i}]"), term, true);
    }
}

fn validate_pod_term(errors: &mut Vec<FieldError>, path: &str, term: &Value) {
    for selector in ["labelSelector", "namespaceSelector"] {
        if let Some(s) = at(term, &[selector]) {
            validate_label_selector(errors, &format!("{path}.{selector}"), s);
        }
    }
    for name in items(term, &["namespaces"]).iter().filter_map(Value::as_str) {
        validate_format(errors, &format!("{path}.namespace"), name, dns_label);
    }
    validate_label_keys(errors, path, term);
    let key = str_at(term, &["topologyKey"]);
    if key.is_empty() {
        errors.push(FieldError::required(format!("{path}.topologyKey"), "can not be empty"));
    }
    validate_format(errors, &format!("{path}.topologyKey"), key, qualified_name);
}

/// Validates matchLabelKeys and mismatchLabelKeys. They were merged into the selector on create, so only a second use
/// of a key there is an error.
fn validate_label_keys(errors: &mut Vec<FieldError>, path: &str, term: &Value) {
    let other = items(term, &["mismatchLabelKeys"]);
    for field in ["matchLabelKeys", "mismatchLabelKeys"] {
        let keys = items(term, &[field]);
        if !keys.is_empty() && at(term, &["labelSelector"]).is_none() {
            let detail = "must not be specified when labelSelector is not set";
            errors.push(FieldError::forbidden(format!("{path}.{field}"), detail));
            continue;
        }
        for (i, key) in keys.iter().enumerate() {
            let text = key.as_str().unwrap_or_default();
            validate_format(errors, &format!("{path}.{field}[{i}]"), text, qualified_name);
            if field == "matchLabelKeys" && other.contains(key) {
                let detail = "exists in both matchLabelKeys and mismatchLabelKeys";
                errors.push(FieldError::invalid(format!("{path}.{field}[{i}]"), text, detail));
            }
        }
    }
    let mut seen: Vec<&str> = at(term, &["labelSelector", "matchLabels"])
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
        .map(|(k, _)| k.as_str())
        .collect();
    for e in items(term, &["labelSelector", "matchExpressions"]) {
        let key = str_at(e, &["key"]);
        let place = items(term, &["matchLabelKeys"]).iter().position(|k| k == key);
        if let Some(i) = place.filter(|_| seen.contains(&key)) {
            let detail = "exists in both matchLabelKeys and labelSelector";
            errors.push(FieldError::invalid(format!("{path}[{i}]"), key, detail));
        }
        seen.push(key);
    }
}

/// Validates a NodeSelectorTerm. Label values are checked only if `strict`, which preferred terms are not.
fn validate_node_term(errors: &mut Vec<FieldError>, path: &str, term: &Value, strict: bool) {
    for (j, e) in items(term, &["matchExpressions"]).iter().enumerate() {
        validate_node_requirement(errors, &format!("{path}.matchExpressions[{j}]"), e, strict);
    }
    for (j, e) in items(term, &["matchFields"]).iter().enumerate() {
        validate_node_field(errors, &format!("{path}.matchFields[{j}]"), e);
    }
}

/// Validates a `matchFields` entry; only `metadata.name` is supported.
fn validate_node_field(errors: &mut Vec<FieldError>, path: &str, e: &Value) {
    let values = items(e, &["values"]);
    match str_at(e, &["operator"]) {
        "In" | "NotIn" if values.len() != 1 => {
            let detail = "must be only one value when `operator` is 'In' or 'NotIn' for node field selector";
            errors.push(FieldError::required(format!("{path}.values"), detail));
        }
        "In" | "NotIn" => {}
        other => errors.push(FieldError::invalid(format!("{path}.operator"), other, "not a valid selector operator")),
    }
    match str_at(e, &["key"]) {
        "metadata.name" => {
            for (i, v) in values.iter().enumerate() {
                validate_format(errors, &format!("{path}.values[{i}]"), v.as_str().unwrap_or_default(), dns_subdomain);
            }
        }
        other => errors.push(FieldError::invalid(format!("{path}.key"), other, "not a valid field selector key")),
    }
}

fn validate_node_requirement(errors: &mut Vec<FieldError>, path: &str, e: &Value, strict: bool) {
    let count = items(e, &["values"]).len();
    match str_at(e, &["operator"]) {
        "In" | "NotIn" if count == 0 => {
            errors.push(FieldError::required(
                format!("{path}.values"),
                "must be specified when `operator` is 'In' or 'NotIn'",
            ));
        }
        "Exists" | "DoesNotExist" if count > 0 => {
            errors.push(FieldError::forbidden(
                format!("{path}.values"),
                "may not be specified when `operator` is 'Exists' or 'DoesNotExist'",
            ));
        }
        "Gt" | "Lt" if count != 1 => {
            errors.push(FieldError::required(
                format!("{path}.values"),
                "must be specified single value when `operator` is 'Lt' or 'Gt'",
            ));
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" | "Gt" | "Lt" => {}
        other => errors.push(FieldError::invalid(format!("{path}.operator"), other, "not a valid selector operator")),
    }
    validate_format(errors, &format!("{path}.key"), str_at(e, &["key"]), qualified_name);
    for (i, value) in items(e, &["values"]).iter().enumerate().filter(|_| strict) {
        validate_format(errors, &format!("{path}.values[{i}]"), value.as_str().unwrap_or_default(), label_value);
    }
}
