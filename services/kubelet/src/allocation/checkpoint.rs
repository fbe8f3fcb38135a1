//! Resource manager checkpoints in upstream's formats, so that either kubelet can take over from the other. The
//! checksum is FNV-1a over the data as go-spew prints it with `%#v`.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use daemon::fs::{WriteOptions, write_atomic};
use daemon::task;
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use parking_lot::Mutex;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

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

/// Takes the result of restoring the checkpoint `text`, and turns a failure into `None` if the checkpoint assigns
/// nothing to any pod. Starting afresh then loses nothing.
///
/// Upstream fails in this case too, and tells the administrator to delete the file. Without a shell, that would make it
/// impossible to change a policy or the hardware, even on a drained node.
pub fn discard_if_unused<S>(text: &str, restored: Result<S, CheckpointError>) -> Result<Option<S>, CheckpointError> {
    #[derive(Deserialize)]
    struct Assignments {
        #[serde(default)]
        entries: BTreeMap<String, IgnoredAny>,
    }
    match restored {
        Ok(state) => Ok(Some(state)),
        Err(error) if serde_json::from_str::<Assignments>(text).is_ok_and(|file| file.entries.is_empty()) => {
            tracing::info!("discarding a resource manager's checkpoint that has no assignments: {error}");
            Ok(None)
        }
        Err(error) => Err(error),
    }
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

/// Replaces the file atomically, and blocks until it is on the disk.
#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread, or before the kubelet serves anything")]
fn write(path: &Path, text: &str) -> Result<(), CheckpointError> {
    write_atomic(path, text.as_bytes(), WriteOptions::PUBLIC.durable()).map_err(|e| PathError::new(path, e).into())
}

/// A checkpoint whose writer waits, asynchronously, until the new content is on the disk.
#[derive(Debug)]
pub struct WriteThrough {
    pub path: PathBuf,
    /// The content of the file, or `None` after a failed write. The lock keeps the writes in order.
    written: Arc<tokio::sync::Mutex<Option<String>>>,
}

impl WriteThrough {
    /// Writes the first content. Blocks, so call it only at startup.
    pub fn create(path: PathBuf, text: String) -> Result<Self, CheckpointError> {
        write(&path, &text)?;
        Ok(WriteThrough { path, written: Arc::new(tokio::sync::Mutex::new(Some(text))) })
    }

    /// Stores the result of `encode` if it has changed. `encode` runs under the lock, so that an older state cannot
    /// overtake a newer one.
    pub async fn write(&self, encode: impl FnOnce() -> Result<String, CheckpointError>) -> Result<(), CheckpointError> {
        let mut written = Arc::clone(&self.written).lock_owned().await;
        let text = encode()?;
        if written.as_ref() == Some(&text) {
            return Ok(());
        }
        let path = self.path.clone();
        task::blocking(move || {
            *written = None;
            write(&path, &text)?;
            *written = Some(text);
            Ok(())
        })
        .await
    }
}

/// A flush right away would hold up the file system's journal just when the pod's directories are made.
const FLUSH_DELAY: std::time::Duration = std::time::Duration::from_millis(500);

/// A checkpoint whose writer does not wait for the disk, because it is on the path of a pod's start.
///
/// New content is first a pending file, which survives the kubelet's death. It replaces the checkpoint once it is on
/// the disk. A power cut can damage only the pending file, which its checksum then reveals.
#[derive(Debug, Clone)]
pub struct WriteBehind {
    path: PathBuf,
    /// Number of writes. The lock keeps them in order.
    writes: Arc<Mutex<u64>>,
}

impl WriteBehind {
    pub fn new(path: PathBuf) -> Self {
        WriteBehind { path, writes: Arc::default() }
    }

    fn pending(&self) -> PathBuf {
        self.path.with_extension("pending")
    }

    /// Decodes the latest intact content. Returns `None` if there is no checkpoint.
    pub fn read<T>(&self, decode: impl Fn(&str) -> Result<T, CheckpointError>) -> Result<Option<T>, CheckpointError> {
        let from = |path: &Path| read(path)?.map(|text| decode(&text)).transpose();
        let Ok(Some(content)) = from(&self.pending()) else { return from(&self.path) };
        // The last process has ended before its flush.
        self.flush();
        Ok(Some(content))
    }

    /// Stores the result of `encode`, which runs under the lock so that an older state cannot overtake a newer one.
    pub fn write(&self, encode: impl FnOnce() -> Result<String, CheckpointError>) -> Result<(), CheckpointError> {
        let mut writes = self.writes.lock();
        let text = encode()?;
        let fresh = self.path.with_extension("new");
        let pending = self.pending();
        let made = fs::write(&fresh, text).and_then(|()| move_without_flush(&fresh, &pending));
        made.map_err(|e| PathError::new(&self.path, e))?;
        *writes += 1;
        let file = self.clone();
        tokio::spawn(task::isolated(async move {
            tokio::time::sleep(FLUSH_DELAY).await;
            task::blocking(move || file.flush()).await;
        }));
        Ok(())
    }

    /// Makes the pending file the checkpoint. If it is replaced meanwhile, that write has its own flush.
    #[expect(clippy::disallowed_methods, reason = "runs on a blocking thread, or before the kubelet serves anything")]
    fn flush(&self) {
        let seen = *self.writes.lock();
        let flushed = fs::File::open(self.pending()).and_then(|file| file.sync_all()).and_then(|()| {
            let writes = self.writes.lock();
            if *writes == seen { fs::rename(self.pending(), &self.path) } else { Ok(()) }
        });
        if let Some(error) = flushed.err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
            tracing::error!(file = %self.path.display(), %error, "failed to flush a checkpoint");
        }
    }
}

/// Renames a file. Renaming it over another would make ext4 write it at once, which takes a millisecond.
fn move_without_flush(from: &Path, to: &Path) -> io::Result<()> {
    if renameat2(AT_FDCWD, from, AT_FDCWD, to, RenameFlags::RENAME_EXCHANGE).is_err() {
        return fs::rename(from, to);
    }
    // The next write replaces it anyway.
    let _ = fs::remove_file(from);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_latest_intact_content_is_read() {
        let path = std::env::temp_dir().join(format!("kubelet-write-behind-{}", std::process::id()));
        let file = WriteBehind::new(path.clone());
        let number = || file.read(|text| Ok(serde_json::from_str::<u32>(text)?)).unwrap();
        assert_eq!(number(), None);
        for value in 1..=3 {
            file.write(|| Ok(value.to_string())).unwrap();
            assert_eq!(fs::read_to_string(file.pending()).unwrap(), value.to_string());
        }
        let deadline = std::time::Instant::now() + 20 * FLUSH_DELAY;
        while file.pending().exists() {
            assert!(std::time::Instant::now() < deadline, "the checkpoint is never flushed");
            tokio::time::sleep(FLUSH_DELAY / 10).await;
        }
        assert_eq!(number(), Some(3));
        fs::write(file.pending(), "4").unwrap();
        assert_eq!(number(), Some(4), "the kubelet died before the flush");
        fs::write(file.pending(), "").unwrap();
        assert_eq!(number(), Some(4), "the power failed before the flush");
        fs::remove_file(file.pending()).and_then(|()| fs::remove_file(path)).unwrap();
    }
}
