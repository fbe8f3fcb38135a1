//! Corten's partitions.
//!
//! The table itself records that a partition has no file system yet. Guessing that from the contents could not tell an
//! interrupted format from a damaged file system, which must never be formatted.

use crate::gpt::{Partition, Table};
use crate::guid::Guid;

pub const MIB: u64 = 1 << 20;

/// Partition type of the ESP, which holds the boot loader and both slots.
pub const ESP: Guid = Guid(0xc12a7328_f81f_11d2_ba4b_00a0c93ec93b);
/// Partition type of STATE, which holds the machine's configuration and identity.
pub const STATE: Guid = Guid(0x6f1d3c52_8a47_4be0_9d35_c07e5a1b7e01);
/// Partition type of DATA, which is mounted on /var.
pub const DATA: Guid = Guid(0x6f1d3c52_8a47_4be0_9d35_c07e5a1b7e02);
/// Partition type of a user volume, which has a disk of its own.
pub const VOLUME: Guid = Guid(0x6f1d3c52_8a47_4be0_9d35_c07e5a1b7e03);

/// Names of the device-mapper mappings of an encrypted STATE and DATA.
pub const STATE_MAPPING: &str = "corten-state";
pub const DATA_MAPPING: &str = "corten-data";
/// Size of the LUKS2 header, with all key slots, at the start of an encrypted partition.
pub const LUKS_HEADER_BYTES: u64 = 4 * MIB;

/// Precedes the name of a user volume in the name of its partition.
const VOLUME_PREFIX: &str = "u-";

const ESP_BYTES: u64 = 1024 * MIB;
const STATE_BYTES: u64 = 64 * MIB;

/// Size of the raw image. Its DATA is a stub of one MiB, and each copy of the table takes another.
pub const IMAGE_BYTES: u64 = ESP_BYTES + STATE_BYTES + 3 * MIB;
/// Size of the smallest disk with room for container images.
pub const MIN_DISK_BYTES: u64 = 3072 * MIB;

/// Disk GUID of every raw image. Its partitions have the following numbers.
const IMAGE_GUID: Guid = Guid(0x2b9e64d7_51c3_4f08_a6d2_c07e5a1b7e00);
/// The first of the attribute bits whose meaning depends on the partition type.
const UNFORMATTED: u64 = 1 << 48;
/// Marks a partition whose file system is inside a LUKS2 volume.
const ENCRYPTED: u64 = 1 << 49;

impl Table {
    /// Lays out a disk of at least [`IMAGE_BYTES`], with STATE and DATA marked as unformatted.
    pub fn new(sector_size: u64, disk_size: u64, mut new_guid: impl FnMut() -> Guid) -> Table {
        let mut table = Table { sector_size, disk_size, guid: new_guid(), partitions: Vec::new() };
        let mut start = MIB;
        let rows =
            [(ESP, "ESP", ESP_BYTES, 0), (STATE, "STATE", STATE_BYTES, UNFORMATTED), (DATA, "DATA", MIB, UNFORMATTED)];
        for (number, (kind, name, size, attributes)) in (1..).zip(rows) {
            let name = name.to_owned();
            table.partitions.push(Partition { number, kind, guid: new_guid(), start, size, attributes, name });
            start += size;
        }
        table.grow();
        table
    }

    /// Lays out a disk with one user volume, marked as unformatted. The name has at most 34 characters.
    pub fn for_volume(name: &str, sector_size: u64, disk_size: u64, mut new_guid: impl FnMut() -> Guid) -> Table {
        let mut table = Table { sector_size, disk_size, guid: new_guid(), partitions: Vec::new() };
        let name = format!("{VOLUME_PREFIX}{name}");
        let size = (table.usable_end() / MIB * MIB).saturating_sub(MIB);
        let guid = new_guid();
        let attributes = UNFORMATTED;
        table.partitions.push(Partition { number: 1, kind: VOLUME, guid, start: MIB, size, attributes, name });
        table
    }

    /// Returns the name of the user volume on the disk, if it has one.
    pub fn volume_name(&self) -> Option<&str> {
        self.find(VOLUME)?.name.strip_prefix(VOLUME_PREFIX)
    }

    /// Lays out the raw image, with 512-byte sectors and fixed GUIDs.
    pub fn image() -> Table {
        let mut next = IMAGE_GUID.0;
        Table::new(512, IMAGE_BYTES, || {
            next += 1;
            Guid(next - 1)
        })
    }

    /// Returns true if the disk still has the GUIDs that all copies of the raw image share.
    pub fn is_image(&self) -> bool {
        self.guid == IMAGE_GUID
    }

    /// Finds the first partition of a type.
    pub fn find(&self, kind: Guid) -> Option<&Partition> {
        self.partitions.iter().find(|partition| partition.kind == kind)
    }

    /// Returns true if the disk has STATE and DATA.
    pub fn is_corten(&self) -> bool {
        self.find(STATE).is_some() && self.find(DATA).is_some()
    }

    /// Returns true if a partition has this unique GUID, in upper or lower case.
    pub fn has_partition(&self, guid: &str) -> bool {
        self.partitions.iter().any(|partition| partition.guid.to_string().eq_ignore_ascii_case(guid))
    }

    /// Returns true if there is a partition of this type and it is not marked as unformatted.
    pub fn is_formatted(&self, kind: Guid) -> bool {
        self.find(kind).is_some_and(|partition| partition.attributes & UNFORMATTED == 0)
    }

    /// Marks the partitions of these types as formatted or unformatted.
    pub fn set_formatted(&mut self, kinds: &[Guid], formatted: bool) {
        for partition in self.partitions.iter_mut().filter(|partition| kinds.contains(&partition.kind)) {
            let old = partition.attributes;
            partition.attributes = if formatted { old & !UNFORMATTED } else { old & !ENCRYPTED | UNFORMATTED };
        }
    }

    /// Returns true if STATE and DATA are formatted and encrypted.
    pub fn is_encrypted(&self) -> bool {
        let is_encrypted = |partition: &Partition| partition.attributes & (ENCRYPTED | UNFORMATTED) == ENCRYPTED;
        [STATE, DATA].into_iter().all(|kind| self.find(kind).is_some_and(is_encrypted))
    }

    /// Marks STATE and DATA as formatted and encrypted, until they are marked as unformatted.
    pub fn set_encrypted(&mut self) {
        for partition in self.partitions.iter_mut().filter(|partition| [STATE, DATA].contains(&partition.kind)) {
            partition.attributes = partition.attributes & !UNFORMATTED | ENCRYPTED;
        }
    }

    /// Extends DATA to the last whole MiB of the disk, unless another partition follows it.
    pub fn grow(&mut self) {
        let end = self.usable_end() / MIB * MIB;
        if let Some(last) = self.partitions.iter_mut().max_by_key(|partition| partition.start)
            && last.kind == DATA
        {
            last.size = last.size.max(end.saturating_sub(last.start));
        }
    }
}

/// Returns how much of a DATA partition of `size` bytes is kept from pods, in percent: the default quota of the store,
/// within 1 to 5 percent.
pub fn reserved_percent(size: u64) -> u64 {
    (2048 * MIB * 100 / size.max(1)).clamp(1, 5)
}

/// Formats a size as disks are labelled: in decimal units, with three significant digits.
pub fn format_size(bytes: u64) -> String {
    let units = [("TB", 1e12), ("GB", 1e9), ("MB", 1e6)].map(|(unit, scale)| (unit, bytes as f64 / scale));
    let (unit, value) = units.into_iter().find(|(_, value)| *value >= 0.9995).unwrap_or(units[2]);
    let decimals = usize::from(value < 99.95) + usize::from(value < 9.995);
    format!("{value:.decimals$}{unit}")
}
