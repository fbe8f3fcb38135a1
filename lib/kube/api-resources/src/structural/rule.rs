//! An entry of `x-kubernetes-validations` and its compilation.

use std::sync::OnceLock;

use apimachinery::tree::{bool_at, str_at};
use cel::{CompileError, Decl, Env, Program, Type};
use serde_json::Value;

use crate::errors::FieldReason;

/// The values of `reason`.
pub const REASONS: [(&str, FieldReason); 4] = [
    ("FieldValueDuplicate", FieldReason::Duplicate),
    ("FieldValueForbidden", FieldReason::Forbidden),
    ("FieldValueInvalid", FieldReason::Invalid),
    ("FieldValueRequired", FieldReason::Required),
];

pub struct Rule {
    pub text: Box<str>,
    pub message: Box<str>,
    pub message_expression: Box<str>,
    pub reason: FieldReason,
    pub field_path: Box<str>,
    pub optional_old_self: bool,
    compiled: OnceLock<Box<Compiled>>,
}

pub struct Compiled {
    pub program: Result<Program, RuleError>,
    pub message: Option<Result<Program, RuleError>>,
    /// The rule reads `oldSelf`.
    pub is_transition: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum RuleError {
    #[error("compilation failed: {0}")]
    Rule(CompileError),
    #[error("cel expression must evaluate to a bool")]
    NotBool,
    #[error("messageExpression compilation failed: {0}")]
    Message(CompileError),
    #[error("messageExpression must evaluate to a string")]
    NotString,
}

impl Rule {
    pub fn new(rule: &Value) -> Self {
        let reason = REASONS.iter().find(|(name, _)| rule["reason"] == *name);
        Self {
            text: str_at(rule, &["rule"]).into(),
            message: str_at(rule, &["message"]).trim().into(),
            message_expression: str_at(rule, &["messageExpression"]).into(),
            reason: reason.map_or(FieldReason::Invalid, |(_, reason)| *reason),
            field_path: str_at(rule, &["fieldPath"]).into(),
            optional_old_self: bool_at(rule, &["optionalOldSelf"]),
            compiled: OnceLock::new(),
        }
    }

    /// Returns the text that stands for the rule in errors.
    pub fn name(&self) -> &str {
        if self.message.is_empty() { self.text.trim() } else { &self.message }
    }

    /// Compiles the expressions once. `decl` is the type of the schema that has the rule.
    pub fn compiled(&self, decl: &Decl) -> &Compiled {
        self.compiled.get_or_init(|| {
            let old = if self.optional_old_self { Type::optional(decl.to_type()) } else { decl.to_type() };
            let env = Env::new([("self", decl.to_type()), ("oldSelf", old)]);
            let expect =
                |program: Program, of: Type, error| if *program.result() == of { Ok(program) } else { Err(error) };
            let program = env.compile(&self.text).map_err(RuleError::Rule);
            let program = program.and_then(|program| expect(program, Type::Bool, RuleError::NotBool));
            let message = (program.is_ok() && !self.message_expression.is_empty()).then(|| {
                let program = env.compile(&self.message_expression).map_err(RuleError::Message)?;
                expect(program, Type::String, RuleError::NotString)
            });
            let is_transition = program.as_ref().is_ok_and(|program| program.references("oldSelf"));
            Box::new(Compiled { program, message, is_transition })
        })
    }
}
