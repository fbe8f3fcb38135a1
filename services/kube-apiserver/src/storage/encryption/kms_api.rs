//! Protobuf messages of the KMS v2 API (k8s.io/kms) and of its storage format.

use std::collections::BTreeMap;

#[derive(Clone, PartialEq, prost::Message)]
pub struct StatusRequest {}

#[derive(Clone, PartialEq, prost::Message)]
pub struct StatusResponse {
    #[prost(string, tag = "1")]
    pub version: String,
    /// `ok`, or an error message.
    #[prost(string, tag = "2")]
    pub healthz: String,
    /// ID of the current key encryption key.
    #[prost(string, tag = "3")]
    pub key_id: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct DecryptRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub ciphertext: Vec<u8>,
    /// Request ID for logs.
    #[prost(string, tag = "2")]
    pub uid: String,
    #[prost(string, tag = "3")]
    pub key_id: String,
    /// Annotations from the `EncryptResponse`.
    #[prost(btree_map = "string, bytes", tag = "4")]
    pub annotations: BTreeMap<String, Vec<u8>>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct DecryptResponse {
    #[prost(bytes = "vec", tag = "1")]
    pub plaintext: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct EncryptRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub plaintext: Vec<u8>,
    /// Request ID for logs.
    #[prost(string, tag = "2")]
    pub uid: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct EncryptResponse {
    #[prost(bytes = "vec", tag = "1")]
    pub ciphertext: Vec<u8>,
    #[prost(string, tag = "2")]
    pub key_id: String,
    /// Opaque metadata to store with the ciphertext.
    #[prost(btree_map = "string, bytes", tag = "3")]
    pub annotations: BTreeMap<String, Vec<u8>>,
}

/// The stored envelope: the encrypted data and its encrypted seed.
#[derive(Clone, PartialEq, prost::Message)]
pub struct EncryptedObject {
    #[prost(bytes = "vec", tag = "1")]
    pub data: Vec<u8>,
    /// ID of the key that encrypted the seed.
    #[prost(string, tag = "2")]
    pub key_id: String,
    /// The encrypted seed (`encryptedDEKSource`).
    #[prost(bytes = "vec", tag = "3")]
    pub source: Vec<u8>,
    /// Annotations from the `EncryptResponse`.
    #[prost(btree_map = "string, bytes", tag = "4")]
    pub annotations: BTreeMap<String, Vec<u8>>,
    /// Either [`KEY`] or [`SEED`].
    #[prost(int32, tag = "5")]
    pub kind: i32,
}

/// The source is itself the AES-GCM key, as written by older servers.
pub const KEY: i32 = 0;
/// Each value's key is derived with HKDF-Expand (SHA-256) from the seed and 32 random bytes that precede the
/// ciphertext.
pub const SEED: i32 = 1;
