//! The checkout that the tasks work on.

use std::path::Path;

/// The folder of the root manifest.
pub fn root() -> &'static Path {
    let own = Path::new(env!("CARGO_MANIFEST_DIR"));
    own.parent().unwrap_or(own)
}
