//! Provides container images without a registry. This module imports archives into containerd, and keeps the imported
//! images on all machines.
//!
//! For an import, `archive.rs` indexes the tar file, `plan.rs` decides what to store, `store.rs` stores it, and
//! `unpack.rs` unpacks the layers into snapshots. containerd's own import is not used, because it would not sync the
//! snapshots to the disk. `catalog.rs` records the result in the *catalog*, the machine's versioned list of image names
//! to keep. In `replication.rs`, each machine follows the catalogs of the control-plane machines, and fetches the
//! images that it lacks. `export.rs` serves those images. If CRI-O runs the pods, `crio.rs` copies the images to it.
//!
//! The module `peers` shares the images that were pulled from registries.

mod archive;
mod catalog;
mod content;
pub(crate) mod crio;
mod docker;
mod events;
mod export;
mod name;
pub(crate) mod peers;
mod pins;
mod plan;
mod platform;
mod pull;
pub(crate) mod registry;
mod remove;
mod replication;
mod shipped;
mod store;
#[cfg(test)]
mod tests;
mod tls;
mod unpack;

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::sync::Arc;

use daemon::task;
use futures_util::{Stream, TryStreamExt as _};
use machine_api::v1::ImageImportResponse;
use tokio::io::AsyncWriteExt as _;
use tonic::{Code, Status};

use crate::host::blocking::{self, DATA_DISK};
use crate::host::files::FileError;
use crate::machine::Machine;
use archive::Archive;
pub(crate) use catalog::load;
pub(crate) use export::export;
use plan::{Image, Plan};
pub(crate) use pull::{pull, pull_content};
pub(crate) use remove::remove;
pub(crate) use tls::registry_tls;

/// The directory in which incoming archives are buffered, since importing needs random access.
const SPOOL: &str = "/var/tmp";
/// Free space that an image from another machine needs, in multiples of its size: for the archive, its blobs and their
/// files.
const SPACE_FACTOR: u64 = 4;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ImportError {
    #[error("the archive on the machine's disk: {0}")]
    Io(#[from] io::Error),
    #[error(transparent)]
    Catalog(#[from] FileError),
    #[error("the transfer failed: {}", .0.message())]
    Transfer(#[from] Box<Status>),
    #[error("it needs {} of free space", disk_layout::format_size(*.0))]
    NoSpace(u64),
    #[error("not an image archive: {0}")]
    Format(String),
    #[error("not an image archive: {0} is missing")]
    Missing(String),
    #[error("the data does not have the digest {0}")]
    Corrupt(String),
    #[error("{0:?} is not a name that a pod can use")]
    Name(String),
    #[error("{0}")]
    CannotRun(String),
    #[error("image {0:?} not found")]
    NotFound(String),
    #[error("image {0:?} is pinned as part of the operating system, and pods need it")]
    Shipped(String),
    #[error("the container runtime {what}: {}", status.message())]
    Runtime { what: String, status: Box<Status> },
}

impl ImportError {
    /// Returns true if the error suggests that the runtime is not ready yet.
    fn is_transient(&self) -> bool {
        let Self::Runtime { status, .. } = self else { return false };
        matches!(status.code(), Code::Unavailable | Code::Unimplemented | Code::Unknown)
    }
}

impl From<ImportError> for Status {
    fn from(error: ImportError) -> Self {
        let code = match &error {
            ImportError::Format(_) | ImportError::Missing(_) | ImportError::Name(_) | ImportError::CannotRun(_) => {
                Code::InvalidArgument
            }
            ImportError::NotFound(_) => Code::NotFound,
            ImportError::Shipped(_) => Code::FailedPrecondition,
            ImportError::Transfer(status) => status.code(),
            _ => Code::Unavailable,
        };
        Status::new(code, error.to_string())
    }
}

/// The sender of an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// An administrator uploads the archive. With `no_keep`, new names are not added to the catalog, so the images may
    /// be garbage-collected like pulled ones.
    Administrator { no_keep: bool },
    /// A control-plane machine sends the archive for replication. `version` is that of the entry in its catalog.
    ControlPlane { version: i64 },
}

/// Imports the images of the operating system, and then replicates those that were imported on the `peers`.
pub(crate) async fn run(machine: Arc<Machine>, peers: impl Fn() -> BTreeSet<String>) {
    shipped::import_shipped(&machine).await;
    tokio::join!(replication::follow(&machine, peers), pins::follow(&machine));
}

/// Returns the size of the largest image for which the disk has space.
async fn room_for_image(machine: &Machine) -> io::Result<u64> {
    let disk = blocking::statvfs(machine.paths.at(SPOOL)).await?;
    Ok(disk.blocks_available() * disk.fragment_size() / SPACE_FACTOR)
}

/// Writes an incoming archive to an unnamed temporary file, so that nothing is left behind even after a power cut.
///
/// # Errors
/// The stream fails, or the disk cannot be written.
pub(crate) async fn spool(
    machine: &Machine,
    mut chunks: impl Stream<Item = Result<Vec<u8>, Status>> + Unpin,
) -> Result<Arc<File>, ImportError> {
    let file = DATA_DISK.run_with(&machine.paths, |paths| tempfile::tempfile_in(paths.at(SPOOL))).await?;
    let mut file = tokio::fs::File::from_std(file);
    while let Some(chunk) = chunks.try_next().await.map_err(Box::new)? {
        file.write_all(&chunk).await?;
    }
    file.flush().await?;
    Ok(Arc::new(file.into_std().await))
}

/// Imports an archive, and returns once pods can use its images. Images without a name get `name`. Idempotent.
///
/// # Errors
/// The archive is unusable, containerd fails, or the catalog cannot be written.
pub(crate) async fn import(
    machine: &Arc<Machine>,
    file: Arc<File>,
    name: String,
    origin: Origin,
) -> Result<ImageImportResponse, ImportError> {
    let (archive, Plan { images, refused }) = read(file, name).await?;
    let names: BTreeSet<String> = images.iter().flat_map(Image::names).collect();
    exclusively(machine, keep(machine.clone(), archive, images, origin)).await?;
    Ok(ImageImportResponse { names: Vec::from_iter(names), refused })
}

/// Stores the images in containerd, pins them against garbage collection, and records them in the catalog.
async fn keep(machine: Arc<Machine>, archive: Archive, images: Vec<Image>, origin: Origin) -> Result<(), ImportError> {
    let mut store = store::Store::connect(&machine.paths.containerd());
    // Returns the version that this import gives to a name in the catalog.
    let version = |name: &str| match origin {
        Origin::Administrator { .. } => catalog::next_version(&machine, name),
        Origin::ControlPlane { version } => version,
    };
    for image in images {
        let mut kept = image.names();
        // Skip an outdated image. An administrator may have replaced or removed it during the transfer.
        if kept.iter().any(|name| version(name) < catalog::get(&machine, name).version) {
            continue;
        }
        // With `no_keep`, the import updates existing entries of the catalog, but adds no new ones.
        if matches!(origin, Origin::Administrator { no_keep: true }) {
            kept.retain(|name| catalog::is_kept(&machine, name));
        }
        // The import also adds names of the form `NAME@DIGEST`. These are not pinned, so that an image can be
        // garbage-collected once its tag points to another image.
        let mut pinned: BTreeSet<String> = image.records().into_keys().collect();
        pinned.retain(|name| kept.contains(name) || catalog::is_kept(&machine, name));
        store.import(&archive, &image, &pinned).await?;
        let entries = kept.iter().map(|name| (name.clone(), catalog::describe(&image, version(name)))).collect();
        catalog::record(&machine, entries).await?;
        store.wait_until_found(&image, !pinned.is_empty()).await?;
        if crate::crio::is_selected(&machine.paths) {
            crio::adopt(&machine, &image.names()).await?;
        }
    }
    Ok(())
}

/// Indexes an archive and plans its import, on a blocking thread.
async fn read(file: Arc<File>, name: String) -> Result<(Archive, Plan), ImportError> {
    let work = move || {
        let mut archive = Archive::index(file)?;
        plan::plan(&mut archive, &name).map(|plan| (archive, plan))
    };
    tokio::task::spawn_blocking(work).await.map_err(io::Error::from)?
}

/// Runs one change at a time, in a task of its own, so that a client that disconnects cannot cancel it halfway.
async fn exclusively<T: Send + 'static>(
    machine: &Arc<Machine>,
    change: impl Future<Output = Result<T, ImportError>> + Send + 'static,
) -> Result<T, ImportError> {
    let machine = machine.clone();
    let task = tokio::spawn(task::isolated(async move {
        let _guard = machine.images.changes.lock().await;
        change.await
    }));
    task.await.map_err(io::Error::from)?
}
