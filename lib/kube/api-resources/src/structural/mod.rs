//! Structural schemas: the `openAPIV3Schema` of a CustomResourceDefinition, compiled for its custom resources.
//!
//! An object that is written is decoded as [`Structural::ty`], then passes [`Structural::coerce`] and
//! [`Structural::validate`]. One that is read passes `coerce`, because the schema may have changed since it was stored.
//!
//! Start reading at `node`, the compiled form that everything else walks. `check` decides whether a definition may have
//! a schema at all.

pub(crate) mod check;
mod coerce;
mod constraints;
mod correlation;
mod declaration;
mod embedded;
mod field_path;
mod formats;
mod lists;
mod node;
mod path;
mod rule;
mod rules;
#[cfg(test)]
mod tests;
mod typed;
mod types;
mod values;

use std::sync::{Arc, OnceLock};

use apimachinery::schema::{Root, TypeRef};
use serde_json::Value;

use crate::errors::{FieldError, FieldReason};
use node::{Compiler, Node};
use path::Path;
pub(crate) use typed::{go_type, go_value};

/// The most errors of one kind that are collected for an object.
const ERRORS_MAX: usize = 1000;

/// The schema of one version of a custom resource. It holds neither descriptions nor the name of the version. The type,
/// patterns and rules are compiled when they are first used.
pub struct Structural {
    root: Arc<Node>,
    ty: OnceLock<Root>,
}

/// The outcome of validating a custom resource.
#[derive(Debug, Default)]
pub struct Validation {
    pub errors: Vec<FieldError>,
    /// Texts for Warning headers: rules that fail for a value that has not changed.
    pub warnings: Vec<String>,
}

impl Structural {
    /// Compiles an `openAPIV3Schema`. Keywords that are not valid are ignored.
    pub fn new(schema: &Value) -> Self {
        Self { root: Compiler::default().root(schema), ty: OnceLock::new() }
    }

    /// Returns the type for decoding, field management and server-side apply. Decoding prunes and reports unknown
    /// fields, but keeps nulls and values of a wrong type. Use [`Self::coerce`] in place of `apimachinery::defaults`.
    pub fn ty(&self) -> TypeRef<'_> {
        self.ty.get_or_init(|| types::build(&self.root)).ty()
    }

    /// Prunes unknown fields, empty metadata and nulls that are not allowed, then sets defaults. Returns whether the
    /// object changed.
    pub fn coerce(&self, object: &mut Value) -> bool {
        coerce::prune_resource(&self.root, object) | self.set_defaults(object)
    }

    /// Returns the reason why a coerced object counts as undecodable: an embedded resource has a malformed type.
    pub fn decoding_error(&self, object: &Value) -> Option<FieldError> {
        embedded::mistyped(&self.root, object)
    }

    /// Prunes without setting defaults, as a conversion does. Returns whether the object changed.
    pub fn prune(&self, object: &mut Value) -> bool {
        coerce::prune_resource(&self.root, object)
    }

    /// Sets defaults without pruning, as server-side apply does: a null that is not allowed is left for validation to
    /// refuse. Returns whether the object changed.
    pub fn set_defaults(&self, object: &mut Value) -> bool {
        coerce::set_defaults(&self.root, object)
    }

    /// Returns the reason why server-side apply cannot use an object, such as `.spec.a: expected string, got …`. It
    /// applies to the configuration before it is decoded, and to the live object.
    pub fn type_error(&self, object: &Value) -> Option<String> {
        typed::error(&self.root, object)
    }

    /// Validates a new object, or an update of `old`, in which unchanged values may stay invalid (ratcheting). The
    /// metadata and the paths of the scale subresource are left to the caller.
    pub fn validate(&self, new: &Value, old: Option<&Value>) -> Validation {
        let mut errors = values::validate(&self.root, "", new, old);
        errors.extend(embedded::validate(&self.root, "", new));
        self.complete(errors, new, old)
    }

    /// Validates an update through the status subresource: the values of the status, and the rules of the whole object.
    pub fn validate_status(&self, new: &Value, old: &Value) -> Validation {
        let status = self.root.property("status").zip(new.get("status"));
        let errors = status.map(|(node, status)| values::validate(node, "status", status, old.get("status")));
        self.complete(errors.unwrap_or_default(), new, Some(old))
    }

    /// Adds the checks of lists and the rules to the `errors` of values.
    fn complete(&self, mut errors: Vec<FieldError>, new: &Value, old: Option<&Value>) -> Validation {
        let duplicates = lists::duplicates(&self.root, new);
        if !duplicates.is_empty() && old.is_none_or(|old| lists::duplicates(&self.root, old).is_empty()) {
            errors.extend(duplicates);
        }
        if self.root.contains.rules && errors.iter().any(blocks_rules) {
            let detail = "some validation rules were not checked because the object was invalid; correct the existing \
                          errors to complete validation";
            errors.push(FieldError::invalid(Path::Root("").text(), Value::Null, detail));
            return Validation { errors, warnings: Vec::new() };
        }
        let mut run = rules::Run::new(true);
        run.validate(&self.root, "", new, old);
        errors.append(&mut run.errors);
        Validation { errors, warnings: run.warnings }
    }
}

/// Tells whether an error voids the types and sizes for which the rules were checked.
fn blocks_rules(error: &FieldError) -> bool {
    use FieldReason::{NotSupported, Required, TooLong, TooMany, TypeInvalid};
    matches!(error.reason, NotSupported | Required | TooLong | TooMany | TypeInvalid)
}
