//! The mounts of layers, and a record of the image behind each. Both outlast machined, but not the kernel.

use std::fs;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;

use daemon::Failure;
use daemon::fs::WriteOptions;
use linux::mount::{self, MsFlags};
use release::LayerManifest;

use super::store::Stored;
use crate::host::files;
use crate::machine::Paths;

const MOUNTS: &str = "/run/corten/layers";
/// Has the manifest of each mounted layer under its name.
const RECORDS: &str = "/run/corten/layer-manifests";

pub(super) fn point(paths: &Paths, name: &str) -> PathBuf {
    paths.at(MOUNTS).join(name)
}

/// Returns the manifest of the layer that is mounted under this name.
pub(super) fn manifest(paths: &Paths, name: &str) -> Option<LayerManifest> {
    let recorded = serde_json::from_slice(&fs::read(paths.at(RECORDS).join(name)).ok()?).ok()?;
    mount::is_mount_point(&point(paths, name)).ok()?.then_some(recorded)
}

/// Returns when the layer of this name was mounted.
pub(super) fn time(paths: &Paths, name: &str) -> Option<SystemTime> {
    fs::metadata(paths.at(RECORDS).join(name)).and_then(|record| record.modified()).ok()
}

/// Returns the manifests of all mounted layers, sorted by name.
pub(super) fn all(paths: &Paths) -> Vec<LayerManifest> {
    let entries = fs::read_dir(paths.at(RECORDS)).into_iter().flatten().flatten();
    let mut all: Vec<_> = entries.filter_map(|entry| manifest(paths, entry.file_name().to_str()?)).collect();
    all.sort_by(|one, other| one.layer.name.cmp(&other.layer.name));
    all
}

/// Verifies and mounts the image, unless a layer of its name is mounted. Blocks.
#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
pub(super) fn once(paths: &Paths, stored: &Stored) -> Result<(), Failure> {
    // A call keeps running after a new configuration has cancelled its caller, so two calls may overlap.
    static MOUNTING: Mutex<()> = Mutex::new(());
    let _guard = MOUNTING.lock().unwrap_or_else(PoisonError::into_inner);
    let name = &stored.manifest.layer.name;
    if manifest(paths, name).is_some() {
        return Ok(());
    }
    stored.verify()?;
    files::replace(&paths.at(RECORDS).join(name), &serde_json::to_vec(&stored.manifest)?, WriteOptions::PUBLIC)?;
    let device = linux::loopdev::attach_read_only(&stored.image, false)?;
    let target = point(paths, name);
    let flags = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    let mounted = mount::mount_dir(&device.path.display().to_string(), &target, "squashfs", flags, None);
    // The directory is removed after a failure, because other programs treat every directory here as a layer.
    Ok(mounted.inspect_err(|_| drop(fs::remove_dir(&target)))?)
}
