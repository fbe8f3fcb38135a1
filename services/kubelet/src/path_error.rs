//! An I/O error together with the path it occurred on, which `std::io::Error` leaves out.

use std::io;
use std::path::{Path, PathBuf};

/// A failed operation on a file or directory.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {source}")]
pub struct PathError {
    path: PathBuf,
    source: io::Error,
}

impl PathError {
    /// Attaches `path` to an I/O error or to a JSON error about the file's content.
    pub fn new(path: &Path, source: impl Into<io::Error>) -> Self {
        Self { path: path.to_owned(), source: source.into() }
    }
}
