//! Finds a file system by its label, on any disk or partition, and reads a file from it. This is how a machine gets its
//! first configuration from a USB stick or from cloud-init's `cidata` volume.

use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};

use linux::mount::MsFlags;

use super::esp::Mounted;
use super::{Error, inventory};
use crate::machine::Paths;

/// The number of bytes to read at the start of a device, which covers the superblocks that hold labels.
const HEAD_BYTES: u64 = 64 << 10;
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Reads the file `name` from the volume with this label. Returns `DEVICE:NAME` and the file's text, or `None` if there
/// is no such volume. The label's case is ignored, since FAT and ISO 9660 tools often force upper case.
pub(super) fn read(paths: &Paths, label: &str, name: &str) -> Result<Option<(String, String)>, Error> {
    let labelled = |device: &String, size: u64| {
        // Without O_NONBLOCK, opening a CD drive closes its tray. A device that cannot be read has no label.
        let file = File::options().read(true).custom_flags(nix::libc::O_NONBLOCK).open(paths.at(device)).ok()?;
        let (fstype, found) = identify(&file, size)?;
        if found.eq_ignore_ascii_case(label) { Some((device.clone(), fstype)) } else { None }
    };
    let mut volumes = Vec::new();
    for disk in inventory::devices(paths) {
        // A hybrid ISO image has the label on the disk and on a partition, which must not count as two volumes.
        if let Some(whole_disk) = labelled(&disk.device, disk.size) {
            volumes.push(whole_disk);
        } else {
            volumes.extend(disk.partitions.iter().filter_map(|partition| labelled(&partition.device, partition.size)));
        }
    }
    let (device, fstype) = match &volumes[..] {
        [] => return Ok(None),
        [volume] => volume,
        [(first, _), (second, _), ..] => return Err(Error::SameLabel(first.clone(), second.clone(), label.to_owned())),
    };
    let mounted = Mounted::new(paths, &paths.at(device), fstype, MsFlags::MS_RDONLY | MsFlags::MS_NODEV)?;
    let place = format!("{device}:{name}");
    let mut text = String::new();
    let failed = Error::at(place.as_ref());
    let file = File::open(mounted.0.join(name)).map_err(&failed)?;
    let length = file.take(MAX_FILE_BYTES + 1).read_to_string(&mut text).map_err(&failed)?;
    if length as u64 > MAX_FILE_BYTES {
        return Err(failed(std::io::ErrorKind::FileTooLarge.into()));
    }
    Ok(Some((place.clone(), text)))
}

/// Returns the type and label of the file system on a device of `size` bytes.
fn identify(device: &File, size: u64) -> Option<(&'static str, String)> {
    let tail_bytes = 0;
    let ends = inventory::read_ends(device, size.min(HEAD_BYTES), tail_bytes).ok()?;
    let (fstype, label) = ends.label()?;
    let in_directory = if fstype == "vfat" { fat_label(device, &ends.head) } else { None };
    Some((fstype, in_directory.unwrap_or_else(|| label.to_owned())))
}

/// Reads the label at the beginning of FAT's root directory. The boot sector has a copy of the label, but that copy is
/// unreliable, because Windows leaves it set to `NO NAME`.
fn fat_label(device: &File, boot_sector: &[u8]) -> Option<String> {
    const VOLUME_ID: u8 = 0x08;
    const ARCHIVE: u8 = 0x20;
    const DELETED: u8 = 0xe5;
    // Reads a little-endian number from the boot sector.
    let number = |offset: usize, size: usize| {
        let mut bytes = [0; 8];
        bytes[..size].copy_from_slice(&boot_sector[offset..offset + size]);
        u64::from_le_bytes(bytes)
    };
    // These are fields of the BIOS parameter block, each given by its offset and size.
    let sector_bytes = number(11, 2);
    let cluster_sectors = number(13, 1);
    let reserved_sectors = number(14, 2);
    let tables = number(16, 1);
    // The root directory follows the allocation tables. The field at 22 is the size of one table, or 0 in FAT32.
    let root_sector = match number(22, 2) {
        // FAT32 has the size of a table at 36, and the cluster of the root directory at 44. The first cluster after the
        // tables has the number 2.
        0 => reserved_sectors + tables * number(36, 4) + number(44, 4).checked_sub(2)? * cluster_sectors,
        table_sectors => reserved_sectors + tables * table_sectors,
    };
    let mut directory = [0; 4096];
    device.read_exact_at(&mut directory, root_sector * sector_bytes).ok()?;
    // A directory entry has 32 bytes, with the name in the first 11 and the attributes in the next one. An entry
    // that starts with 0 ends the directory.
    let mut entries = directory.chunks(32).take_while(|entry| entry[0] != 0);
    let entry = entries.find(|entry| entry[0] != DELETED && entry[11] & !ARCHIVE == VOLUME_ID)?;
    Some(String::from_utf8_lossy(&entry[..11]).trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs mkfs.vfat, mlabel and blkid"]
    fn the_label_of_fat_is_the_one_that_blkid_reads() {
        // `label_offset` is the place of the boot sector's copy of the label, which is overwritten as Windows does.
        for (bits, label_offset) in [(16, 43), (32, 71)] {
            let directory = tempfile::tempdir().unwrap();
            let script = format!(
                "mkfs.vfat -C -F {bits} -n CIDATA disk 65536 && printf 'NO NAME' | dd of=disk bs=1 seek={label_offset} \
                 conv=notrunc && test $(blkid -p -s LABEL -o value disk) = CIDATA"
            );
            crate::tests::shell(directory.path(), &script);
            let disk = File::open(directory.path().join("disk")).unwrap();
            assert_eq!(identify(&disk, HEAD_BYTES), Some(("vfat", "CIDATA".to_owned())));
        }
    }
}
