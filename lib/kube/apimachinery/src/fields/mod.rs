//! Field sets and the schema-driven algorithms of server-side apply (KEP-555): the fields of an object, the comparison
//! of two objects, merging a configuration, and removing fields.
//!
//! [`FieldSet`] is the set; [`of`], [`compare`], [`merge`](merge()) and [`remove`](remove()) walk objects along their
//! type.

mod merge;
mod remove;
mod set;
mod slot;
#[cfg(test)]
mod tests;
mod walk;

pub use merge::{atomics, merge};
pub use remove::{hollow_out, named_members, remove};
pub use set::{FieldSet, path_text};
pub use walk::{Comparison, compare, observed, of};

/// A list whose elements are not unique by their keys.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{path}: {reason}")]
pub struct ListError {
    /// Path of the list, such as `.spec.ports`.
    pub path: String,
    /// The reason, which follows the path in messages.
    pub reason: String,
}
