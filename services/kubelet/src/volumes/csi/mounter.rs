//! Stages CSI volumes once per node, publishes them per pod and tears them down in reverse order. `vol_data.json`
//! ([`plan::VolumeData`]) is written before the driver is called and removed only after teardown, so mounts can always
//! be reconstructed from disk.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cri_api::csi::node_service_capability::rpc::Type as NodeCapability;
use cri_api::csi::{NodePublishVolumeRequest, NodeStageVolumeRequest, VolumeCapability};
use daemon::fs::{WriteOptions, write_atomic};
use daemon::task;
use futures_util::future::join_all;
use parking_lot::Mutex;

use super::driver::{Driver, path};
use super::error::CsiError;
use super::plan::{self, VOLUME_DATA_FILE, VolumeData, VolumePaths};
use crate::blocking::on_own_thread;
use crate::path_error::PathError;

type Strings = HashMap<String, String>;

/// Arguments for staging and publishing a volume.
#[derive(Clone, Debug)]
pub struct MountArgs {
    pub record: VolumeData,
    pub block: bool,
    pub read_only: bool,
    pub capability: VolumeCapability,
    /// Attachment metadata from the VolumeAttachment.
    pub publish_context: Strings,
    /// Volume context for staging.
    pub attributes: Strings,
    /// Volume context for publishing, including pod info.
    pub context: Strings,
    pub stage_secrets: Strings,
    pub publish_secrets: Strings,
    /// Inline ephemeral volumes are never staged.
    pub inline: bool,
}

/// Driver name and volume handle.
type VolumeKey = (String, String);

/// The registered drivers and their mounts on this node.
#[derive(Debug)]
pub struct Mounter {
    root: PathBuf,
    drivers: Mutex<BTreeMap<String, Driver>>,
    /// Volumes that this process has staged.
    staged: Mutex<HashSet<VolumeKey>>,
    /// Serializes operations per volume.
    locks: Mutex<HashMap<VolumeKey, Arc<tokio::sync::Mutex<()>>>>,
}

impl Mounter {
    pub fn new(root: PathBuf) -> Mounter {
        Mounter { root, drivers: Mutex::default(), staged: Mutex::default(), locks: Mutex::default() }
    }

    /// Adds or replaces a driver.
    pub fn add(&self, driver: Driver) {
        // A restarted driver may have lost its state, so stage again.
        self.staged.lock().retain(|(name, _)| *name != driver.name);
        self.drivers.lock().insert(driver.name.clone(), driver);
    }

    /// Removes a driver unless it has re-registered on another socket.
    pub fn remove(&self, name: &str, endpoint: &Path) -> bool {
        let mut drivers = self.drivers.lock();
        let same = drivers.get(name).is_some_and(|d| d.endpoint == endpoint);
        if same {
            drivers.remove(name);
        }
        same
    }

    pub fn driver(&self, name: &str) -> Result<Driver, CsiError> {
        let found = self.drivers.lock().get(name).cloned();
        found.ok_or_else(|| CsiError::DriverNotRegistered { name: name.to_owned() })
    }

    pub fn drivers(&self) -> Vec<Driver> {
        self.drivers.lock().values().cloned().collect()
    }

    async fn lock(&self, record: &VolumeData) -> tokio::sync::OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.locks.lock();
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            Arc::clone(locks.entry((record.driver.clone(), record.handle.clone())).or_default())
        };
        lock.lock_owned().await
    }

    pub fn paths(&self, uid: &str, record: &VolumeData, block: bool) -> VolumePaths {
        plan::paths(&self.root, uid, record, block)
    }

    /// Stages and publishes a volume for a pod. Idempotent.
    pub async fn mount(&self, driver: &Driver, uid: &str, mount_args: MountArgs) -> Result<VolumePaths, CsiError> {
        let paths = self.paths(uid, &mount_args.record, mount_args.block);
        // The PersistentVolume was replaced after an earlier attempt, whose record is about to be overwritten.
        if let Ok(old) = read(&paths.record).await
            && old.handle != mount_args.record.handle
        {
            self.unmount(uid, &old, mount_args.block).await?;
        }
        let _guard = self.lock(&mount_args.record).await;
        let io = |e: io::Error| PathError::new(&paths.record, e);
        // Persist first, or a crash could leak the mount.
        write(&paths.record, &mount_args.record).await.map_err(io)?;
        let (target, link) = (paths.target.clone(), paths.link.clone());
        task::blocking(move || prepare_target(&target, link.as_deref())).await.map_err(io)?;
        let staging = if mount_args.inline { String::new() } else { driver.staging(&paths.staging) };
        if !staging.is_empty() {
            self.stage(driver, &paths, &mount_args, &staging).await?;
        }
        let request = NodePublishVolumeRequest {
            volume_id: mount_args.record.handle,
            publish_context: mount_args.publish_context,
            staging_target_path: staging,
            target_path: path(&paths.target),
            volume_capability: Some(mount_args.capability),
            readonly: mount_args.read_only,
            secrets: mount_args.publish_secrets,
            volume_context: mount_args.context,
        };
        driver.publish(request).await?;
        Ok(paths)
    }

    async fn stage(
        &self,
        driver: &Driver,
        paths: &VolumePaths,
        mount_args: &MountArgs,
        staging: &str,
    ) -> Result<(), CsiError> {
        let key = (driver.name.clone(), mount_args.record.handle.clone());
        if self.staged.lock().contains(&key) {
            return Ok(());
        }
        let io = |e: io::Error| PathError::new(&paths.staging, e);
        if !mount_args.block {
            write(&staging_record(&paths.staging), &mount_args.record).await.map_err(io)?;
        }
        // The volume may be staged there already, by an earlier kubelet process, and its server may be down.
        let directory = paths.staging.clone();
        on_own_thread("csi-staging", move || make(&directory)).await.map_err(io)?;
        let request = NodeStageVolumeRequest {
            volume_id: mount_args.record.handle.clone(),
            publish_context: mount_args.publish_context.clone(),
            staging_target_path: staging.to_owned(),
            volume_capability: Some(mount_args.capability.clone()),
            secrets: mount_args.stage_secrets.clone(),
            volume_context: mount_args.attributes.clone(),
        };
        driver.stage(request).await?;
        self.staged.lock().insert(key);
        Ok(())
    }

    /// Tears down all CSI volumes of a pod. Returns the first error and is safe to retry.
    pub async fn release(&self, uid: &str) -> Result<(), CsiError> {
        self.release_matching(uid, |_| true).await
    }

    /// Like [`Mounter::release`], but only for the volumes that `is_wanted` selects.
    pub async fn release_matching(&self, uid: &str, is_wanted: fn(&VolumeData) -> bool) -> Result<(), CsiError> {
        let mut volumes = Vec::new();
        let links = plan::pod_devices(&self.root, uid);
        for name in names(&links).await {
            let file = plan::block_record(&self.root, &name);
            if exists(&file).await {
                volumes.push((read(&file).await?, true));
            } else {
                remove_file(&links.join(&name)).await.map_err(|e| PathError::new(&links, e))?;
            }
        }
        let dir = plan::pod_volumes(&self.root, uid);
        for name in names(&dir).await {
            let file = dir.join(&name).join(VOLUME_DATA_FILE);
            if !exists(&file).await {
                // Left over from a crash during setup or teardown. Version 0.1 used the second name.
                for temporary in ["json.new", "new"].map(|extension| file.with_extension(extension)) {
                    remove_file(&temporary).await.map_err(|e| PathError::new(&dir, e))?;
                }
                remove_dir(&dir.join(&name)).await.map_err(|e| PathError::new(&dir, e))?;
                continue;
            }
            volumes.push((read(&file).await?, false));
        }
        volumes.retain(|(record, _)| is_wanted(record));
        // Concurrently, so that a volume whose server is gone does not hold up the others.
        join_all(volumes.iter().map(|(record, block)| self.unmount(uid, record, *block))).await.into_iter().collect()
    }

    async fn unmount(&self, uid: &str, record: &VolumeData, block: bool) -> Result<(), CsiError> {
        let driver = self.driver(&record.driver)?;
        let _guard = self.lock(record).await;
        let paths = self.paths(uid, record, block);
        let io = |e: io::Error| PathError::new(&paths.target, e);
        driver.unpublish(&record.handle, &paths.target).await?;
        // The driver should have removed the target. Never remove it recursively: it may still be mounted.
        let removed = if block { remove_file(&paths.target).await } else { remove_dir(&paths.target).await };
        removed.map_err(io)?;
        match &paths.link {
            Some(link) => {
                if let Some(parent) = paths.target.parent()
                    && names(parent).await.is_empty()
                {
                    self.unstage(&driver, record, &paths, true).await?;
                }
                remove_file(link).await.map_err(io)?;
            }
            None => {
                if !self.is_used(record, Some(uid)).await {
                    self.unstage(&driver, record, &paths, false).await?;
                }
                // Remove this last, so that a retry still finds the volume.
                remove_file(&paths.record).await.map_err(io)?;
                if let Some(parent) = paths.record.parent() {
                    remove_dir(parent).await.map_err(io)?;
                }
            }
        }
        Ok(())
    }

    /// Checks whether any pod other than `except_uid` uses the volume.
    async fn is_used(&self, record: &VolumeData, except_uid: Option<&str>) -> bool {
        let root = self.root.clone();
        let record = record.clone();
        let except_uid = except_uid.map(str::to_owned);
        task::blocking(move || {
            let pods = super::super::pod_uids(&root);
            pods.iter().filter(|uid| Some(*uid) != except_uid.as_ref()).any(|uid| {
                let dir = plan::pod_volumes(&root, uid);
                let is_same = |other: VolumeData| other.driver == record.driver && other.handle == record.handle;
                let mut files = names_blocking(&dir).into_iter().map(|name| dir.join(name).join(VOLUME_DATA_FILE));
                files.any(|file| read_blocking(&file).is_ok_and(is_same))
            })
        })
        .await
    }

    async fn unstage(
        &self,
        driver: &Driver,
        record: &VolumeData,
        paths: &VolumePaths,
        block: bool,
    ) -> Result<(), CsiError> {
        let io = |e: io::Error| PathError::new(&paths.staging, e);
        // This looks at the mounted volume, whose server may be down. A broken mount answers with an error, such as
        // EIO or ESTALE, and still has to be unmounted by its driver.
        let directory = paths.staging.clone();
        let exists = on_own_thread("csi-staging", move || directory.try_exists().unwrap_or(true)).await;
        if exists && driver.supports(NodeCapability::StageUnstageVolume) {
            driver.unstage(&record.handle, &paths.staging).await?;
        }
        self.staged.lock().remove(&(driver.name.clone(), record.handle.clone()));
        remove_dir(&paths.staging).await.map_err(io)?;
        if block {
            let own = paths.record.parent().and_then(Path::parent);
            remove_file(&paths.record).await.map_err(io)?;
            for dir in [paths.record.parent(), own, paths.target.parent()].into_iter().flatten() {
                remove_dir(dir).await.map_err(io)?;
            }
            return Ok(());
        }
        remove_file(&staging_record(&paths.staging)).await.map_err(io)?;
        if let Some(parent) = paths.staging.parent() {
            remove_dir(parent).await.map_err(io)?;
        }
        Ok(())
    }

    /// Unstages unused volumes left by an earlier kubelet process.
    pub async fn unstage_orphans(&self, driver: &Driver) {
        let dir = plan::base(&self.root).join(&driver.name);
        for name in names(&dir).await {
            let Ok(record) = read(&dir.join(name).join(VOLUME_DATA_FILE)).await else { continue };
            let _guard = self.lock(&record).await;
            if self.is_used(&record, None).await {
                continue;
            }
            let paths = self.paths("", &record, false);
            if let Err(error) = self.unstage(driver, &record, &paths, false).await {
                tracing::warn!(driver = driver.name, volume = record.handle, %error, "failed to unstage volume");
            }
        }
    }
}

/// Returns the names for the Node's `volumesInUse`. Blocks while it reads the directories of all pods.
pub fn in_use(root: &Path) -> impl Iterator<Item = String> {
    let all = super::super::pod_uids(root).into_iter().flat_map(move |uid| records(root, &uid));
    all.filter(|record| !record.is_inline()).map(|record| record.unique_name())
}

/// Returns true if the pod has begun to set up a network volume. Blocks while it reads the pod's directory.
pub fn has_network_volumes(root: &Path, uid: &str) -> bool {
    records(root, uid).iter().any(VolumeData::is_network_volume)
}

fn records(root: &Path, uid: &str) -> Vec<VolumeData> {
    let volumes = plan::pod_volumes(root, uid);
    let file_systems = names_blocking(&volumes).into_iter().map(|name| volumes.join(name).join(VOLUME_DATA_FILE));
    let devices = names_blocking(&plan::pod_devices(root, uid)).into_iter().map(|name| plan::block_record(root, name));
    file_systems.chain(devices).filter_map(|file| read_blocking(&file).ok()).collect()
}

/// Returns the `vol_data.json` next to the staging mount point.
fn staging_record(staging: &Path) -> PathBuf {
    staging.with_file_name(VOLUME_DATA_FILE)
}

/// Lists the entries of a directory. The list is empty if the directory cannot be read.
async fn names(dir: &Path) -> Vec<OsString> {
    let dir = dir.to_owned();
    task::blocking(move || names_blocking(&dir)).await
}

fn names_blocking(dir: &Path) -> Vec<OsString> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|e| e.file_name()).collect()
}

async fn exists(path: &Path) -> bool {
    tokio::fs::try_exists(path).await.unwrap_or(false)
}

/// Removes a file, unless it is gone already.
async fn remove_file(path: &Path) -> io::Result<()> {
    ignore_not_found(tokio::fs::remove_file(path).await)
}

/// Removes an empty directory, unless it is gone already.
async fn remove_dir(path: &Path) -> io::Result<()> {
    ignore_not_found(tokio::fs::remove_dir(path).await)
}

fn ignore_not_found(outcome: io::Result<()>) -> io::Result<()> {
    outcome.or_else(|e| if e.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(e) })
}

fn make(dir: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o750).create(dir)
}

fn make_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), make)
}

/// Creates the directory in which the driver publishes a volume and, for a block volume, the pod's link to the device.
fn prepare_target(target: &Path, link: Option<&Path>) -> io::Result<()> {
    make_parent(target)?;
    if let Some(link) = link {
        make_parent(link)?;
        let _ = fs::remove_file(link);
        std::os::unix::fs::symlink(target, link)?;
    }
    Ok(())
}

async fn read(path: &Path) -> Result<VolumeData, CsiError> {
    let path = path.to_owned();
    task::blocking(move || read_blocking(&path)).await
}

fn read_blocking(path: &Path) -> Result<VolumeData, CsiError> {
    let text = fs::read(path).map_err(|e| PathError::new(path, e))?;
    serde_json::from_slice(&text).map_err(|e| PathError::new(path, e).into())
}

/// Writes atomically to survive a crash.
#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
async fn write(path: &Path, record: &VolumeData) -> io::Result<()> {
    let text = serde_json::to_vec(record)?;
    let path = path.to_owned();
    task::blocking(move || {
        if fs::read(&path).is_ok_and(|old| old == text) {
            return Ok(());
        }
        make_parent(&path)?;
        write_atomic(&path, &text, WriteOptions::PUBLIC.durable())
    })
    .await
}
