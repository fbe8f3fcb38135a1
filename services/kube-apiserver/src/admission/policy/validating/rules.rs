//! The validations and audit annotations of a policy, and their evaluation for one binding and parameter.

use crate::admission::expression::{Expression, ExpressionError};
use apimachinery::tree::{items, str_at};
use cel::Activation;
use cel::admission::{BUDGET, Compiler, Role};
use serde_json::Value;

/// Maximum bytes in the result of a `messageExpression`; a longer one is not used.
const MESSAGE_MAX: usize = 5 * 1024;
/// Maximum bytes in the value of an audit annotation; a longer one is cut.
const ANNOTATION_MAX: usize = 10 * 1024;

/// A status code with its reason.
pub type Reason = (u16, &'static str);
pub const INVALID: Reason = (422, "Invalid");
const REASONS: [Reason; 3] = [(401, "Unauthorized"), (403, "Forbidden"), (413, "RequestEntityTooLarge")];

pub struct Rules {
    validations: Vec<Validation>,
    annotations: Vec<(String, Expression)>,
}

struct Validation {
    expression: Expression,
    message_expression: Option<Expression>,
    /// Applies unless `message_expression` yields a better one.
    message: String,
    reason: Reason,
}

/// A validation that did not pass.
#[derive(Debug)]
pub enum Failure {
    False { message: String, reason: Reason },
    Error(ExpressionError),
}

#[derive(Default)]
pub struct Outcome<'r> {
    /// Each has the index of its validation.
    pub failures: Vec<(usize, Failure)>,
    /// The audit annotations that have a value or an error, by key.
    pub annotations: Vec<(&'r str, Result<String, ExpressionError>)>,
}

impl From<ExpressionError> for Outcome<'_> {
    fn from(error: ExpressionError) -> Self {
        Self { failures: vec![(0, Failure::Error(error))], annotations: Vec::new() }
    }
}

impl Rules {
    pub fn compile(compiler: &Compiler, spec: &Value) -> Self {
        let validation = |validation| {
            let [expression, message_expression, message, reason] =
                ["expression", "messageExpression", "message", "reason"].map(|field| str_at(validation, &[field]));
            Validation {
                expression: Expression::new(compiler, Role::Condition, expression),
                message_expression: (!message_expression.is_empty())
                    .then(|| Expression::new(compiler, Role::Message, message_expression)),
                message: match message.trim() {
                    "" => format!("failed expression: {}", expression.trim()),
                    message => message.to_owned(),
                },
                reason: REASONS.into_iter().find(|(_, name)| *name == reason).unwrap_or(INVALID),
            }
        };
        let annotation = |annotation| {
            let value = Expression::new(compiler, Role::AuditValue, str_at(annotation, &["valueExpression"]));
            (str_at(annotation, &["key"]).to_owned(), value)
        };
        Self {
            validations: items(spec, &["validations"]).iter().map(validation).collect(),
            annotations: items(spec, &["auditAnnotations"]).iter().map(annotation).collect(),
        }
    }

    /// Evaluates everything. Validations share one budget and annotations another; if one runs out, only that counts.
    pub fn evaluate<'r: 'a, 'a>(&'r self, mut activation: Activation<'a>) -> Outcome<'r> {
        let mut outcome = Outcome::default();
        for (index, validation) in self.validations.iter().enumerate() {
            match validation.evaluate(&mut activation) {
                Some(Failure::Error(error @ ExpressionError::OutOfBudget)) => return error.into(),
                failure => outcome.failures.extend(failure.map(|failure| (index, failure))),
            }
        }
        activation.set_budget(BUDGET);
        for (key, expression) in &self.annotations {
            match expression.run(&mut activation).as_ref().map(|value| value.as_str().unwrap_or_default().trim()) {
                Ok("") => {}
                Ok(text) => {
                    outcome.annotations.push((key, Ok(text[..text.floor_char_boundary(ANNOTATION_MAX)].into())))
                }
                Err(ExpressionError::OutOfBudget) => return ExpressionError::OutOfBudget.into(),
                Err(error) => outcome.annotations.push((key, Err(error.clone()))),
            }
        }
        outcome
    }
}

impl Validation {
    fn evaluate<'a>(&'a self, activation: &mut Activation<'a>) -> Option<Failure> {
        match self.expression.run(activation) {
            Ok(result) if result.as_bool() == Some(true) => return None,
            Ok(_) => {}
            Err(error) => return Some(Failure::Error(error)),
        }
        let computed = self.message_expression.as_ref().and_then(|expression| expression.run(activation).ok());
        let is_usable = |text: &&str| (1..=MESSAGE_MAX).contains(&text.len()) && !text.contains('\n');
        let message = computed.as_ref().and_then(cel::Value::as_str).map(str::trim).filter(is_usable);
        Some(Failure::False { message: message.unwrap_or(&self.message).to_owned(), reason: self.reason })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_failure_has_the_best_message() {
        let object = json!({"n": 1, "text": "a\nb"});
        let bindings = [("object", (&object).into())];
        for (expression, computed, message, want) in [
            ("object.n == 1", "'m'", "", ""),
            (" object.n > 1 ", "", "", "failed expression: object.n > 1"),
            ("false", "", " fixed ", "fixed"),
            ("false", "' n is ' + string(object.n)", "fixed", "n is 1"),
            ("false", "'n is ' + object.n", "fixed", "fixed"),
            ("false", "string(object.text)", "fixed", "fixed"),
            ("false", "' '", "", "failed expression: false"),
            ("object.m > 1", "'m'", "", "expression 'object.m > 1' resulted in error: no such key: m"),
            ("1", "", "", "compilation error: must evaluate to bool but got int"),
        ] {
            let validation = json!({"expression": expression, "messageExpression": computed, "message": message});
            let rules = Rules::compile(&Compiler::new(false), &json!({"validations": [validation]}));
            let got = match rules.evaluate(Activation::new(&bindings, BUDGET)).failures.pop() {
                None => String::new(),
                Some((_, Failure::False { message, .. })) => message,
                Some((_, Failure::Error(error))) => error.to_string(),
            };
            assert_eq!(got, want, "{validation}");
        }
    }
}
