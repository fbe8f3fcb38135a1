//! Responses, and refusals in the form of Kubernetes's Status, so that the page reads all errors in one way.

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
pub struct HttpError(pub StatusCode, pub String);

impl HttpError {
    pub fn invalid(reason: impl Display) -> Self {
        Self(StatusCode::BAD_REQUEST, reason.to_string())
    }

    pub fn unauthorized(reason: impl Display) -> Self {
        Self(StatusCode::UNAUTHORIZED, reason.to_string())
    }

    pub fn not_found(reason: impl Display) -> Self {
        Self(StatusCode::NOT_FOUND, reason.to_string())
    }

    pub fn unavailable(reason: impl Display) -> Self {
        Self(StatusCode::SERVICE_UNAVAILABLE, reason.to_string())
    }

    pub fn status(&self) -> Value {
        json!({"kind": "Status", "status": "Failure", "code": self.0.as_u16(), "message": self.1})
    }

    pub fn into_response(self) -> Response {
        let mut response = json(&self.status());
        *response.status_mut() = self.0;
        response
    }
}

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
        while let Some(frame) = body.frame().await.map(Result::ok) {
            whole.extend(frame?.into_data().unwrap_or_default());
            (whole.len() <= limit).then_some(())?;
        }
        Some(whole.into())
    };
    let whole = tokio::time::timeout(BODY_TIMEOUT, collect).await.ok().flatten();
    whole.ok_or_else(|| HttpError::invalid(format!("the body is incomplete, or over {limit} bytes")))
}
