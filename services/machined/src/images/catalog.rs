//! The imported images that a machine keeps, and those that were removed: a last-writer-wins map by name, on STATE.
//!
//! A change gets the time as its version, but always one above the last, so a slow clock loses no change.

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

/// Holds an encoded [`ImageCatalogResponse`].
const FILE: &str = "/var/lib/corten/images";

pub(crate) fn load(machine: &Machine) {
    let read = std::fs::read(machine.paths.at(FILE)).and_then(|bytes| Ok(ImageCatalogResponse::decode(&*bytes)?));
    match read {
        Ok(catalog) => machine.images.catalog.send_modify(|own| *own = catalog),
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => machine.console_warn(&format!("other machines may miss imported images: {FILE}: {error}")),
    }
}

pub(super) fn get(machine: &Machine, name: &str) -> CatalogEntry {
    machine.images.catalog.borrow().images.get(name).cloned().unwrap_or_default()
}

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

/// Stores entries and announces them. The caller holds the lock for changes.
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

/// The way from this machine's entry to that of another.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Ignore,
    /// Only the version differs.
    Note,
    Fetch,
    Remove,
}

pub(super) fn step(own: &CatalogEntry, other: &CatalogEntry) -> Step {
    if (other.version, &other.digest) <= (own.version, &own.digest) {
        Step::Ignore
    } else if other.digest == own.digest {
        Step::Note
    } else if other.digest.is_empty() {
        Step::Remove
    } else if other.platforms.iter().any(|name| platform::rank_alone(name).is_some()) {
        Step::Fetch
    } else {
        Step::Ignore
    }
}
