//! The errors of the driver, each with the gRPC code that the CSI specification gives it. The messages end up in
//! Events, so they name the remedy.

use std::path::{Path, PathBuf};
use std::{fmt, io};

use storage_api::{BackupId, Format, InvalidSize, Kind};
use tonic::Code;

use super::MAX_RECORDS;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "{0:?} is not a valid ID: it must be 1 to 253 letters, digits, '-', '.' or '_', and start with a letter or \
         digit"
    )]
    InvalidId(String),
    #[error(transparent)]
    Size(#[from] InvalidSize),
    #[error("its source has {}, which does not fit into {}; request at least that much", Size(*.needed), Size(*.bytes))]
    TooSmall { bytes: u64, needed: u64 },
    #[error("volume {id} has only {}; expand it through its PVC first", Size(*.bytes))]
    NotExpanded { id: String, bytes: u64 },
    #[error("its source has volumeMode: {0}, which cannot be converted; use that mode")]
    OtherMode(&'static str),
    #[error("a volume of type: directory has no snapshots, clones or backups; use a StorageClass with type: image")]
    Directory,
    #[error("a snapshot needs a volume as its source")]
    NoSource,
    #[error("volume {id} has the format {format}, and cannot be used as {wanted}")]
    OtherFormat { id: String, format: Format, wanted: String },
    #[error("mountOptions: {option} {reason}; remove it from the StorageClass or the PersistentVolume")]
    MountOption { option: String, reason: &'static str },

    #[error(
        "disk {disk} of node {node} has {} available, but {} are needed; request less, delete volumes or snapshots, or \
         add a disk to machine.volumes", Size(*.available), Size(*.needed)
    )]
    NoSpace { node: String, disk: String, available: u64, needed: u64 },
    #[error("{}: the disk is full; delete volumes or snapshots, or add a disk to machine.volumes", .0.display())]
    Full(PathBuf),
    #[error("disk {0} ran short of space, so the temporary snapshot was deleted; the operation will be retried")]
    SnapshotGivenUp(String),
    #[error("node {0} has {MAX_RECORDS} volumes and snapshots, which is the limit; delete some")]
    TooMany(String),
    #[error(
        "node {node} has no disk {disk}; add it to machine.volumes, or change parameters[disk] of the StorageClass"
    )]
    NoDisk { node: String, disk: String },
    #[error("disk {0} is not mounted; check the disk and its entry in machine.volumes")]
    NotMounted(String),
    #[error("{id} cannot be reached, and may be on disk {disk}: {reason}")]
    Unreachable { id: String, disk: String, reason: Box<Error> },
    #[error("{} cannot be read, so the data beside it is left alone", .0.display())]
    Damaged(PathBuf),
    #[error("node {node} does not have {}", missing(*.kind, .id))]
    NotFound { node: String, kind: Kind, id: String },

    #[error("volume {0} is in use; stop the pods that use it")]
    InUse(String),
    #[error(
        "block volume {0} is in use, and its disk cannot copy it atomically; stop the pods that use it, or keep it on \
         a disk with XFS"
    )]
    NotAtomic(String),
    #[error("volume {0} is being moved or restored, or no longer belongs to this PVC; see the PVC's events")]
    Sealed(String),
    #[error("volume {id} is not staged at {}", .path.display())]
    NotStaged { id: String, path: PathBuf },
    #[error("volume {id} is not mounted at {}", .path.display())]
    NotMountedAt { id: String, path: PathBuf },
    #[error("{} already has another volume, or this one with another readonly", .0.display())]
    Occupied(PathBuf),
    #[error("{0}; growing ext4 needs CAP_SYS_RESOURCE, which this node may lack, and a filesystem without errors")]
    GrowExt4(linux::Error),
    #[error("{source}; the kernel's log says whether the cause is one of the mountOptions {options}")]
    Mount { options: String, source: linux::Error },

    #[error("this node has no bucket for backups; set cluster.storage.backups in its configuration")]
    NoBucket,
    #[error("volume {0} was not created for a PVC, so its backup would have no name")]
    NoClaim(String),
    #[error("backup {0} can be restored only in its own namespace, {ns}", ns = .0.namespace)]
    OtherNamespace(Box<BackupId>),
    #[error(transparent)]
    Backup(#[from] Box<volume_backup::Error>),

    #[error("the service is stopping")]
    Closed,
    #[error("{program}: {message}")]
    Program { program: &'static str, message: String },
    #[error("{}: {source}", .path.display())]
    File { path: PathBuf, source: io::Error },
    #[error(transparent)]
    System(#[from] linux::Error),
    #[error("a thread has failed: {0}")]
    Thread(#[from] tokio::task::JoinError),
}

impl Error {
    pub fn code(&self) -> Code {
        use Error as E;
        match self {
            E::InvalidId(_) | E::OtherMode(_) | E::Directory | E::NoSource => Code::InvalidArgument,
            E::MountOption { .. } | E::Mount { .. } => Code::InvalidArgument,
            E::Size(_) | E::TooSmall { .. } | E::NotExpanded { .. } => Code::OutOfRange,
            E::NoSpace { .. } | E::Full(_) | E::TooMany(_) => Code::ResourceExhausted,
            E::NoDisk { .. } | E::NotMounted(_) => Code::ResourceExhausted,
            E::Unreachable { .. } | E::SnapshotGivenUp(_) | E::Closed => Code::Unavailable,
            E::NotFound { .. } | E::NotMountedAt { .. } => Code::NotFound,
            E::OtherFormat { .. } | E::InUse(_) | E::NotAtomic(_) | E::Sealed(_) => Code::FailedPrecondition,
            E::NotStaged { .. } | E::NoBucket | E::NoClaim(_) => Code::FailedPrecondition,
            E::Occupied(_) => Code::AlreadyExists,
            E::OtherNamespace(_) => Code::PermissionDenied,
            E::Backup(error) if error.is_not_found() => Code::NotFound,
            E::Backup(_) | E::Damaged(_) | E::GrowExt4(_) | E::Program { .. } => Code::Internal,
            E::File { .. } | E::System(_) | E::Thread(_) => Code::Internal,
        }
    }
}

impl From<volume_backup::Error> for Error {
    fn from(error: volume_backup::Error) -> Error {
        Error::Backup(Box::new(error))
    }
}

impl From<Error> for tonic::Status {
    fn from(error: Error) -> tonic::Status {
        tonic::Status::new(error.code(), error.to_string())
    }
}

/// Converts an I/O error into an [`Error`] that names the path.
pub trait At<T> {
    fn at(self, path: &Path) -> Result<T, Error>;
}

impl<T, E: Into<io::Error>> At<T> for Result<T, E> {
    fn at(self, path: &Path) -> Result<T, Error> {
        self.map_err(|error| match error.into() {
            source if matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
                Error::Full(path.to_owned())
            }
            source => Error::File { path: path.to_owned(), source },
        })
    }
}

/// Describes the missing volume or snapshot in the message of [`Error::NotFound`].
fn missing(kind: Kind, id: &str) -> String {
    match kind {
        Kind::Volume => format!("volume {id}; `cortenctl health` names the remedy"),
        Kind::Snapshot => format!("snapshot {id}"),
    }
}

/// Displays a size in the notation of a claim. It is rounded up to whole Mi, and shown in Gi if that is exact.
struct Size(u64);

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.div_ceil(1 << 20) {
            mebibytes if mebibytes > 0 && mebibytes.is_multiple_of(1024) => write!(f, "{}Gi", mebibytes / 1024),
            mebibytes => write!(f, "{mebibytes}Mi"),
        }
    }
}
