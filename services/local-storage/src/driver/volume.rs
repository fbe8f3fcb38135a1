//! Inspects the kernel's current view of one volume or snapshot, namely its loop devices and mounts, and takes
//! consistent copies of it by freezing its file system. The functions of this module do blocking I/O.
//!
//! A volume's data is in an *image* file behind a loop device, except that a directory volume is a plain directory.

#![expect(clippy::disallowed_methods, reason = "the driver runs its steps on blocking threads")]

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use linux::filesystem;
use linux::mount::{self, Mounted, MsFlags};
use nix::errno::Errno;
use parking_lot::RwLock;
use storage_api::{Format, Kind, Record};
use tracing::debug;

use super::device::Device;
use super::error::{At as _, Error};
use super::incremental_clone::IncrementalClone;
use super::options::Options;
use super::{fault, image};

/// The subdirectory that holds the files of a directory volume.
pub const DATA_DIR: &str = "data";
/// The subdirectory at which a file system is mounted briefly, if it is active but has no usable mount in this mount
/// namespace.
const OWN_MOUNT: &str = "mnt";
/// Before a freeze, the file system is flushed repeatedly until one flush takes less than this. During a longer flush,
/// pods may have written much new data, which would prolong the freeze.
const SHORT_FLUSH: Duration = Duration::from_millis(20);
const MAX_FLUSHES: usize = 4;

/// A volume or snapshot that exists on a mounted disk.
pub struct Volume {
    pub record: Record,
    pub dir: PathBuf,
}

/// The loop devices and the mounts of a volume at one moment.
pub struct Usage {
    /// There is at most one writable device. A block volume may also have one read-only device.
    pub devices: Vec<Device>,
    /// The mounts of the volume, oldest first.
    pub mounts: Vec<Mounted>,
    /// The mount points of everything else on the node.
    pub others: Vec<PathBuf>,
}

impl Usage {
    pub fn read_only_device(&self) -> Option<&Device> {
        self.devices.iter().find(|device| device.status.read_only)
    }

    pub fn writable_device(&self) -> Option<&Device> {
        self.devices.iter().find(|device| !device.status.read_only)
    }

    /// Returns true if the volume is mounted at this path.
    pub fn is_at(&self, path: &Path) -> bool {
        self.mounts.iter().any(|mount| mount.target == path)
    }
}

/// Freezes file systems, and refuses to do so once the service is stopping, so that none stays frozen.
#[derive(Default)]
pub struct Freezer {
    is_closed: AtomicBool,
    /// Read-locked while a freeze is being started, so that [`Freezer::close`] can wait for such freezes.
    starting: RwLock<()>,
}

impl Freezer {
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        // Taking the write lock waits for the freezes that are being started.
        drop(self.starting.write());
    }

    pub fn check(&self) -> Result<(), Error> {
        if self.is_closed.load(Ordering::SeqCst) { Err(Error::Closed) } else { Ok(()) }
    }

    fn while_frozen(&self, path: &Path, work: impl FnOnce() -> Result<(), Error>) -> Result<(), Error> {
        let start = Instant::now();
        let starting = self.starting.read();
        self.check()?;
        let frozen = filesystem::freeze(path);
        drop(starting);
        match frozen {
            // The file system is frozen already. A backup tool's hook has done that for this snapshot, and will also
            // thaw it.
            Err(error) if error.is(Errno::EBUSY) => return work(),
            frozen => frozen?,
        }
        fault::point("frozen");
        let result = work();
        filesystem::thaw(path)?;
        debug!("{} was frozen for {:?}", path.display(), start.elapsed());
        result
    }
}

/// Flushes a file system and calls `catch_up` while pods can still write, so that the freeze itself is short.
/// `catch_up` brings the copy up to date with what has been flushed.
fn flush_before_freeze(mounted: &Path, mut catch_up: impl FnMut() -> Result<(), Error>) -> Result<(), Error> {
    let directory = File::open(mounted).at(mounted)?;
    for _ in 0..MAX_FLUSHES {
        let start = Instant::now();
        nix::unistd::syncfs(&directory).at(mounted)?;
        catch_up()?;
        if start.elapsed() < SHORT_FLUSH {
            break;
        }
    }
    Ok(())
}

impl Volume {
    pub fn format(&self) -> Format {
        self.record.layout.format
    }

    pub fn has_file_system(&self) -> bool {
        matches!(self.format(), Format::Ext4 | Format::Xfs)
    }

    pub fn image(&self) -> PathBuf {
        self.dir.join(image::FILE)
    }

    pub fn usage(&self) -> Result<Usage, Error> {
        let has_devices = self.record.kind == Kind::Volume && self.format() != Format::Directory;
        let devices = if has_devices { Device::of(&self.image())? } else { Vec::new() };
        let is_own = |mount: &Mounted| match self.format() {
            Format::Directory => self.is_directory_of(mount),
            // A block volume is a bind mount of the device node, so the mount's root is the node's name.
            Format::Block => devices.iter().any(|device| device.path.file_name() == mount.root.file_name()),
            Format::Ext4 | Format::Xfs => devices.iter().any(|device| device.path == Path::new(&mount.source)),
        };
        let (mounts, others): (Vec<_>, Vec<_>) = mount::mounted()?.into_iter().partition(is_own);
        Ok(Usage { devices, mounts, others: others.into_iter().map(|mount| mount.target).collect() })
    }

    /// Returns true if a mount is a bind mount of this directory volume. The names are compared first, because `stat`
    /// on another driver's mount can hang.
    fn is_directory_of(&self, mount: &Mounted) -> bool {
        let identity = |path: &Path| fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()));
        mount.root.ends_with(Path::new(&self.record.id).join(DATA_DIR))
            && identity(&mount.target).is_some_and(|found| Some(found) == identity(&self.dir.join(DATA_DIR)))
    }

    /// Returns true if the volume has a mount or, for a block volume, a loop device.
    ///
    /// The loop device of a file system volume does not count, because a container's mount namespace may keep that
    /// device attached after all mounts in this namespace are gone.
    pub fn is_staged(&self, usage: &Usage) -> bool {
        !usage.mounts.is_empty() || (self.format() == Format::Block && !usage.devices.is_empty())
    }

    /// Fails if the volume is staged, or if something is mounted inside its directory. Deleting the volume would erase
    /// those mounted files too.
    pub fn ensure_unused(&self) -> Result<(), Error> {
        let usage = self.usage()?;
        if self.is_staged(&usage) || usage.others.iter().any(|target| target.starts_with(&self.dir)) {
            return Err(Error::InUse(self.record.id.clone()));
        }
        Ok(())
    }

    /// Mounts the file system, always for writing, so that a journal can be replayed.
    pub fn mount(&self, device: &Device, target: &Path, options: &Options) -> Result<(), Error> {
        let mut data: Vec<&str> = options.data.iter().map(String::as_str).collect();
        if self.format() == Format::Xfs {
            // A copy has the UUID of its source, and XFS would refuse to mount both.
            data.push("nouuid");
        }
        let (kind, flags) = (self.format().to_string(), options.flags - MsFlags::MS_RDONLY);
        mount::mount(device.path.to_str(), target, Some(&kind), flags, Some(&data.join(","))).map_err(|source| {
            if source.is(Errno::EINVAL) && !options.data.is_empty() {
                return Error::Mount { options: options.data.join(","), source };
            }
            source.into()
        })
    }

    /// Calls `work` with a path at which the file system on `device` is mounted, mounting it temporarily if no such
    /// path exists.
    fn with_mount(
        &self,
        usage: &Usage,
        device: &Device,
        work: impl FnOnce(&Path) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let own_mount = self.dir.join(OWN_MOUNT);
        // A pod can mount another file system on top of the volume, and freezing the wrong file system might stop the
        // whole machine. A mount is therefore used only if its path still leads to the volume's device.
        let device_number = device.file.metadata().at(&device.path)?.rdev();
        let is_visible = |mount: &&Mounted| fs::metadata(&mount.target).is_ok_and(|found| found.dev() == device_number);
        if let Some(mount) = usage.mounts.iter().filter(|mount| mount.target != own_mount).find(is_visible) {
            return work(&mount.target);
        }
        if !usage.is_at(&own_mount) {
            fs::create_dir_all(&own_mount).at(&own_mount)?;
            self.mount(device, &own_mount, &Options::parse(&[], &self.record.layout)?)?;
        }
        let result = work(&own_mount);
        let lazy = false;
        mount::unmount(&own_mount, lazy)?;
        result
    }

    /// Thaws the file system, which stays frozen after a crash of this process and even after an unmount. Returns true
    /// if the volume is staged.
    pub fn thaw(&self) -> Result<bool, Error> {
        let usage = self.usage()?;
        match usage.writable_device() {
            Some(device) if self.has_file_system() => {
                self.with_mount(&usage, device, |path| Ok(filesystem::thaw(path)?))?
            }
            _ => return Ok(self.is_staged(&usage)),
        }
        // A leftover temporary mount, which `with_mount` creates, does not make the volume staged.
        Ok(usage.mounts.iter().any(|mount| mount.target != self.dir.join(OWN_MOUNT)))
    }

    /// Copies the image, as it is at one instant, into the empty file `to`. `path` is the path of that file, for
    /// errors.
    pub fn copy_to(&self, to: &File, path: &Path, freezer: &Freezer) -> Result<(), Error> {
        let from = File::open(self.image()).at(&self.image())?;
        let copy = || image::copy(&from, to, path, || freezer.check());
        let usage = self.usage()?;
        match usage.writable_device() {
            // Without a writable device, the image cannot change during the copy.
            None => copy()?,
            Some(device) if self.has_file_system() => {
                self.with_mount(&usage, device, |mounted| {
                    // If the files can share blocks, most of the copy is made before the freeze. Otherwise, the file
                    // system stays frozen for the whole copy.
                    let Some(mut clone) = IncrementalClone::start(&from, to).at(path)? else {
                        flush_before_freeze(mounted, || Ok(()))?;
                        return freezer.while_frozen(mounted, copy);
                    };
                    flush_before_freeze(mounted, || clone.catch_up().at(path))?;
                    freezer.while_frozen(mounted, || clone.catch_up().at(path))?;
                    clone.finish().at(path)
                })?;
            }
            Some(device) => {
                // A block volume cannot be frozen. While a pod uses it, only an atomic reflink gives a consistent copy.
                device.file.sync_all().at(&device.path)?;
                if usage.mounts.is_empty() {
                    copy()?;
                } else if !image::reflink(&from, to).at(path)? {
                    return Err(Error::NotAtomic(self.record.id.clone()));
                }
            }
        }
        // If the service has begun to stop, the source may have been thawed during the copy, which is then unusable.
        freezer.check()
    }
}
