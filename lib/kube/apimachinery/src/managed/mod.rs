//! Field ownership (metadata.managedFields), which every write updates, and server-side apply, which depends on it
//! (KEP-555). The texts of errors are upstream's.
//!
//! [`update`] is for ordinary writes, [`apply`](apply()) for server-side apply.

mod apply;
mod entries;
#[cfg(test)]
mod tests;
mod update;

pub use apply::{ApplyError, apply};
pub use entries::{Conflict, Entry, Managers, Operation};
pub use update::{equal_ignoring_timestamps, update};

use crate::fields::FieldSet;
use crate::schema::TypeRef;
use serde_json::Value;
use std::borrow::Cow;
use std::fmt::Debug;

/// The API versions of a kind. Managers own fields in the version that they use, and the paths are only valid there.
pub trait Versions: Debug {
    /// Returns the type of the object in a version. `None` if that version is not served.
    fn ty(&self, api_version: &str) -> Option<TypeRef<'_>>;
    /// Converts an object between versions.
    fn convert(&self, object: &Value, from: &str, to: &str) -> Option<Value>;
}

/// A write request: the manager and its API version.
#[derive(Clone, Debug)]
pub struct Writer<'a> {
    /// Type of the object in the writer's version.
    pub ty: TypeRef<'a>,
    /// The other served versions.
    pub versions: &'a dyn Versions,
    /// Name of the field manager.
    pub manager: &'a str,
    /// API version of the request, such as `apps/v1`.
    pub api_version: &'a str,
    /// The subresource of the request, or empty.
    pub subresource: &'a str,
    /// The current time in RFC 3339, without fractions.
    pub now: &'a str,
    /// The top-level fields that this request cannot change.
    pub reset_fields: ResetFields<'a>,
}

/// The top-level fields that the server resets, so that a request cannot change or own them.
#[derive(Clone, Copy, Debug)]
pub enum ResetFields<'a> {
    Only(&'a [&'a str]),
    AllExcept(&'a [&'a str]),
}

/// Fields without owners: identity, and what the server maintains.
const UNOWNED: &[&[&str]] = &[
    &["f:apiVersion"],
    &["f:kind"],
    &["f:metadata", "f:name"],
    &["f:metadata", "f:namespace"],
    &["f:metadata", "f:creationTimestamp"],
    &["f:metadata", "f:selfLink"],
    &["f:metadata", "f:uid"],
    &["f:metadata", "f:clusterName"],
    &["f:metadata", "f:generation"],
    &["f:metadata", "f:managedFields"],
    &["f:metadata", "f:resourceVersion"],
];

impl<'a> Writer<'a> {
    /// Converts an object from the writer's version, and returns it with its type.
    fn in_version<'o>(&self, object: &'o Value, version: &str) -> Option<(TypeRef<'a>, Cow<'o, Value>)> {
        if version == self.api_version {
            return Some((self.ty, Cow::Borrowed(object)));
        }
        let ty = self.versions.ty(version)?;
        Some((ty, Cow::Owned(self.versions.convert(object, self.api_version, version)?)))
    }

    /// Removes the fields that this writer cannot own from a set.
    fn limit(&self, set: &mut FieldSet) {
        for path in UNOWNED {
            set.without(path);
        }
        self.remove_reset_fields(set);
    }

    fn remove_reset_fields(&self, set: &mut FieldSet) {
        match self.reset_fields {
            ResetFields::Only(fields) => {
                for field in fields {
                    set.without(&[&format!("f:{field}")]);
                }
            }
            ResetFields::AllExcept(fields) => {
                let steps: Vec<String> = fields.iter().map(|f| format!("f:{f}")).collect();
                set.keep(&steps.iter().map(String::as_str).collect::<Vec<_>>());
            }
        }
    }
}
