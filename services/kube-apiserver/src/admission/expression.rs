//! CEL expressions in admission: the values that they read, and the match conditions of policies and webhooks.

use super::AdmissionRequest;
use super::request::VersionedObjects;
use crate::authz::Decision;
use crate::context::Context;
use crate::request_info::Attributes;
use crate::user::UserInfo;
use api_resources::resource::Resource;
use apimachinery::selector::FieldSelector;
use apimachinery::tree::{has, items, str_at};
use cel::admission::{Compiler, MATCH_CONDITIONS_BUDGET, Role};
use cel::{AccessCheck, Activation, Program, RunError};
use serde_json::Value;
use std::sync::OnceLock;

#[derive(Clone, Debug, thiserror::Error)]
pub enum ExpressionError {
    #[error("compilation error: {0}")]
    Compile(cel::admission::Error),
    #[error("expression '{0}' resulted in error: {1}")]
    Run(String, RunError),
    #[error("{}", RunError::OutOfBudget)]
    OutOfBudget,
    #[error("[{}]", .0.join(", "))]
    Several(Vec<String>),
}

impl ExpressionError {
    /// Returns the value of the metric label `error_type`.
    pub fn label(&self) -> &'static str {
        match self {
            ExpressionError::Compile(_) => "compile_error",
            ExpressionError::OutOfBudget => "out_of_budget",
            ExpressionError::Run(..) | ExpressionError::Several(_) => "invalid_error",
        }
    }
}

/// An expression of a stored object. If it does not compile, every run fails.
pub struct Expression {
    text: String,
    program: Result<Program, cel::admission::Error>,
}

impl Expression {
    pub fn new(compiler: &Compiler, role: Role, text: &str) -> Self {
        Self { text: text.to_owned(), program: compiler.compile(role, text) }
    }

    pub fn run<'a>(&'a self, activation: &mut Activation<'a>) -> Result<cel::Value<'a>, ExpressionError> {
        let program = self.program.as_ref().map_err(|error| ExpressionError::Compile(error.clone()))?;
        activation.run(program).map_err(|error| match error {
            RunError::OutOfBudget => ExpressionError::OutOfBudget,
            error => ExpressionError::Run(self.text.clone(), error),
        })
    }
}

/// A request as expressions see it.
pub struct Inputs<'a> {
    cx: &'a Context<'a>,
    request: &'a AdmissionRequest<'a>,
    resource: &'a Resource,
    objects: &'a VersionedObjects<'a>,
    /// The variable `request`, which most expressions never read.
    attributes: OnceLock<Value>,
}

impl<'a> Inputs<'a> {
    /// Takes the resource that a rule matched, and the objects in its version.
    pub fn new(
        cx: &'a Context<'a>,
        request: &'a AdmissionRequest<'a>,
        resource: &'a Resource,
        objects: &'a VersionedObjects<'a>,
    ) -> Self {
        Self { cx, request, resource, objects, attributes: OnceLock::new() }
    }

    /// Returns the values for an [`Activation`].
    pub fn bindings<'b>(&'b self, params: &'b Value, namespace: &'b Value) -> [(&'b str, cel::Value<'b>); 7] {
        let request = self.request;
        let own = AccessCheck {
            group: request.resource.group().to_owned(),
            resource: request.resource.plural().to_owned(),
            subresource: request.subresource.unwrap_or_default().to_owned(),
            namespace: if request.is_for_namespace() { request.name } else { request.namespace }.to_owned(),
            name: request.name.to_owned(),
            ..AccessCheck::default()
        };
        [
            ("object", self.objects.object.as_ref().into()),
            ("oldObject", self.objects.old.as_ref().into()),
            ("params", params.into()),
            ("request", cel::Value::object(self)),
            ("namespaceObject", namespace.into()),
            ("authorizer", cel::Value::authorizer(self)),
            ("authorizer.requestResource", cel::Value::resource_check(self, own)),
        ]
    }
}

impl cel::Object for Inputs<'_> {
    fn field(&self, name: &str) -> Option<cel::Value<'_>> {
        self.attributes.get_or_init(|| self.request.to_value(self.cx, self.resource)).get(name).map(Into::into)
    }

    fn names(&self) -> &[&str] {
        &[
            "dryRun",
            "kind",
            "name",
            "namespace",
            "operation",
            "options",
            "requestKind",
            "requestResource",
            "requestSubResource",
            "resource",
            "subResource",
            "userInfo",
        ]
    }
}

impl cel::Authorizer for Inputs<'_> {
    fn authorize(&self, check: &AccessCheck) -> cel::Decision {
        let AccessCheck { service_account, verb, path, group, resource, subresource, namespace, name, .. } =
            check.clone();
        let account = service_account.map(|(namespace, name)| UserInfo {
            name: format!("system:serviceaccount:{namespace}:{name}"),
            groups: vec!["system:serviceaccounts".to_owned(), format!("system:serviceaccounts:{namespace}")],
            ..UserInfo::default()
        });
        // A selector can only grant access, so one that is invalid counts as none.
        let field_selector = FieldSelector::parse(&check.field_selector).unwrap_or_default();
        let version = "*".to_owned();
        let attributes =
            Attributes { verb, group, version, resource, subresource, namespace, name, path, field_selector };
        match self.cx.state.authorizer.authorize(account.as_ref().unwrap_or(self.cx.user), &attributes) {
            Decision::Allow(reason) => cel::Decision { allowed: true, reason, error: None },
            Decision::Deny(reason) => cel::Decision { allowed: false, reason, error: None },
        }
    }
}

pub struct MatchConditions(Vec<Expression>);

impl MatchConditions {
    /// Compiles the `matchConditions` of a webhook or of a policy's spec.
    pub fn compile(owner: &Value) -> Self {
        let compiler = Compiler::new(has(owner, "paramKind"));
        let compile = |condition| Expression::new(&compiler, Role::Condition, str_at(condition, &["expression"]));
        Self(items(owner, &["matchConditions"]).iter().map(compile).collect())
    }

    /// Tells whether all conditions hold. One that is false outweighs the errors of others.
    pub fn matches(&self, inputs: &Inputs<'_>, params: &Value) -> Result<bool, ExpressionError> {
        if self.0.is_empty() {
            return Ok(true);
        }
        let bindings = inputs.bindings(params, &Value::Null);
        let mut activation = Activation::new(&bindings, MATCH_CONDITIONS_BUDGET);
        let mut errors = Vec::new();
        for condition in &self.0 {
            match condition.run(&mut activation) {
                Ok(result) if result.as_bool() == Some(false) => return Ok(false),
                Ok(_) => {}
                Err(ExpressionError::OutOfBudget) => return Err(ExpressionError::OutOfBudget),
                Err(error) => errors.push(error),
            }
        }
        if errors.len() > 1 {
            return Err(ExpressionError::Several(errors.iter().map(ToString::to_string).collect()));
        }
        errors.pop().map_or(Ok(true), Err)
    }
}
