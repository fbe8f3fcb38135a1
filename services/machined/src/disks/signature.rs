//! Recognises file systems and other formats, so that an administrator sees what a disk holds before erasing it.

use std::ops::Range;

use disk_layout::ext4;

/// The name, offset and magic bytes of each format. Containers such as RAID come first, because the signature of the
/// file system inside them may be visible too.
const AT_START: &[(&str, usize, &[u8])] = &[
    (RAID, 0, RAID_MAGIC),
    (RAID, 4096, RAID_MAGIC),
    ("LUKS", 0, b"LUKS\xba\xbe"),
    ("LVM", 512 + 24, b"LVM2 001"),
    ("Ceph", 0, b"bluestore block device"),
    ("ZFS", 128 * 1024, b"\x0c\xb1\xba\x00\x00\x00\x00\x00"),
    (ISO, ISO_DESCRIPTOR + 1, b"CD001"),
    ("xfs", 0, b"XFSB"),
    ("btrfs", 0x10040, b"_BHRfS_M"),
    ("ntfs", 3, b"NTFS    "),
    ("exfat", 3, b"EXFAT   "),
    ("vfat", 82, b"FAT32   "),
    ("vfat", 54, b"FAT1"),
    ("swap", 4086, b"SWAPSPACE2"),
    ("ext4", 1024 + 56, b"\x53\xef"),
];

const RAID: &str = "Linux RAID";
const RAID_MAGIC: &[u8] = b"\xfc\x4e\x2b\xa9";
const ISO: &str = "iso9660";
/// Offset of the primary volume descriptor.
const ISO_DESCRIPTOR: usize = 16 * 2048;

/// The first and the last bytes of a device.
#[derive(Debug, Default)]
pub(super) struct Ends {
    pub(super) head: Vec<u8>,
    pub(super) tail: Vec<u8>,
}

impl Ends {
    pub(super) fn is_blank(&self) -> bool {
        const ZEROES: [u8; 4096] = [0; 4096];
        self.head.chunks(ZEROES.len()).chain(self.tail.chunks(ZEROES.len())).all(|chunk| ZEROES.starts_with(chunk))
    }

    pub(super) fn format(&self) -> Option<&'static str> {
        // RAID metadata of versions 0.90 and 1.0 is near the end. Every sector is checked, because the tail may not
        // start at a 4 KiB boundary.
        if self.tail.chunks(512).any(|sector| sector.starts_with(RAID_MAGIC)) {
            return Some(RAID);
        }
        let has = |offset: usize, magic| self.head.get(offset..).is_some_and(|rest| rest.starts_with(magic));
        AT_START.iter().find(|(_, offset, magic)| has(*offset, magic)).map(|(name, ..)| *name)
    }

    /// Names the format, with its label if it has one.
    pub(super) fn describe(&self) -> Option<String> {
        let name = self.format()?;
        let label = self.iso_label().or_else(|| ext4::label(&self.head));
        // A label on a RAID member belongs to the file system inside the array, so it is not shown.
        Some(match label.filter(|label| !label.is_empty() && name != RAID) {
            Some(label) => format!("{name} {label:?}"),
            None => name.to_owned(),
        })
    }

    /// Returns the type and label of an ISO 9660, ext4 or FAT file system.
    pub(super) fn label(&self) -> Option<(&'static str, &str)> {
        // FAT's boot sector has an 11-byte label followed by "FAT". The label is at byte 43, or at byte 71 in FAT32.
        let fat = |offset: usize| {
            let label = self.head.get(offset..offset + 11 + b"FAT".len())?.strip_suffix(b"FAT")?;
            Some(("vfat", std::str::from_utf8(label).ok()?.trim_end()))
        };
        let iso = self.iso_label().map(|label| (ISO, label));
        let ext = ext4::label(&self.head).map(|label| ("ext4", label));
        iso.or(ext).or_else(|| fat(43)).or_else(|| fat(71))
    }

    /// Returns the volume identifier of an ISO 9660 file system.
    pub(super) fn iso_label(&self) -> Option<&str> {
        self.iso_field(40..72)
    }

    /// Returns the volume set identifier of an ISO 9660 file system.
    pub(super) fn iso_volume_set(&self) -> Option<&str> {
        self.iso_field(190..318)
    }

    /// Reads the text at these offsets of the primary volume descriptor.
    fn iso_field(&self, bytes: Range<usize>) -> Option<&str> {
        let descriptor = self.head.get(ISO_DESCRIPTOR..).filter(|rest| rest.starts_with(b"\x01CD001"))?;
        // The standard pads with blanks, but blkid also takes NULs.
        Some(std::str::from_utf8(descriptor.get(bytes)?).ok()?.trim_end_matches([' ', '\0']))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_are_named() {
        // Builds a device with the given bytes at the given offsets. ext4 has its magic number at 1080 and its label at
        // 1144.
        let ends = |parts: &[(usize, &[u8])]| {
            let mut head = vec![0; 1 << 18];
            for (offset, bytes) in parts {
                head[*offset..][..bytes.len()].copy_from_slice(bytes);
            }
            Ends { head, tail: vec![0; 8192] }
        };
        assert!(ends(&[]).is_blank());
        assert_eq!(ends(&[(9, b"x")]).describe(), None);
        assert_eq!(ends(&[(512, b"LABELONE"), (536, b"LVM2 001")]).describe().unwrap(), "LVM");
        // A member of a RAID mirror looks like plain ext4, except for the RAID metadata at its end.
        let mut mirror = ends(&[(1080, b"\x53\xef"), (1144, b"home")]);
        assert_eq!(mirror.describe().unwrap(), "ext4 \"home\"");
        mirror.tail[..4].copy_from_slice(RAID_MAGIC);
        assert_eq!(mirror.describe().unwrap(), "Linux RAID");
        assert_eq!(ends(&[(43, b"CIDATA     FAT12   ")]).label(), Some(("vfat", "CIDATA")));
        assert_eq!(ends(&[(71, b"cidata     FAT32   ")]).label(), Some(("vfat", "cidata")));
        assert_eq!(ends(&[(1080, b"\x53\xef"), (1144, b"corten-config")]).label(), Some(("ext4", "corten-config")));
        let label = format!("{:16}", "CORTEN");
        // The ISO 9660 descriptor starts at 32768, and has the label 40 bytes later.
        assert_eq!(ends(&[(32768, b"\x01CD001"), (32808, label.as_bytes())]).iso_label(), Some("CORTEN"));
    }

    #[test]
    #[ignore = "needs disk tools such as mkfs, sfdisk and blkid"]
    fn volumes_of_the_usual_tools_are_named_and_found_by_their_label() {
        let luks = "cryptsetup luksFormat -q --disable-locks --pbkdf pbkdf2 --pbkdf-force-iterations 1000 disk data";
        // Each command formats the file `disk`. The file `data` serves as user data or as a key.
        for (command, description, label) in [
            ("cloud-localds disk data", "iso9660 \"cidata\"", Some((ISO, "cidata"))),
            ("cloud-localds --filesystem vfat disk data", "vfat", Some(("vfat", "cidata"))),
            ("mkfs.vfat -F 16 -n CIDATA disk", "vfat", Some(("vfat", "CIDATA"))),
            ("mkfs.vfat -F 32 disk && mlabel -i disk ::CIDATA", "vfat", Some(("vfat", "CIDATA"))),
            ("mkfs.ext4 -L corten-config disk", "ext4 \"corten-config\"", Some(("ext4", "corten-config"))),
            ("mkfs.xfs disk", "xfs", None),
            ("mkswap --pagesize 4096 disk", "swap", None),
            (luks, "LUKS", None),
        ] {
            let directory = tempfile::tempdir().unwrap();
            crate::tests::shell(directory.path(), &format!("truncate -s 320M disk && echo text > data && {command}"));
            let disk = std::fs::File::open(directory.path().join("disk")).unwrap();
            let ends = crate::disks::inventory::read_ends(&disk, disk.metadata().unwrap().len(), 1 << 20).unwrap();
            assert_eq!((ends.describe().as_deref(), ends.label()), (Some(description), label), "{command}");
        }
    }
}
