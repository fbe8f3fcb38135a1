//! Files and sockets, with their paths in every error.

use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use daemon::fs::{WriteOptions, remove_if_exists, with_path, write_atomic};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::UnixListener;

const DIRECTORY_MODE: u32 = 0o750;

pub fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)).map_err(with_path(path))
}

/// Replaces a file that others may read at any moment. It does not wait for the disk.
pub fn write_json(path: &Path, content: &impl Serialize) -> io::Result<()> {
    let options = WriteOptions::PUBLIC.directory_mode(DIRECTORY_MODE);
    write_atomic(path, &serde_json::to_vec(content)?, options).map_err(with_path(path))
}

/// Removes a file if it exists.
pub fn remove(path: &Path) -> io::Result<()> {
    remove_if_exists(path).map_err(with_path(path))
}

/// Binds a Unix socket in the place of any earlier one.
pub fn listen(path: &Path) -> io::Result<UnixListener> {
    remove(path)?;
    create_parent(path).and_then(|()| UnixListener::bind(path)).map_err(with_path(path))
}

/// Creates a directory and those above it, closed to other users.
pub fn create_directory(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(path)
}

fn create_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), create_directory)
}
