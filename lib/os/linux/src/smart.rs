//! Reads a disk's own assessment of its health: the SMART log of an NVMe disk, or the SMART status of an ATA disk.
#![allow(unsafe_code)]

use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;

use crate::block::Disk;
use crate::{Error, Result};

/// From linux/nvme_ioctl.h and scsi/sg.h.
const NVME_IOCTL_ADMIN_CMD: u32 = 0xC048_4E41;
const SG_IO: libc::Ioctl = 0x2285;
const SG_DXFER_NONE: i32 = -1;
/// The kernel resets a device that takes longer, so this is generous.
const TIMEOUT_MS: u32 = 60_000;

/// The temperature bit in NVMe's critical warning byte. It is ignored, because it clears when the disk cools down.
const TEMPERATURE: u8 = 1 << 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Health {
    /// The disk expects to fail, has run out of spare blocks or no longer takes writes.
    pub is_failing: bool,
    /// The part of the rated endurance that is used, which can exceed 100. Only NVMe disks report it.
    pub percentage_used: Option<u8>,
}

/// The layout of struct nvme_passthru_cmd.
#[repr(C)]
#[derive(Default)]
struct NvmeCommand {
    opcode: u8,
    flags: [u8; 3],
    namespace: u32,
    metadata: [u64; 2],
    address: u64,
    metadata_length: u32,
    length: u32,
    words: [u32; 6],
    timeout_ms: u32,
    result: u32,
}

/// The layout of struct sg_io_hdr, with addresses for its pointers.
#[repr(C)]
#[derive(Default)]
struct ScsiCommand {
    interface: i32,
    direction: i32,
    command_length: u8,
    sense_length: u8,
    vectors: u16,
    data_length: u32,
    data: usize,
    command: usize,
    sense: usize,
    timeout_ms: u32,
    rest: [u32; 11],
}

const _: () = assert!(size_of::<NvmeCommand>() == 72 && size_of::<ScsiCommand>() == 88);

/// Queries a disk. Returns `None` if it is neither NVMe nor ATA, lacks SMART, or is in standby. A disk in standby is
/// never woken up.
///
/// # Errors
/// The device cannot be opened, or the kernel does not pass the command on.
pub fn health(disk: &Disk) -> Result<Option<Health>> {
    let is_nvme = disk.device.starts_with("/dev/nvme");
    // Every SCSI-to-ATA translation layer reports this vendor. USB bridges, some of which hang when queried, do not.
    let is_ata = std::fs::read_to_string(disk.sysfs.join("device/vendor")).is_ok_and(|vendor| vendor.trim() == "ATA");
    if !is_nvme && !is_ata {
        return Ok(None);
    }
    let file = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(&disk.device);
    let file = file.map_err(|error| Error::new("open", &disk.device, error))?;
    let health = if is_nvme { nvme(&file) } else { ata(&file) };
    health.map_err(|error| Error::new("SMART", &disk.device, error))
}

fn nvme(file: &File) -> std::io::Result<Option<Health>> {
    let mut log = [0_u8; 512];
    // Opcode 2 is Get Log Page, and the namespace `u32::MAX` means the whole controller. The first word has the log's
    // length in 4-byte words minus one (127), and the ID of the SMART log (2).
    let mut command = NvmeCommand {
        opcode: 2,
        namespace: u32::MAX,
        address: log.as_mut_ptr().expose_provenance() as u64,
        length: 512,
        words: [127 << 16 | 2, 0, 0, 0, 0, 0],
        timeout_ms: TIMEOUT_MS,
        ..NvmeCommand::default()
    };
    // SAFETY: the command is a whole struct nvme_passthru_cmd that points to `length` bytes; both outlive the call.
    match unsafe { libc::ioctl(file.as_raw_fd(), NVME_IOCTL_ADMIN_CMD as _, &raw mut command) } {
        -1 => Err(std::io::Error::last_os_error()),
        // Byte 0 of the log is the critical warning, and byte 5 is the percentage used.
        0 => Ok(Some(Health { is_failing: log[0] & !TEMPERATURE != 0, percentage_used: Some(log[5]) })),
        _ => Ok(None),
    }
}

fn ata(file: &File) -> std::io::Result<Option<Health>> {
    // The command 0xE5 is CHECK POWER MODE. A Count register below 0x80 means that the disk is in standby.
    let Some([0x80..=0xFF, ..]) = ata_command(file, 0xE5, 0, [0, 0])? else { return Ok(None) };
    // The command 0xB0 with the feature 0xDA is SMART RETURN STATUS. A healthy disk returns the signature 4F C2
    // unchanged, and a disk that has exceeded a threshold returns F4 2C.
    let is_failing = match ata_command(file, 0xB0, 0xDA, [0x4F, 0xC2])? {
        Some([_, 0x4F, 0xC2]) => false,
        Some([_, 0xF4, 0x2C]) => true,
        _ => return Ok(None),
    };
    Ok(Some(Health { is_failing, percentage_used: None }))
}

/// Sends a command without data through ATA PASS-THROUGH (16), and returns the [`registers`] of its reply.
/// `middle` and `high` are the values of the LBA Mid and LBA High registers.
fn ata_command(file: &File, code: u8, feature: u8, [middle, high]: [u8; 2]) -> std::io::Result<Option<[u8; 3]>> {
    // 0x85 is the SCSI opcode, 3 is the protocol "non-data", and 0x20 (CK_COND) asks for the registers in the sense
    // data.
    let block: [u8; 16] = [0x85, 3 << 1, 0x20, 0, feature, 0, 0, 0, 0, 0, middle, 0, high, 0, code, 0];
    let mut sense = [0_u8; 32];
    let mut command = ScsiCommand {
        interface: i32::from(b'S'),
        direction: SG_DXFER_NONE,
        command_length: 16,
        sense_length: 32,
        command: block.as_ptr().expose_provenance(),
        sense: sense.as_mut_ptr().expose_provenance(),
        timeout_ms: TIMEOUT_MS,
        ..ScsiCommand::default()
    };
    // SAFETY: the command is a whole struct sg_io_hdr whose two buffers have the stated lengths; all outlive the call.
    match unsafe { libc::ioctl(file.as_raw_fd(), SG_IO, &raw mut command) } {
        -1 => Err(std::io::Error::last_os_error()),
        _ => Ok(registers(&sense)),
    }
}

/// Extracts the Count, LBA Mid and LBA High registers from sense data in descriptor (0x72) or fixed (0x70) format.
/// Returns `None` if the error bit of the Status register is set.
fn registers(sense: &[u8; 32]) -> Option<[u8; 3]> {
    // The offsets are from the SCSI/ATA Translation standard (SAT). The descriptor type 9 and the additional sense code
    // 00 1D each indicate that the sense data holds ATA registers.
    let (status, registers) = match sense[0] & 0x7F {
        0x72 if sense[8] == 9 => (sense[21], [sense[13], sense[17], sense[19]]),
        0x70 if sense[12..14] == [0, 0x1D] => (sense[4], [sense[6], sense[10], sense[11]]),
        _ => return None,
    };
    (status & 1 == 0).then_some(registers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registers_are_found_in_both_formats_of_sense_data() {
        // The registers are 7, 8 and 9. The status 0x50 means success, and 0x51 has the error bit.
        let descriptor = |status| vec![0x72, 1, 0, 0x1D, 0, 0, 0, 14, 9, 12, 0, 0, 0, 7, 0, 0, 0, 8, 0, 9, 0, status];
        for (mut sense, expected) in [
            (descriptor(0x50), Some([7, 8, 9])),
            (descriptor(0x51), None),
            // The fixed format, with the "valid" bit set in the first byte.
            (vec![0xF0, 0, 1, 0, 0x50, 0, 7, 10, 0, 0, 8, 9, 0, 0x1D], Some([7, 8, 9])),
            // The device has rejected the command.
            (vec![0x70, 0, 5, 0, 0, 0, 0, 10, 0, 0, 0, 0, 0x20, 0], None),
            (vec![], None),
        ] {
            sense.resize(32, 0);
            assert_eq!(registers(sense.as_slice().try_into().unwrap()), expected, "{sense:x?}");
        }
    }
}
