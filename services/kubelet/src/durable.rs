//! Files that a later boot relies on.

use std::fs;
use std::io::{self, Write as _};
use std::path::Path;

/// Replaces a file so that even after a power failure it has its old or its new content, and is never empty.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let fresh = path.with_extension("new");
    let mut file = fs::File::create(&fresh)?;
    file.write_all(content)?;
    file.sync_data()?;
    fs::rename(fresh, path)
}
