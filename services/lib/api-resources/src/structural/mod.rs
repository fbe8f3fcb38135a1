//! Structural schemas: the `openAPIV3Schema` of a CustomResourceDefinition, compiled for its custom resources.
//!
//! An object that is written is decoded as [`Structural::ty`], then passes [`Structural::coerce`] and
//! [`Structural::validate`]. One that is read passes `coerce`, because the schema may have changed since it was stored.
//!
//! Start reading at `node`, the compiled form that everything else walks.

mod coerce;
mod node;
mod path;
mod typed;
mod types;
mod values;

use std::sync::{Arc, OnceLock};

use apimachinery::schema::{Root, TypeRef};
use serde_json::Value;

use crate::errors::FieldError;
use node::{Compiler, Node};
use path::Path;
pub(crate) use typed::{go_type, go_value};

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
        Self { root: Compiler::default().node(schema), ty: OnceLock::new() }
    }

    /// Compiles the schema of each entry of `spec.versions`. The versions share the parts in which they are equal.
    pub fn of_versions(versions: &[Value]) -> Vec<Arc<Self>> {
        let mut compiler = Compiler::default();
        let mut all: Vec<Arc<Self>> = Vec::new();
        for version in versions {
            let root = compiler.node(&version["schema"]["openAPIV3Schema"]);
            let equal = all.iter().find(|other| Arc::ptr_eq(&other.root, &root)).cloned();
            all.push(equal.unwrap_or_else(|| Arc::new(Self { root, ty: OnceLock::new() })));
        }
        all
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
        let mut errors = Vec::new();
        values::validate(&mut errors, &self.root, &Path::Root(""), new, old);
        Validation { errors, warnings: Vec::new() }
    }

    /// Validates an update through the status subresource.
    pub fn validate_status(&self, new: &Value, old: &Value) -> Validation {
        self.validate(new, Some(old))
    }
}
