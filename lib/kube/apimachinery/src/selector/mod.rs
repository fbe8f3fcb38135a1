//! Label and field selectors, as in list requests, watches and controllers.

mod field;
mod label;
mod parse;

pub use field::{FieldRequirement, FieldSelector};
pub use label::{LabelSelector, Operator, Requirement};

/// An invalid selector, with upstream's messages.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SelectorError {
    /// The syntax is invalid.
    #[error("{0}")]
    Syntax(String),
    /// A key or value is invalid.
    #[error("{field}: Invalid value: {value:?}: {message}")]
    Invalid {
        /// The field in upstream's notation.
        field: String,
        value: String,
        message: String,
    },
    /// A LabelSelector object has an unknown operator.
    #[error("{0:?} is not a valid label selector operator")]
    Operator(String),
    /// The value is not a LabelSelector object.
    #[error("a label selector must be an object")]
    NotASelector,
}
