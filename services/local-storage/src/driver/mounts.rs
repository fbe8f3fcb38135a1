//! Makes volumes available to pods, in the steps that CSI defines. Staging mounts a volume once for the node,
//! publishing bind-mounts it for one pod, and growing expands its file system.
//!
//! Each step first inspects the kernel's state, so that repeating a step completes an interrupted attempt. The methods
//! of [`Driver`] run the free functions of this module on blocking threads. `fault::point` marks the places at
//! which crash tests kill the process. A volume is either a directory, or an image file behind a loop device.

#![expect(clippy::disallowed_methods, reason = "the driver runs its steps on blocking threads")]

use std::fs::{self, File, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use linux::mount::{self, Mounted, MsFlags};
use linux::{filesystem, loopdev};
use nix::errno::Errno;
use nix::sys::statvfs::{FsFlags, Statvfs, statvfs};
use storage_api::{Format, Kind, Record};
use tracing::warn;

use super::device::{Device, Purpose};
use super::error::{At as _, Error};
use super::image::{self, Ext4};
use super::options::Options;
use super::volume::{DATA_DIR, Usage, Volume};
use super::{Driver, fault};

/// The number of bytes by which an ext4 file system may be smaller than its image, because ext4 omits a last block
/// group that is too small for its own tables.
const EXT4_SLACK_BYTES: u64 = 16 << 20;
/// The last component of the path at which the kubelet stages a file system.
const STAGING_DIR: &str = "globalmount";

/// The way in which a pod wants to use a volume.
#[derive(Clone, Debug, Default)]
pub struct Access {
    pub is_block: bool,
    /// The required file system type. If it is empty, any type is accepted.
    pub fs_type: String,
    pub mount_options: Vec<String>,
    pub read_only: bool,
    /// If true, the volume may be published for only one pod, as ReadWriteOncePod demands.
    pub is_exclusive: bool,
}

impl Access {
    /// Checks that the format of a volume and the mount options allow this access.
    pub fn check(&self, record: &Record) -> Result<(), Error> {
        let format = record.layout.format;
        // The cases that match return early. In the others, `wanted` describes the request for the error message.
        let wanted = if self.is_block {
            if format == Format::Block {
                return Ok(());
            }
            "a block device"
        } else if format == Format::Block {
            "a filesystem"
        } else if self.fs_type.is_empty() || self.fs_type == format.to_string() {
            Options::parse(&self.mount_options, &record.layout)?;
            return Ok(());
        } else {
            &self.fs_type
        };
        Err(Error::OtherFormat { id: record.id.clone(), format, wanted: wanted.to_owned() })
    }
}

pub enum Statistics {
    Block { bytes: u64 },
    FileSystem(Statvfs),
}

impl Driver {
    pub async fn stage(self: &Arc<Self>, id: &str, path: PathBuf, access: Access) -> Result<(), Error> {
        self.with_volume(id, move |driver, volume| {
            access.check(&volume.record)?;
            let staged = stage(&volume, &resolve(&path), &access);
            driver.update_staged_flag(&volume);
            staged
        })
        .await
    }

    pub async fn unstage(self: &Arc<Self>, id: &str, path: PathBuf) -> Result<(), Error> {
        self.unmount_with(id, path, |driver, volume, path| {
            let unstaged = unstage(volume, path);
            driver.update_staged_flag(volume);
            unstaged
        })
        .await
    }

    pub async fn publish(
        self: &Arc<Self>,
        id: &str,
        staging: PathBuf,
        target: PathBuf,
        access: Access,
    ) -> Result<(), Error> {
        self.with_volume(id, move |_, volume| {
            access.check(&volume.record)?;
            publish(&volume, &resolve(&staging), &resolve(&target), &access)
        })
        .await
    }

    pub async fn unpublish(self: &Arc<Self>, id: &str, target: PathBuf) -> Result<(), Error> {
        self.unmount_with(id, target.clone(), |driver, volume, target| {
            if volume.usage()?.is_at(target) {
                unmount(target)?;
                fault::point("unpublished");
            }
            // The kubelet may have unstaged the volume before unpublishing it. The volume's last mount is then gone
            // only now, so the flag has to be updated here as well.
            driver.update_staged_flag(volume);
            Ok(())
        })
        .await?;
        self.blocking(move |_| remove_target(&target)).await
    }

    /// Runs a step that removes a mount. A pod must be able to end even if its volume is lost, so an unknown volume is
    /// not an error, and an unreachable volume is simply unmounted from `path`.
    async fn unmount_with(
        self: &Arc<Self>,
        id: &str,
        path: PathBuf,
        step: fn(&Driver, &Volume, &Path) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let id = id.to_owned();
        self.locked(vec![(Kind::Volume, id.clone())], move |driver| {
            let path = resolve(&path);
            match driver.volume(Kind::Volume, &id) {
                Ok(volume) => step(driver, &volume, &path),
                Err(Error::NotFound { .. }) => Ok(()),
                Err(_) if mount::is_mount_point(&path)? => unmount(&path),
                Err(_) => Ok(()),
            }
        })
        .await
    }

    /// Updates [`Self::is_in_use`] from the mount table. Another process may remove a volume's last mount, and no event
    /// reports that.
    pub async fn refresh_usage(self: &Arc<Self>, id: &str) -> Result<(), Error> {
        self.with_volume(id, |driver, volume| {
            driver.update_staged_flag(&volume);
            Ok(())
        })
        .await
    }

    /// Returns true if a pod has the volume mounted. A staging mount alone does not count: the kubelet keeps it for a
    /// pod that waits for a sealed volume, but that pod cannot get at the data.
    pub async fn is_published(self: &Arc<Self>, id: &str) -> Result<bool, Error> {
        let is_staging = |mount: &Mounted| mount.target.ends_with(STAGING_DIR);
        self.with_volume(id, move |_, volume| Ok(!volume.usage()?.mounts.iter().all(is_staging))).await
    }

    fn update_staged_flag(&self, volume: &Volume) {
        // If the mount table cannot be read, it is safer to assume that the volume is in use.
        let is_staged = volume.usage().map_or(true, |usage| volume.is_staged(&usage));
        if is_staged != self.is_in_use(&volume.record.id) {
            self.update_entry(&volume.record, |entry| entry.is_staged = is_staged);
            self.notify();
        }
    }

    /// Grows the loop devices and the file system of the volume mounted at `path` to the size of its image, and returns
    /// that size. Fails if the image is smaller than `bytes`.
    pub async fn grow(self: &Arc<Self>, id: &str, path: PathBuf, bytes: u64) -> Result<u64, Error> {
        self.with_volume(id, move |_, volume| {
            let usage = usage_at(&volume, &path)?;
            let Record { id, bytes: size, .. } = &volume.record;
            if bytes > *size {
                return Err(Error::NotExpanded { id: id.clone(), bytes: *size });
            }
            for device in &usage.devices {
                loopdev::set_capacity(&device.path)?;
            }
            // The oldest mount is the staging mount, which unlike `path` is never read-only.
            if let (Some(device), Some(staged)) = (usage.writable_device(), usage.mounts.first()) {
                // This is an explicit request to grow, so no failure is ignored.
                let slack_bytes = 0;
                grow_file_system(&volume, device, &staged.target, slack_bytes)?;
            }
            Ok(*size)
        })
        .await
    }

    /// Returns the size and usage of a volume. The volume's lock is not taken, because a slow copy may hold it.
    pub async fn statistics(self: &Arc<Self>, id: &str, path: PathBuf) -> Result<Statistics, Error> {
        let id = id.to_owned();
        self.blocking(move |driver| {
            let volume = driver.volume(Kind::Volume, &id)?;
            usage_at(&volume, &path)?;
            match volume.format() {
                Format::Block => Ok(Statistics::Block { bytes: volume.record.bytes }),
                _ => statvfs(&path).at(&path).map(Statistics::FileSystem),
            }
        })
        .await
    }
}

/// Unmounts `path`. Fails if the mount is busy.
fn unmount(path: &Path) -> Result<(), Error> {
    let lazy = false;
    Ok(mount::unmount(path, lazy)?)
}

/// Resolves symbolic links as the mount table does. The last component is not accessed, because a mount there might
/// hang.
fn resolve(path: &Path) -> PathBuf {
    let resolved = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
    resolved().unwrap_or_else(|| path.to_owned())
}

/// Returns the loop devices and mounts of a volume, provided that it is mounted at `path`. A staged block volume has no
/// mount, but a CSI request may name its staging directory.
fn usage_at(volume: &Volume, path: &Path) -> Result<Usage, Error> {
    let usage = volume.usage()?;
    if usage.is_at(&resolve(path)) || (volume.format() == Format::Block && volume.is_staged(&usage) && path.is_dir()) {
        return Ok(usage);
    }
    Err(Error::NotMountedAt { id: volume.record.id.clone(), path: path.to_owned() })
}

/// Checks that a volume may be mounted at a further path. A sealed volume is being moved or restored, so it gets no new
/// mounts, but keeps the existing ones.
fn check_new_mount(volume: &Volume, usage: &Usage, path: &Path) -> Result<(), Error> {
    if volume.record.sealed {
        return Err(Error::Sealed(volume.record.id.clone()));
    }
    // `others` holds the mount points of everything but this volume.
    if usage.others.iter().any(|other| other == path) { Err(Error::Occupied(path.to_owned())) } else { Ok(()) }
}

fn stage(volume: &Volume, path: &Path, access: &Access) -> Result<(), Error> {
    let Record { id, layout, .. } = &volume.record;
    let mut usage = volume.usage()?;
    let is_block = layout.format == Format::Block;
    // `is_new` is false if an earlier call has already attached the block volume, or mounted the file system.
    let is_new = if is_block { usage.writable_device().is_none() } else { !usage.is_at(path) };
    if is_new {
        check_new_mount(volume, &usage, path)?;
        fs::create_dir_all(path).at(path)?;
    }
    let options = Options::parse(&access.mount_options, layout)?;
    if layout.format == Format::Directory {
        if is_new {
            // The staging mount is always writable. Read-only access is enforced when the volume is published.
            mount::bind_with(&volume.dir.join(DATA_DIR), path, options.flags - MsFlags::MS_RDONLY)?;
        }
        return Ok(());
    }
    // Two writable devices would corrupt the image. An existing device is therefore reused, even if only some
    // container's copy of a mount still holds it.
    let device = match usage.devices.iter().position(|device| !device.status.read_only) {
        Some(found) => usage.devices.swap_remove(found),
        None => {
            if layout.format == Format::Ext4 {
                image::repair_ext4(&volume.image())?;
            }
            Device::attach(&volume.image(), if is_block { Purpose::Block } else { Purpose::FileSystem })?
        }
    };
    // Discards would free the disk space that is reserved for the image.
    if layout.is_reserved() {
        device.forbid_discard();
    }
    if is_block {
        // The autoclear flag means that the volume was unstaged while a process had the device open. Such a device
        // vanishes when the process closes it, so it cannot be reused.
        return if device.status.autoclear { Err(Error::InUse(id.clone())) } else { Ok(()) };
    }
    let mounted = if is_new { volume.mount(&device, path, &options) } else { Ok(()) };
    let prepared = mounted.and_then(|()| prepare(volume, &device, path));
    if prepared.is_err() && is_new {
        // Undo the staging. The device can be removed only after these handles are closed.
        drop((device, usage));
        if let Err(error) = unstage(volume, path) {
            warn!("{error}");
        }
    }
    prepared
}

/// Makes a mounted file system ready for pods.
fn prepare(volume: &Volume, device: &Device, path: &Path) -> Result<(), Error> {
    fault::point("mounted");
    // The file system may still be frozen, for example after an interrupted snapshot.
    filesystem::thaw(path)?;
    // Databases refuse to initialize a directory that contains lost+found. e2fsck recreates lost+found when needed, and
    // `remove_dir` keeps it if it holds recovered files.
    let _ = fs::remove_dir(path.join("lost+found"));
    let root = fs::metadata(path).at(path)?;
    // A root directory that is still as mkfs left it is made writable for all, because a pod may run as any user.
    let is_fresh = (root.uid(), root.mode() & 0o7777) == (0, 0o755) && fs::read_dir(path).at(path)?.next().is_none();
    if is_fresh {
        fs::set_permissions(path, Permissions::from_mode(0o777)).at(path)?;
    }
    match grow_file_system(volume, device, path, EXT4_SLACK_BYTES) {
        // After an expansion, a failure is only logged: the volume is usable at its old size, and the kubelet will
        // retry the expansion. A copy may instead have been created larger than its source. The kubelet would never ask
        // to grow it, so for a copy the error is returned.
        Err(error) if volume.record.source.is_none() => warn!("{error}"),
        grown => grown?,
    }
    Ok(())
}

/// Grows the file system to the size of the image. For ext4, a failure is ignored if at most `slack_bytes` are missing.
fn grow_file_system(volume: &Volume, device: &Device, path: &Path, slack_bytes: u64) -> Result<(), Error> {
    let bytes = volume.record.bytes;
    match volume.format() {
        Format::Xfs => Ok(filesystem::grow_xfs(path, bytes)?),
        Format::Ext4 => {
            let missing = bytes.saturating_sub(Ext4::read(&device.file).at(&device.path)?.bytes);
            if missing == 0 {
                return Ok(());
            }
            match filesystem::grow_ext4(path, bytes) {
                Err(_) if missing <= slack_bytes => Ok(()),
                Err(error) if error.is(Errno::EPERM) => Err(Error::GrowExt4(error)),
                grown => Ok(grown?),
            }
        }
        Format::Block | Format::Directory => Ok(()),
    }
}

fn unstage(volume: &Volume, path: &Path) -> Result<(), Error> {
    let usage = volume.usage()?;
    let in_use = || Err(Error::InUse(volume.record.id.clone()));
    let is_block = volume.format() == Format::Block;
    if is_block && !usage.mounts.is_empty() {
        // If the device were removed, the pod's device node would refer to the next volume that gets the same number.
        return in_use();
    }
    if usage.is_at(path) {
        if volume.has_file_system() {
            // The explicit sync is needed because unmounting writes nothing while another mount namespace keeps the
            // file system. Errors are ignored, because a file system that has shut down must still be unmounted.
            let _ = filesystem::thaw(path);
            let _ = File::open(path).map(nix::unistd::syncfs);
        }
        unmount(path)?;
        fault::point("unmounted");
    }
    // Other mounts still need the loop devices.
    if usage.mounts.iter().any(|mount| mount.target != path) {
        return Ok(());
    }
    for device in usage.devices {
        // A device that another process still has open stays attached. This is harmless for a file system, whose device
        // the next staging reuses. The device of a block volume cannot be reused, so unstaging fails.
        let is_detached = device.release()?;
        if !is_detached && is_block {
            return in_use();
        }
    }
    Ok(())
}

fn publish(volume: &Volume, staging: &Path, target: &Path, access: &Access) -> Result<(), Error> {
    let Record { id, layout, .. } = &volume.record;
    let usage = volume.usage()?;
    let mut flags = Options::parse(&access.mount_options, layout)?.flags;
    let read_only = access.read_only || flags.contains(MsFlags::MS_RDONLY);
    flags.set(MsFlags::MS_RDONLY, read_only);
    if usage.is_at(target) {
        // A repeated request succeeds only if it agrees with the existing mount on being read-only.
        let is_read_only = statvfs(target).at(target)?.flags().contains(FsFlags::ST_RDONLY);
        return if is_read_only == read_only { Ok(()) } else { Err(Error::Occupied(target.to_owned())) };
    }
    check_new_mount(volume, &usage, target)?;
    // Exclusive access allows no mount besides the staging mount. Mount propagation can show the staging mount at
    // several paths, so only the last component is compared.
    if access.is_exclusive && usage.mounts.iter().any(|mount| mount.target.file_name() != staging.file_name()) {
        return Err(Error::InUse(id.clone()));
    }
    let not_staged = || Error::NotStaged { id: id.clone(), path: staging.to_owned() };
    if layout.format != Format::Block {
        if !usage.is_at(staging) {
            return Err(not_staged());
        }
        fs::create_dir_all(target).at(target)?;
        fault::point("target made");
        return Ok(mount::bind_with(staging, target, flags)?);
    }
    // A device with the autoclear flag has been unstaged, and only waits for a process to close it.
    let writable = usage.writable_device().filter(|device| !device.status.autoclear).ok_or_else(not_staged)?;
    // A read-only bind mount does not prevent writes to a device node, so readers get a read-only loop device.
    let device = if !read_only {
        writable.path.clone()
    } else if let Some(device) = usage.read_only_device() {
        device.path.clone()
    } else {
        writable.file.sync_all().at(&writable.path)?;
        Device::attach(&volume.image(), Purpose::ReadOnlyBlock)?.path
    };
    if let Some(parent) = target.parent() {
        fs::create_dir_all(parent).at(target)?;
    }
    if !target.exists() {
        File::create_new(target).at(target)?;
    }
    fault::point("target made");
    Ok(mount::bind_with(&device, target, flags & MsFlags::MS_RDONLY)?)
}

/// Removes the empty directory or file at which a volume was published, unless something is still mounted there.
fn remove_target(target: &Path) -> Result<(), Error> {
    let removed = fs::symlink_metadata(target).and_then(|found| {
        if found.is_dir() {
            fs::remove_dir(target)
        } else if found.len() == 0 {
            fs::remove_file(target)
        } else {
            Ok(())
        }
    });
    match removed {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ResourceBusy) => Ok(()),
        removed => removed.at(target),
    }
}
