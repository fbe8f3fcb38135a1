//! The catalog lists the imported images that a machine keeps. It is stored on the STATE partition, and machines
//! replicate it from the control plane.
//!
//! It is a last-writer-wins map from image names to entries. An entry with an empty digest is a tombstone for a removed
//! image. The version of a change is the current time, but always above the previous version, so that a slow clock
//! loses no change.

use std::collections::HashMap;
use std::io::ErrorKind;

use daemon::fs::WriteOptions;
use machine_api::v1::{CatalogEntry, ImageCatalogResponse};
use prost::Message as _;

use super::plan::Image;
use super::platform;
use crate::host::blocking::STATE_WRITES;
use crate::host::files::{self, FileError};
use crate::machine::Machine;

/// The file that holds the catalog, as an encoded [`ImageCatalogResponse`].
const FILE: &str = "/var/lib/corten/images";

/// Loads the stored catalog during the boot. This does blocking I/O.
pub(crate) fn load(machine: &Machine) {
    let read = std::fs::read(machine.paths.at(FILE)).and_then(|bytes| Ok(ImageCatalogResponse::decode(&*bytes)?));
    match read {
        Ok(catalog) => machine.images.catalog.send_modify(|own| *own = catalog),
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => machine.console_warn(&format!("other machines may miss imported images: {FILE}: {error}")),
    }
}

/// Returns the entry for a name. An unknown name has version 0 and an empty digest.
pub(super) fn get(machine: &Machine, name: &str) -> CatalogEntry {
    machine.images.catalog.borrow().images.get(name).cloned().unwrap_or_default()
}

/// Returns true if the catalog lists the name and the image has not been removed.
pub(super) fn is_kept(machine: &Machine, name: &str) -> bool {
    !get(machine, name).digest.is_empty()
}

pub(super) fn next_version(machine: &Machine, name: &str) -> i64 {
    jiff::Timestamp::now().as_microsecond().max(get(machine, name).version.saturating_add(1))
}

pub(super) fn describe(image: &Image, version: i64) -> CatalogEntry {
    CatalogEntry {
        version,
        digest: image.target.digest.clone(),
        media_type: image.target.media_type.clone(),
        size_bytes: image.content.blobs.iter().map(|blob| blob.size).sum(),
        platforms: image.content.platforms.iter().cloned().collect(),
    }
}

/// Stores entries durably, and then announces them to other machines. The caller must hold the lock `Images::changes`.
pub(super) async fn record(machine: &Machine, entries: HashMap<String, CatalogEntry>) -> Result<(), FileError> {
    if !entries.is_empty() {
        let mut catalog = machine.images.catalog.borrow().clone();
        catalog.images.extend(entries);
        let path = machine.paths.at(FILE);
        let bytes = catalog.encode_to_vec();
        #[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
        let store = move || files::replace(&path, &bytes, WriteOptions::PRIVATE.durable());
        STATE_WRITES.run(store).await?;
        machine.images.catalog.send_replace(catalog);
    }
    Ok(())
}

/// What this machine has to do to adopt another machine's entry for a name.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The other entry is not newer, or its image cannot run on this machine.
    Ignore,
    /// Both entries have the same digest, so only the newer version has to be recorded.
    RecordVersion,
    Fetch,
    Remove,
}

pub(super) fn step(own: &CatalogEntry, other: &CatalogEntry) -> Step {
    // The digest breaks a tie between equal versions, so that all machines choose the same entry.
    let is_newer = other.version > own.version || (other.version == own.version && other.digest > own.digest);
    if !is_newer {
        Step::Ignore
    } else if other.digest == own.digest {
        Step::RecordVersion
    } else if other.digest.is_empty() {
        Step::Remove
    } else if other.platforms.iter().any(|name| platform::rank_alone(name).is_some()) {
        // Only a platform that this machine can run has a rank.
        Step::Fetch
    } else {
        Step::Ignore
    }
}
