//! API extension resources: webhook configurations and APIServices.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::hooks::Strategy;
use super::tree::{at, bool_at, default, each, int_at, items, object, set, str_at, within};
use super::validation::{
    dns_1035_label, dns_subdomain, one_of, optional_one_of, path_segment, required, validate_format,
    validate_label_selector, validate_port,
};
use crate::errors::FieldError;

pub static VALIDATING_WEBHOOKS: Strategy = Strategy {
    tracks_generation: true,
    defaults: |c| each(c, "webhooks", set_defaults_webhook),
    validate: validate_webhooks,
    ..Strategy::BASE
};

pub static MUTATING_WEBHOOKS: Strategy = Strategy {
    tracks_generation: true,
    defaults: |c| {
        each(c, "webhooks", |w| {
            set_defaults_webhook(w);
            default(w, "reinvocationPolicy", "Never");
        });
    },
    validate: validate_webhooks,
    ..Strategy::BASE
};

fn set_defaults_webhook(w: &mut Value) {
    default(w, "failurePolicy", "Fail");
    default(w, "matchPolicy", "Equivalent");
    object(w, "namespaceSelector");
    object(w, "objectSelector");
    default(w, "timeoutSeconds", 10);
    each(w, "rules", |r| default(r, "scope", "*"));
    within(object(w, "clientConfig"), "service", |s| default(s, "port", 443));
}

fn validate_webhooks(errors: &mut Vec<FieldError>, c: &Value) {
    let mut names = BTreeSet::new();
    for (i, w) in items(c, &["webhooks"]).iter().enumerate() {
        let path = format!("webhooks[{i}]");
        let name = str_at(w, &["name"]);
        validate_webhook_name(errors, &format!("{path}.name"), name);
        if !names.insert(name) {
            errors.push(FieldError::duplicate(format!("{path}.name"), name));
        }
        validate_webhook(errors, &path, w);
    }
}

/// Requires a fully qualified name with at least three labels.
fn validate_webhook_name(errors: &mut Vec<FieldError>, path: &str, name: &str) {
    if name.is_empty() {
        errors.push(FieldError::required(path, ""));
        return;
    }
    validate_format(errors, path, name, dns_subdomain);
    if name.split('.').count() < 3 {
        let detail = "should be a domain with at least three segments separated by dots";
        errors.push(FieldError::invalid(path, name, detail));
    }
}

fn validate_webhook(errors: &mut Vec<FieldError>, path: &str, w: &Value) {
    validate_review_versions(
        errors,
        &format!("{path}.admissionReviewVersions"),
        items(w, &["admissionReviewVersions"]),
    );
    for (i, rule) in items(w, &["rules"]).iter().enumerate() {
        validate_operations_rule(errors, &format!("{path}.rules[{i}]"), rule);
    }
    optional_one_of(errors, path, w, "failurePolicy", &["Fail", "Ignore"]);
    optional_one_of(errors, path, w, "matchPolicy", &["Equivalent", "Exact"]);
    match str_at(w, &["sideEffects"]) {
        "" => {
            errors.push(FieldError::required(format!("{path}.sideEffects"), "must specify one of None, NoneOnDryRun"))
        }
        other => one_of(errors, &format!("{path}.sideEffects"), other, &["None", "NoneOnDryRun"]),
    }
    if let Some(n) = int_at(w, &["timeoutSeconds"]).filter(|n| !(1..=30).contains(n)) {
        let detail = "the timeout value must be between 1 and 30 seconds";
        errors.push(FieldError::invalid(format!("{path}.timeoutSeconds"), n, detail));
    }
    for selector in ["namespaceSelector", "objectSelector"] {
        if let Some(s) = at(w, &[selector]) {
            validate_label_selector(errors, &format!("{path}.{selector}"), s);
        }
    }
    optional_one_of(errors, path, w, "reinvocationPolicy", &["IfNeeded", "Never"]);
    super::policy::validate_match_conditions(errors, path, w);
    validate_client_config(errors, &format!("{path}.clientConfig"), at(w, &["clientConfig"]).unwrap_or(&Value::Null));
}

/// Requires at least one AdmissionReview version that this server supports.
pub(crate) fn validate_review_versions(errors: &mut Vec<FieldError>, path: &str, list: &[Value]) {
    if list.is_empty() {
        errors.push(FieldError::required(path, "must specify one of v1, v1beta1"));
        return;
    }
    for (i, version) in list.iter().enumerate() {
        let path = format!("{path}[{i}]");
        let text = version.as_str().unwrap_or_default();
        if list[..i].contains(version) {
            errors.push(FieldError::invalid(path, text, "duplicate version"));
        } else {
            validate_format(errors, &path, text, dns_1035_label);
        }
    }
    if !list.iter().any(|v| v == "v1" || v == "v1beta1") {
        errors.push(FieldError::invalid(path, list.to_vec(), "must include at least one of v1, v1beta1"));
    }
}

pub(crate) fn validate_client_config(errors: &mut Vec<FieldError>, path: &str, c: &Value) {
    let url = str_at(c, &["url"]);
    match (url.is_empty(), at(c, &["service"])) {
        (true, None) | (false, Some(_)) => {
            errors.push(FieldError::required(path, "exactly one of url or service is required"));
        }
        (false, None) => validate_url(errors, &format!("{path}.url"), url),
        (true, Some(s)) => validate_service(errors, &format!("{path}.service"), s),
    }
}

fn validate_url(errors: &mut Vec<FieldError>, path: &str, url: &str) {
    const FORM: &str = "; desired format: https://host[/path]";
    let (url, fragment) = url.split_once('#').unwrap_or((url, ""));
    let (url, query) = url.split_once('?').unwrap_or((url, ""));
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    let authority = rest.split('/').next().unwrap_or_default();
    let (user, host) = authority.rsplit_once('@').map_or((None, authority), |(user, host)| (Some(user), host));
    if !scheme.eq_ignore_ascii_case("https") {
        errors.push(FieldError::invalid(path, scheme, format!("'https' is the only allowed URL scheme{FORM}")));
    }
    if host.is_empty() {
        errors.push(FieldError::invalid(path, host, format!("host must be specified{FORM}")));
    }
    if let Some(user) = user {
        errors.push(FieldError::invalid(path, user, "user information is not permitted in the URL"));
    }
    for (part, noun) in [(fragment, "fragments"), (query, "query parameters")] {
        if !part.is_empty() {
            errors.push(FieldError::invalid(path, part, format!("{noun} are not permitted in the URL")));
        }
    }
}

fn validate_service(errors: &mut Vec<FieldError>, path: &str, s: &Value) {
    required(errors, &format!("{path}.name"), str_at(s, &["name"]));
    required(errors, &format!("{path}.namespace"), str_at(s, &["namespace"]));
    let number = int_at(s, &["port"]).unwrap_or(443);
    if !(1..=65535).contains(&number) {
        let detail = "port is not valid: must be between 1 and 65535, inclusive";
        errors.push(FieldError::invalid(format!("{path}.port"), number, detail));
    }
    let path = format!("{path}.path");
    let text = str_at(s, &["path"]);
    if matches!(text, "" | "/") {
        return;
    }
    if !text.starts_with('/') {
        errors.push(FieldError::invalid(&path, text, "must start with a '/'"));
    }
    let segments = text.get(1..).unwrap_or_default();
    for (i, segment) in segments.strip_suffix('/').unwrap_or(segments).split('/').enumerate() {
        let details = match segment {
            "" => vec![format!("segment[{i}] may not be empty")],
            _ => dns_subdomain(segment).iter().map(|problem| format!("segment[{i}]: {problem}")).collect(),
        };
        errors.extend(details.into_iter().map(|detail| FieldError::invalid(&path, text, detail)));
    }
}

fn validate_wildcard_list(errors: &mut Vec<FieldError>, path: &str, list: &[Value], noun: &str) {
    if list.is_empty() {
        errors.push(FieldError::required(path, ""));
    } else if list.len() > 1 && list.iter().any(|v| v == "*") {
        let detail = format!("if '*' is present, must not specify other {noun}");
        errors.push(FieldError::invalid(path, list.to_vec(), detail));
    }
}

pub(super) fn validate_operations_rule(errors: &mut Vec<FieldError>, path: &str, rule: &Value) {
    let operations = items(rule, &["operations"]);
    validate_wildcard_list(errors, &format!("{path}.operations"), operations, "operations");
    for (i, op) in operations.iter().enumerate() {
        let known = ["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];
        one_of(errors, &format!("{path}.operations[{i}]"), op.as_str().unwrap_or_default(), &known);
    }
    validate_wildcard_list(errors, &format!("{path}.apiGroups"), items(rule, &["apiGroups"]), "API groups");
    validate_wildcard_list(errors, &format!("{path}.apiVersions"), items(rule, &["apiVersions"]), "API versions");
    for (i, _) in items(rule, &["apiVersions"]).iter().enumerate().filter(|(_, v)| *v == "") {
        errors.push(FieldError::required(format!("{path}.apiVersions[{i}]"), ""));
    }
    validate_rule_resources(errors, &format!("{path}.resources"), items(rule, &["resources"]));
    optional_one_of(errors, path, rule, "scope", &["*", "Cluster", "Namespaced"]);
}

/// Rejects resources and subresources that overlap with a wildcard entry.
fn validate_rule_resources(errors: &mut Vec<FieldError>, path: &str, list: &[Value]) {
    if list.is_empty() {
        errors.push(FieldError::required(path, ""));
    }
    let names: Vec<&str> = list.iter().map(|r| r.as_str().unwrap_or_default()).collect();
    let mut all_subs = BTreeSet::new();
    let mut all_resources = BTreeSet::new();
    for (i, name) in names.iter().enumerate() {
        let path = format!("{path}[{i}]");
        let Some((resource, sub)) = name.split_once('/') else {
            if name.is_empty() {
                errors.push(FieldError::required(path, ""));
            }
            continue;
        };
        if all_subs.contains(resource) {
            let detail = format!("if '{resource}/*' is present, must not specify {name}");
            errors.push(FieldError::invalid(path.clone(), *name, detail));
        }
        if all_resources.contains(sub) {
            let detail = format!("if '*/{sub}' is present, must not specify {name}");
            errors.push(FieldError::invalid(path, *name, detail));
        }
        if sub == "*" {
            all_subs.insert(resource);
        }
        if resource == "*" {
            all_resources.insert(sub);
        }
    }
    if names.len() > 1 && names.contains(&"*/*") {
        let detail = "if '*/*' is present, must not specify other resources";
        errors.push(FieldError::invalid(path, list.to_vec(), detail));
    }
    if names.contains(&"*") && names.iter().any(|n| *n != "*" && !n.contains('/')) {
        let detail = "if '*' is present, must not specify other resources without subresources";
        errors.push(FieldError::invalid(path, list.to_vec(), detail));
    }
}

/// An APIService without a service is local and always available.
pub static API_SERVICE: Strategy = Strategy {
    status_reset_metadata: Strategy::CLIENT_METADATA,
    validate_name: path_segment,
    tracks_generation: false,
    defaults: |a| within(object(a, "spec"), "service", |s| default(s, "port", 443)),
    prepare_for_create: |cx, a| {
        if at(a, &["spec", "service"]).is_none() {
            let condition = json!([{"type": "Available", "status": "True", "lastTransitionTime": cx.now, "reason": "Local",
                "message": "Local APIServices are always available"}]);
            set(object(a, "status"), "conditions", condition);
        }
        Ok(())
    },
    validate: validate_api_service,
    ..Strategy::SPEC_STATUS
};

fn validate_api_service(errors: &mut Vec<FieldError>, a: &Value) {
    let spec = at(a, &["spec"]).unwrap_or(&Value::Null);
    let group = str_at(spec, &["group"]);
    let version = str_at(spec, &["version"]);
    let name = str_at(a, &["metadata", "name"]);
    let expected = format!("{version}.{group}");
    if name != expected {
        let detail = format!("must be `spec.version+\".\"+spec.group`: {expected:?}");
        errors.push(FieldError::invalid("metadata.name", name, detail));
    }
    if group.is_empty() && version != "v1" {
        errors.push(FieldError::required("spec.group", "only v1 may have an empty group and it better be legacy kube"));
    }
    if !group.is_empty() {
        validate_format(errors, "spec.group", group, dns_subdomain);
    }
    validate_format(errors, "spec.version", version, dns_1035_label);
    for (field, max) in [("groupPriorityMinimum", 20_000), ("versionPriority", 1_000)] {
        let n = int_at(spec, &[field]).unwrap_or(0);
        if n <= 0 || n > max {
            let detail = format!("must be positive and less than {max}");
            errors.push(FieldError::invalid(format!("spec.{field}"), n, detail));
        }
    }
    let insecure = bool_at(spec, &["insecureSkipTLSVerify"]);
    let bundle = str_at(spec, &["caBundle"]);
    let Some(s) = at(spec, &["service"]) else {
        if !bundle.is_empty() {
            let detail = "local APIServices may not have a caBundle";
            errors.push(FieldError::invalid("spec.caBundle", format!("{} bytes", bundle.len()), detail));
        }
        if insecure {
            let detail = "local APIServices may not have insecureSkipTLSVerify";
            errors.push(FieldError::invalid("spec.insecureSkipTLSVerify", true, detail));
        }
        return;
    };
    required(errors, "spec.service.namespace", str_at(s, &["namespace"]));
    required(errors, "spec.service.name", str_at(s, &["name"]));
    validate_port(errors, "spec.service.port", int_at(s, &["port"]).unwrap_or(443));
    if insecure && !bundle.is_empty() {
        errors.push(FieldError::invalid("spec.insecureSkipTLSVerify", true, "may not be true if caBundle is present"));
    }
}
