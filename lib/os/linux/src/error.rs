//! The error type of this crate, which names the failed operation, its object and the kernel's error code.

use std::path::Path;

/// A system call that failed.
#[derive(Debug, thiserror::Error)]
#[error("{op} {subject}: {source}")]
pub struct Error {
    /// The operation as the manual page calls it: `mount`, `open`, `setns`.
    pub op: &'static str,
    /// The object of the operation, usually a path.
    pub subject: String,
    #[source]
    pub source: std::io::Error,
}

/// The result of the functions in this crate.
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    /// Returns true if the call failed with `errno`.
    pub fn is(&self, errno: nix::errno::Errno) -> bool {
        self.source.raw_os_error() == Some(errno as i32)
    }

    /// Creates an error about an object that is not a path.
    pub fn new(op: &'static str, subject: impl Into<String>, source: impl Into<std::io::Error>) -> Error {
        Error { op, subject: subject.into(), source: source.into() }
    }

    /// Creates an error about a path.
    pub(crate) fn at(op: &'static str, path: &Path, source: impl Into<std::io::Error>) -> Error {
        Error::new(op, path.display().to_string(), source)
    }

    /// Creates an error from `errno`, directly after a system call has failed.
    pub(crate) fn last(op: &'static str, subject: impl Into<String>) -> Error {
        Error::new(op, subject, std::io::Error::last_os_error())
    }
}
