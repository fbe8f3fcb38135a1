//! AWS Signature Version 4 for requests to S3. Pure.

use aws_lc_rs::hmac;
use machine_config::Bucket;
use sha2::{Digest as _, Sha256};

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const SIGNED_HEADERS: &str = "host;x-amz-content-sha256;x-amz-date";

/// The signed parts of a request, in their canonical form.
#[derive(Debug)]
pub(super) struct Parts<'a> {
    pub(super) method: &'a str,
    pub(super) host: &'a str,
    pub(super) path: &'a str,
    /// The encoded parameters, sorted by name.
    pub(super) query: &'a str,
    /// The value of the header `x-amz-content-sha256`.
    pub(super) payload: &'a str,
    /// The value of the header `x-amz-date`.
    pub(super) time: &'a str,
}

/// Computes the value of the header `Authorization`.
pub(super) fn authorization(bucket: &Bucket, parts: &Parts<'_>) -> String {
    let Parts { method, host, path, query, payload, time } = parts;
    let headers = format!("host:{host}\nx-amz-content-sha256:{payload}\nx-amz-date:{time}\n");
    let request = format!("{method}\n{path}\n{query}\n{headers}\n{SIGNED_HEADERS}\n{payload}");
    let scope = [time.split('T').next().unwrap_or_default(), &bucket.region, "s3", "aws4_request"];
    let text = format!("{ALGORITHM}\n{time}\n{}\n{:x}", scope.join("/"), Sha256::digest(request));
    let sign = |key: Vec<u8>, text: &str| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes()).as_ref().to_vec()
    };
    let key = scope.into_iter().fold(format!("AWS4{}", bucket.secret_key).into_bytes(), sign);
    let signature: String = sign(key, &text).iter().map(|byte| format!("{byte:02x}")).collect();
    let credential = format!("{}/{}", bucket.access_key, scope.join("/"));
    format!("{ALGORITHM} Credential={credential},SignedHeaders={SIGNED_HEADERS},Signature={signature}")
}
