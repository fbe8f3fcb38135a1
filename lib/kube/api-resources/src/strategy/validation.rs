//! Validation shared by many kinds, with upstream's messages.

use std::collections::HashSet;

pub use apimachinery::names::{
    config_map_key as config_key, dns1035_label as dns_1035_label, dns1123_label as dns_label,
    dns1123_subdomain as dns_subdomain, env_var_name, label_value, path_segment, port_name, qualified_name,
};
use serde_json::Value;

use super::tree::{at, has, items, same, str_at};
use crate::errors::FieldError;

pub const IMMUTABLE: &str = "field is immutable";
const MAX_ANNOTATIONS: usize = 256 * 1024;

/// Validates a string's format and returns one message per violation.
pub type Rule = fn(&str) -> Vec<String>;

pub fn validate_port(errors: &mut Vec<FieldError>, path: &str, n: i64) {
    errors.extend(apimachinery::names::port_number(n).into_iter().map(|detail| FieldError::invalid(path, n, detail)));
}

pub fn non_negative(errors: &mut Vec<FieldError>, path: &str, v: Option<&Value>) {
    if let Some(n) = v.and_then(Value::as_i64).filter(|n| *n < 0) {
        errors.push(FieldError::invalid(path, n, "must be greater than or equal to 0"));
    }
}

pub fn one_of(errors: &mut Vec<FieldError>, path: &str, v: &str, allowed: &[&str]) {
    if !allowed.contains(&v) {
        errors.push(FieldError::not_supported(path, v, allowed));
    }
}

/// Like [`one_of`], but reports an empty value as required.
pub fn required_one_of(errors: &mut Vec<FieldError>, path: &str, v: &str, allowed: &[&str]) {
    if v.is_empty() {
        errors.push(FieldError::required(path, ""));
    } else {
        one_of(errors, path, v, allowed);
    }
}

/// Rejects a change of the value.
pub fn immutable(errors: &mut Vec<FieldError>, path: &str, new: Option<&Value>, old: Option<&Value>) {
    if !same(new, old) {
        errors.push(FieldError::invalid(path, new.cloned().unwrap_or(Value::Null), IMMUTABLE));
    }
}

/// Adds an Invalid error for each violation of `rule`.
pub fn validate_format(errors: &mut Vec<FieldError>, path: &str, value: &str, rule: Rule) {
    errors.extend(rule(value).into_iter().map(|detail| FieldError::invalid(path, value, detail)));
}

pub fn validate_labels(errors: &mut Vec<FieldError>, path: &str, v: Option<&Value>) {
    for (k, value) in v.and_then(Value::as_object).into_iter().flatten() {
        validate_format(errors, path, k, qualified_name);
        match value.as_str() {
            Some(s) => validate_format(errors, path, s, label_value),
            None => errors.push(FieldError::type_invalid(path, value.clone(), "must be a string")),
        }
    }
}

/// Validates the keys, ignoring case, and the total size.
pub fn validate_annotations(errors: &mut Vec<FieldError>, path: &str, v: Option<&Value>) {
    let mut size = 0;
    for (k, v) in v.and_then(Value::as_object).into_iter().flatten() {
        let problems = qualified_name(&k.to_lowercase());
        errors.extend(problems.into_iter().map(|detail| FieldError::invalid(path, k.as_str(), detail)));
        size += k.len() + v.as_str().map_or(0, str::len);
    }
    if size > MAX_ANNOTATIONS {
        errors.push(FieldError::too_long(path, MAX_ANNOTATIONS));
    }
}

/// Validates the metadata of a new object. `name_rule` also applies to generated names.
pub fn validate_metadata(obj: &Value, name_rule: Rule) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let name = str_at(obj, &["metadata", "name"]);
    if name.is_empty() {
        errors.push(FieldError::required("metadata.name", "name or generateName is required"));
    } else {
        validate_format(&mut errors, "metadata.name", name, name_rule);
    }
    let prefix = str_at(obj, &["metadata", "generateName"]);
    if !prefix.is_empty() {
        // A prefix may end in a dash, since a suffix follows.
        let masked = prefix.strip_suffix('-').map_or_else(|| prefix.to_owned(), |p| format!("{p}a"));
        let problems = name_rule(&masked).into_iter();
        errors.extend(problems.map(|detail| FieldError::invalid("metadata.generateName", prefix, detail)));
    }
    validate_metadata_common(&mut errors, obj);
    errors
}

fn validate_metadata_common(errors: &mut Vec<FieldError>, obj: &Value) {
    validate_labels(errors, "metadata.labels", at(obj, &["metadata", "labels"]));
    validate_annotations(errors, "metadata.annotations", at(obj, &["metadata", "annotations"]));
    validate_finalizers(errors, obj);
    validate_owner_references(errors, obj);
}

/// Finalizers that need no domain: those of garbage collection and of namespaces.
pub const STANDARD_FINALIZERS: [&str; 3] = ["foregroundDeletion", "kubernetes", "orphan"];

fn validate_finalizers(errors: &mut Vec<FieldError>, obj: &Value) {
    let list: Vec<&str> = items(obj, &["metadata", "finalizers"]).iter().filter_map(Value::as_str).collect();
    for finalizer in &list {
        validate_format(errors, "metadata.finalizers", finalizer, qualified_name);
    }
    if list.contains(&"orphan") && list.contains(&"foregroundDeletion") {
        let detail = "finalizer orphan and foregroundDeletion cannot be both set";
        errors.push(FieldError::invalid("metadata.finalizers", list, detail));
    }
}

pub fn validate_finalizer_domains(errors: &mut Vec<FieldError>, obj: &Value) {
    for (i, finalizer) in items(obj, &["metadata", "finalizers"]).iter().filter_map(Value::as_str).enumerate() {
        if !finalizer.contains('/') && !STANDARD_FINALIZERS.contains(&finalizer) {
            let detail = "name is neither a standard finalizer name nor is it fully qualified";
            errors.push(FieldError::invalid(format!("metadata.finalizers[{i}]"), finalizer, detail));
        }
    }
}

/// Forbids adding finalizers to an object that is being deleted.
fn validate_no_new_finalizers(errors: &mut Vec<FieldError>, new: &Value, old: &Value) {
    if !has(&old["metadata"], "deletionTimestamp") {
        return;
    }
    let was: HashSet<&Value> = items(old, &["metadata", "finalizers"]).iter().collect();
    let added = items(new, &["metadata", "finalizers"]).iter().filter(|f| !was.contains(f));
    let added: Vec<String> = added.filter_map(Value::as_str).map(|f| format!("{f:?}")).collect();
    if !added.is_empty() {
        let list = added.join(", ");
        let detail = format!(
            "no new finalizers can be added if the object is being deleted, found new finalizers []string{{{list}}}"
        );
        errors.push(FieldError::forbidden("metadata.finalizers", detail));
    }
}

fn validate_owner_references(errors: &mut Vec<FieldError>, obj: &Value) {
    let path = "metadata.ownerReferences";
    let owners = items(obj, &["metadata", "ownerReferences"]);
    let mut controllers = Vec::new();
    for (i, r) in owners.iter().enumerate() {
        let version = str_at(r, &["apiVersion"]);
        let kind = str_at(r, &["kind"]);
        if version.ends_with('/') || version.matches('/').count() > 1 {
            let detail = "must be <group>/<version> or <version>";
            errors.push(FieldError::invalid(format!("{path}[{i}].apiVersion"), version, detail).ratcheting());
        }
        for field in ["apiVersion", "kind", "name", "uid"].into_iter().filter(|field| str_at(r, &[field]).is_empty()) {
            errors.push(FieldError::required(format!("{path}[{i}].{field}"), "must not be empty"));
        }
        if (version, kind) == ("v1", "Event") {
            let detail = "/v1, Kind=Event is disallowed from being an owner";
            errors.push(FieldError::invalid(format!("{path}[{i}]"), r.clone(), detail));
        }
        if r.get("controller").and_then(Value::as_bool) == Some(true) {
            controllers.push(format!("{kind}/{}", str_at(r, &["name"])));
            // Only the second is reported, because the error holds a copy of the whole list.
            if let [first, name] = controllers.as_slice() {
                let detail = format!(
                    "Only one reference can have Controller set to true. Found \"true\" in references for {first} and {name}"
                );
                errors.push(FieldError::invalid(path, owners.to_vec(), detail));
            }
        }
    }
}

/// Validates updated metadata, including its immutable fields.
pub fn validate_metadata_update(new: &Value, old: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let n = &new["metadata"];
    let o = &old["metadata"];
    for field in ["name", "namespace", "uid", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds"] {
        // A client that leaves them out gets the stored ones; only a different value is a change.
        if has(n, field) {
            immutable(&mut errors, &format!("metadata.{field}"), n.get(field), o.get(field));
        }
    }
    validate_no_new_finalizers(&mut errors, new, old);
    validate_metadata_common(&mut errors, new);
    errors
}

pub fn validate_label_selector(errors: &mut Vec<FieldError>, path: &str, v: &Value) {
    validate_labels(errors, &format!("{path}.matchLabels"), v.get("matchLabels"));
    for (i, e) in items(v, &["matchExpressions"]).iter().enumerate() {
        let p = format!("{path}.matchExpressions[{i}]");
        validate_format(errors, &format!("{p}.key"), str_at(e, &["key"]), qualified_name);
        let count = items(e, &["values"]).len();
        for (j, value) in items(e, &["values"]).iter().enumerate() {
            validate_format(errors, &format!("{p}.values[{j}]"), value.as_str().unwrap_or_default(), label_value);
        }
        match str_at(e, &["operator"]) {
            "In" | "NotIn" if count == 0 => {
                errors.push(FieldError::required(
                    format!("{p}.values"),
                    "must be specified when `operator` is 'In' or 'NotIn'",
                ));
            }
            "In" | "NotIn" => {}
            "Exists" | "DoesNotExist" if count > 0 => {
                errors.push(FieldError::forbidden(
                    format!("{p}.values"),
                    "may not be specified when `operator` is 'Exists' or 'DoesNotExist'",
                ));
            }
            "Exists" | "DoesNotExist" => {}
            other => errors.push(FieldError::invalid(format!("{p}.operator"), other, "not a valid selector operator")),
        }
    }
}

/// Error detail for an invalid percentage.
pub const PERCENT: &str = "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%', regex used for validation is '[0-9]+%')";

pub fn required(errors: &mut Vec<FieldError>, path: &str, v: &str) {
    if v.is_empty() {
        errors.push(FieldError::required(path, ""));
    }
}

/// Requires a non-empty string that satisfies `rule`.
pub fn required_format(errors: &mut Vec<FieldError>, path: &str, v: &str, rule: Rule) {
    if v.is_empty() {
        errors.push(FieldError::required(path, ""));
    } else {
        validate_format(errors, path, v, rule);
    }
}

/// Applies `rule` unless the string is empty.
pub fn optional_format(errors: &mut Vec<FieldError>, path: &str, v: &str, rule: Rule) {
    if !v.is_empty() {
        validate_format(errors, path, v, rule);
    }
}

/// Like [`one_of`] for an optional field. An empty string counts as set.
pub fn optional_one_of(errors: &mut Vec<FieldError>, path: &str, of: &Value, field: &str, allowed: &[&str]) {
    if let Some(text) = at(of, &[field]).and_then(Value::as_str) {
        one_of(errors, &format!("{path}.{field}"), text, allowed);
    }
}

/// Requires a form such as `example.com/controller`.
pub fn validate_domain_prefixed_path(errors: &mut Vec<FieldError>, path: &str, v: &str) {
    let Some((domain, rest)) = v.split_once('/').filter(|(d, r)| !d.is_empty() && !r.is_empty()) else {
        let detail = "must be a domain-prefixed path (such as \"acme.io/foo\")";
        errors.push(FieldError::invalid(path, v, detail));
        return;
    };
    for problem in dns_subdomain(domain) {
        errors.push(FieldError::invalid(path, domain, format!("prefix part {problem}")));
    }
    let good = |c: char| c.is_ascii_alphanumeric() || "/_-.~%!$&'()*+,;=:".contains(c);
    if !rest.chars().all(good) {
        let detail = "Invalid path: must consist only of alphanumeric characters and \"/_-.~%!$&'()*+,;=:\"";
        errors.push(FieldError::invalid(path, rest, detail));
    }
}

/// Requires a non-negative integer or percentage.
pub fn validate_int_or_percent(errors: &mut Vec<FieldError>, path: &str, v: Option<&Value>) {
    match v {
        Some(Value::Number(_)) => non_negative(errors, path, v),
        Some(text @ Value::String(_)) if apimachinery::intstr::percent(text).is_err() => {
            errors.push(FieldError::invalid(path, text.clone(), PERCENT));
        }
        _ => {}
    }
}

/// Rejects percentages above 100; integers pass.
pub fn at_most_100_percent(errors: &mut Vec<FieldError>, path: &str, v: Option<&Value>) {
    if let Some(text @ Value::String(_)) = v
        && apimachinery::intstr::percent(text).is_ok_and(|n| n > 100)
    {
        errors.push(FieldError::invalid(path, text.clone(), "must not be greater than 100%"));
    }
}

/// Requires a case-insensitive DNS subdomain of at most 63 characters.
pub fn validate_driver_name(errors: &mut Vec<FieldError>, path: &str, v: &str) {
    if v.is_empty() {
        errors.push(FieldError::required(path, ""));
    }
    if v.len() > apimachinery::names::DNS_LABEL_MAX {
        errors.push(FieldError::too_long(path, apimachinery::names::DNS_LABEL_MAX));
    }
    let problems = dns_subdomain(&v.to_ascii_lowercase());
    errors.extend(problems.into_iter().map(|detail| FieldError::invalid(path, v, detail)));
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn metadata_rules() {
        let bad = json!({"metadata": {"name": "x", "labels": {"a b": "c"}, "ownerReferences": [
            {"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "1", "controller": true},
            {"apiVersion": "v1", "kind": "Pod", "name": "q", "uid": "2", "controller": true}]}});
        let fields: Vec<String> = validate_metadata(&bad, dns_label).into_iter().map(|e| e.field).collect();
        assert_eq!(fields, ["metadata.labels", "metadata.ownerReferences"]);
        let old = json!({"metadata": {"name": "x", "uid": "1"}});
        assert!(validate_metadata_update(&json!({"metadata": {"name": "x"}}), &old).is_empty());
        assert_eq!(validate_metadata_update(&json!({"metadata": {"name": "x", "uid": "2"}}), &old).len(), 1);
    }

    #[test]
    fn generated_names_and_finalizers() {
        let errors_of = |metadata: Value| {
            let errors = metadata_of(metadata);
            errors.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        fn metadata_of(metadata: Value) -> Vec<FieldError> {
            let object = json!({"metadata": metadata});
            let mut errors = super::validate_metadata(&object, dns_label);
            validate_finalizer_domains(&mut errors, &object);
            errors
        }
        assert!(errors_of(json!({"name": "x-1", "generateName": "x-", "finalizers": ["orphan", "a.b/c"]})).is_empty());
        let bad = errors_of(json!({"name": "x-1", "generateName": "X-", "finalizers": ["mine", "a b/c"]}));
        assert!(
            bad[0].starts_with("metadata.generateName: Invalid value: \"X-\": a lowercase RFC 1123 label"),
            "{bad:?}"
        );
        assert_eq!(
            bad[2],
            "metadata.finalizers[0]: Invalid value: \"mine\": name is neither a standard finalizer name nor is it fully qualified"
        );
        assert!(bad[1].starts_with("metadata.finalizers: Invalid value: \"a b/c\""), "{bad:?}");
        let both = errors_of(json!({"name": "x", "finalizers": ["orphan", "foregroundDeletion"]}));
        assert_eq!(
            both,
            [
                "metadata.finalizers: Invalid value: [\"orphan\",\"foregroundDeletion\"]: finalizer orphan and foregroundDeletion cannot be both set"
            ]
        );
        let old = json!({"metadata": {"name": "x", "deletionTimestamp": "t", "finalizers": ["a.b/c"]}});
        let mut new = old.clone();
        assert!(validate_metadata_update(&new, &old).is_empty());
        new["metadata"]["finalizers"] = json!(["a.b/c", "a.b/d"]);
        assert_eq!(
            validate_metadata_update(&new, &old).iter().map(ToString::to_string).collect::<Vec<_>>(),
            [
                "metadata.finalizers: Forbidden: no new finalizers can be added if the object is being deleted, found new finalizers []string{\"a.b/d\"}"
            ]
        );
    }
}
