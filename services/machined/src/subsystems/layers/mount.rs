//! Mounts layers, which are signed squashfs images with optional drivers or programs, and records which image is behind
//! each mount. The mounts and the records survive a restart of machined, but not a reboot.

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
/// A directory with the manifest of each mounted layer, in a file that is named after the layer.
const RECORDS: &str = "/run/corten/layer-manifests";

pub(super) fn mount_point(paths: &Paths, name: &str) -> PathBuf {
    paths.at(MOUNTS).join(name)
}

/// Returns the manifest of the layer that is mounted under this name.
pub(super) fn manifest(paths: &Paths, name: &str) -> Option<LayerManifest> {
    let recorded = serde_json::from_slice(&fs::read(paths.at(RECORDS).join(name)).ok()?).ok()?;
    let is_mounted = mount::is_mount_point(&mount_point(paths, name)).ok()?;
    if is_mounted { Some(recorded) } else { None }
}

/// Returns when the layer of this name was mounted.
pub(super) fn mounted_at(paths: &Paths, name: &str) -> Option<SystemTime> {
    fs::metadata(paths.at(RECORDS).join(name)).and_then(|record| record.modified()).ok()
}

/// Returns the manifests of all mounted layers, sorted by name.
pub(super) fn all(paths: &Paths) -> Vec<LayerManifest> {
    let entries = fs::read_dir(paths.at(RECORDS)).into_iter().flatten().flatten();
    let mut all: Vec<_> = entries.filter_map(|entry| manifest(paths, entry.file_name().to_str()?)).collect();
    all.sort_by(|one, other| one.layer.name.cmp(&other.layer.name));
    all
}

/// Verifies and mounts the image, unless a layer of that name is already mounted. This call blocks the thread.
#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
pub(super) fn ensure_mounted(paths: &Paths, stored: &Stored) -> Result<(), Failure> {
    // A call keeps running after a new configuration has cancelled its caller, so two calls may overlap.
    static MOUNTING: Mutex<()> = Mutex::new(());
    let _guard = MOUNTING.lock().unwrap_or_else(PoisonError::into_inner);
    let name = &stored.manifest.layer.name;
    if manifest(paths, name).is_some() {
        return Ok(());
    }
    stored.verify()?;
    files::replace(&paths.at(RECORDS).join(name), &serde_json::to_vec(&stored.manifest)?, WriteOptions::PUBLIC)?;
    let direct_io = false;
    let device = linux::loopdev::attach_read_only(&stored.image, direct_io)?;
    let target = mount_point(paths, name);
    let flags = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    let mounted = mount::mount_dir(&device.path.display().to_string(), &target, "squashfs", flags, None);
    if mounted.is_err() {
        // Remove the directory, because other programs treat every directory here as a layer.
        let _ = fs::remove_dir(&target);
    }
    Ok(mounted?)
}
