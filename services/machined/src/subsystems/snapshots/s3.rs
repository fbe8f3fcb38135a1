//! The four calls of the S3 API that snapshots need: ListObjectsV2, PutObject, GetObject and DeleteObject.

use std::time::Duration;

use daemon::Failure;
use daemon::web::Body;
use http::header::{AUTHORIZATION, CONTENT_LENGTH, HOST};
use http::{Method, Request, request};
use http_body_util::{BodyExt as _, Limited, StreamBody};
use hyper::body::Frame;
use jiff::Timestamp;
use machine_config::Bucket;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use tokio_stream::StreamExt as _;
use tonic::Status;

use super::plan::TIME_FORMAT;
use super::signature::{self, Parts};
use super::{Chunks, Snapshot};
use crate::host::web;
use crate::machine::Paths;

const EMPTY_SHA256: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
/// The hash of a stream is not known in advance. A snapshot ends with its own, which a restore checks.
const UNSIGNED: &str = "UNSIGNED-PAYLOAD";
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
/// Enough for a page of a thousand keys.
const MAX_ANSWER_BYTES: usize = 2 << 20;
const TIMEOUT: Duration = Duration::from_secs(30);
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(3600);

/// Lists the names in the bucket's folder that begin with `start`.
pub(super) async fn list(paths: &Paths, bucket: &Bucket, start: &str) -> Result<Vec<String>, Failure> {
    let first = format!("list-type=2&prefix={}", utf8_percent_encode(&format!("{}{start}", bucket.prefix), ESCAPED));
    let mut names = Vec::new();
    let mut query = first.clone();
    loop {
        let request = signed(bucket, &Method::GET, None, &query, Timestamp::now()).body(Body::default())?;
        let page = send(paths, bucket, request, TIMEOUT).await?;
        if !page.contains("<ListBucketResult") {
            return Err("the answer is not a list of objects: check cluster.snapshots.s3.pathStyle".into());
        }
        names.extend(
            elements(&page, "Key").iter().filter_map(|key| key.strip_prefix(&bucket.prefix)).map(str::to_owned),
        );
        let Some(token) = elements(&page, "NextContinuationToken").pop().filter(|token| !token.is_empty()) else {
            return Ok(names);
        };
        query = format!("continuation-token={}&{first}", utf8_percent_encode(token, ESCAPED));
    }
}

/// Uploads in one request. If the snapshot breaks off, the body is short and the server creates no object.
pub(super) async fn put(paths: &Paths, bucket: &Bucket, name: &str, snapshot: Snapshot) -> Result<(), Failure> {
    let body = Body::new(StreamBody::new(snapshot.chunks.map(|chunk| chunk.map(Frame::data).map_err(Failure::from))));
    let request = signed(bucket, &Method::PUT, Some(name), "", Timestamp::now()).header(CONTENT_LENGTH, snapshot.bytes);
    let request = request.body(body)?;
    send(paths, bucket, request, UPLOAD_TIMEOUT).await.map(drop)
}

pub(super) async fn get(paths: &Paths, bucket: &Bucket, name: &str) -> Result<Chunks, Failure> {
    let request = signed(bucket, &Method::GET, Some(name), "", Timestamp::now()).body(Body::default())?;
    let client = web::client(paths, bucket.ca.as_deref())?;
    let response = tokio::time::timeout(TIMEOUT, client.send(request)).await.map_err(|_| "GET timed out")??;
    if !response.status().is_success() {
        return Err(format!("the server answered GET with {}", response.status()).into());
    }
    Ok(Box::pin(futures_util::stream::try_unfold(response.into_body().into_data_stream(), |mut body| async move {
        let next = tokio::time::timeout(TIMEOUT, body.next()).await;
        let next = next.map_err(|_| Status::deadline_exceeded("the bucket has stopped sending"))?;
        let chunk = next.transpose().map_err(|error| Status::unavailable(format!("the bucket: {error}")))?;
        Ok::<_, Status>(chunk.map(|chunk| (chunk, body)))
    })))
}

pub(super) async fn delete(paths: &Paths, bucket: &Bucket, name: &str) -> Result<(), Failure> {
    let request = signed(bucket, &Method::DELETE, Some(name), "", Timestamp::now()).body(Body::default())?;
    send(paths, bucket, request, TIMEOUT).await.map(drop)
}

/// Builds a request for an object in the bucket's folder or, without a `name`, for the bucket.
fn signed(bucket: &Bucket, method: &Method, name: Option<&str>, query: &str, now: Timestamp) -> request::Builder {
    let key = name.map(|name| format!("/{}{name}", bucket.prefix));
    let (host, path) = if bucket.path_style {
        (bucket.authority.clone(), format!("/{}{}", bucket.name, key.unwrap_or_default()))
    } else {
        (format!("{}.{}", bucket.name, bucket.authority), key.unwrap_or_else(|| "/".to_owned()))
    };
    let payload = if method == Method::PUT { UNSIGNED } else { EMPTY_SHA256 };
    let time = now.strftime(TIME_FORMAT).to_string();
    let parts = Parts { method: method.as_str(), host: &host, path: &path, query, payload, time: &time };
    let scheme = if bucket.uses_tls { "https" } else { "http" };
    let mark = if query.is_empty() { "" } else { "?" };
    Request::builder()
        .method(method)
        .uri(format!("{scheme}://{host}{path}{mark}{query}"))
        .header(AUTHORIZATION, signature::authorization(bucket, &parts))
        .header(HOST, host)
        .header("x-amz-content-sha256", payload)
        .header("x-amz-date", time)
}

async fn send(paths: &Paths, bucket: &Bucket, request: Request<Body>, limit: Duration) -> Result<String, Failure> {
    let client = web::client(paths, bucket.ca.as_deref())?;
    let method = request.method().clone();
    let exchange = async {
        // Redirects are not followed: the signature holds for one host and path.
        let (head, body) = client.send(request).await?.into_parts();
        Ok::<_, Failure>((head.status, Limited::new(body, MAX_ANSWER_BYTES).collect().await?.to_bytes()))
    };
    let (status, bytes) = tokio::time::timeout(limit, exchange).await.map_err(|_| format!("{method} timed out"))??;
    let text = String::from_utf8_lossy(&bytes).into_owned();
    if status.is_success() {
        return Ok(text);
    }
    // The other elements of an error may repeat the access key.
    let reason = [elements(&text, "Code"), elements(&text, "Message")].concat().join(": ");
    Err(format!("the server answered {method} with {status} {reason}").into())
}

/// Returns the texts of all elements of this name. Those that matter have no attributes and no escapes.
fn elements<'a>(xml: &'a str, name: &str) -> Vec<&'a str> {
    let start = format!("<{name}>");
    xml.split(start.as_str()).skip(1).filter_map(|rest| rest.split('<').next()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bucket and the made-up credentials of the examples in Amazon's S3 API reference.
    fn example() -> Bucket {
        Bucket {
            uses_tls: true,
            authority: "s3.amazonaws.com".to_owned(),
            region: "us-east-1".to_owned(),
            name: "examplebucket".to_owned(),
            prefix: "a/".to_owned(),
            access_key: "AKIAIOSFODNN7EXAMPLE".to_owned(),
            secret_key: "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY".to_owned(),
            ca: None,
            path_style: false,
        }
    }

    #[test]
    fn signatures_match_amazons_examples() {
        for (query, signature) in [
            ("max-keys=2&prefix=J", "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7"),
            ("lifecycle=", "fea454ca298b7da1c68078a5d1bdbfbbe0d65c699e0f91ac7a200a0136783543"),
        ] {
            let request = signed(&example(), &Method::GET, None, query, "2013-05-24T00:00:00Z".parse().unwrap());
            let expected = format!(
                "AWS4-HMAC-SHA256 Credential=AKIAIOSFODNN7EXAMPLE/20130524/us-east-1/s3/aws4_request,\
                 SignedHeaders=host;x-amz-content-sha256;x-amz-date,Signature={signature}"
            );
            assert_eq!(request.headers_ref().unwrap()[AUTHORIZATION], expected);
        }
    }

    #[test]
    fn the_bucket_is_named_in_the_host_or_in_the_path() {
        for (path_style, name, query, url) in [
            (false, Some("x"), "", "https://examplebucket.s3.amazonaws.com/a/x"),
            (true, Some("x"), "", "https://s3.amazonaws.com/examplebucket/a/x"),
            (true, None, "list-type=2", "https://s3.amazonaws.com/examplebucket?list-type=2"),
        ] {
            let request = signed(&Bucket { path_style, ..example() }, &Method::GET, name, query, Timestamp::UNIX_EPOCH);
            assert_eq!(request.uri_ref().unwrap().to_string(), url);
        }
    }

    #[test]
    fn elements_are_found_by_their_whole_name() {
        let page =
            "<R><KeyCount>2</KeyCount><Contents><Key>a/x</Key></Contents>\n<Contents><Key>a/y</Key></Contents></R>";
        assert_eq!(elements(page, "Key"), ["a/x", "a/y"]);
    }
}
