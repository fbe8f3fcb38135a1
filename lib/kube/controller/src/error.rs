//! The error of one reconciliation. The controller logs it, and retries the key with backoff.

use apimachinery::tree;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A request to the API server has failed.
    #[error(transparent)]
    Client(#[from] client::Error),
    /// A cache is not synced yet, or has turned out to be behind the API server.
    #[error("the cache is out of date")]
    StaleCache,
    /// An object is invalid or refers to something unknown.
    #[error("{0}")]
    Object(String),
    #[error(transparent)]
    Other(#[from] daemon::Failure),
}

impl Error {
    /// Returns true if a concurrent write or a stale cache caused the error. This is routine, and a retry resolves it.
    pub fn is_conflict(&self) -> bool {
        match self {
            Error::Client(error) => error.is_conflict() || error.is_already_exists(),
            Error::StaleCache => true,
            Error::Object(_) | Error::Other(_) => false,
        }
    }

    /// Returns true if a terminating namespace rejected a create, in which case retrying is pointless.
    pub fn is_namespace_terminating(&self) -> bool {
        let Error::Client(error) = self else { return false };
        let Some(status) = error.status() else { return false };
        tree::items(&status.details, &["causes"]).iter().any(|cause| cause["reason"] == "NamespaceTerminating")
    }
}

/// Maps a NotFound error to `Ok(None)`.
///
/// # Errors
/// Any other error of `result`.
pub fn ignore_not_found<T>(result: Result<T, client::Error>) -> Result<Option<T>, client::Error> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error),
    }
}
