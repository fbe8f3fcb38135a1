//! Helpers for HTTP responses and bodies. Errors are sent as a Kubernetes Status, so that the page can handle errors
//! from the dashboard and from the API server alike.

use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;
use daemon::web::{self, Body};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use serde_json::{Value, json};

const BODY_TIMEOUT: Duration = Duration::from_secs(30);

pub type Request = http::Request<Incoming>;
pub type Response = http::Response<Body>;

#[derive(Debug, PartialEq)]
pub struct HttpError {
    pub code: StatusCode,
    pub message: String,
}

impl HttpError {
    pub fn new(code: StatusCode, message: impl Display) -> Self {
        Self { code, message: message.to_string() }
    }

    pub fn invalid(message: impl Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    pub fn unauthorized(message: impl Display) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, message)
    }

    pub fn not_found(message: impl Display) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    pub fn unavailable(message: impl Display) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    /// Returns the error as a Kubernetes Status object.
    pub fn status(&self) -> Value {
        json!({"kind": "Status", "status": "Failure", "code": self.code.as_u16(), "message": self.message})
    }

    pub fn into_response(self) -> Response {
        let mut response = json(&self.status());
        *response.status_mut() = self.code;
        response
    }
}

/// Returns a successful response with this content type.
pub fn typed(content_type: &'static str, body: Body) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

pub fn json(value: &Value) -> Response {
    typed("application/json", web::body(value.to_string()))
}

/// Reads a whole body of at most `limit` bytes.
pub async fn read(mut body: impl hyper::body::Body<Data = Bytes> + Unpin, limit: usize) -> Result<Bytes, HttpError> {
    let collect = async {
        let mut whole = Vec::new();
        while let Some(frame) = body.frame().await {
            whole.extend(frame.ok()?.into_data().unwrap_or_default());
            if whole.len() > limit {
                return None;
            }
        }
        Some(whole.into())
    };
    let whole = tokio::time::timeout(BODY_TIMEOUT, collect).await.ok().flatten();
    whole.ok_or_else(|| HttpError::invalid(format!("the body is incomplete, or over {limit} bytes")))
}
