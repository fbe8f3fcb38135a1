//! One volume or snapshot as the kernel has it now: its devices, its mounts, and freezing them. All of it blocks.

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

pub const DATA_DIR: &str = "data";
/// Where a file system is mounted for a moment if this mount namespace no longer has it.
const OWN_MOUNT: &str = "mnt";
/// A round that takes longer has left time for more writes, which the freeze would have to wait for.
const SHORT_ROUND: Duration = Duration::from_millis(20);
const MAX_ROUNDS: usize = 4;

pub struct Volume {
    pub record: Record,
    pub dir: PathBuf,
}

pub struct Usage {
    /// At most one that can write, and for a block volume one that cannot.
    pub devices: Vec<Device>,
    /// Oldest first.
    pub mounts: Vec<Mounted>,
    /// The targets of all other mounts.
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

/// Refuses new freezes once the service is stopping.
#[derive(Default)]
pub struct Freezer {
    is_closed: AtomicBool,
    starting: RwLock<()>,
}

impl Freezer {
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        drop(self.starting.write());
    }

    pub fn is_open(&self) -> bool {
        !self.is_closed.load(Ordering::SeqCst)
    }

    pub fn check(&self) -> Result<(), Error> {
        if self.is_open() { Ok(()) } else { Err(Error::Closed) }
    }

    fn while_frozen(&self, path: &Path, work: impl FnOnce() -> Result<(), Error>) -> Result<(), Error> {
        let start = Instant::now();
        let starting = self.starting.read();
        self.check()?;
        let frozen = filesystem::freeze(path);
        drop(starting);
        match frozen {
            // A backup tool's hook has frozen it for this very snapshot, and will thaw it.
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

/// Does ahead of a freeze what can be done of its work.
fn flush_before_freeze(mounted: &Path, mut catch_up: impl FnMut() -> Result<(), Error>) -> Result<(), Error> {
    let directory = File::open(mounted).at(mounted)?;
    for _ in 0..MAX_ROUNDS {
        let start = Instant::now();
        nix::unistd::syncfs(&directory).at(mounted)?;
        catch_up()?;
        if start.elapsed() < SHORT_ROUND {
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
            Format::Block => devices.iter().any(|device| device.path.file_name() == mount.root.file_name()),
            Format::Ext4 | Format::Xfs => devices.iter().any(|device| device.path == Path::new(&mount.source)),
        };
        let (mounts, others): (Vec<_>, Vec<_>) = mount::mounted()?.into_iter().partition(is_own);
        Ok(Usage { devices, mounts, others: others.into_iter().map(|mount| mount.target).collect() })
    }

    /// Compares the names first, since asking a mount of another driver can hang.
    fn is_directory_of(&self, mount: &Mounted) -> bool {
        let identity = |path: &Path| fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()));
        mount.root.ends_with(Path::new(&self.record.id).join(DATA_DIR))
            && identity(&mount.target).is_some_and(|found| Some(found) == identity(&self.dir.join(DATA_DIR)))
    }

    /// A file system can outlive its mounts here, in a container that has copied them. That does not count.
    pub fn is_staged(&self, usage: &Usage) -> bool {
        !usage.mounts.is_empty() || (self.format() == Format::Block && !usage.devices.is_empty())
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

    /// Runs `work` with the path of the file system on `device`.
    fn with_mount(
        &self,
        usage: &Usage,
        device: &Device,
        work: impl FnOnce(&Path) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let own = self.dir.join(OWN_MOUNT);
        // A pod can mount something else on top, and freezing that might stop the whole machine.
        let number = device.file.metadata().at(&device.path)?.rdev();
        let is_visible = |mount: &&Mounted| fs::metadata(&mount.target).is_ok_and(|found| found.dev() == number);
        if let Some(mount) = usage.mounts.iter().filter(|mount| mount.target != own).find(is_visible) {
            return work(&mount.target);
        }
        if !usage.is_at(&own) {
            fs::create_dir_all(&own).at(&own)?;
            self.mount(device, &own, &Options::parse(&[], &self.record.layout)?)?;
        }
        let result = work(&own);
        mount::unmount(&own, false)?;
        result
    }

    /// Ends a freeze, which outlives its process and even the mount. Returns true if the volume is staged.
    pub fn thaw(&self) -> Result<bool, Error> {
        let usage = self.usage()?;
        match usage.writable_device() {
            Some(device) if self.has_file_system() => self.with_mount(&usage, device, |path| Ok(filesystem::thaw(path)?))?,
            _ => return Ok(self.is_staged(&usage)),
        }
        Ok(usage.mounts.iter().any(|mount| mount.target != self.dir.join(OWN_MOUNT)))
    }

    /// Copies the image into an empty file, as it is at one instant.
    pub fn copy_to(&self, to: &File, path: &Path, freezer: &Freezer) -> Result<(), Error> {
        let from = File::open(self.image()).at(&self.image())?;
        let copy = || image::copy(&from, to, || freezer.is_open()).at(path);
        let usage = self.usage()?;
        match usage.writable_device() {
            None => copy()?,
            Some(device) if self.has_file_system() => {
                self.with_mount(&usage, device, |mounted| {
                    let Some(mut clone) = IncrementalClone::start(&from, to).at(path)? else {
                        flush_before_freeze(mounted, || Ok(()))?;
                        return freezer.while_frozen(mounted, copy);
                    };
                    flush_before_freeze(mounted, || clone.catch_up().at(path))?;
                    freezer.while_frozen(mounted, || clone.catch_up().at(path))?;
                    clone.finish().at(path)
                })?;
                    let Some(mut clone) = clone else { return freezer.while_frozen(mounted, copy) };
                    freezer.while_frozen(mounted, || clone.catch_up().at(path))?;
                    clone.finish().at(path)
                })?;
            }
            Some(device) => {
                device.file.sync_all().at(&device.path)?;
                if usage.mounts.is_empty() {
                    copy()?;
                } else if !image::reflink(&from, to).at(path)? {
                    return Err(Error::NotAtomic(self.record.id.clone()));
                }
            }
        }
        // Closing ends the copy, and thaws its source.
        freezer.check()
    }
}
