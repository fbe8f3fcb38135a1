//! Files and sockets, with their paths in every error.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::UnixListener;

/// Returns a function that puts the path in front of an error.
pub fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

pub fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)).map_err(at(path))
}

/// Replaces a file that others may read at any moment. It does not wait for the disk.
pub fn write_json(path: &Path, content: &impl Serialize) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    let write = || {
        create_parent(path)?;
        fs::write(&temporary, serde_json::to_vec(content)?)?;
        fs::rename(&temporary, path)
    };
    write().map_err(at(path))
}

/// Removes a file if it exists.
pub fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(at(path)(error)),
        _ => Ok(()),
    }
}

/// Binds a Unix socket in the place of any earlier one.
pub fn listen(path: &Path) -> io::Result<UnixListener> {
    remove(path)?;
    create_parent(path).and_then(|()| UnixListener::bind(path)).map_err(at(path))
}

/// Creates a directory and those above it, closed to other users.
pub fn create_directory(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o750).create(path)
}

/// Registers a descriptor with the async runtime.
#[expect(deprecated, reason = "the successor is unsafe for descriptors that may change or close; an OwnedFd cannot")]
pub fn register(descriptor: OwnedFd, interest: Interest) -> io::Result<AsyncFd<OwnedFd>> {
    AsyncFd::with_interest(descriptor, interest)
}

fn create_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), create_directory)
}
