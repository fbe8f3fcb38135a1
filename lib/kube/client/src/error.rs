//! Errors of API requests.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The fields of a `metav1.Status` that clients inspect.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Status {
    pub code: u16,
    /// Machine-readable reason, such as `NotFound`.
    pub reason: String,
    pub message: String,
    /// Causes and the object's name and kind.
    pub details: Value,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The server responded with an error status.
    #[error("{}", .0.message)]
    Api(Box<Status>),
    /// The connection or TLS handshake failed before a response arrived.
    #[error("{server}: {reason}")]
    Connection { server: String, reason: String },
    /// The response was malformed, incomplete or timed out.
    #[error("unexpected response to {request}: {reason}")]
    Response {
        /// The request's method and path.
        request: String,
        reason: String,
    },
    /// The request could not be built.
    #[error("request: {0}")]
    Request(String),
    /// The kubeconfig is unusable.
    #[error(transparent)]
    Kubeconfig(#[from] crate::KubeconfigError),
}

impl Error {
    /// Returns the status, if the server responded with one.
    pub fn status(&self) -> Option<&Status> {
        match self {
            Error::Api(status) => Some(status),
            _ => None,
        }
    }

    /// Matches the status by its reason, or by its HTTP code if the server gave no reason.
    fn has(&self, code: u16, reason: &str) -> bool {
        self.status().is_some_and(|s| s.reason == reason || (s.reason.is_empty() && s.code == code))
    }

    /// Tells whether the status is 404 NotFound.
    pub fn is_not_found(&self) -> bool {
        self.has(404, "NotFound")
    }

    /// Tells whether the status is 409 Conflict: the object was modified concurrently or a precondition failed.
    pub fn is_conflict(&self) -> bool {
        self.has(409, "Conflict")
    }

    /// Tells whether the status is 409 AlreadyExists.
    pub fn is_already_exists(&self) -> bool {
        self.status().is_some_and(|s| s.reason == "AlreadyExists")
    }

    /// Returns how long the server has asked the client to wait. This also covers a response that has a Retry-After
    /// header but no `details`, because [`crate::Client`] copies the header's value to `details.retryAfterSeconds`.
    pub fn retry_after(&self) -> Option<Duration> {
        self.status()?.details["retryAfterSeconds"].as_u64().map(Duration::from_secs)
    }

    /// Tells whether the status is 410 Gone: the resource version or continue token has expired.
    pub(crate) fn is_gone(&self) -> bool {
        self.status().is_some_and(|s| s.code == 410 || s.reason == "Expired" || s.reason == "Gone")
    }
}
