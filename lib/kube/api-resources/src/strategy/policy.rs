//! Validating and mutating admission policies, and their bindings.

use std::collections::BTreeSet;

use cel::Program;
use cel::admission::{self, Compiler, Role};
use serde_json::Value;

use super::extension::validate_operations_rule;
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

const CONDITIONS_MAX: usize = 64;

/// Validates the `matchConditions` of a webhook or of a policy's spec, which cannot read `variables`.
pub(super) fn validate_match_conditions(errors: &mut Vec<FieldError>, path: &str, owner: &Value) {
    let path = format!("{path}.matchConditions");
    let list = items(owner, &["matchConditions"]);
    let compiler = Compiler::new(has(owner, "paramKind"));
    if list.len() > CONDITIONS_MAX {
        errors.push(FieldError::too_many(&path, list.len(), CONDITIONS_MAX));
    }
    let mut names = BTreeSet::new();
    for (i, c) in list.iter().enumerate() {
        let path = format!("{path}[{i}]");
        let name = str_at(c, &["name"]);
        let at = format!("{path}.expression");
        let text = str_at(c, &["expression"]).trim();
        validate_expression(errors, at, text, "", compiler.compile(Role::Condition, text));
        if name.is_empty() {
            errors.push(FieldError::required(format!("{path}.name"), ""));
            continue;
        }
        validate_format(errors, &format!("{path}.name"), name, qualified_name);
        if !names.insert(name) {
            errors.push(FieldError::duplicate(format!("{path}.name"), name));
        }
    }
}

/// Requires an expression that compiled. `missing` is the detail of the error for a blank one.
fn validate_expression(
    errors: &mut Vec<FieldError>,
    path: String,
    text: &str,
    missing: &str,
    compiled: Result<Program, admission::Error>,
) {
    if text.trim().is_empty() {
        errors.push(FieldError::required(path, missing));
    } else if let Err(error) = compiled {
        errors.push(FieldError::invalid(path, text, error.to_string()));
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
                let path = format!("{path}.resourceNames[{j}]");
                let text = name.as_str().unwrap_or_default();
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

/// Validates the fields that both kinds of policy have, and returns the compiler for their other expressions.
fn validate_policy(errors: &mut Vec<FieldError>, spec: &Value) -> Compiler {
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
    validate_match_conditions(errors, "spec", spec);
    let mut compiler = Compiler::new(has(spec, "paramKind"));
    for (i, v) in items(spec, &["variables"]).iter().enumerate() {
        validate_variable(errors, &mut compiler, &format!("spec.variables[{i}]"), v);
    }
    compiler
}

fn validate_mutating_policy(errors: &mut Vec<FieldError>, policy: &Value) {
    let spec = &policy["spec"];
    let compiler = validate_policy(errors, spec);
    validate_mutating_operations(errors, spec, "matchConstraints");
    let mutations = items(spec, &["mutations"]);
    if mutations.is_empty() {
        errors.push(FieldError::required("spec.mutations", "mutations must contain at least one item"));
    }
    for (i, mutation) in mutations.iter().enumerate() {
        validate_mutation(errors, &compiler, &format!("spec.mutations[{i}]"), mutation);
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

fn validate_mutation(errors: &mut Vec<FieldError>, compiler: &Compiler, path: &str, mutation: &Value) {
    let patch_type = str_at(mutation, &["patchType"]);
    let (role, field, other) = match patch_type {
        "ApplyConfiguration" => (Role::ApplyConfiguration, "applyConfiguration", "jsonPatch"),
        "JSONPatch" => (Role::JsonPatch, "jsonPatch", "applyConfiguration"),
        _ => {
            let known = ["ApplyConfiguration", "JSONPatch"];
            return required_one_of(errors, &format!("{path}.patchType"), patch_type, &known);
        }
    };
    if !has(mutation, field) {
        let detail = format!("must be specified when patchType is {patch_type}");
        errors.push(FieldError::required(format!("{path}.{field}"), detail));
    } else {
        let text = str_at(mutation, &[field, "expression"]).trim();
        validate_expression(errors, format!("{path}.{field}.expression"), text, "", compiler.compile(role, text));
    }
    if has(mutation, other) {
        let detail = format!("must not be specified when patchType is {patch_type}");
        errors.push(FieldError::invalid(format!("{path}.{other}"), format!("{{{other}}}"), detail));
    }
}

fn validate_validating_policy(errors: &mut Vec<FieldError>, p: &Value) {
    let spec = &p["spec"];
    let compiler = validate_policy(errors, spec);
    let validations = items(spec, &["validations"]);
    let annotations = items(spec, &["auditAnnotations"]);
    if validations.is_empty() && annotations.is_empty() {
        for field in ["validations", "auditAnnotations"] {
            let detail = "validations or auditAnnotations must contain at least one item";
            errors.push(FieldError::required(format!("spec.{field}"), detail));
        }
        return;
    }
    for (i, v) in validations.iter().enumerate() {
        validate_policy_rule(errors, &compiler, &format!("spec.validations[{i}]"), v);
    }
    if annotations.len() > AUDIT_ANNOTATIONS_MAX {
        let detail = format!("must not have more than {AUDIT_ANNOTATIONS_MAX} auditAnnotations");
        errors.push(FieldError::invalid("spec.auditAnnotations", annotations.to_vec(), detail));
    }
    let owner = str_at(p, &["metadata", "name"]);
    for (i, a) in annotations.iter().enumerate() {
        let path = format!("spec.auditAnnotations[{i}]");
        let key = str_at(a, &["key"]);
        let full = if owner.is_empty() { key.to_owned() } else { format!("{owner}/{key}") };
        validate_format(errors, &format!("{path}.key"), &full, qualified_name);
        let at = format!("{path}.valueExpression");
        let text = str_at(a, &["valueExpression"]).trim();
        if text.len() > VALUE_EXPRESSION_MAX {
            errors.push(FieldError::required(at, format!("must not exceed {VALUE_EXPRESSION_MAX} bytes in length")));
        } else {
            let compiled = compiler.compile(Role::AuditValue, text);
            validate_expression(errors, at, text, "valueExpression is not specified", compiled);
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
    let path = "spec.paramKind.kind";
    let name = str_at(kind, &["kind"]);
    if name.is_empty() {
        errors.push(FieldError::required(path, ""));
        return;
    }
    for problem in dns_1035_label(&name.to_lowercase()) {
        let detail = format!("may have mixed case, but should otherwise match: {problem}");
        errors.push(FieldError::invalid(path, name, detail));
    }
}

const NO_EXPRESSION: &str = "expression is not specified";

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

fn validate_variable(errors: &mut Vec<FieldError>, compiler: &mut Compiler, path: &str, v: &Value) {
    let name = str_at(v, &["name"]);
    let letters = |b: u8| b.is_ascii_alphanumeric() || b == b'_';
    let identifier =
        name.bytes().all(letters) && !name.starts_with(|c: char| c.is_ascii_digit()) && !RESERVED.contains(&name);
    if name.trim().is_empty() {
        errors.push(FieldError::required(format!("{path}.name"), "name is not specified"));
    } else if !identifier {
        errors.push(FieldError::invalid(format!("{path}.name"), name, "name is not a valid CEL identifier"));
    }
    let text = str_at(v, &["expression"]);
    validate_expression(errors, format!("{path}.expression"), text, NO_EXPRESSION, compiler.define(name, text));
}

fn validate_policy_rule(errors: &mut Vec<FieldError>, compiler: &Compiler, path: &str, v: &Value) {
    let text = str_at(v, &["expression"]);
    validate_expression(
        errors,
        format!("{path}.expression"),
        text,
        NO_EXPRESSION,
        compiler.compile(Role::Condition, text),
    );
    let text = str_at(v, &["messageExpression"]);
    let message = str_at(v, &["message"]);
    if !text.is_empty() && text.trim().is_empty() {
        let detail = "must be non-empty if specified";
        errors.push(FieldError::invalid(format!("{path}.messageExpression"), text, detail));
    } else if !text.is_empty() {
        validate_expression(
            errors,
            format!("{path}.messageExpression"),
            text,
            "",
            compiler.compile(Role::Message, text),
        );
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
        let path = format!("spec.validationActions[{i}]");
        let text = a.as_str().unwrap_or_default();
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
    let name = str_at(r, &["name"]);
    let selector = at(r, &["selector"]);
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
    let path = "spec.paramRef.parameterNotFoundAction";
    let action = str_at(r, &["parameterNotFoundAction"]);
    if action.is_empty() {
        errors.push(FieldError::required(path, ""));
    } else {
        one_of(errors, path, action, &["Deny", "Allow"]);
    }
}
