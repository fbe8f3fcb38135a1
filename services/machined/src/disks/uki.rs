//! Checks a unified kernel image (UKI) before a disk is erased for it.

use super::Error;

/// Largest image of which the ESP can hold two.
pub(crate) const MAX_BYTES: u64 = 500 * disk_layout::MIB;

/// Machine type in the header of a PE file for this processor.
const MACHINE: &[u8] = &arch::NATIVE.efi.machine.to_le_bytes();

/// A complete image of Corten for this processor.
#[derive(Debug)]
pub(super) struct Uki(Vec<u8>);

impl Uki {
    pub(super) fn check(bytes: Vec<u8>) -> Result<Uki, Error> {
        let header = number::<4>(&bytes, 0x3C).and_then(|offset| bytes.get(offset..));
        let header = header.filter(|header| bytes.starts_with(b"MZ") && header.starts_with(b"PE\0\0"));
        let header = header.ok_or(Error::Image("is not an EFI program; expected corten.efi"))?;
        if header.get(4..6) != Some(MACHINE) {
            return Err(Error::Image("is for another processor architecture"));
        }
        let sections = sections(&bytes, header).ok_or(Error::Image("is truncated"))?;
        let section = |wanted: &str| sections.iter().find(|(name, _)| name.starts_with(wanted.as_bytes()));
        let (Some(_), Some(_), Some((_, release))) = (section(".linux\0"), section(".initrd"), section(".osrel"))
        else {
            return Err(Error::Image("is not a unified kernel image; expected corten.efi"));
        };
        if !release.split(|byte| *byte == b'\n').any(|line| line == b"ID=corten") {
            return Err(Error::Image("is of another operating system"));
        }
        Ok(Uki(bytes))
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.0
    }
}

/// Returns the name and contents of each section, or `None` if one lies outside the file.
fn sections<'a>(file: &'a [u8], header: &'a [u8]) -> Option<Vec<(&'a [u8], &'a [u8])>> {
    const ENTRY_BYTES: usize = 40;
    let (count, optional_header) = (number::<2>(header, 6)?, number::<2>(header, 20)?);
    let table = header.get(24 + optional_header..)?.get(..count * ENTRY_BYTES)?;
    let section = |entry: &'a [u8]| {
        let (size, offset) = (number::<4>(entry, 16)?, number::<4>(entry, 20)?);
        Some((&entry[..8], file.get(offset..)?.get(..size)?))
    };
    table.chunks(ENTRY_BYTES).map(section).collect()
}

/// Reads a little-endian number of `N` bytes.
fn number<const N: usize>(bytes: &[u8], offset: usize) -> Option<usize> {
    Some(bytes.get(offset..offset + N)?.iter().rev().fold(0, |number, byte| number << 8 | usize::from(*byte)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn program(machine: &[u8], sections: &[(&str, &str)]) -> Vec<u8> {
        let mut file = [&b"MZ"[..], &[0; 58], &[64, 0, 0, 0], b"PE\0\0", machine, &[sections.len() as u8]].concat();
        file.resize(512, 0);
        for (index, (name, contents)) in sections.iter().enumerate() {
            let (entry, place) = (88 + 40 * index, [contents.len(), file.len()].map(|n| (n as u32).to_le_bytes()));
            file[entry..][..name.len()].copy_from_slice(name.as_bytes());
            file[entry + 16..][..8].copy_from_slice(place.as_flattened());
            file.extend(contents.bytes());
        }
        file
    }

    #[test]
    fn only_a_complete_image_of_corten_is_accepted() {
        let sections = [(".osrel", "NAME=Corten\nID=corten\n"), (".linux", "kernel"), (".initrd", "files")];
        let good = program(MACHINE, &sections);
        assert!(Uki::check(good.clone()).is_ok());
        for length in 0..good.len() {
            assert!(Uki::check(good[..length].to_vec()).is_err(), "{length}");
        }
        for (file, want) in [
            (vec![0; 4096], "not an EFI program"),
            (program(b"\x4c\x01", &sections), "another processor"),
            (program(MACHINE, &sections[..2]), "not a unified kernel image"),
            (program(MACHINE, &[(".osrel", "ID=debian\n"), sections[1], sections[2]]), "another operating system"),
        ] {
            assert!(Uki::check(file).unwrap_err().to_string().contains(want), "{want}");
        }
    }
}
