//! Errors of a single sync. The work queue retries the key with backoff.

use apimachinery::tree;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Client(#[from] client::Error),
    /// An object is invalid or refers to something unknown.
    #[error("{0}")]
    Object(String),
}

impl Error {
    /// Tells whether a concurrent write or a stale cache caused the error. This is routine, and a retry resolves it.
    pub fn is_conflict(&self) -> bool {
        matches!(self, Error::Client(error) if error.is_conflict() || error.is_already_exists())
    }

    /// Tells whether a terminating namespace rejected a create, in which case retrying is pointless.
    pub fn is_namespace_terminating(&self) -> bool {
        let Error::Client(error) = self else { return false };
        let causes = error.status().map(|status| tree::items(&status.details, &["causes"]));
        causes.is_some_and(|causes| causes.iter().any(|cause| cause["reason"] == "NamespaceTerminating"))
    }
}

/// Maps a NotFound error to `Ok(None)`.
pub fn ignore_not_found<T>(result: Result<T, client::Error>) -> Result<Option<T>, client::Error> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error),
    }
}
