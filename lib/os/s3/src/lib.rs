//! A client for the four calls of Amazon's S3 API that backups need: ListObjectsV2, PutObject, GetObject and
//! DeleteObject.
//!
//! Object names are relative to the bucket's prefix. rusty-s3 signs the requests and parses the listings; this crate
//! adds the HTTP client, timeouts and retries. Start reading at [`Client`].

mod client;
mod error;
mod request;
mod response;

pub use client::Client;
pub use error::Error;
pub use request::Payload;
