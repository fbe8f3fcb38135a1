//! File system helpers: replacing a file atomically, waiting for a file to change, and holding disk space.

mod atomic;
mod ballast;
mod watch;

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

pub use atomic::{WriteOptions, sync_parent, write_atomic};
pub use ballast::Ballast;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
pub use watch::{Events, Watcher, wait_until_exists};

/// Returns a function that puts the path in front of an error.
pub fn with_path(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Removes a file if it exists.
///
/// # Errors
/// Returns the errors of unlink(2). A missing file is not an error.
pub fn remove_if_exists(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Registers a descriptor with the async runtime.
///
/// # Errors
/// epoll(7) does not support the descriptor, or has reached its limit.
#[expect(deprecated, reason = "the replacement, `AsyncFd::register_with_interest`, is an unsafe function")]
pub fn register(descriptor: OwnedFd, interest: Interest) -> io::Result<AsyncFd<OwnedFd>> {
    // `with_interest` is deprecated because it is unsound if the descriptor is closed while it is registered. That is
    // not a risk here, because the `AsyncFd` owns the descriptor.
    AsyncFd::with_interest(descriptor, interest)
}
