//! The patch formats of the API: JSON patch (RFC 6902), JSON merge patch (RFC 7386) and strategic merge patch, which
//! depends on the schema.

mod json;
mod merge;
mod strategic;

pub use json::json;
pub use merge::merge;
pub use strategic::{go_text, strategic};

/// A patch that cannot be applied, by status code.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatchError {
    /// 400: the patch is invalid in its format.
    #[error("{0}")]
    Malformed(String),
    /// 422: the patch does not fit the object.
    #[error("{0}")]
    Unprocessable(String),
    /// 500, as in upstream: the schema has no meaning for this strategic merge patch.
    #[error("{0}")]
    Meaningless(String),
    /// 413: the patch exceeds a limit.
    #[error("{0}")]
    TooLarge(String),
}
