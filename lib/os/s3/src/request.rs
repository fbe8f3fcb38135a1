//! Builds the requests to S3, and signs them with rusty-s3.
//!
//! The signature is part of the URL's query (a "presigned URL"). Whoever knows such a URL can repeat the request until
//! the signature expires, so the URL must never be logged or put into an error.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{Request, Uri, request};
use md5::{Digest as _, Md5};
use rusty_s3::{BucketError, Credentials, S3Action as _, UrlStyle};
use storage_api::Bucket;

/// How long a signature is valid. Servers check it only when a request begins, and each attempt is signed anew, so the
/// lifetime only has to cover the difference between our clock and the server's. S3 allows the same clock skew for
/// signatures in headers.
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(15 * 60);

/// The content of an object with its MD5 digest, by which the server detects a damaged upload.
///
/// MD5 is the only digest that all servers check: SeaweedFS and rclone ignore the newer `x-amz-checksum-*` headers.
#[derive(Clone, Debug)]
pub struct Payload {
    pub(crate) bytes: Bytes,
    /// The digest in base64, as the header `Content-MD5` has it.
    pub(crate) md5: String,
}

impl Payload {
    /// Computes the digest. That takes milliseconds for each MiB, so create large payloads on a blocking thread.
    #[must_use]
    pub fn new(bytes: Vec<u8>) -> Self {
        Payload { md5: STANDARD.encode(Md5::digest(&bytes)), bytes: bytes.into() }
    }

    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

/// A call of the S3 API. Names are relative to the bucket's prefix.
#[derive(Clone, Copy)]
pub(crate) enum Operation<'a> {
    /// Lists one page of the objects whose names begin with `prefix`.
    List {
        prefix: &'a str,
        continuation_token: Option<&'a str>,
    },
    Get {
        name: &'a str,
    },
    /// `md5` is `None` for a stream, whose digest is not known in advance.
    Put {
        name: &'a str,
        md5: Option<&'a str>,
    },
    Delete {
        name: &'a str,
    },
}

/// Builds the signed request for an operation, without its body.
pub(crate) fn signed(settings: &Bucket, operation: Operation<'_>) -> Result<request::Builder, BucketError> {
    let scheme = if settings.uses_tls { "https" } else { "http" };
    let endpoint = format!("{scheme}://{}", settings.authority).parse().map_err(BucketError::ParseError)?;
    let style = if settings.path_style { UrlStyle::Path } else { UrlStyle::VirtualHost };
    let bucket = rusty_s3::Bucket::new(endpoint, style, settings.name.clone(), settings.region.clone())?;
    let credentials = Credentials::new(settings.access_key.clone(), settings.secret_key.clone());
    let credentials = Some(&credentials);
    let key = |name: &str| format!("{}{name}", settings.prefix);
    Ok(match operation {
        Operation::List { prefix, continuation_token } => {
            let mut list = bucket.list_objects_v2(credentials);
            list.with_prefix(key(prefix));
            if let Some(token) = continuation_token {
                list.with_continuation_token(token);
            }
            Request::get(list.sign(SIGNATURE_LIFETIME).as_str())
        }
        Operation::Get { name } => {
            Request::get(bucket.get_object(credentials, &key(name)).sign(SIGNATURE_LIFETIME).as_str())
        }
        Operation::Put { name, md5: None } => {
            Request::put(bucket.put_object(credentials, &key(name)).sign(SIGNATURE_LIFETIME).as_str())
        }
        Operation::Put { name, md5: Some(md5) } => {
            // A presigned URL does not cover the body. Signing the digest's header ties the body to the signature.
            let key = key(name);
            let mut put = bucket.put_object(credentials, &key);
            put.headers_mut().insert("content-md5", md5);
            Request::put(put.sign(SIGNATURE_LIFETIME).as_str()).header("content-md5", md5)
        }
        Operation::Delete { name } => {
            Request::delete(bucket.delete_object(credentials, &key(name)).sign(SIGNATURE_LIFETIME).as_str())
        }
    })
}

/// Removes the signature of the request to `uri` from a text. A server or a proxy may quote the URL in its error.
pub(crate) fn redact_signature(text: &str, uri: &Uri) -> String {
    let mut parameters = uri.query().unwrap_or_default().split('&');
    match parameters.find_map(|parameter| parameter.strip_prefix("X-Amz-Signature=")) {
        Some(signature) => text.replace(signature, "REDACTED"),
        None => text.to_owned(),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn example() -> Bucket {
        Bucket {
            uses_tls: true,
            authority: "s3.amazonaws.com".to_owned(),
            region: "eu-west-1".to_owned(),
            name: "examplebucket".to_owned(),
            prefix: "a/".to_owned(),
            access_key: "access-key".to_owned(),
            secret_key: "secret-key".to_owned(),
            ca: None,
            path_style: false,
        }
    }

    fn url(bucket: &Bucket, operation: Operation<'_>) -> String {
        signed(bucket, operation).unwrap().uri_ref().unwrap().to_string()
    }

    #[test]
    fn the_bucket_is_named_in_the_host_or_in_the_path() {
        let list = Operation::List { prefix: "", continuation_token: None };
        for (path_style, operation, expected) in [
            (false, Operation::Get { name: "x" }, "https://examplebucket.s3.amazonaws.com/a/x"),
            (true, Operation::Get { name: "x" }, "https://s3.amazonaws.com/examplebucket/a/x"),
            (true, Operation::Get { name: "x +&<" }, "https://s3.amazonaws.com/examplebucket/a/x%20%2B%26%3C"),
            (true, list, "https://s3.amazonaws.com/examplebucket/"),
        ] {
            let url = url(&Bucket { path_style, ..example() }, operation);
            assert_eq!(url.split_once('?').unwrap().0, expected);
        }
    }

    #[test]
    fn a_listing_names_its_region_prefix_and_page() {
        let url = url(&example(), Operation::List { prefix: "b c", continuation_token: Some("t+=") });
        // The region is part of the credential's scope. All three values are percent-encoded.
        for part in ["%2Feu-west-1%2Fs3%2F", "&prefix=a%2Fb%20c&", "&continuation-token=t%2B%3D&"] {
            assert!(url.contains(part), "{part} in {url}");
        }
    }

    #[test]
    fn the_digest_is_signed() {
        let payload = Payload::new(b"abc".to_vec());
        let request = signed(&example(), Operation::Put { name: "x", md5: Some(&payload.md5) }).unwrap();
        assert_eq!(request.headers_ref().unwrap()["content-md5"], "kAFQmDzST7DWlj99KOF/cg==");
        assert!(request.uri_ref().unwrap().query().unwrap().contains("X-Amz-SignedHeaders=content-md5%3Bhost&"));
    }
}
