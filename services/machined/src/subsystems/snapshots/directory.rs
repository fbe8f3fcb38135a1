//! Keeps snapshots of the store (Corten's etcd) in a directory. A file gets its final name only once it is complete and
//! synced.

use std::io::{self, ErrorKind};
use std::path::Path;

use nix::fcntl::OFlag;
use tokio::fs::{self, File, OpenOptions};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_stream::StreamExt as _;

use super::{Chunks, Snapshot};

/// The temporary name of the file being written. It is fixed, so that the next snapshot replaces what a power cut has
/// left.
const PARTIAL: &str = ".snapshot.partial";

pub(super) async fn list(directory: &Path) -> io::Result<Vec<String>> {
    let mut entries = match fs::read_dir(directory).await {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut names = Vec::new();
    while let Some(entry) = entries.next_entry().await? {
        if let Ok(name) = entry.file_name().into_string() {
            names.push(name);
        }
    }
    Ok(names)
}

pub(super) async fn put(directory: &Path, name: &str, snapshot: Snapshot) -> io::Result<()> {
    fs::create_dir_all(directory).await?;
    let partial = directory.join(PARTIAL);
    // Pods may be able to write to this directory, so an existing file is removed in case it is a symlink.
    let _ = fs::remove_file(&partial).await;
    if let Err(error) = write(&partial, snapshot).await {
        let _ = fs::remove_file(&partial).await;
        return Err(error);
    }
    fs::rename(&partial, directory.join(name)).await?;
    File::open(directory).await?.sync_all().await
}

/// Reads a snapshot. Symlinks and FIFOs are rejected, since a pod with access to the directory may have left them.
pub(super) async fn get(path: &Path) -> io::Result<Chunks> {
    // Without `O_NONBLOCK`, opening a FIFO would wait for a writer.
    let flags = OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
    let file = OpenOptions::new().read(true).custom_flags(flags.bits()).open(path).await?;
    if !file.metadata().await?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    Ok(Box::pin(futures_util::stream::try_unfold(file, |mut file| async move {
        let mut chunk = Vec::with_capacity(machine_api::CHUNK);
        let count = file.read_buf(&mut chunk).await?;
        if count == 0 { Ok(None) } else { Ok(Some((chunk.into(), file))) }
    })))
}

/// Deletes a snapshot. A missing file is no error, since it may have been deleted to free space.
pub(super) async fn delete(path: &Path) -> io::Result<()> {
    match fs::remove_file(path).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

async fn write(path: &Path, mut snapshot: Snapshot) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).await?;
    while let Some(chunk) = snapshot.chunks.next().await {
        file.write_all(&chunk.map_err(io::Error::other)?).await?;
    }
    // tokio writes in the background, so only the flush reports a failure of the last write.
    file.flush().await?;
    if file.metadata().await?.len() != snapshot.bytes {
        return Err(io::Error::other("the store's snapshot is incomplete"));
    }
    file.sync_all().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_complete_snapshot_leaves_a_file() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("new");
        // Builds a snapshot that announces 4 bytes, and delivers "ab" followed by the chunk `last`.
        let snapshot = |last| Snapshot { bytes: 4, chunks: Box::pin(tokio_stream::iter([Ok("ab".into()), last])) };
        assert!(list(&directory).await.unwrap().is_empty());
        assert!(put(&directory, "broken", snapshot(Err(tonic::Status::aborted("")))).await.is_err());
        assert!(put(&directory, "short", snapshot(Ok("c".into()))).await.is_err());
        assert!(list(&directory).await.unwrap().is_empty());
        std::fs::write(directory.join(PARTIAL), "from a power cut").unwrap();
        put(&directory, "whole", snapshot(Ok("cd".into()))).await.unwrap();
        assert_eq!(list(&directory).await.unwrap(), ["whole"]);
        assert_eq!(std::fs::read(directory.join("whole")).unwrap(), b"abcd");
        assert_eq!(get(&directory.join("whole")).await.unwrap().next().await.unwrap().unwrap(), "abcd");
        std::os::unix::fs::symlink("whole", directory.join("link")).unwrap();
        assert!(get(&directory.join("link")).await.is_err());
    }
}
