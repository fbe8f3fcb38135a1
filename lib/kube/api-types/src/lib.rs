//! Typed Kubernetes objects, and the CustomResourceDefinitions that are derived from them.
//!
//! This crate owns the parts that all kinds share: [`ObjectMeta`], the trait [`Object`], and small types such as
//! [`Condition`]. It must never perform I/O or define a kind. Start reading at [`Object`], then [`CustomResource`].
//!
//! For a built-in kind, each controller declares its own struct with only the fields that it reads, so that its cache
//! stays small. Each of Corten's own kinds is declared once and in full, in the crate of its API group.

mod condition;
pub mod custom_resource;
mod metadata;
mod object;
mod resource;
mod scalars;
mod schema;
mod selector;

pub use condition::Condition;
pub use custom_resource::{CustomResource, PrinterColumn};
pub use metadata::{ObjectMeta, OwnerReference};
pub use object::{Meta, Object};
pub use resource::Resource;
pub use scalars::{IntOrString, Quantity};
pub use selector::{LabelSelector, LabelSelectorOperator, LabelSelectorRequirement};
