//! Reads the partition tables and superblocks of a disk, and describes them with the udev properties that blkid(8)
//! would give.

use std::fs::File;
use std::io::{self, Cursor};
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};

use disk_layout::{Guid, Table};
use nix::libc::{O_DIRECT, O_NONBLOCK};

use super::Found;
use super::record::{Facts, encode, sanitize};
use super::sysfs::{Device, Disk};
use crate::disks::signature::Ends;
use crate::machine::Paths;

/// The number of bytes to read at either end of a device, which covers all known signatures.
const END_BYTES: u64 = 132 * 1024;
/// `O_DIRECT` needs a buffer whose address is a multiple of this.
const ALIGNMENT: usize = 4096;

/// Examines a disk and its partitions. This does blocking I/O.
///
/// Partitions are read through the device node of the whole disk, because the kernel refuses to reread the partition
/// table while a partition's node is open. The reads use `O_DIRECT`, because the disk's page cache does not see what
/// was written through a partition.
pub(super) fn read(paths: &Paths, disk: &Disk) -> Found {
    let node = paths.at("/dev").join(&disk.whole.name);
    let file = File::options().read(true).custom_flags(O_DIRECT | O_NONBLOCK).open(node);
    file.map(|file| examine(&file, disk)).unwrap_or_default()
}

/// Examines an open disk. The result is empty if the disk cannot be read.
pub(super) fn examine(file: &File, disk: &Disk) -> Found {
    let Ok(whole) = ends(file, &disk.whole) else { return Found::new() };
    let table = Table::read(&mut Cursor::new(&whole.head), disk.sector_size, disk.whole.bytes).ok().flatten();
    let mut found = Found::new();
    for device in disk.devices() {
        let mut facts = match &device.partition {
            None => describe_format(&whole),
            Some(_) => ends(file, device).map(|ends| describe_format(&ends)).unwrap_or_default(),
        };
        let number = device.partition.as_ref().map(|partition| partition.number);
        if let Some(table) = &table {
            gpt(table, number, &mut facts);
        } else if !disk.partitions.is_empty() {
            mbr(&whole.head, number, &mut facts);
        }
        found.insert(device.name.clone(), facts);
    }
    found
}

/// Reads the first and the last bytes of `device` from the file of its whole disk.
fn ends(file: &File, device: &Device) -> io::Result<Ends> {
    let start = device.partition.as_ref().map_or(0, |partition| partition.start);
    let length = device.bytes.min(END_BYTES);
    let read = |offset| {
        let mut buffer = vec![0; length as usize + ALIGNMENT];
        let skipped = buffer.as_ptr().align_offset(ALIGNMENT);
        let aligned = &mut buffer[skipped..][..length as usize];
        file.read_exact_at(aligned, offset).map(|()| aligned.to_vec())
    };
    Ok(Ends { head: read(start)?, tail: read(start + device.bytes - length)? })
}

/// Adds the properties of a GPT and, for a partition, those of its entry with this `number`.
fn gpt(table: &Table, number: Option<u32>, facts: &mut Facts) {
    facts.set("ID_PART_TABLE_TYPE", "gpt");
    facts.set("ID_PART_TABLE_UUID", &table.guid.to_string());
    let Some(entry) = table.partitions.iter().find(|entry| Some(entry.number) == number) else { return };
    facts.set("ID_PART_ENTRY_SCHEME", "gpt");
    facts.set("ID_PART_ENTRY_TYPE", &entry.kind.to_string());
    facts.set("ID_PART_ENTRY_UUID", &entry.guid.to_string());
    facts.set("ID_PART_ENTRY_NAME", &encode(&entry.name));
    facts.link("by-partuuid", &entry.guid.to_string());
    facts.link("by-partlabel", &encode(&entry.name));
}

/// Like [`gpt`], for an MBR.
fn mbr(head: &[u8], number: Option<u32>, facts: &mut Facts) {
    // An MBR ends with this signature, and has the disk's ID at byte 440.
    if head.get(510..512) != Some(b"\x55\xaa") {
        return;
    }
    let id = little_endian_hex(&head[440..444]);
    facts.set("ID_PART_TABLE_TYPE", "dos");
    facts.set("ID_PART_TABLE_UUID", &id);
    if let Some(uuid) = number.map(|number| format!("{id}-{number:02x}")) {
        facts.set("ID_PART_ENTRY_SCHEME", "dos");
        facts.set("ID_PART_ENTRY_UUID", &uuid);
        facts.link("by-partuuid", &uuid);
    }
}

/// Formats a little-endian number in hexadecimal, with two digits for each byte.
fn little_endian_hex(bytes: &[u8]) -> String {
    hex::encode(bytes.iter().rev().copied().collect::<Vec<u8>>())
}

/// Describes the file system or other format of a device. Every recognized format gets an `ID_FS_TYPE`, since lsblk
/// reports what udev has recorded, and Rook treats a disk without a type as empty.
fn describe_format(ends: &Ends) -> Facts {
    let mut facts = Facts::default();
    let Some(name) = ends.format() else { return facts };
    let bytes = |range: Range<usize>| ends.head.get(range).unwrap_or_default();
    let text = |range| {
        let before_nul = bytes(range).split(|byte| *byte == 0).next().unwrap_or_default();
        String::from_utf8_lossy(before_nul).trim_end().to_owned()
    };
    let uuid = |at| {
        let bits = bytes(at..at + 16).try_into().map_or(0, u128::from_be_bytes);
        if bits == 0 { String::new() } else { Guid(bits).to_string() }
    };
    // FAT has a 4-byte volume ID at `at`, which is shown as two halves, followed by an 11-byte label.
    let fat = |at: usize| {
        let low = little_endian_hex(bytes(at..at + 2));
        let high = little_endian_hex(bytes(at + 2..at + 4));
        let id = format!("{high}-{low}").to_uppercase();
        let label = text(at + 4..at + 15);
        if label == "NO NAME" { (id, String::new()) } else { (id, label) }
    };
    let none = || (String::new(), String::new());
    // The numbers are the byte offsets of the UUID and the label in each format's superblock.
    let (kind, usage, (id, label)) = match name {
        "ext4" => (name, "filesystem", (uuid(1024 + 104), text(1024 + 120..1024 + 136))),
        "xfs" => (name, "filesystem", (uuid(32), text(108..120))),
        "btrfs" => (name, "filesystem", (uuid(0x10020), text(0x1012b..0x1022b))),
        // FAT32, which has its name at byte 82, keeps the volume ID at a later offset than FAT12 and FAT16.
        "vfat" => (name, "filesystem", fat(if bytes(82..87) == b"FAT32" { 67 } else { 39 })),
        "iso9660" => (name, "filesystem", (String::new(), ends.iso_label().unwrap_or_default().to_owned())),
        "swap" => (name, "other", (uuid(1036), text(1052..1068))),
        // Only LUKS2 has a label. Byte 7 holds the version.
        "LUKS" => {
            let label = if bytes(7..8) == [2] { text(24..72) } else { String::new() };
            ("crypto_LUKS", "crypto", (text(168..208), label))
        }
        "LVM" => ("LVM2_member", "raid", none()),
        "Linux RAID" => ("linux_raid_member", "raid", none()),
        "Ceph" => ("ceph_bluestore", "other", none()),
        "ZFS" => ("zfs_member", "filesystem", none()),
        _ => (name, "filesystem", none()),
    };
    facts.set("ID_FS_TYPE", kind);
    facts.set("ID_FS_USAGE", usage);
    for (key, encoded_key, directory, value) in
        [("ID_FS_UUID", "ID_FS_UUID_ENC", "by-uuid", id), ("ID_FS_LABEL", "ID_FS_LABEL_ENC", "by-label", label)]
    {
        facts.set(key, &sanitize(&value));
        facts.set(encoded_key, &encode(&value));
        facts.link(directory, &encode(&value));
    }
    facts
}
