//! Size-limited request bodies, and buffered or streamed response bodies.

use api_resources::errors::ApiError;
use bytes::{Bytes, BytesMut};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Body as _, Frame, Incoming};
use std::time::Duration;

/// Upstream's limit for request bodies.
pub const LIMIT: usize = 3 * 1024 * 1024;
/// Maximum bytes to drain from an oversized body. A client that is still sending would miss the 413 if the connection
/// were closed.
const MAX_DRAIN_BYTES: usize = 64 * 1024 * 1024;
/// Time limit for draining an oversized body.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// An error that aborts a response after its headers were sent.
pub type StreamError = Box<dyn std::error::Error + Send + Sync>;

pub type Body = UnsyncBoxBody<Bytes, StreamError>;

pub type Request = http::Request<Incoming>;

pub type Response = http::Response<Body>;

pub fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

pub fn stream<S>(chunks: S) -> Body
where
    S: futures_util::Stream<Item = Result<Bytes, StreamError>> + Send + 'static,
{
    use futures_util::TryStreamExt;
    BodyExt::boxed_unsync(StreamBody::new(chunks.map_ok(Frame::data)))
}

/// Reads a request body; 413 if it exceeds [`LIMIT`].
pub async fn read(mut body: Incoming) -> Result<Bytes, ApiError> {
    if body.size_hint().lower() > LIMIT as u64 {
        return Err(too_large(body).await);
    }
    let mut first: Option<Bytes> = None;
    let mut rest = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|e| ApiError::bad_request(format!("the request body could not be read: {e}")))?;
        let Ok(data) = frame.into_data() else { continue };
        if first.as_ref().map_or(0, Bytes::len) + rest.len() + data.len() > LIMIT {
            return Err(too_large(body).await);
        }
        // Most bodies arrive in one frame and need no copy.
        if first.is_none() { first = Some(data) } else { rest.extend_from_slice(&data) }
    }
    let first = first.unwrap_or_default();
    if rest.is_empty() {
        return Ok(first);
    }
    let mut whole = BytesMut::with_capacity(first.len() + rest.len());
    whole.extend_from_slice(&first);
    whole.extend_from_slice(&rest);
    Ok(whole.freeze())
}

/// Drains an oversized body, within limits, and returns the 413.
async fn too_large(mut body: Incoming) -> ApiError {
    let rest = async {
        let mut read = 0;
        while read <= MAX_DRAIN_BYTES
            && let Some(Ok(frame)) = body.frame().await
        {
            read += frame.data_ref().map_or(0, Bytes::len);
        }
    };
    // A slower client may miss the response.
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, rest).await;
    ApiError::too_large(format!("Request entity too large: limit is {LIMIT}"))
}
