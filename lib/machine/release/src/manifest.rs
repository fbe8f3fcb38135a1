//! The manifest of a system image. The crate `release-signing` signs and verifies it.

use serde::{Deserialize, Serialize};

use crate::Release;

/// The suffix that is appended to an image's path or URL to locate its manifest.
pub const MANIFEST_SUFFIX: &str = ".manifest";
pub const MAX_MANIFEST_BYTES: usize = 16 * 1024;
/// The label that holds the manifest in an OCI image, whose last layer has the system image as its only file.
pub const OCI_LABEL: &str = "corten.manifest";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    #[serde(flatten)]
    pub release: Release,
    /// Size of the unified kernel image in bytes.
    pub size: u64,
    /// The image's SHA-256, in lower-case hexadecimal.
    pub sha256: String,
}
