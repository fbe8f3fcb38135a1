//! Errors of the `certificates` module.

use crate::path_error::PathError;

/// A failure to obtain a certificate through a CertificateSigningRequest.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("{list}: {name} is not defined")]
    UndefinedKubeconfigEntry { list: String, name: serde_json::Value },
    #[error("request {name} was not decided in time")]
    Timeout { name: String },
    #[error("request {name} was not followed to its end")]
    WatchEnded { name: String },
    /// The request has a `Denied` or `Failed` condition.
    #[error("{condition}")]
    Rejected { condition: String },
    #[error("request {name}: {source}")]
    NotBase64 { name: String, source: base64::DecodeError },
    #[error("request {name}: {source}")]
    NotUtf8 { name: String, source: std::string::FromUtf8Error },
    #[error(transparent)]
    Pki(#[from] pki::Error),
    #[error(transparent)]
    Api(#[from] client::Error),
    #[error(transparent)]
    File(#[from] PathError),
}
