//! A client for the four calls of Amazon's S3 API that backups need: ListObjectsV2, PutObject, GetObject and
//! DeleteObject.
//!
//! Names are relative to the bucket's prefix, and must need no escaping in URLs or XML. Start reading at [`Client`].

mod client;
mod error;
mod request;
mod response;

pub use client::Client;
pub use error::Error;
pub use request::Payload;
