//! Creates and removes device-mapper mappings, such as dm-verity and dm-crypt, as dmsetup(8) does.
//!
//! The kernel module `dm-mod` and the target's module must be loaded. udev is not needed, because devtmpfs creates the
//! device nodes.
#![allow(unsafe_code)]

use crate::{Error, Result};
use nix::errno::Errno;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

const CONTROL: &str = "/dev/mapper/control";

/// The name and number of an ioctl of linux/dm-ioctl.h.
type Command = (&'static str, libc::Ioctl);
const DEV_CREATE: Command = ("DM_DEV_CREATE", 0xC138_FD03);
const DEV_REMOVE: Command = ("DM_DEV_REMOVE", 0xC138_FD04);
/// Resumes the device, as long as `DM_SUSPEND_FLAG` is not set.
const DEV_RESUME: Command = ("DM_DEV_SUSPEND", 0xC138_FD06);
const TABLE_LOAD: Command = ("DM_TABLE_LOAD", 0xC138_FD09);

const DM_READONLY_FLAG: u32 = 1;
/// Makes the kernel wipe its copies of the request, which may hold a key.
const DM_SECURE_DATA_FLAG: u32 = 1 << 15;

/// The layout of struct dm_ioctl, followed by one struct dm_target_spec and its parameters.
#[repr(C)]
struct Request {
    version: [u32; 3],
    data_size: u32,
    data_start: u32,
    target_count: u32,
    open_count: i32,
    flags: u32,
    event_nr: u32,
    padding: u32,
    dev: u64,
    name: [u8; 128],
    // The kernel's 129 bytes of `uuid` and 7 bytes of `data`, which end struct dm_ioctl.
    uuid: [u8; 136],
    sector_start: u64,
    length: u64,
    status: i32,
    next: u32,
    target_type: [u8; 16],
    parameters: [u8; 1024],
}

/// A table of one line, which covers the whole mapping. Not `Debug`, because the parameters may hold a key.
#[derive(Clone, Copy)]
pub struct Table<'a> {
    /// The size of the mapping in units of 512 bytes.
    pub sectors: u64,
    /// The target type, such as `verity` or `crypt`.
    pub target: &'a str,
    /// The rest of the line, as the kernel's documentation of the target gives it.
    pub parameters: &'a str,
    pub read_only: bool,
}

/// Creates the mapping `name` and returns its device node, /dev/dm-N.
///
/// # Errors
/// EBUSY if the name is taken, E2BIG if the name, target or parameters are too long. If the kernel rejects the
/// table, its log says why, and the mapping is removed again.
pub fn create(name: &str, table: &Table<'_>) -> Result<PathBuf> {
    let mut load = Request::new(name)?;
    load.target_count = 1;
    load.length = table.sectors;
    if table.read_only {
        load.flags |= DM_READONLY_FLAG;
    }
    fill(&mut load.target_type, table.target, name)?;
    fill(&mut load.parameters, table.parameters, name)?;

    let device = Request::new(name)?.send(DEV_CREATE, name)?;
    if let Err(error) = load.send(TABLE_LOAD, name).and_then(|_| Request::new(name)?.send(DEV_RESUME, name)) {
        // Frees the name for another attempt. The first error is the one that explains the failure.
        let _ = remove(name);
        return Err(error);
    }
    Ok(PathBuf::from(format!("/dev/dm-{}", libc::minor(device))))
}

/// Removes the mapping `name`, if there is one.
///
/// # Errors
/// EBUSY while it is mounted or open.
pub fn remove(name: &str) -> Result<()> {
    match Request::new(name)?.send(DEV_REMOVE, name) {
        Err(error) if !error.is(Errno::ENXIO) => Err(error),
        _ => Ok(()),
    }
}

/// Looks for the mapping `name` in `sys_block`, which is normally /sys/block, and returns its device node.
pub fn find(sys_block: &Path, name: &str) -> Option<PathBuf> {
    let named = |entry: &std::fs::DirEntry| {
        std::fs::read_to_string(entry.path().join("dm/name")).is_ok_and(|found| found.trim_end() == name)
    };
    Some(Path::new("/dev").join(std::fs::read_dir(sys_block).ok()?.flatten().find(named)?.file_name()))
}

impl Request {
    fn new(name: &str) -> Result<Request> {
        // SAFETY: the structure is plain integers and byte arrays, for which all zero bytes are a valid value.
        let mut request: Request = unsafe { std::mem::zeroed() };
        // The version of the ioctl interface that all current kernels implement.
        request.version = [4, 0, 0];
        request.data_size = size_of::<Request>() as u32;
        request.data_start = std::mem::offset_of!(Request, sector_start) as u32;
        request.flags = DM_SECURE_DATA_FLAG;
        fill(&mut request.name, name, name)?;
        Ok(request)
    }

    /// Issues the ioctl, and returns the device number from the kernel's reply.
    fn send(mut self, (op, number): Command, name: &str) -> Result<u64> {
        let control = File::options().read(true).write(true).open(CONTROL);
        let control = control.map_err(|e| Error::new("open", CONTROL, e))?;
        // SAFETY: `self` begins with a struct dm_ioctl and outlives the call; the kernel stays within `data_size`.
        match unsafe { libc::ioctl(control.as_raw_fd(), number, &raw mut self) } {
            0 => Ok(self.dev),
            _ => Err(Error::last(op, name)),
        }
    }
}

/// Copies `text` into a zeroed field, leaving space for the terminating NUL. `name` names the mapping in an error.
fn fill(field: &mut [u8], text: &str, name: &str) -> Result<()> {
    if text.len() >= field.len() {
        return Err(Error::new("map", name, Errno::E2BIG));
    }
    field[..text.len()].copy_from_slice(text.as_bytes());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::mem::offset_of;

    #[test]
    fn a_request_has_the_layout_of_the_kernels_header() {
        let offsets = [offset_of!(Request, dev), offset_of!(Request, sector_start), offset_of!(Request, parameters)];
        // struct dm_ioctl has `dev` at offset 40 and is 312 bytes long. struct dm_target_spec adds 40 bytes.
        assert_eq!(offsets, [40, 312, 352]);
        // Bits 16 to 29 of an ioctl number hold the size of its argument.
        assert_eq!((TABLE_LOAD.1 >> 16) & 0x3FFF, 312);
    }

    #[test]
    fn a_name_without_room_for_the_nul_is_refused() {
        assert!(Request::new(&"n".repeat(127)).is_ok());
        assert!(Request::new(&"n".repeat(128)).is_err_and(|error| error.is(Errno::E2BIG)));
    }
}
