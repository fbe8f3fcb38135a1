//! Validation of `x-kubernetes-validations`: their fields, their expressions and their estimated cost.

use apimachinery::tree::str_at;
use serde_json::Value;

use crate::errors::{FieldError, FieldReason};
use crate::structural::field_path;
use crate::structural::node::Node;
use crate::structural::path::Path;
use crate::structural::rule::REASONS;

const EXPRESSION_COST_MAX: u64 = 10_000_000;
const SCHEMA_COST_MAX: u64 = 100_000_000;
/// The number of expressions that are named if a schema is too expensive.
const BLAMED_MAX: usize = 4;

/// The facts about a schema's ancestors that matter to its rules.
#[derive(Clone, Copy)]
pub struct Position<'a> {
    /// The most values of the schema in one object, if all lists and maps above it have a limit.
    pub cardinality: Option<u64>,
    /// The outermost list above whose items have no identity.
    pub uncorrelatable: Option<&'a Path<'a>>,
}

/// Validates everything about a rule of `node` that needs no compiler.
pub fn validate_fields(errors: &mut Vec<FieldError>, path: &Path<'_>, rule: &Value, node: &Node) {
    let [text, message, expression, field] =
        ["rule", "message", "messageExpression", "fieldPath"].map(|name| str_at(rule, &[name]));
    let is_blank = |text: &str| !text.is_empty() && text.trim().is_empty();
    let has_lines = |text: &str| text.contains(['\n', '\r']);
    let required = |name: &str, detail: &str| FieldError::required(path.child(name), detail);
    let invalid = |name: &str, detail: &str| FieldError::invalid(path.child(name), rule[name].clone(), detail);
    if text.trim().is_empty() {
        errors.push(required("rule", "rule is not specified"));
    } else if is_blank(message) {
        errors.push(invalid("message", "must be non-empty if specified"));
    } else if has_lines(message.trim()) {
        errors.push(invalid("message", "must not contain line breaks"));
    } else if has_lines(text.trim()) && message.is_empty() {
        errors.push(required("message", "message must be specified if rule contains line breaks"));
    }
    if is_blank(expression) {
        errors.push(required("messageExpression", "messageExpression must be non-empty if specified"));
    }
    let reasons = REASONS.map(|(name, _)| name);
    if let Some(reason) = rule["reason"].as_str().filter(|reason| !reasons.contains(reason)) {
        errors.push(FieldError::not_supported(path.child("reason"), reason, &reasons));
    }
    if is_blank(field) {
        errors.push(invalid("fieldPath", "must be non-empty if specified"));
    }
    if has_lines(field) {
        errors.push(invalid("fieldPath", "must not contain line breaks"));
    }
    if field_path::resolve(node, field, true).is_err() {
        errors.push(invalid("fieldPath", "must be a valid path"));
    }
}

/// The estimated cost of all expressions in a schema.
#[derive(Default)]
pub struct Costs {
    total: u64,
    /// The paths and costs of the expressions that take at least a hundredth of the limit.
    expensive: Vec<(String, u64)>,
}

impl Costs {
    /// Compiles the rules of `node`, whose JSON is `list`, and adds their cost.
    pub fn validate_expressions(
        &mut self,
        errors: &mut Vec<FieldError>,
        path: &Path<'_>,
        list: &[Value],
        node: &Node,
        position: Position<'_>,
    ) {
        let Some(declaration) = node.declaration() else {
            let detail = "internal error: failed to construct type information for x-kubernetes-validations rules: \
                          unable to convert structural schema to CEL declarations";
            errors.push(FieldError { reason: FieldReason::Internal, ..FieldError::forbidden(path.text(), detail) });
            return;
        };
        let decl = &declaration.decl;
        let cardinality = position.cardinality.unwrap_or(declaration.max_cardinality());
        for (index, (rule, json)) in node.rules.iter().zip(list).enumerate() {
            let path = Path::Index(path, index);
            let compiled = rule.compiled(decl);
            let expressions =
                [("rule", Some(&compiled.program), cardinality), ("messageExpression", compiled.message.as_ref(), 1)];
            for (name, program, runs) in expressions {
                match program {
                    Some(Ok(program)) => self.add(errors, &path, name, program.estimate(decl).max.saturating_mul(runs)),
                    Some(Err(error)) => {
                        errors.push(FieldError::invalid(path.child(name), json.clone(), error.to_string()))
                    }
                    None => {}
                }
            }
            if let Some(list) = position.uncorrelatable.filter(|_| compiled.is_transition) {
                let detail =
                    format!("oldSelf cannot be used on the uncorrelatable portion of the schema within {list}");
                errors.push(FieldError::invalid(path.child("rule"), &*rule.text, detail));
            }
            if let Some(optional) = json["optionalOldSelf"].as_bool().filter(|_| !compiled.is_transition) {
                let detail = "may not be set if oldSelf is not used in rule";
                errors.push(FieldError::invalid(path.child("optionalOldSelf"), optional, detail));
            }
        }
    }

    fn add(&mut self, errors: &mut Vec<FieldError>, rule: &Path<'_>, name: &str, cost: u64) {
        if cost > EXPRESSION_COST_MAX {
            errors.push(too_expensive(rule.child(name), &format!("estimated {name} cost"), cost, EXPRESSION_COST_MAX));
        }
        if cost >= SCHEMA_COST_MAX / 100 {
            self.expensive.push((rule.child(name), cost));
        }
        self.total = self.total.saturating_add(cost);
    }

    pub fn validate_total(mut self, errors: &mut Vec<FieldError>, path: &str) {
        if self.total <= SCHEMA_COST_MAX {
            return;
        }
        self.expensive.sort_by_key(|(_, cost)| std::cmp::Reverse(*cost));
        let detail = "contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema";
        errors.extend(self.expensive.into_iter().take(BLAMED_MAX).map(|(path, _)| FieldError::forbidden(path, detail)));
        let name = "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
        errors.push(too_expensive(path.into(), name, self.total, SCHEMA_COST_MAX));
    }
}

fn too_expensive(path: String, name: &str, cost: u64, limit: u64) -> FieldError {
    let factor = match cost as f64 / limit as f64 {
        factor if factor > 100.0 => "more than 100".into(),
        factor if factor < 1.5 => format!("{factor:.6}"),
        factor => format!("{factor:.1}"),
    };
    let advice = "try simplifying the rule, or adding maxItems, maxProperties, and maxLength where arrays, maps, and \
                  strings are declared";
    FieldError::forbidden(path, format!("{name} exceeds budget by factor of {factor}x ({advice})"))
}
