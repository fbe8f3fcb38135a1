//! The mutations of a policy: expressions that yield an apply configuration or a JSON patch, and their application.

use crate::admission::expression::{Expression, ExpressionError};
use api_resources::resource::{Gvk, Resource};
use apimachinery::patch::{self, PatchError};
use apimachinery::schema::{TypeRef, builtin};
use apimachinery::tree::str_at;
use apimachinery::{fields, strict};
use cel::admission::{Compiler, Role};
use cel::{Activation, RunError};
use serde_json::Value;

#[derive(Debug, thiserror::Error)]
pub enum MutationError {
    #[error(transparent)]
    Expression(#[from] ExpressionError),
    #[error("evaluated to a type that could not marshal to JSON: {0}")]
    NotJson(RunError),
    #[error(
        "type mismatch: unexpected type name {found:?}, expected {expected:?}, which matches field name path from root \
         Object type"
    )]
    TypeName { found: String, expected: String },
    #[error("error applying patch: failed to convert patch object to typed object: {0}")]
    Untyped(String),
    #[error(
        "error applying patch: invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {}",
        .0.join(", ")
    )]
    Atomic(Vec<String>),
    #[error("JSON Patch: {0}")]
    Json(PatchError),
    /// The patched object is not one of its kind.
    #[error("{0}")]
    Result(String),
}

impl MutationError {
    /// Returns the value of the metric label `error_type`.
    pub fn label(&self) -> &'static str {
        if let MutationError::Expression(error) = self { error.label() } else { "invalid_error" }
    }
}

pub struct Mutation {
    role: Role,
    expression: Expression,
}

pub enum Patch {
    Apply(Value),
    Json(Value),
}

impl Mutation {
    pub fn compile(compiler: &Compiler, mutation: &Value) -> Self {
        let (role, field) = match str_at(mutation, &["patchType"]) {
            "JSONPatch" => (Role::JsonPatch, "jsonPatch"),
            _ => (Role::ApplyConfiguration, "applyConfiguration"),
        };
        Self { role, expression: Expression::new(compiler, role, str_at(mutation, &[field, "expression"])) }
    }

    pub fn evaluate<'a>(&'a self, mut activation: Activation<'a>) -> Result<Patch, MutationError> {
        let value = self.expression.run(&mut activation)?;
        // The conversion comes first, because it bounds the size of the value.
        let json = value.to_json().map_err(MutationError::NotJson)?;
        check_type_names(&value, None)?;
        Ok(if self.role == Role::JsonPatch { Patch::Json(json) } else { Patch::Apply(json) })
    }
}

/// Requires each `Object.…{}` within another to be named after its place, which is `expected`.
fn check_type_names(value: &cel::Value<'_>, expected: Option<&str>) -> Result<(), MutationError> {
    match value {
        cel::Value::List(list) => list.iter().try_for_each(|item| check_type_names(&item, expected)),
        cel::Value::Map(map) => match (map.type_name().filter(|name| name.starts_with("Object")), expected) {
            (Some(found), Some(expected)) if found != expected => {
                Err(MutationError::TypeName { found: found.to_owned(), expected: expected.to_owned() })
            }
            (Some(name), _) => {
                map.iter().try_for_each(|(key, it)| check_type_names(&it, Some(&format!("{name}.{key}"))))
            }
            (None, _) => map.iter().try_for_each(|(_, it)| check_type_names(&it, expected)),
        },
        _ => Ok(()),
    }
}

impl Patch {
    /// Returns the patched and defaulted object, whose kind is that of the resource or of one of its subresources.
    pub fn apply(self, res: &Resource, kind: Gvk<'_>, object: &Value) -> Result<Value, MutationError> {
        let is_own_kind = kind == (res.group(), res.version(), res.kind());
        let ty = if is_own_kind { res.schema() } else { builtin().kind(kind.0, kind.1, kind.2) };
        let ty = ty.ok_or_else(|| MutationError::Result(format!("objects of kind {} cannot be patched", kind.2)))?;
        let patched = match self {
            Patch::Apply(configuration) => {
                let custom = res.custom.as_ref().filter(|_| is_own_kind);
                match custom.and_then(|custom| custom.schema().type_error(&configuration)) {
                    Some(reason) => return Err(MutationError::Untyped(reason)),
                    None => merge(ty, object, configuration)?,
                }
            }
            Patch::Json(operations) => match patch::json(object.clone(), &operations) {
                Err(error) if error.to_string().ends_with("test failed") => return Ok(object.clone()),
                patched => patched.map_err(MutationError::Json)?,
            },
        };
        if ["apiVersion", "kind"].iter().any(|field| patched[field] != object[field]) {
            return Err(MutationError::Result("a patch may not change apiVersion or kind".to_owned()));
        }
        let mut decoded =
            strict::decode_value(patched, ty).map_err(|error| MutationError::Result(error.to_string()))?;
        // Unknown fields of custom resources are pruned instead.
        if let Some(reason) = decoded.strict_error().filter(|_| res.custom.is_none()) {
            return Err(MutationError::Result(reason));
        }
        if is_own_kind {
            res.set_defaults(&mut decoded.object);
        }
        Ok(decoded.object)
    }
}

/// Merges as server-side apply does, but without owning fields. An atomic value would silently lose what it held.
fn merge(ty: TypeRef<'_>, object: &Value, mut configuration: Value) -> Result<Value, MutationError> {
    configuration.as_object_mut().into_iter().for_each(|it| it.retain(|key, _| key != "apiVersion" && key != "kind"));
    let untyped = |error: &dyn std::error::Error| MutationError::Untyped(error.to_string());
    let decoded = strict::decode_value(configuration.clone(), ty).map_err(|error| untyped(&error))?;
    if let Some(path) = decoded.strict_errors.iter().find_map(|error| error.strip_prefix("unknown field ")) {
        return Err(MutationError::Untyped(format!(".{}: field not declared in schema", path.trim_matches('"'))));
    }
    fields::of(ty, &configuration).map_err(|error| untyped(&error))?;
    let atomics = fields::atomics(ty, &configuration);
    if atomics.is_empty() { Ok(fields::merge(ty, object, &configuration)) } else { Err(MutationError::Atomic(atomics)) }
}
