//! Builds signed requests. Pure.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::header::AUTHORIZATION;
use http::{Method, Request, request};
use jiff::Timestamp;
use md5::{Digest as _, Md5};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use storage_api::Bucket;

use crate::signature::{self, Parts};

const EMPTY_SHA256: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
/// The hash of a stream is not known in advance, and a [`Payload`] is covered by its signed MD5.
const UNSIGNED: &str = "UNSIGNED-PAYLOAD";
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// The content of an object with its MD5. SeaweedFS and rclone check that digest, and ignore the newer ones.
#[derive(Clone, Debug)]
pub struct Payload {
    pub(crate) bytes: Bytes,
    pub(crate) md5: String,
}

impl Payload {
    /// Takes milliseconds for each MiB, so large ones are made off the runtime's threads.
    #[must_use]
    pub fn new(bytes: Vec<u8>) -> Self {
        Payload { md5: STANDARD.encode(Md5::digest(&bytes)), bytes: bytes.into() }
    }

    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

/// Returns the query for a page of the names that begin with `start`.
pub(crate) fn list_query(bucket: &Bucket, start: &str, token: Option<&str>) -> String {
    let token = token.map(|token| format!("continuation-token={}&", utf8_percent_encode(token, ESCAPED)));
    let prefix = format!("{}{start}", bucket.prefix);
    format!("{}list-type=2&prefix={}", token.unwrap_or_default(), utf8_percent_encode(&prefix, ESCAPED))
}

/// Builds a request for an object in the bucket's folder or, without a `name`, for the bucket.
pub(crate) fn signed(
    bucket: &Bucket,
    method: &Method,
    name: Option<&str>,
    query: &str,
    md5: Option<&str>,
    now: Timestamp,
) -> request::Builder {
    let key = name.map(|name| format!("/{}{name}", bucket.prefix));
    let (host, path) = if bucket.path_style {
        (bucket.authority.clone(), format!("/{}{}", bucket.name, key.unwrap_or_default()))
    } else {
        (format!("{}.{}", bucket.name, bucket.authority), key.unwrap_or_else(|| "/".to_owned()))
    };
    let payload = if method == Method::PUT { UNSIGNED } else { EMPTY_SHA256 };
    let time = now.strftime("%Y%m%dT%H%M%SZ").to_string();
    let mut headers = Vec::from_iter(md5.map(|md5| ("content-md5", md5)));
    headers.extend([("host", host.as_str()), ("x-amz-content-sha256", payload), ("x-amz-date", &time)]);
    let parts = Parts { method: method.as_str(), path: &path, query, headers: &headers, payload, time: &time };
    let scheme = if bucket.uses_tls { "https" } else { "http" };
    let mark = if query.is_empty() { "" } else { "?" };
    let request = Request::builder()
        .method(method)
        .uri(format!("{scheme}://{host}{path}{mark}{query}"))
        .header(AUTHORIZATION, signature::authorization(bucket, &parts));
    headers.into_iter().fold(request, |request, (name, value)| request.header(name, value))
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
            let request = signed(&example(), &Method::GET, None, query, None, "2013-05-24T00:00:00Z".parse().unwrap());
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
            let request =
                signed(&Bucket { path_style, ..example() }, &Method::GET, name, query, None, Timestamp::UNIX_EPOCH);
            assert_eq!(request.uri_ref().unwrap().to_string(), url);
        }
    }

    #[test]
    fn the_digest_is_signed() {
        let payload = Payload::new(b"abc".to_vec());
        let request = signed(&example(), &Method::PUT, Some("x"), "", Some(&payload.md5), Timestamp::UNIX_EPOCH);
        let headers = request.headers_ref().unwrap();
        assert_eq!(headers["content-md5"], "kAFQmDzST7DWlj99KOF/cg==");
        assert!(headers[AUTHORIZATION].to_str().unwrap().contains("SignedHeaders=content-md5;host;"));
    }
}
