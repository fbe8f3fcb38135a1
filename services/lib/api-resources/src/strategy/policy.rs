//! Validating and mutating admission policies, and their bindings.

use serde_json::Value;

use super::extension::{validate_match_conditions, validate_operations_rule};
use super::hooks::Strategy;
use super::tree::{at, default, each, has, items, object, str_at, within};
use super::validation::{
    dns_1035_label, dns_subdomain, one_of, optional_one_of, path_segment, qualified_name, required_one_of,
    validate_format, validate_label_selector,
};
use crate::errors::FieldError;

pub static VALIDATING_POLICY: Strategy = Strategy {
    status_reset_metadata: Strategy::CLIENT_METADATA,
    defaults: set_defaults_policy,
    validate: validate_validating_policy,
    ..Strategy::SPEC_STATUS
};

pub static VALIDATING_BINDING: Strategy = Strategy {
    tracks_generation: true,
    defaults: set_defaults_binding,
    validate: |errors, binding| {
        validate_binding(errors, &binding["spec"]);
        validate_actions(errors, &binding["spec"]);
    },
    ..Strategy::BASE
};

pub static MUTATING_POLICY: Strategy = Strategy {
    tracks_generation: true,
    defaults: set_defaults_policy,
    validate: validate_mutating_policy,
    ..Strategy::BASE
};

pub static MUTATING_BINDING: Strategy = Strategy {
    tracks_generation: true,
    defaults: set_defaults_binding,
    validate: |errors, binding| {
        validate_binding(errors, &binding["spec"]);
        validate_mutating_operations(errors, &binding["spec"], "matchResources");
    },
    ..Strategy::BASE
};

fn set_defaults_policy(policy: &mut Value) {
    let spec = object(policy, "spec");
    default(spec, "failurePolicy", "Fail");
    within(spec, "matchConstraints", set_defaults_match_resources);
}

fn set_defaults_binding(binding: &mut Value) {
    within(object(binding, "spec"), "matchResources", set_defaults_match_resources);
}

fn set_defaults_match_resources(m: &mut Value) {
    default(m, "matchPolicy", "Equivalent");
    object(m, "namespaceSelector");
    object(m, "objectSelector");
    for list in ["resourceRules", "excludeResourceRules"] {
        each(m, list, |r| default(r, "scope", "*"));
    }
}

fn validate_match_resources(errors: &mut Vec<FieldError>, path: &str, m: &Value) {
    for selector in ["namespaceSelector", "objectSelector"] {
        if let Some(s) = at(m, &[selector]) {
            validate_label_selector(errors, &format!("{path}.{selector}"), s);
        }
    }
    for list in ["resourceRules", "excludeResourceRules"] {
        for (i, rule) in items(m, &[list]).iter().enumerate() {
            let path = format!("{path}.{list}[{i}]");
            let names = items(rule, &["resourceNames"]);
            for (j, name) in names.iter().enumerate() {
                let (path, text) = (format!("{path}.resourceNames[{j}]"), name.as_str().unwrap_or_default());
                validate_format(errors, &path, text, path_segment);
                if names[..j].contains(name) {
                    errors.push(FieldError::duplicate(path, text));
                }
            }
            validate_operations_rule(errors, &path, rule);
        }
    }
    one_of(errors, &format!("{path}.matchPolicy"), str_at(m, &["matchPolicy"]), &["Equivalent", "Exact"]);
}

/// Validates the fields that both kinds of policy have.
fn validate_policy(errors: &mut Vec<FieldError>, spec: &Value) {
    optional_one_of(errors, "spec", spec, "failurePolicy", &["Fail", "Ignore"]);
    if let Some(kind) = at(spec, &["paramKind"]) {
        validate_param_kind(errors, kind);
    }
    match at(spec, &["matchConstraints"]) {
        None => errors.push(FieldError::required("spec.matchConstraints", "")),
        Some(m) => {
            validate_match_resources(errors, "spec.matchConstraints", m);
            if items(m, &["resourceRules"]).is_empty() {
                errors.push(FieldError::required("spec.matchConstraints.resourceRules", ""));
            }
        }
    }
    validate_match_conditions(errors, "spec.matchConditions", items(spec, &["matchConditions"]));
    for (i, v) in items(spec, &["variables"]).iter().enumerate() {
        validate_variable(errors, &format!("spec.variables[{i}]"), v);
    }
}

fn validate_mutating_policy(errors: &mut Vec<FieldError>, policy: &Value) {
    let spec = &policy["spec"];
    validate_policy(errors, spec);
    validate_mutating_operations(errors, spec, "matchConstraints");
    let mutations = items(spec, &["mutations"]);
    if mutations.is_empty() {
        errors.push(FieldError::required("spec.mutations", "mutations must contain at least one item"));
    }
    for (i, mutation) in mutations.iter().enumerate() {
        validate_mutation(errors, &format!("spec.mutations[{i}]"), mutation);
    }
    required_one_of(errors, "spec.reinvocationPolicy", str_at(spec, &["reinvocationPolicy"]), &["IfNeeded", "Never"]);
}

/// Rejects DELETE, which has no object to change.
fn validate_mutating_operations(errors: &mut Vec<FieldError>, spec: &Value, field: &str) {
    let path = format!("spec.{field}.resourceRules.operations");
    for operation in items(spec, &[field, "resourceRules"]).iter().flat_map(|rule| items(rule, &["operations"])) {
        one_of(errors, &path, operation.as_str().unwrap_or_default(), &["*", "CONNECT", "CREATE", "UPDATE"]);
    }
}

fn validate_mutation(errors: &mut Vec<FieldError>, path: &str, mutation: &Value) {
    let patch_type = str_at(mutation, &["patchType"]);
    let (field, other) = match patch_type {
        "ApplyConfiguration" => ("applyConfiguration", "jsonPatch"),
        "JSONPatch" => ("jsonPatch", "applyConfiguration"),
        _ => {
            let known = ["ApplyConfiguration", "JSONPatch"];
            return required_one_of(errors, &format!("{path}.patchType"), patch_type, &known);
        }
    };
    if !has(mutation, field) {
        let detail = format!("must be specified when patchType is {patch_type}");
        errors.push(FieldError::required(format!("{path}.{field}"), detail));
    } else if str_at(mutation, &[field, "expression"]).trim().is_empty() {
        errors.push(FieldError::required(format!("{path}.{field}.expression"), ""));
    }
    if has(mutation, other) {
        let detail = format!("must not be specified when patchType is {patch_type}");
        errors.push(FieldError::invalid(format!("{path}.{other}"), format!("{{{other}}}"), detail));
    }
}

fn validate_validating_policy(errors: &mut Vec<FieldError>, p: &Value) {
    let spec = &p["spec"];
    validate_policy(errors, spec);
    let (validations, annotations) = (items(spec, &["validations"]), items(spec, &["auditAnnotations"]));
    if validations.is_empty() && annotations.is_empty() {
        for field in ["validations", "auditAnnotations"] {
            let detail = "validations or auditAnnotations must contain at least one item";
            errors.push(FieldError::required(format!("spec.{field}"), detail));
        }
        return;
    }
    for (i, v) in validations.iter().enumerate() {
        validate_policy_rule(errors, &format!("spec.validations[{i}]"), v);
    }
    if annotations.len() > AUDIT_ANNOTATIONS_MAX {
        let detail = format!("must not have more than {AUDIT_ANNOTATIONS_MAX} auditAnnotations");
        errors.push(FieldError::invalid("spec.auditAnnotations", annotations.to_vec(), detail));
    }
    let owner = str_at(p, &["metadata", "name"]);
    for (i, a) in annotations.iter().enumerate() {
        let (path, key) = (format!("spec.auditAnnotations[{i}]"), str_at(a, &["key"]));
        let full = if owner.is_empty() { key.to_owned() } else { format!("{owner}/{key}") };
        validate_format(errors, &format!("{path}.key"), &full, qualified_name);
        let value = str_at(a, &["valueExpression"]);
        if value.trim().is_empty() {
            let detail = "valueExpression is not specified";
            errors.push(FieldError::required(format!("{path}.valueExpression"), detail));
        } else if value.trim().len() > VALUE_EXPRESSION_MAX {
            let detail = format!("must not exceed {VALUE_EXPRESSION_MAX} bytes in length");
            errors.push(FieldError::required(format!("{path}.valueExpression"), detail));
        }
        if annotations[..i].iter().any(|o| str_at(o, &["key"]) == key) {
            errors.push(FieldError::duplicate(format!("{path}.key"), key));
        }
    }
}

/// Maximum number of audit annotations, and maximum bytes of a valueExpression.
const AUDIT_ANNOTATIONS_MAX: usize = 20;
const VALUE_EXPRESSION_MAX: usize = 5 * 1024;

fn validate_param_kind(errors: &mut Vec<FieldError>, kind: &Value) {
    let path = "spec.paramKind.apiVersion";
    let version = str_at(kind, &["apiVersion"]);
    match version.split('/').collect::<Vec<_>>().as_slice() {
        [""] => errors.push(FieldError::required(path, "")),
        [version] => validate_format(errors, path, version, dns_1035_label),
        [group, version] => {
            validate_format(errors, path, group, dns_subdomain);
            validate_format(errors, path, version, dns_1035_label);
        }
        _ => {
            let detail = format!("unexpected GroupVersion string: {version}");
            errors.push(FieldError::invalid(path, version, detail));
        }
    }
    let (path, name) = ("spec.paramKind.kind", str_at(kind, &["kind"]));
    if name.is_empty() {
        errors.push(FieldError::required(path, ""));
        return;
    }
    for problem in dns_1035_label(&name.to_lowercase()) {
        let detail = format!("may have mixed case, but should otherwise match: {problem}");
        errors.push(FieldError::invalid(path, name, detail));
    }
}

/// Reserved words of CEL, which cannot be variable names.
const RESERVED: [&str; 21] = [
    "as",
    "break",
    "const",
    "continue",
    "else",
    "false",
    "for",
    "function",
    "if",
    "import",
    "in",
    "let",
    "loop",
    "namespace",
    "null",
    "package",
    "return",
    "true",
    "var",
    "void",
    "while",
];

fn validate_variable(errors: &mut Vec<FieldError>, path: &str, v: &Value) {
    let name = str_at(v, &["name"]);
    let letters = |b: u8| b.is_ascii_alphanumeric() || b == b'_';
    let identifier =
        name.bytes().all(letters) && !name.starts_with(|c: char| c.is_ascii_digit()) && !RESERVED.contains(&name);
    if name.trim().is_empty() {
        errors.push(FieldError::required(format!("{path}.name"), "name is not specified"));
    } else if !identifier {
        errors.push(FieldError::invalid(format!("{path}.name"), name, "name is not a valid CEL identifier"));
    }
    if str_at(v, &["expression"]).trim().is_empty() {
        errors.push(FieldError::required(format!("{path}.expression"), "expression is not specified"));
    }
}

fn validate_policy_rule(errors: &mut Vec<FieldError>, path: &str, v: &Value) {
    if str_at(v, &["expression"]).trim().is_empty() {
        errors.push(FieldError::required(format!("{path}.expression"), "expression is not specified"));
    }
    let (text, message) = (str_at(v, &["messageExpression"]), str_at(v, &["message"]));
    if !text.is_empty() && text.trim().is_empty() {
        let detail = "must be non-empty if specified";
        errors.push(FieldError::invalid(format!("{path}.messageExpression"), text, detail));
    }
    let detail = match message.trim() {
        "" if !message.is_empty() => "message must be non-empty if specified",
        trimmed if trimmed.contains('\n') => "message must not contain line breaks",
        _ => "",
    };
    if !detail.is_empty() {
        errors.push(FieldError::invalid(format!("{path}.message"), message, detail));
    }
    let reasons = ["Forbidden", "Invalid", "RequestEntityTooLarge"];
    optional_one_of(errors, path, v, "reason", &reasons);
}

fn validate_binding(errors: &mut Vec<FieldError>, spec: &Value) {
    match str_at(spec, &["policyName"]) {
        "" => errors.push(FieldError::required("spec.policyName", "")),
        name => validate_format(errors, "spec.policyName", name, dns_subdomain),
    }
    if let Some(r) = at(spec, &["paramRef"]) {
        validate_param_ref(errors, r);
    }
    if let Some(m) = at(spec, &["matchResources"]) {
        validate_match_resources(errors, "spec.matchResources", m);
    }
}

fn validate_actions(errors: &mut Vec<FieldError>, spec: &Value) {
    let actions = items(spec, &["validationActions"]);
    if actions.is_empty() {
        errors.push(FieldError::required("spec.validationActions", ""));
    }
    for (i, a) in actions.iter().enumerate() {
        let (path, text) = (format!("spec.validationActions[{i}]"), a.as_str().unwrap_or_default());
        one_of(errors, &path, text, &["Audit", "Deny", "Warn"]);
        if actions[..i].contains(a) {
            errors.push(FieldError::duplicate(path, text));
        }
    }
    if ["Deny", "Warn"].iter().all(|both| actions.iter().any(|a| a == both)) {
        let detail = "must not contain both Deny and Warn (repeating the same validation failure information in the API response and headers serves no purpose)";
        errors.push(FieldError::invalid("spec.validationActions", actions.to_vec(), detail));
    }
}

/// Requires exactly one of name and selector.
fn validate_param_ref(errors: &mut Vec<FieldError>, r: &Value) {
    let (name, selector) = (str_at(r, &["name"]), at(r, &["selector"]));
    match (name, selector) {
        ("", None) => {
            errors.push(FieldError::required("spec.paramRef", "one of name or selector must be specified"));
        }
        ("", Some(s)) => validate_label_selector(errors, "spec.paramRef.selector", s),
        (name, None) => validate_format(errors, "spec.paramRef.name", name, path_segment),
        (_, Some(_)) => {
            for field in ["name", "selector"] {
                let detail = "name and selector are mutually exclusive";
                errors.push(FieldError::forbidden(format!("spec.paramRef.{field}"), detail));
            }
        }
    }
    let (path, action) = ("spec.paramRef.parameterNotFoundAction", str_at(r, &["parameterNotFoundAction"]));
    if action.is_empty() {
        errors.push(FieldError::required(path, ""));
    } else {
        one_of(errors, path, action, &["Deny", "Allow"]);
    }
}
