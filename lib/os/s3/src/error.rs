//! The errors of S3 calls. None of them contains the request's URL, because the URL includes the signature.

use http::{Method, StatusCode};
use web_client as web;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("s3.ca: {0}")]
    Ca(#[from] pki::Error),
    #[error("cannot build a request from the bucket's settings: {0}")]
    Request(#[from] http::Error),
    #[error("cannot build a request from the bucket's settings: {0}")]
    Endpoint(#[from] rusty_s3::BucketError),
    #[error(transparent)]
    Connection(#[from] web::Error),
    #[error("the answer broke off: {}", failures::chain(.0))]
    Body(hyper::Error),
    #[error("{0} timed out")]
    Timeout(Method),
    /// The server responded with an error. `code` and `message` are from the body, and are empty if the body lacks
    /// them.
    #[error("the server answered {method} with {status} {}", reason(.code, .message))]
    Status { method: Method, status: StatusCode, code: String, message: String },
    #[error("the answer is larger than {0} bytes")]
    TooLarge(usize),
    #[error("the answer is not a whole list of objects: check s3.pathStyle")]
    InvalidListing,
}

fn reason(code: &str, message: &str) -> String {
    if message.is_empty() { code.to_owned() } else { format!("{code}: {message}") }
}

impl Error {
    /// Returns true if the object does not exist. A missing bucket does not count.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        matches!(self, Error::Status { status: StatusCode::NOT_FOUND, code, .. } if code != "NoSuchBucket")
    }

    /// Returns true if the same request may well succeed a moment later.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Error::Connection(web::Error::Exchange(_)) | Error::Body(_) | Error::Timeout(_) => true,
            Error::Status { status, code, .. } => {
                // Timeouts, throttling, server errors other than 501 (Not Implemented), and uploads damaged in transit.
                matches!(status.as_u16(), 408 | 429 | 500 | 502..=504)
                    || ["BadDigest", "IncompleteBody", "RequestTimeout"].contains(&code.as_str())
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_responses_are_classified() {
        for (status, code, is_not_found, is_transient) in [
            (404, "NoSuchKey", true, false),
            (404, "NoSuchBucket", false, false),
            (403, "SignatureDoesNotMatch", false, false),
            (400, "BadDigest", false, true),
            (503, "SlowDown", false, true),
            (501, "NotImplemented", false, false),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            let error = Error::Status { method: Method::GET, status, code: code.to_owned(), message: String::new() };
            assert_eq!((error.is_not_found(), error.is_transient()), (is_not_found, is_transient), "{error}");
        }
    }
}
