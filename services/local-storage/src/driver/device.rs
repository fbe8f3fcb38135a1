//! Finds, attaches and removes the loop devices of images.
//!
//! Loop devices are global to the kernel, so other drivers can change them, and in tests so can other nodes. The driver
//! therefore remembers nothing about them: each step looks its device up again, and holds it open while using it. The
//! functions of this module do blocking I/O. `fault::point` marks the places at which crash tests kill the process.

#![expect(clippy::disallowed_methods, reason = "the driver runs its steps on blocking threads")]

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use linux::loopdev::{self, Options, Status};
use nix::errno::Errno;
use tracing::warn;

use super::error::{At as _, Error};
use super::fault;

/// The driver numbers its loop devices from here upwards. Other programs take the lowest free number, so their devices
/// stay below this range. Each of the driver's devices is created for a single use and then removed, because
/// [`Device::forbid_discard`] cannot be undone.
const FIRST_NUMBER: u32 = 1024;
/// The sector size is fixed, because the kernel's default depends on whether the image shares blocks, and a file system
/// does not survive a change.
const SECTOR_BYTES: u32 = 4096;
/// How many device numbers to try, since another process may take a free number first.
const ATTEMPTS: usize = 64;
/// How long to wait for another process, such as udev, to close a device that it has opened briefly.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const RELEASE_PERIOD: Duration = Duration::from_millis(5);

/// Says what a new loop device is used for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The device is mounted. The kernel detaches it by itself when the last mount is gone.
    FileSystem,
    /// The device is handed to pods, and stays attached until the volume is unstaged.
    Block,
    ReadOnlyBlock,
}

/// An open loop device that is attached to an image.
pub struct Device {
    number: u32,
    pub path: PathBuf,
    pub status: Status,
    /// While this is open, the kernel keeps the device attached to the same image.
    pub file: File,
}

impl Device {
    /// Finds the devices of an image.
    pub fn of(image: &Path) -> Result<Vec<Device>, Error> {
        let metadata = fs::metadata(image).at(image)?;
        // Comparing paths first avoids opening the devices of other programs. Only the last two components of the
        // image's path are compared, because the rest can differ between mount namespaces.
        let path_suffix: PathBuf = image.components().skip(image.components().count().saturating_sub(2)).collect();
        let is_candidate =
            |number: &u32| loopdev::backing_file(*number).is_some_and(|file| file.ends_with(&path_suffix));
        let mut devices = Vec::new();
        for number in loopdev::numbers().into_iter().filter(|number| *number >= FIRST_NUMBER).filter(is_candidate) {
            if let Some(device) = Device::open(number)?
                && device.status.file == (metadata.dev(), metadata.ino())
            {
                devices.push(device);
            }
        }
        Ok(devices)
    }

    /// Opens a device. Returns `None` if it has been detached or removed meanwhile.
    fn open(number: u32) -> Result<Option<Device>, Error> {
        let path = loopdev::path(number);
        let file = match File::open(&path) {
            Err(_) if loopdev::backing_file(number).is_none() => return Ok(None),
            Err(error) if error.raw_os_error() == Some(Errno::ENXIO as i32) => return Ok(None),
            opened => opened.at(&path)?,
        };
        Ok(loopdev::status(&path)?.map(|status| Device { number, path, status, file }))
    }

    /// Creates a loop device with a free number, and attaches the image to it.
    pub fn attach(image: &Path, purpose: Purpose) -> Result<Device, Error> {
        let read_only = purpose == Purpose::ReadOnlyBlock;
        let autoclear = purpose == Purpose::FileSystem;
        let options = Options { read_only, autoclear, direct: true, sector_size: SECTOR_BYTES };
        let taken = loopdev::numbers();
        // This error is returned if other processes take every number first.
        let mut result = Err(Errno::EBUSY).at(image);
        for number in (FIRST_NUMBER..).filter(|number| taken.binary_search(number).is_err()).take(ATTEMPTS) {
            match loopdev::add(number) {
                Err(error) if error.is(Errno::EEXIST) => continue,
                added => added?,
            }
            fault::point("device added");
            let error = match loopdev::attach(number, image, options) {
                Ok(attached) => {
                    let device = Device::open(number)?.ok_or(Errno::ENXIO).at(&attached.path)?;
                    if !device.status.direct {
                        warn!("the disk of {} has no direct I/O, so the volume is cached twice", image.display());
                    }
                    fault::point("device attached");
                    return Ok(device);
                }
                Err(error) => error,
            };
            // Another process may have attached or removed the device since it was added.
            let is_race = [Errno::EBUSY, Errno::ENXIO, Errno::ENOENT].into_iter().any(|errno| error.is(errno));
            let _ = loopdev::remove(number);
            result = Err(error.into());
            if !is_race {
                break;
            }
        }
        result
    }

    /// Disables discards, with which fstrim would free the image's reserved blocks.
    pub fn forbid_discard(&self) {
        // A failure is tolerable, because the capacity computation counts holes as reserved.
        if let Err(error) = loopdev::forbid_discard(self.number) {
            warn!("{error}");
        }
    }

    /// Detaches and removes the device. Returns false if another process still has it open. The kernel then detaches it
    /// when that process closes it.
    pub fn release(self) -> Result<bool, Error> {
        let Device { number, path, file, .. } = self;
        let image = loopdev::backing_file(number);
        loopdev::detach(&path)?;
        drop(file);
        fault::point("device detached");
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        // This polls, because no event reports that a device has been closed.
        while loopdev::remove(number).is_err_and(|error| error.is(Errno::EBUSY)) {
            let current_image = loopdev::backing_file(number);
            // If the number now belongs to another image, this device was detached, and there is nothing to wait for.
            let is_reused = current_image.is_some() && current_image != image;
            if is_reused || Instant::now() >= deadline {
                let is_detached = current_image != image;
                return Ok(is_detached);
            }
            std::thread::sleep(RELEASE_PERIOD);
        }
        Ok(true)
    }
}

/// Removes the devices in the driver's range of numbers that are neither attached nor open.
pub fn remove_unused() {
    for number in loopdev::numbers() {
        if number >= FIRST_NUMBER && loopdev::backing_file(number).is_none() {
            // This fails if another process has the device open.
            let _ = loopdev::remove(number);
        }
    }
}
