//! Answers a request with a blob from containerd's content store.

use cri_api::containerd::services::content::v1::content_client::ContentClient;
use cri_api::containerd::services::content::v1::{InfoRequest, ReadContentRequest};
use cri_api::in_namespace;
use daemon::web::{self, Body};
use futures_util::TryStreamExt as _;
use http::request::Parts;
use http::{Method, Response, StatusCode, header};
use tonic::{Code, Status};

use super::{status, streamed};
use crate::machine::Machine;

/// Answers a GET or a HEAD. The caller must have checked that the client may read the blob.
pub(super) async fn serve(machine: &Machine, request: &Parts, digest: &str, media_type: &str) -> Response<Body> {
    match respond(machine, request, digest, media_type).await {
        Ok(response) => response,
        Err(error) if error.code() == Code::NotFound => status(StatusCode::NOT_FOUND),
        Err(error) => {
            tracing::info!("failed to read {digest}: {}", error.message());
            status(StatusCode::SERVICE_UNAVAILABLE)
        }
    }
}

async fn respond(machine: &Machine, request: &Parts, digest: &str, media_type: &str) -> Result<Response<Body>, Status> {
    let mut content = ContentClient::new(cri_api::connect_unix(machine.paths.containerd()));
    let info = content.info(in_namespace(InfoRequest { digest: digest.to_owned() })).await?.into_inner().info;
    let size = info.unwrap_or_default().size;
    let range = request.headers.get(header::RANGE).and_then(|value| value.to_str().ok());
    let offset = range.and_then(|range| resume_offset(range, size));
    let mut response = Response::builder()
        .header(header::CONTENT_TYPE, media_type)
        .header(header::CONTENT_LENGTH, size - offset.unwrap_or(0))
        .header("docker-content-digest", digest);
    if let Some(offset) = offset {
        let range = format!("bytes {offset}-{}/{size}", size - 1);
        response = response.status(StatusCode::PARTIAL_CONTENT).header(header::CONTENT_RANGE, range);
    }
    let body = if request.method == Method::HEAD {
        web::body("")
    } else {
        let read = ReadContentRequest { digest: digest.to_owned(), offset: offset.unwrap_or(0), size: 0 };
        streamed(content.read(in_namespace(read)).await?.into_inner().map_ok(|chunk| chunk.data.into()).err_into())
    };
    response.body(body).map_err(|error| Status::internal(error.to_string()))
}

/// Reads a `Range` of the form `bytes=OFFSET-`, with which a client resumes a download. HTTP allows a server to ignore
/// the other forms, and to send the whole blob.
fn resume_offset(range: &str, size: i64) -> Option<i64> {
    let offset = range.strip_prefix("bytes=")?.strip_suffix('-')?.parse().ok()?;
    (0..size).contains(&offset).then_some(offset)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_open_range_within_the_blob_is_followed() {
        for (range, offset) in [
            ("bytes=0-", Some(0)),
            ("bytes=9-", Some(9)),
            ("bytes=10-", None),
            ("bytes=-1-", None),
            ("bytes=1-2", None),
        ] {
            assert_eq!(resume_offset(range, 10), offset, "{range}");
        }
    }
}
