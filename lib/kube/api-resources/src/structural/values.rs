//! Validation of values against the keywords of their schema, with kube-openapi's messages in its order.

use std::cmp::Ordering;
use std::collections::HashSet;
use std::fmt::Display;
use std::sync::Arc;

use apimachinery::strconv::quote;
use apimachinery::{Map, strict};
use serde_json::{Number, Value};

use super::ERRORS_MAX;
use super::constraints::{Constraints, Size};
use super::correlation::{OldItems, unchanged};
use super::formats::is_in_range;
use super::node::{Node, Type};
use super::path::Path;
use crate::errors::FieldError;

/// The most work for one object, in units of a comparison of a value with a schema. Junctors can multiply those.
const STEPS_MAX: usize = 50_000_000;

/// Validates the value at `prefix`. The details of errors name paths relative to it. Parts that are the same in `old`
/// may stay invalid.
pub fn validate(node: &Node, prefix: &str, new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let run = |old| {
        let mut walk = Walk { prefix, errors: Vec::new(), steps: 0, matches: 0 };
        walk.value(node, &Path::Root(""), new, old);
        if walk.steps > STEPS_MAX {
            walk.errors = vec![FieldError::forbidden(Path::Root(prefix).text(), "too expensive to validate")];
        }
        walk.errors
    };
    // Nearly all values are valid, and need no comparison with the old one.
    let mut errors = run(None);
    if !errors.is_empty() && old.is_some() {
        errors = run(old);
    }
    let mut seen = HashSet::new();
    errors.retain(|error| seen.insert(error.to_string()));
    errors
}

struct Walk<'a> {
    prefix: &'a str,
    errors: Vec<FieldError>,
    steps: usize,
    /// A measure of how much has been checked, by which a junctor finds the alternative that came closest.
    matches: usize,
}

/// The outcome for one alternative of a junctor.
struct Attempt {
    errors: Vec<FieldError>,
    matches: usize,
}

impl Walk<'_> {
    fn value(&mut self, node: &Node, path: &Path<'_>, value: &Value, old: Option<&Value>) {
        self.steps += 1;
        self.matches += 4;
        if self.is_full() || old.is_some_and(|old| unchanged(node, value, old)) {
            return;
        }
        self.ty(node, path, value);
        let constraints = node.constraints.as_deref();
        if let Some(constraints) = constraints.filter(|_| !value.is_null()) {
            self.junctors(constraints, path, value);
        }
        match (value, constraints) {
            (Value::String(text), Some(constraints)) => self.string(constraints, path, text),
            (Value::Number(number), Some(constraints)) => self.number(node.ty, constraints, path, number),
            (Value::Array(list), _) => self.list(node, path, list, old),
            _ => {}
        }
        if let Some(constraints) = constraints {
            self.allowed(&constraints.allowed, path, value);
        }
        if let Value::Object(map) = value {
            self.object(node, path, map, old);
        }
    }

    /// Counts an error by its length, since it can quote a large part of the schema.
    fn report(&mut self, error: FieldError) {
        self.steps += 20 + error.field.len() + error.detail.len();
        if self.errors.len() < ERRORS_MAX {
            self.errors.push(error);
        }
    }

    fn is_full(&self) -> bool {
        self.errors.len() >= ERRORS_MAX || self.steps > STEPS_MAX
    }

    fn field(&self, path: &Path<'_>) -> String {
        let prefix = Path::Root(self.prefix);
        if matches!(path, Path::Root(_)) { prefix.text() } else { prefix.child(&path.to_string()) }
    }

    fn invalid(&mut self, path: &Path<'_>, value: impl Into<Value>, problem: &dyn Display) {
        self.report(FieldError::invalid(self.field(path), value, format!("{path} in body {problem}")));
    }

    fn wrong_type(&mut self, path: &Path<'_>, expected: &str, found: &str) {
        let detail = format!("{path} in body must be of type {expected}: {}", quote(found));
        self.report(FieldError::type_invalid(self.field(path), found, detail));
    }

    fn ty(&mut self, node: &Node, path: &Path<'_>, value: &Value) {
        let fits = match (node.ty, value) {
            (Type::Unspecified, _) => return,
            (_, Value::Null) => node.nullable,
            (Type::Integer | Type::IntOrString, Value::Number(number)) => number.is_i64(),
            (Type::String | Type::IntOrString, Value::String(_)) | (Type::Number, Value::Number(_)) => true,
            (Type::Boolean, Value::Bool(_)) | (Type::Array, Value::Array(_)) | (Type::Object, Value::Object(_)) => true,
            _ => false,
        };
        self.matches += 1 + usize::from(fits);
        if fits {
            return;
        }
        let (found, found_format) = match value {
            Value::Bool(_) => ("boolean", ""),
            Value::Number(number) if number.is_i64() => ("integer", "int64"),
            Value::Number(_) => ("number", "float64"),
            other => (strict::json_kind(other), ""),
        };
        match node.constraints.as_ref().and_then(|constraints| constraints.format.as_ref()) {
            Some((format, _)) if !value.is_null() && !value.is_array() && !value.is_string() => {
                self.wrong_type(path, format, found_format)
            }
            _ if node.ty == Type::IntOrString => self.wrong_type(path, "integer,string", found),
            _ => self.wrong_type(path, node.ty.name(), found),
        }
    }

    fn junctors(&mut self, constraints: &Constraints, path: &Path<'_>, value: &Value) {
        if !constraints.any_of.is_empty() {
            let (valid, closest) = self.alternatives(&constraints.any_of, path, value, 1);
            if valid == 0 {
                self.junctor_failed(path, "must validate at least one schema (anyOf)", closest);
            }
        }
        if !constraints.one_of.is_empty() {
            let problem = "must validate one and only one schema (oneOf). Found";
            match self.alternatives(&constraints.one_of, path, value, usize::MAX) {
                (0, closest) => self.junctor_failed(path, &format!("{problem} none valid"), closest),
                (1, _) => {}
                (valid, _) => self.junctor_failed(path, &format!("{problem} {valid} valid alternatives"), Vec::new()),
            }
        }
        let mut failed = 0;
        for nested in &constraints.all_of {
            let before = self.errors.len();
            self.value(nested, path, value, None);
            failed += usize::from(self.errors.len() > before);
        }
        if failed > 0 {
            let none = if failed == constraints.all_of.len() { ". None validated" } else { "" };
            self.junctor_failed(path, &format!("must validate all the schemas (allOf){none}"), Vec::new());
        }
        if constraints.not.as_ref().is_some_and(|nested| self.attempt(nested, path, value).errors.is_empty()) {
            self.junctor_failed(path, "must not validate the schema (not)", Vec::new());
        }
    }

    /// Counts the valid alternatives up to `enough`, and returns the errors of the invalid one that came closest.
    fn alternatives(
        &mut self,
        nodes: &[Arc<Node>],
        path: &Path<'_>,
        value: &Value,
        enough: usize,
    ) -> (usize, Vec<FieldError>) {
        let mut valid = 0;
        let mut closest = Attempt { errors: Vec::new(), matches: 0 };
        for node in nodes {
            let attempt = self.attempt(node, path, value);
            if attempt.errors.is_empty() {
                valid += 1;
            } else if attempt.matches > closest.matches {
                closest = attempt;
            }
            if valid == enough {
                break;
            }
        }
        (valid, closest.errors)
    }

    fn attempt(&mut self, node: &Node, path: &Path<'_>, value: &Value) -> Attempt {
        let mut walk = Walk { prefix: self.prefix, errors: Vec::new(), steps: self.steps, matches: 0 };
        walk.value(node, path, value, None);
        self.steps = walk.steps;
        Attempt { errors: walk.errors, matches: walk.matches }
    }

    fn junctor_failed(&mut self, path: &Path<'_>, problem: &str, causes: Vec<FieldError>) {
        let detail = format!("{} {problem}", quote(&path.to_string()));
        self.report(FieldError::invalid(Path::Root(self.prefix).text(), "", detail));
        self.errors.extend(causes);
    }

    fn string(&mut self, constraints: &Constraints, path: &Path<'_>, text: &str) {
        self.steps += text.len() / 16;
        let Size { min, max } = constraints.length;
        let length = text.chars().count();
        if let Some(max) = max.filter(|max| length > *max) {
            self.report(FieldError::too_long(self.field(path), max));
        } else if length < min {
            self.invalid(path, text, &format_args!("should be at least {min} chars long"));
        } else if let Some(pattern) = &constraints.pattern {
            let source = &pattern.text;
            match pattern.is_match(text) {
                Ok(true) => {}
                Ok(false) => self.invalid(path, text, &format_args!("should match '{source}'")),
                Err(error) => {
                    self.invalid(path, text, &format_args!("should match '{source}, but pattern is invalid: {error}'"))
                }
            }
        }
        if let Some((name, _)) = constraints.format.as_ref().filter(|(_, is_valid)| !is_valid(text)) {
            self.wrong_type(path, name, text);
        }
    }

    fn number(&mut self, ty: Type, constraints: &Constraints, path: &Path<'_>, number: &Number) {
        if let Some((format, _)) = constraints.format.as_ref().filter(|(format, _)| !is_in_range(format, number)) {
            let detail = format!("Checked value must be of type {} with format {format} in {path}", ty.name());
            self.report(FieldError::invalid(Path::Root(self.prefix).text(), "", detail));
        }
        match &constraints.multiple_of {
            Some(factor) if compare(factor, &0.into()).is_le() => {
                let detail = format!("factor MultipleOf declared for {path} must be positive: {factor}");
                self.report(FieldError::invalid(self.field(path), factor.clone(), detail));
            }
            Some(factor) if !is_multiple(number, factor) => {
                self.invalid(path, number.clone(), &format_args!("should be a multiple of {factor}"));
            }
            _ => {}
        }
        let bounds =
            [(&constraints.minimum, Ordering::Less, "greater"), (&constraints.maximum, Ordering::Greater, "less")];
        for (bound, beyond, word) in bounds {
            let Some(bound) = bound else { continue };
            let order = compare(number, &bound.limit);
            if order == beyond || (bound.exclusive && order.is_eq()) {
                let limit = show(&bound.limit, number);
                let equal = if bound.exclusive { "" } else { " or equal to" };
                self.invalid(path, number.clone(), &format_args!("should be {word} than{equal} {limit}"));
            }
        }
    }

    fn allowed(&mut self, allowed: &[Value], path: &Path<'_>, value: &Value) {
        self.steps += allowed.len() / 8;
        if allowed.is_empty() || allowed.contains(value) {
            return;
        }
        let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let texts: Vec<String> = allowed.iter().map(text).collect();
        let texts: Vec<&str> = texts.iter().map(String::as_str).collect();
        self.report(FieldError::not_supported(self.field(path), value.clone(), &texts));
    }

    fn size(&mut self, path: &Path<'_>, size: usize, Size { min, max }: Size, noun: &str) {
        if size < min {
            self.invalid(path, size, &format_args!("should have at least {min} {noun}"));
        }
        if let Some(max) = max.filter(|max| size > *max) {
            self.report(FieldError::too_many(self.field(path), size, max));
        }
    }

    fn list(&mut self, node: &Node, path: &Path<'_>, list: &[Value], old: Option<&Value>) {
        if let Some(items) = &node.items {
            let old = OldItems::new(node, old);
            for (index, item) in list.iter().enumerate() {
                self.value(items, &Path::Index(path, index), item, old.find(item));
            }
        }
        if let Some(constraints) = &node.constraints {
            self.size(path, list.len(), constraints.items, "items");
        }
    }

    fn object(&mut self, node: &Node, path: &Path<'_>, map: &Map, old: Option<&Value>) {
        self.steps += map.len() + node.required.len();
        if let Some(constraints) = &node.constraints {
            self.size(path, map.len(), constraints.properties, "properties");
        }
        for (name, value) in map {
            let below = Path::Field(path, name);
            if let Some(field) = node.property(name).or_else(|| node.values()) {
                self.value(field, &below, value, old.and_then(|old| old.get(name)));
            } else if node.allows_additional == Some(false) && !self.is_full() {
                let detail = format!("{below} in body is a forbidden property");
                self.report(FieldError::invalid(self.field(path), name.as_str(), detail));
            }
        }
        for name in node.required.iter().filter(|name| !map.contains_key(&***name)) {
            self.report(FieldError::required(self.field(&Path::Field(path, name)), ""));
        }
    }
}

/// Formats a limit as Go does, which converts it to the type of the value.
fn show(limit: &Number, value: &Number) -> String {
    let scientific = format!("{:e}", limit.as_f64().unwrap_or_default());
    match scientific.split_once('e').map(|(digits, exponent)| (digits, exponent.parse::<i32>())) {
        Some((digits, Ok(exponent))) if !value.is_i64() && !(-4..6).contains(&exponent) => {
            format!("{digits}e{exponent:+03}")
        }
        _ => limit.to_string(),
    }
}

fn compare(a: &Number, b: &Number) -> Ordering {
    match (a.as_i64(), b.as_i64()) {
        (Some(a), Some(b)) => a.cmp(&b),
        _ => a.as_f64().partial_cmp(&b.as_f64()).unwrap_or(Ordering::Equal),
    }
}

/// Tolerates rounding errors, so that 0.3 is a multiple of 0.1. The factor is positive.
fn is_multiple(number: &Number, factor: &Number) -> bool {
    const EPSILON: f64 = 1e-9;
    if let (Some(number), Some(factor)) = (number.as_i64(), factor.as_i64()) {
        return number % factor == 0;
    }
    let quotient = number.as_f64().unwrap_or_default() / factor.as_f64().unwrap_or(1.0);
    (quotient - quotient.round()).abs() <= EPSILON * quotient.abs()
}
