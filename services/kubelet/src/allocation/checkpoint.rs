//! Resource manager checkpoints in upstream's formats, so that either kubelet can take over from the other. The
//! checksum is FNV-1a over the data as go-spew prints it with `%#v`.

use std::fs;
use std::io::{self, Write as _};
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::error::CheckpointError;
use crate::path_error::PathError;

/// The checkpoint of a resource manager with a policy.
pub trait Checkpoint: Serialize + DeserializeOwned {
    /// Upstream's prefix for a policy mismatch error.
    const PREFIX: &str;
    /// Name of the policy that wrote the checkpoint.
    fn policy(&self) -> &str;
    /// Renders the data as go-spew would, with the checksum set to zero.
    fn text(&self) -> String;
    fn checksum(&mut self) -> &mut u32;
}

/// Serializes the checkpoint after filling in its checksum.
pub fn encode(mut file: impl Checkpoint) -> Result<String, CheckpointError> {
    *file.checksum() = checksum(&file.text());
    Ok(serde_json::to_string(&file)?)
}

/// Parses a checkpoint and verifies its checksum and policy.
pub fn decode<F: Checkpoint>(text: &str, policy: &str) -> Result<F, CheckpointError> {
    let mut file: F = serde_json::from_str(text)?;
    if *file.checksum() != checksum(&file.text()) {
        return Err(CheckpointError::Corrupted);
    }
    if file.policy() != policy {
        let old = file.policy();
        let prefix = F::PREFIX;
        return Err(CheckpointError::PolicyChanged { prefix, configured: policy.to_owned(), stored: old.to_owned() });
    }
    Ok(file)
}

/// Computes the 32-bit FNV-1a hash.
pub fn checksum(text: &str) -> u32 {
    text.bytes().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193))
}

/// Formats a list like Go: `[a b]`.
pub fn list<T: std::fmt::Display>(items: impl IntoIterator<Item = T>) -> String {
    format!("[{}]", items.into_iter().map(|i| i.to_string()).collect::<Vec<_>>().join(" "))
}

/// Formats key-sorted pairs like a Go map: `map[a:1 b:2]`.
pub fn map<K: std::fmt::Display, V: std::fmt::Display>(pairs: impl IntoIterator<Item = (K, V)>) -> String {
    format!("map{}", list(pairs.into_iter().map(|(key, value)| format!("{key}:{value}"))))
}

/// Returns `None` if the file does not exist.
pub fn read(path: &Path) -> Result<Option<String>, CheckpointError> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(PathError::new(path, error).into()),
    }
}

/// Replaces the file atomically.
pub fn write(path: &Path, text: &str) -> Result<(), CheckpointError> {
    let fresh = path.with_extension("new");
    let make = || -> io::Result<()> {
        let mut file = fs::File::create(&fresh)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&fresh, path)
    };
    make().map_err(|e| PathError::new(path, e).into())
}
