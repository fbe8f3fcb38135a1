//! A serialized document with its hash. It is kept gzipped, which almost all clients accept.

use bytes::Bytes;
use flate2::Compression;
use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;
use sha2::{Digest, Sha256};
use std::fmt::Write as _;
use std::io::{self, Read as _, Write as _};

/// An immutable, serialized OpenAPI document.
pub struct Document {
    /// The content, compressed with gzip.
    pub packed: Bytes,
    /// SHA-256 as uppercase hex, used as ETag and as the `hash` query parameter.
    pub hash: String,
}

impl Document {
    pub(super) fn new(bytes: &[u8]) -> Self {
        let hash = Sha256::digest(bytes).iter().fold(String::with_capacity(64), |mut text, byte| {
            // Writing to a String cannot fail.
            let _ = write!(text, "{byte:02X}");
            text
        });
        Self::with_hash(bytes, hash)
    }

    /// Creates an alternative encoding that shares the hash of the JSON document.
    pub(super) fn with_hash(bytes: &[u8], hash: String) -> Self {
        let mut packer = GzEncoder::new(Vec::with_capacity(bytes.len() / 8), Compression::fast());
        // Writing to a vector cannot fail.
        let packed = packer.write_all(bytes).and_then(|()| packer.finish()).unwrap_or_default();
        Self { packed: packed.into(), hash }
    }

    /// Decompresses the content for clients that do not accept gzip.
    pub fn unpacked(&self) -> io::Result<Bytes> {
        let mut bytes = Vec::with_capacity(self.packed.len() * 8);
        GzDecoder::new(&self.packed[..]).read_to_end(&mut bytes)?;
        Ok(bytes.into())
    }
}
