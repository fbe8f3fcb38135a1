//! RBAC roles and bindings. A binding's roleRef is immutable.

use serde_json::Value;

use super::hooks::Strategy;
use super::tree::{at, default, each, items, object, same, str_at};
use super::validation::{dns_subdomain, path_segment, validate_format, validate_label_selector};
use crate::errors::FieldError;

const GROUP: &str = "rbac.authorization.k8s.io";

const ROLES: Strategy = Strategy { validate_name: path_segment, ..Strategy::BASE };
const BINDINGS: Strategy = Strategy {
    validate_name: path_segment,
    defaults: set_defaults_binding,
    validate_update: |errors, _, new, old| {
        if !same(new.get("roleRef"), old.get("roleRef")) {
            errors.push(FieldError::invalid("roleRef", new["roleRef"].clone(), "cannot change roleRef"));
        }
    },
    ..Strategy::BASE
};

pub static ROLE: Strategy = Strategy { validate: |errors, r| validate_rules(errors, r, true), ..ROLES };
pub static CLUSTER_ROLE: Strategy = Strategy {
    validate: |errors, r| {
        validate_rules(errors, r, false);
        if at(r, &["aggregationRule"]).is_some() {
            let selectors = items(r, &["aggregationRule", "clusterRoleSelectors"]);
            if selectors.is_empty() {
                errors.push(FieldError::required(
                    "aggregationRule.clusterRoleSelectors",
                    "at least one clusterRoleSelector required if aggregationRule is non-nil",
                ));
            }
            for (i, s) in selectors.iter().enumerate() {
                validate_label_selector(errors, &format!("aggregationRule.clusterRoleSelectors[{i}]"), s);
            }
        }
    },
    ..ROLES
};
pub static ROLE_BINDING: Strategy = Strategy { validate: |errors, b| validate_binding(errors, b, true), ..BINDINGS };
pub static CLUSTER_ROLE_BINDING: Strategy =
    Strategy { validate: |errors, b| validate_binding(errors, b, false), ..BINDINGS };

fn set_defaults_binding(b: &mut Value) {
    default(object(b, "roleRef"), "apiGroup", GROUP);
    each(b, "subjects", |s| match str_at(s, &["kind"]) {
        "User" | "Group" => default(s, "apiGroup", GROUP),
        _ => {}
    });
}

fn validate_rules(errors: &mut Vec<FieldError>, role: &Value, namespaced: bool) {
    for (i, r) in items(role, &["rules"]).iter().enumerate() {
        let path = format!("rules[{i}]");
        let empty = |f: &str| items(r, &[f]).is_empty();
        if empty("verbs") {
            errors.push(FieldError::required(format!("{path}.verbs"), "verbs must contain at least one value"));
        }
        if !empty("nonResourceURLs") {
            if namespaced {
                let detail = "namespaced rules cannot apply to non-resource URLs";
                errors.push(FieldError::invalid(
                    format!("{path}.nonResourceURLs"),
                    r["nonResourceURLs"].clone(),
                    detail,
                ));
            }
            if !empty("apiGroups") || !empty("resources") || !empty("resourceNames") {
                let detail = "rules cannot apply to both regular resources and non-resource URLs";
                errors.push(FieldError::invalid(
                    format!("{path}.nonResourceURLs"),
                    r["nonResourceURLs"].clone(),
                    detail,
                ));
            }
            continue;
        }
        if empty("apiGroups") {
            errors.push(FieldError::required(
                format!("{path}.apiGroups"),
                "resource rules must supply at least one api group",
            ));
        }
        if empty("resources") {
            errors.push(FieldError::required(
                format!("{path}.resources"),
                "resource rules must supply at least one resource",
            ));
        }
    }
}

fn validate_binding(errors: &mut Vec<FieldError>, b: &Value, namespaced: bool) {
    let kinds: &[&str] = if namespaced { &["Role", "ClusterRole"] } else { &["ClusterRole"] };
    let group = str_at(b, &["roleRef", "apiGroup"]);
    if group != GROUP {
        errors.push(FieldError::not_supported("roleRef.apiGroup", group, &[GROUP]));
    }
    let kind = str_at(b, &["roleRef", "kind"]);
    if !kinds.contains(&kind) {
        errors.push(FieldError::not_supported("roleRef.kind", kind, kinds));
    }
    match str_at(b, &["roleRef", "name"]) {
        "" => errors.push(FieldError::required("roleRef.name", "")),
        name => validate_format(errors, "roleRef.name", name, path_segment),
    }
    for (i, s) in items(b, &["subjects"]).iter().enumerate() {
        validate_subject(errors, &format!("subjects[{i}]"), s, namespaced);
    }
}

fn validate_subject(errors: &mut Vec<FieldError>, path: &str, s: &Value, namespaced: bool) {
    let name = str_at(s, &["name"]);
    if name.is_empty() {
        errors.push(FieldError::required(format!("{path}.name"), ""));
    }
    let group = str_at(s, &["apiGroup"]);
    match str_at(s, &["kind"]) {
        "ServiceAccount" => {
            if !name.is_empty() {
                validate_format(errors, &format!("{path}.name"), name, dns_subdomain);
            }
            if !group.is_empty() {
                errors.push(FieldError::not_supported(format!("{path}.apiGroup"), group, &[""]));
            }
            // In a RoleBinding, the namespace defaults to the binding's.
            if !namespaced && str_at(s, &["namespace"]).is_empty() {
                errors.push(FieldError::required(format!("{path}.namespace"), ""));
            }
        }
        "User" | "Group" => {
            if group != GROUP {
                errors.push(FieldError::not_supported(format!("{path}.apiGroup"), group, &[GROUP]));
            }
        }
        kind => {
            errors.push(FieldError::not_supported(format!("{path}.kind"), kind, &["ServiceAccount", "User", "Group"]))
        }
    }
}
