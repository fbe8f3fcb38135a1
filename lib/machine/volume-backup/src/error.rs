//! The errors of backing up, restoring and pruning. The strings in them are names of backups or of objects in the
//! bucket.

use std::io;
use std::path::{Path, PathBuf};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the bucket: {0}")]
    Bucket(#[from] s3::Error),
    #[error("the bucket has no backup {0}; `cortenctl volumes backups` lists them")]
    NotFound(String),
    #[error("the bucket has a backup {0} already; try again in a second")]
    Exists(String),
    #[error(
        "manifests/{0} holds backups of another volume of this name; if this cluster is a copy, set \
         cluster.storage.backups.readOnly, and otherwise restore the PVC from them or delete that directory of the \
         bucket"
    )]
    Foreign(String),
    #[error("{0} is missing from the bucket; the next backup will not need it")]
    Lost(String),
    #[error(
        "{0} was written with another encryptionKey; add that key to cluster.storage.backups.previousEncryptionKeys"
    )]
    WrongKey(String),
    #[error("this cluster may not write to the bucket, because cluster.storage.backups.readOnly is set")]
    ReadOnly,
    #[error("{0} is damaged, or was written under another name")]
    Damaged(String),
    #[error("{0} is damaged, or was written by a newer version of Corten")]
    Version(String),
    #[error("{0} came back from the bucket changed; check the server")]
    Changed(String),
    #[error("{0} could not be compressed and encrypted")]
    Seal(String),
    #[error("{}: {source}", .path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("{} has {bytes} bytes, and the volume has {needed}", .path.display())]
    ShortImage { path: PathBuf, bytes: u64, needed: u64 },
    #[error("a thread has failed: {0}")]
    Thread(#[from] tokio::task::JoinError),
}

impl Error {
    /// Returns true if the backup does not exist. A backup that lacks one of its data objects gives [`Error::Lost`]
    /// instead.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        matches!(self, Error::NotFound(_))
    }

    pub(crate) fn file(path: &Path) -> impl Fn(io::Error) -> Error {
        |source| Error::File { path: path.to_owned(), source }
    }
}
