//! Evaluation of `x-kubernetes-validations`, with one cost budget for a whole object.

use std::cell::OnceCell;
use std::ops::ControlFlow::{self, Break, Continue};

use apimachinery::strconv::quote;
use cel::{Activation, Decl, RunError};
use serde_json::Value;

use super::correlation::{OldItems, unchanged};
use super::node::Node;
use super::path::Path;
use super::rule::{Compiled, Rule};
use super::{ERRORS_MAX, field_path};
use crate::errors::{FieldError, FieldReason};

const BUDGET: u64 = 10_000_000;
/// The length limit in bytes for the result of a messageExpression.
const MESSAGE_MAX: usize = 5 * 1024;
const NO_FURTHER: &str = "no further validation rules will be run";

pub struct Run {
    pub errors: Vec<FieldError>,
    pub warnings: Vec<String>,
    budget: u64,
    ratcheting: bool,
}

/// A value with its schema and its previous state.
struct Subject<'a> {
    node: &'a Node,
    new: &'a Value,
    old: Option<&'a Value>,
    parent: Option<&'a Subject<'a>>,
    unchanged: OnceCell<bool>,
}

impl<'a> Subject<'a> {
    fn child(&'a self, node: &'a Node, new: &'a Value, old: Option<&'a Value>) -> Self {
        Self { node, new, old, parent: Some(self), unchanged: OnceCell::new() }
    }

    /// A value without a known previous state is unchanged if its parent is, like an item of an atomic list.
    fn is_unchanged(&self) -> bool {
        match self.old {
            Some(old) => *self.unchanged.get_or_init(|| unchanged(self.node, self.new, old)),
            None => self.parent.is_some_and(Subject::is_unchanged),
        }
    }
}

impl Run {
    /// With `ratcheting`, a rule that fails for an unchanged value only causes a warning.
    pub fn new(ratcheting: bool) -> Self {
        Self { errors: Vec::new(), warnings: Vec::new(), budget: BUDGET, ratcheting }
    }

    /// Evaluates the rules for the value at `prefix` and for those below it.
    pub fn validate(&mut self, node: &Node, prefix: &str, new: &Value, old: Option<&Value>) {
        let _ = self.value(&Subject { node, new, old, parent: None, unchanged: OnceCell::new() }, &Path::Root(prefix));
    }

    fn value(&mut self, subject: &Subject<'_>, path: &Path<'_>) -> ControlFlow<()> {
        let Subject { node, new, old, .. } = *subject;
        if !node.contains.rules || new.is_null() {
            return Continue(());
        }
        for rule in &node.rules {
            if let Some(declaration) = node.declaration() {
                self.rule(subject, path, rule, &declaration.decl)?;
            }
            if self.errors.len() >= ERRORS_MAX {
                return Break(());
            }
        }
        match (new, &node.items) {
            (Value::Object(map), _) => {
                for (name, value) in map {
                    if let Some((field, path)) = node.step(path, name).filter(|(field, _)| field.contains.rules) {
                        self.value(&subject.child(field, value, old.and_then(|old| old.get(name))), &path)?;
                    }
                }
            }
            (Value::Array(list), Some(items)) if items.contains.rules => {
                let old = OldItems::new(node, old);
                for (index, item) in list.iter().enumerate() {
                    self.value(&subject.child(items, item, old.find(item)), &Path::Index(path, index))?;
                }
            }
            _ => {}
        }
        Continue(())
    }

    fn rule(&mut self, subject: &Subject<'_>, path: &Path<'_>, rule: &Rule, decl: &Decl) -> ControlFlow<()> {
        let invalid = |detail: String| FieldError::invalid(path.text(), subject.node.ty.name(), detail);
        let compiled = rule.compiled(decl);
        let program = match &compiled.program {
            Ok(program) => program,
            Err(error) => {
                self.errors.push(invalid(format!("rule compile error: {error}")));
                return Continue(());
            }
        };
        let old = subject.old.filter(|old| compiled.is_transition && !old.is_null());
        let old = match old.map(|old| cel::Value::typed(old, decl)) {
            old if rule.optional_old_self => Some(cel::Value::optional(old)),
            None if compiled.is_transition => return Continue(()),
            old => old,
        };
        // A messageExpression may read the old value even if its rule does not.
        let old =
            old.or_else(|| subject.old.filter(|_| compiled.message.is_some()).map(|old| cel::Value::typed(old, decl)));
        let bound = 1 + usize::from(old.is_some());
        let bindings = [("self", cel::Value::typed(subject.new, decl)), ("oldSelf", old.unwrap_or(cel::Value::Null))];
        let mut activation = Activation::new(&bindings[..bound], self.budget);
        let result = if self.budget == 0 { Err(RunError::OutOfBudget) } else { activation.run(program) };
        let flow = match result.map(|result| result.as_bool()) {
            Ok(Some(true)) => Continue(()),
            Ok(_) => {
                let (message, flow) = message(rule, compiled, &mut activation);
                self.failed(subject, compiled, failure(subject, path, rule, message, flow), flow);
                flow
            }
            Err(error) => {
                let (detail, flow) = explain(&error, rule.name());
                self.errors.push(invalid(detail));
                flow
            }
        };
        // A constant rule costs nothing in upstream's model, but running it for every item of a list takes time.
        self.budget = activation.budget().min(self.budget.saturating_sub(1));
        flow
    }

    /// Records a rule that is false. A failure that ends the run is never waived, since later rules go unchecked.
    fn failed(&mut self, subject: &Subject<'_>, compiled: &Compiled, error: FieldError, flow: ControlFlow<()>) {
        if !self.ratcheting || flow.is_break() || compiled.is_transition || !subject.is_unchanged() {
            self.errors.push(error);
        } else if self.warnings.len() < ERRORS_MAX {
            self.warnings.push(error.to_string());
        }
    }
}

/// Describes an evaluation that gave no result, and tells whether other rules may still run.
fn explain(error: &RunError, rule: &str) -> (String, ControlFlow<()>) {
    match error {
        RunError::OutOfBudget => (error.to_string(), Break(())),
        RunError::TooExpensive => {
            (format!("'{error}': {NO_FURTHER} due to call cost exceeds limit for rule: {rule}"), Break(()))
        }
        RunError::Interrupted => (format!("{error} evaluating rule: {rule}"), Break(())),
        RunError::Failed(text) if text.starts_with("no such overload") => {
            let problem = "call arguments did not match a supported operator, function or macro signature";
            (format!("'{error}': {problem} for rule: {rule}"), Continue(()))
        }
        RunError::Failed(_) => (format!("{error} evaluating rule: {rule}"), Continue(())),
    }
}

/// Returns the message for a rule that is false, and tells whether other rules may still run.
fn message<'a>(rule: &Rule, compiled: &'a Compiled, activation: &mut Activation<'a>) -> (String, ControlFlow<()>) {
    let program = compiled.message.as_ref().and_then(|program| program.as_ref().ok());
    let result = program.map(|program| activation.run(program));
    let computed = match &result {
        Some(Ok(value)) => value.as_str().map(str::trim),
        Some(Err(RunError::OutOfBudget)) => {
            return (
                format!("messageExpression evaluation failed due to running out of cost budget, {NO_FURTHER}"),
                Break(()),
            );
        }
        Some(Err(RunError::TooExpensive | RunError::Interrupted)) => {
            let source = quote(&rule.message_expression);
            return (format!("{NO_FURTHER} due to call cost exceeds limit for messageExpression: {source}"), Break(()));
        }
        Some(Err(RunError::Failed(_))) | None => None,
    };
    let text = match computed.filter(|text| (1..=MESSAGE_MAX).contains(&text.len()) && !text.contains('\n')) {
        Some(text) => text.to_owned(),
        None if rule.message.is_empty() => format!("failed rule: {}", rule.name()),
        None => rule.message.to_string(),
    };
    (text, Continue(()))
}

fn failure(subject: &Subject<'_>, path: &Path<'_>, rule: &Rule, message: String, flow: ControlFlow<()>) -> FieldError {
    let Subject { node, new, .. } = *subject;
    let field = match field_path::resolve(node, &rule.field_path, true) {
        Ok((below, _)) if !below.is_empty() => path.child(&below),
        _ => path.text(),
    };
    let value = (!matches!(node.ty.name(), "object" | "array")).then(|| new.clone());
    match (rule.reason, flow) {
        (_, Break(())) => FieldError::invalid(field, node.ty.name(), message),
        (FieldReason::Forbidden, _) => FieldError::forbidden(field, message),
        (FieldReason::Required, _) => FieldError::required(field, message),
        (FieldReason::Duplicate, _) => FieldError { value, ..FieldError::duplicate(field, "") },
        _ => FieldError { value, ..FieldError::invalid_omitted(field, message) },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::structural::node::Compiler;
    use serde_json::json;

    #[test]
    fn constant_rules_use_up_the_budget_too() {
        let items = json!({"type": "integer", "x-kubernetes-validations": [{"rule": "true"}]});
        let node = Compiler::default().node(&json!({"type": "array", "items": items}));
        for (length, errors) in [(10, 0), (11, 1), (99, 1)] {
            let mut run = Run { budget: 10, ..Run::new(false) };
            run.validate(&node, "", &json!(vec![1; length]), None);
            assert_eq!(run.errors.len(), errors, "{length}");
        }
    }
}
