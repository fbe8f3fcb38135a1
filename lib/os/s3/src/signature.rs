//! AWS Signature Version 4 for requests to S3. Pure.

use aws_lc_rs::hmac;
use sha2::{Digest as _, Sha256};
use storage_api::Bucket;

const ALGORITHM: &str = "AWS4-HMAC-SHA256";

/// The signed parts of a request, in their canonical form.
#[derive(Debug)]
pub(crate) struct Parts<'a> {
    pub(crate) method: &'a str,
    pub(crate) path: &'a str,
    /// The encoded parameters, sorted by name.
    pub(crate) query: &'a str,
    /// Sorted by name.
    pub(crate) headers: &'a [(&'a str, &'a str)],
    /// The value of the header `x-amz-content-sha256`.
    pub(crate) payload: &'a str,
    /// The value of the header `x-amz-date`.
    pub(crate) time: &'a str,
}

/// Computes the value of the header `Authorization`.
pub(crate) fn authorization(bucket: &Bucket, parts: &Parts<'_>) -> String {
    let Parts { method, path, query, headers, payload, time } = parts;
    let names = headers.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(";");
    let headers: String = headers.iter().map(|(name, value)| format!("{name}:{value}\n")).collect();
    let request = format!("{method}\n{path}\n{query}\n{headers}\n{names}\n{payload}");
    let scope = [time.split('T').next().unwrap_or_default(), &bucket.region, "s3", "aws4_request"];
    let text = format!("{ALGORITHM}\n{time}\n{}\n{:x}", scope.join("/"), Sha256::digest(request));
    let sign = |key: Vec<u8>, text: &str| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes()).as_ref().to_vec()
    };
    let key = scope.into_iter().fold(format!("AWS4{}", bucket.secret_key).into_bytes(), sign);
    let signature: String = sign(key, &text).iter().map(|byte| format!("{byte:02x}")).collect();
    let credential = format!("{}/{}", bucket.access_key, scope.join("/"));
    format!("{ALGORITHM} Credential={credential},SignedHeaders={names},Signature={signature}")
}
