//! Creates, attaches and inspects loop devices (loop(4)), which present files as block devices.
#![allow(unsafe_code)]

use crate::{Error, Result};
use nix::errno::Errno;
use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

const CONTROL: &str = "/dev/loop-control";
const SYS_BLOCK: &str = "/sys/block";
// The ioctl numbers and flags from linux/loop.h.
const LOOP_CLR_FD: libc::Ioctl = 0x4C01;
const LOOP_GET_STATUS64: libc::Ioctl = 0x4C05;
const LOOP_SET_CAPACITY: libc::Ioctl = 0x4C07;
const LOOP_CONFIGURE: libc::Ioctl = 0x4C0A;
const LOOP_CTL_ADD: libc::Ioctl = 0x4C80;
const LOOP_CTL_REMOVE: libc::Ioctl = 0x4C81;
const LOOP_CTL_GET_FREE: libc::Ioctl = 0x4C82;
const LO_FLAGS_READ_ONLY: u32 = 1;
const LO_FLAGS_AUTOCLEAR: u32 = 4;
const LO_FLAGS_DIRECT_IO: u32 = 16;
// The values for the `write` argument of `open`.
const READ_ONLY: bool = false;
const READ_WRITE: bool = true;

/// The layout of struct loop_info64 (linux/loop.h).
#[repr(C)]
struct LoopInfo64 {
    device: u64,
    inode: u64,
    rdevice: u64,
    offset: u64,
    sizelimit: u64,
    number: u32,
    encrypt_type: u32,
    encrypt_key_size: u32,
    flags: u32,
    file_name: [u8; 64],
    crypt_name: [u8; 64],
    encrypt_key: [u8; 32],
    init: [u64; 2],
}

/// The layout of struct loop_config (linux/loop.h).
#[repr(C)]
struct LoopConfig {
    fd: u32,
    block_size: u32,
    info: LoopInfo64,
    reserved: [u64; 8],
}

/// A loop device with its file. With [`Options::autoclear`], the kernel detaches it when this value is dropped and
/// nothing on it is mounted.
#[derive(Debug)]
pub struct LoopDevice {
    /// The path of the block device, /dev/loopN.
    pub path: PathBuf,
    /// Keeps the device attached until it is mounted.
    _device: File,
}

/// How a file is attached to a loop device.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    pub read_only: bool,
    /// Detaches the device when its last user closes or unmounts it.
    pub autoclear: bool,
    /// Uses direct I/O on the backing file. The kernel ignores this where it is not possible: see [`Status::direct`].
    pub direct: bool,
    /// The logical sector size in bytes. With 0, the kernel chooses it.
    pub sector_size: u32,
}

/// The state of an attached device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status {
    /// The `st_dev` and `st_ino` of the backing file, which unlike its path are the same in all mount namespaces.
    pub file: (u64, u64),
    pub read_only: bool,
    pub autoclear: bool,
    pub direct: bool,
}

/// Attaches `backing` read-only to a free loop device. `direct` bypasses the loop driver's page cache, so that an image
/// is cached only once. The file system of `backing` must support direct I/O.
///
/// # Errors
/// `backing` or /dev/loop-control cannot be opened, or the driver refuses the file. EBUSY if other processes took the
/// free device 16 times in a row.
pub fn attach_read_only(backing: &Path, direct: bool) -> Result<LoopDevice> {
    let options = Options { read_only: true, autoclear: true, direct, sector_size: 0 };
    // Another process may take or remove the free device between `LOOP_CTL_GET_FREE` and the attachment.
    for _ in 0..16 {
        match attach(control("LOOP_CTL_GET_FREE", LOOP_CTL_GET_FREE, 0)?, backing, options) {
            Err(error) if error.is(Errno::EBUSY) || error.is(Errno::ENXIO) => {}
            result => return result,
        }
    }
    Err(Error::at("attach", backing, Errno::EBUSY))
}

/// Attaches `backing` to the device with this number.
///
/// # Errors
/// EBUSY if the device is taken, ENXIO or ENOENT if it does not exist. `backing` cannot be opened or is refused.
pub fn attach(number: u32, backing: &Path, options: Options) -> Result<LoopDevice> {
    let file = open(backing, !options.read_only)?;
    let path = path(number);
    let device = open(&path, !options.read_only)?;
    // SAFETY: the structure is plain integers and byte arrays, for which all zero bytes are a valid value.
    let mut config: LoopConfig = unsafe { std::mem::zeroed() };
    config.fd = file.as_raw_fd().cast_unsigned();
    config.block_size = options.sector_size;
    if options.read_only {
        config.info.flags |= LO_FLAGS_READ_ONLY;
    }
    if options.autoclear {
        config.info.flags |= LO_FLAGS_AUTOCLEAR;
    }
    if options.direct {
        config.info.flags |= LO_FLAGS_DIRECT_IO;
    }
    // SAFETY: `config` has the layout of struct loop_config and outlives the call; the kernel only reads it.
    Errno::result(unsafe { libc::ioctl(device.as_raw_fd(), LOOP_CONFIGURE, &raw const config) })
        .map_err(|e| Error::at("LOOP_CONFIGURE", &path, e))?;
    Ok(LoopDevice { path, _device: device })
}

/// Returns /dev/loopN.
pub fn path(number: u32) -> PathBuf {
    PathBuf::from(format!("/dev/loop{number}"))
}

/// Lists the numbers of all loop devices of the kernel, attached or not, in ascending order.
pub fn numbers() -> Vec<u32> {
    let entries = std::fs::read_dir(SYS_BLOCK).into_iter().flatten().flatten();
    let mut numbers: Vec<u32> =
        entries.filter_map(|entry| entry.file_name().to_str()?.strip_prefix("loop")?.parse().ok()).collect();
    numbers.sort_unstable();
    numbers
}

/// Returns the path of a device's backing file in the mount namespace that attached it, or `None` if the device is not
/// attached.
pub fn backing_file(number: u32) -> Option<PathBuf> {
    let line = std::fs::read(format!("{SYS_BLOCK}/loop{number}/loop/backing_file")).ok()?;
    Some(OsStr::from_bytes(line.strip_suffix(b"\n")?).into())
}

/// Lists the attached devices of the whole kernel, each with its [`backing_file`].
pub fn attached() -> Vec<(PathBuf, PathBuf)> {
    numbers().into_iter().filter_map(|number| Some((path(number), backing_file(number)?))).collect()
}

/// Reads the state of a device. `None` if it is not attached or does not exist.
///
/// # Errors
/// The device cannot be opened, or is no loop device.
pub fn status(device: &Path) -> Result<Option<Status>> {
    // SAFETY: the structure is plain integers and byte arrays, for which all zero bytes are a valid value.
    let mut info: LoopInfo64 = unsafe { std::mem::zeroed() };
    let read = open(device, READ_ONLY).and_then(|file| {
        // SAFETY: the kernel writes one struct loop_info64 to `info`, which outlives the call.
        Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), LOOP_GET_STATUS64, &raw mut info) })
            .map_err(|e| Error::at("LOOP_GET_STATUS64", device, e))
    });
    match read {
        Ok(_) => Ok(Some(Status {
            file: (info.device, info.inode),
            read_only: info.flags & LO_FLAGS_READ_ONLY != 0,
            autoclear: info.flags & LO_FLAGS_AUTOCLEAR != 0,
            direct: info.flags & LO_FLAGS_DIRECT_IO != 0,
        })),
        Err(error) if is_absent(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Detaches a device from its backing file. If the device is in use, the kernel detaches it on the last close. It is
/// not an error if the device is not attached.
///
/// # Errors
/// The device cannot be opened, or is no loop device.
pub fn detach(device: &Path) -> Result<()> {
    request(device, "LOOP_CLR_FD", LOOP_CLR_FD).or_else(|error| if is_absent(&error) { Ok(()) } else { Err(error) })
}

/// Resizes a device to the current size of its backing file.
///
/// # Errors
/// ENXIO if the device is not attached.
pub fn set_capacity(device: &Path) -> Result<()> {
    request(device, "LOOP_SET_CAPACITY", LOOP_SET_CAPACITY)
}

/// Keeps a device from punching holes into its file. This lasts until the device is [removed](remove).
///
/// # Errors
/// The device does not exist, or /sys is read-only.
pub fn forbid_discard(number: u32) -> Result<()> {
    let path = PathBuf::from(format!("{SYS_BLOCK}/loop{number}/queue/discard_max_bytes"));
    std::fs::write(&path, "0").map_err(|e| Error::at("write", &path, e))
}

/// Creates the device with this number.
///
/// # Errors
/// EEXIST if the device exists already.
pub fn add(number: u32) -> Result<()> {
    control("LOOP_CTL_ADD", LOOP_CTL_ADD, number).map(drop)
}

/// Removes the device with this number.
///
/// # Errors
/// EBUSY if it is attached or open, ENODEV if it does not exist.
pub fn remove(number: u32) -> Result<()> {
    control("LOOP_CTL_REMOVE", LOOP_CTL_REMOVE, number).map(drop)
}

/// Returns true if the error says that the device is not attached or does not exist.
fn is_absent(error: &Error) -> bool {
    error.is(Errno::ENXIO) || error.is(Errno::ENOENT)
}

/// Issues an ioctl on /dev/loop-control, and returns the device number that it yields.
fn control(name: &'static str, request: libc::Ioctl, number: u32) -> Result<u32> {
    let control = open(Path::new(CONTROL), READ_WRITE)?;
    // SAFETY: the requests of this device take a number by value, or nothing.
    let result = unsafe { libc::ioctl(control.as_raw_fd(), request, libc::c_ulong::from(number)) };
    Errno::result(result).map(i32::cast_unsigned).map_err(|e| Error::new(name, CONTROL, e))
}

/// Issues an ioctl without an argument on a loop device.
fn request(device: &Path, name: &'static str, request: libc::Ioctl) -> Result<()> {
    let file = open(device, READ_ONLY)?;
    // SAFETY: the requests that are passed here take no argument.
    Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), request, 0) })
        .map(drop)
        .map_err(|e| Error::at(name, device, e))
}

fn open(path: &Path, write: bool) -> Result<File> {
    OpenOptions::new().read(true).write(write).open(path).map_err(|e| Error::at("open", path, e))
}
