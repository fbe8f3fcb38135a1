//! Defines the error for an invalid field in the scheduler's configuration file (KubeSchedulerConfiguration).

/// An invalid field, formatted as `path.to.field: reason`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct FieldError(String);

impl FieldError {
    pub fn new(text: impl Into<String>) -> FieldError {
        FieldError(text.into())
    }

    /// Prepends the path of the object that contains the field.
    pub fn within(self, parent: impl std::fmt::Display) -> FieldError {
        FieldError(format!("{parent}.{}", self.0))
    }
}
