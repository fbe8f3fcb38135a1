//! Admission policies: rules in CEL, which take effect through bindings and may read objects as parameters.
//!
//! This file has what both kinds share: which policies, bindings and parameters apply to a request. [`validating`] and
//! [`mutating`] evaluate them.

mod access;
pub mod mutating;
mod params;
mod patch;
pub mod validating;

use super::AdmissionRequest;
use super::expression::MatchConditions;
use super::matching::{self, Matcher};
use crate::context::Context;
use api_resources::errors::ApiError;
use apimachinery::meta;
use apimachinery::tree::{at, items, str_at};
use cel::admission::{BUDGET, Compiler};
use cel::{Activation, Program};
use params::{ConfigError, ParamKind, ParamRef};
use serde_json::Value;

const GROUP: &str = "admissionregistration.k8s.io";

/// The fields that validating and mutating policies share.
struct Policy {
    name: String,
    matcher: Matcher,
    param_kind: Option<ParamKind>,
    /// The failure policy is `Ignore`.
    ignores_errors: bool,
    conditions: MatchConditions,
    variables: Vec<(String, Program)>,
    /// An expression may read `namespaceObject`, which otherwise is not worth parsing.
    reads_namespace: bool,
}

/// The fields that the bindings of both kinds share.
struct Binding {
    name: String,
    policy: String,
    matcher: Matcher,
    param_ref: Option<ParamRef>,
}

impl Policy {
    /// Compiles the shared fields, and returns the compiler for the other expressions.
    fn compile(object: &Value) -> (Self, Compiler) {
        let spec = &object["spec"];
        let param_kind = ParamKind::of(object);
        let mut compiler = Compiler::new(param_kind.is_some());
        let define = |variable| {
            let name = str_at(variable, &["name"]);
            Some((name.to_owned(), compiler.define(name, str_at(variable, &["expression"])).ok()?))
        };
        let policy = Self {
            name: meta::name(object).to_owned(),
            matcher: Matcher::of_match_resources(&spec["matchConstraints"]),
            ignores_errors: spec["failurePolicy"] == "Ignore",
            conditions: MatchConditions::compile(spec),
            variables: items(spec, &["variables"]).iter().filter_map(define).collect(),
            reads_namespace: spec.to_string().contains("namespaceObject"),
            param_kind,
        };
        (policy, compiler)
    }

    /// Returns the value of `namespaceObject`, which is null for cluster-scoped objects.
    async fn namespace(&self, cx: &Context<'_>, request: &AdmissionRequest<'_>) -> Result<Value, ApiError> {
        if !self.reads_namespace || !request.resource.namespaced {
            return Ok(Value::Null);
        }
        Ok(matching::namespace(cx, request.namespace).await?.object())
    }

    fn activation<'a>(&'a self, bindings: &'a [(&'a str, cel::Value<'a>)]) -> Activation<'a> {
        let variables = self.variables.iter().map(|(name, program)| (name.as_str(), program));
        Activation::new(bindings, BUDGET).with_variables(variables)
    }
}

impl Binding {
    fn compile(object: &Value) -> Self {
        let spec = &object["spec"];
        Self {
            name: meta::name(object).to_owned(),
            policy: str_at(spec, &["policyName"]).to_owned(),
            matcher: Matcher::of_match_resources(&spec["matchResources"]),
            param_ref: at(spec, &["paramRef"]).map(ParamRef::parse),
        }
    }

    /// Returns one value of `params` for each evaluation that this binding asks for, which may be none.
    async fn params(
        &self,
        cx: &Context<'_>,
        request: &AdmissionRequest<'_>,
        policy: &Policy,
    ) -> Result<Vec<Value>, ConfigError> {
        let resource = match &policy.param_kind {
            Some(kind) => Some(kind.resolve(cx).ok_or_else(|| ConfigError::UnknownKind(kind.clone()))?),
            None => None,
        };
        if self.matcher.matches(cx, request).await.map_err(ConfigError::Binding)?.is_none() {
            return Ok(Vec::new());
        }
        match resource.zip(self.param_ref.as_ref()) {
            Some((resource, reference)) => reference.collect(cx, &resource, request.namespace).await,
            None => Ok(vec![Value::Null]),
        }
    }
}
