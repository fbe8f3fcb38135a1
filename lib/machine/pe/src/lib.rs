//! Portable Executable (PE) files, the format of UEFI programs: unified kernel images and their addons.
//!
//! Owns reading sections and appending them. Must never do I/O, or panic on a damaged file. Start reading at
//! [`Program::parse`].

use std::ops::Range;

/// The section in which an image of Corten carries its boot loader. systemd-stub ignores it.
pub const LOADER: &str = ".loader";

/// The section that tells GRUB where the kernel and the initramfs of an image are. systemd-stub ignores it.
pub const BIOS_INDEX: &str = ".bios";

/// The section from which systemd-stub takes kernel arguments, in a unified kernel image or an addon.
pub const CMDLINE: &str = ".cmdline";

/// Sections with which an addon would change more than the command line.
const OTHER_PAYLOADS: [&str; 5] = [".linux", ".initrd", ".ucode", ".dtb", ".dtbauto"];

/// Offsets of fields from the signature `PE\0\0`. Those from 24 on are in the optional header of PE32+.
const MACHINE: usize = 4;
const SECTION_COUNT: usize = 6;
const OPTIONAL_HEADER_SIZE: usize = 20;
const OPTIONAL_HEADER: usize = 24;
const INITIALIZED_DATA_SIZE: usize = OPTIONAL_HEADER + 8;
const SECTION_ALIGNMENT: usize = OPTIONAL_HEADER + 32;
const FILE_ALIGNMENT: usize = OPTIONAL_HEADER + 36;
const IMAGE_SIZE: usize = OPTIONAL_HEADER + 56;
const HEADERS_SIZE: usize = OPTIONAL_HEADER + 60;
const CHECKSUM: usize = OPTIONAL_HEADER + 64;
const CERTIFICATES_OFFSET: usize = OPTIONAL_HEADER + 144;
const CERTIFICATES_SIZE: usize = OPTIONAL_HEADER + 148;

const PE32_PLUS: usize = 0x20B;
const ENTRY_BYTES: usize = 40;
/// Flags of a section with initialized data that can only be read.
const READ_ONLY_DATA: usize = 0x4000_0040;

/// The fault in a file, as a phrase that follows its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("is not an EFI program")]
    NotAProgram,
    #[error("is truncated")]
    Truncated,
    #[error("is signed, and a new section would break the signature")]
    Signed,
    #[error("has no space for another section")]
    Full,
}

/// The fault in a signed addon, as a phrase that follows its name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddonError {
    #[error(transparent)]
    File(#[from] Error),
    #[error("holds the arguments {0:?}, which differ from machine.kernel.args")]
    OtherArguments(String),
    #[error("has a section {0}, but may hold only arguments")]
    OtherPayload(&'static str),
    #[error("has no signature")]
    Unsigned,
}

/// Returns the offsets of a section's contents in a file, of which `head` need only hold the headers.
pub fn locate(head: &[u8], name: &str) -> Option<Range<usize>> {
    let mut entries = head.get(headers(head).ok()?.1)?.chunks(ENTRY_BYTES).filter_map(read_entry);
    entries.find(|(found, ..)| *found == name.as_bytes()).map(|(_, place, _)| place)
}

/// Returns the offsets of the signature and of the table of sections.
fn headers(file: &[u8]) -> Result<(usize, Range<usize>), Error> {
    let is_header = |at: &usize| file.starts_with(b"MZ") && file.get(*at..at + 4) == Some(b"PE\0\0");
    let header = number::<4>(file, 0x3C).filter(is_header).ok_or(Error::NotAProgram)?;
    let field = |offset| number::<2>(file, header + offset).ok_or(Error::Truncated);
    let table = header + OPTIONAL_HEADER + field(OPTIONAL_HEADER_SIZE)?;
    Ok((header, table..table + field(SECTION_COUNT)? * ENTRY_BYTES))
}

/// Returns a section's name, the offsets of its contents, and their size with padding.
fn read_entry(entry: &[u8]) -> Option<(&[u8], Range<usize>, usize)> {
    let size = number::<4>(entry, 8)?;
    let padded = number::<4>(entry, 16)?;
    let offset = number::<4>(entry, 20)?;
    Some((entry[..8].split(|byte| *byte == 0).next()?, offset..offset + size.min(padded), padded))
}

/// A file whose sections all lie within it.
#[derive(Debug)]
pub struct Program<'a> {
    file: &'a [u8],
    /// Offset of the signature `PE\0\0`.
    header: usize,
    /// Offset of the first byte after the table of sections.
    table_end: usize,
    sections: Vec<(&'a [u8], &'a [u8])>,
}

impl<'a> Program<'a> {
    /// Reads the table of sections.
    ///
    /// # Errors
    /// [`Error::NotAProgram`] without the signatures `MZ` and `PE`, [`Error::Truncated`] if a header or a section ends
    /// beyond the file.
    pub fn parse(file: &'a [u8]) -> Result<Self, Error> {
        let (header, table) = headers(file)?;
        let table_end = table.end;
        let section = |entry: &'a [u8]| {
            let (name, place, padded) = read_entry(entry)?;
            Some((name, &file.get(place.start..)?.get(..padded)?[..place.len()]))
        };
        let sections = file.get(table).and_then(|table| table.chunks(ENTRY_BYTES).map(section).collect());
        Ok(Program { file, header, table_end, sections: sections.ok_or(Error::Truncated)? })
    }

    /// Returns the two bytes that name the processor architecture.
    pub fn machine(&self) -> &'a [u8] {
        &self.file[self.header + MACHINE..][..2]
    }

    /// Returns the contents of the first section with this name, without its padding.
    pub fn section(&self, name: &str) -> Option<&'a [u8]> {
        self.sections.iter().find(|(found, _)| *found == name.as_bytes()).map(|(_, contents)| *contents)
    }

    /// Returns true if there is an Authenticode signature. Only the firmware can tell whether it trusts the signer.
    pub fn is_signed(&self) -> bool {
        self.field(CERTIFICATES_SIZE).is_ok_and(|size| size > 0)
    }

    /// Returns a copy of the file with another section. Its name has at most eight bytes.
    ///
    /// # Errors
    /// [`Error::Signed`] for a signed file, [`Error::Full`] if the headers have no room or a size overflows its field.
    /// The file must also be PE32+ with intact headers.
    pub fn with_section(&self, name: &str, contents: &[u8]) -> Result<Vec<u8>, Error> {
        if number::<2>(self.file, self.header + OPTIONAL_HEADER) != Some(PE32_PLUS) {
            return Err(Error::NotAProgram);
        }
        if self.is_signed() {
            return Err(Error::Signed);
        }
        if self.table_end + ENTRY_BYTES > self.field(HEADERS_SIZE)?.min(self.file.len()) {
            return Err(Error::Full);
        }
        let align = |size: usize, by| size.checked_next_multiple_of(self.field(by)?).ok_or(Error::NotAProgram);
        let address = align(self.field(IMAGE_SIZE)?, SECTION_ALIGNMENT)?;
        let offset = align(self.file.len(), FILE_ALIGNMENT)?;
        let padded = align(contents.len(), FILE_ALIGNMENT)?;
        let mut file = self.file.to_vec();
        file.resize(offset, 0);
        file.extend(contents);
        file.resize(offset + padded, 0);
        let entry = &mut file[self.table_end..][..ENTRY_BYTES];
        entry.fill(0);
        entry[..8].iter_mut().zip(name.bytes()).for_each(|(place, byte)| *place = byte);
        for (at, value) in [(8, contents.len()), (12, address), (16, padded), (20, offset), (36, READ_ONLY_DATA)] {
            put::<4>(entry, at, value)?;
        }
        let header = &mut file[self.header..];
        put::<2>(header, SECTION_COUNT, self.sections.len() + 1)?;
        put::<4>(header, INITIALIZED_DATA_SIZE, self.field(INITIALIZED_DATA_SIZE)? + padded)?;
        put::<4>(header, IMAGE_SIZE, align(address + contents.len(), SECTION_ALIGNMENT)?)?;
        // Zero stands for no checksum; firmware does not look at it.
        put::<4>(header, CHECKSUM, 0)?;
        Ok(file)
    }

    fn field(&self, offset: usize) -> Result<usize, Error> {
        number::<4>(self.file, self.header + offset).ok_or(Error::Truncated)
    }
}

/// Takes the signature out of a file's headers, so that it can get new sections. Returns true if there was one.
///
/// # Errors
/// [`Program::parse`] refuses the file.
pub fn remove_signature(file: &mut [u8]) -> Result<bool, Error> {
    let program = Program::parse(file)?;
    let (header, is_signed) = (program.header, program.is_signed());
    if is_signed {
        put::<4>(file, header + CERTIFICATES_OFFSET, 0)?;
        put::<4>(file, header + CERTIFICATES_SIZE, 0)?;
    }
    Ok(is_signed)
}

/// Makes an addon for systemd-stub with these kernel arguments. `stub` is systemd's empty addon.
///
/// # Errors
/// [`Program::parse`] or [`Program::with_section`] refuses `stub`, for example because it is already signed.
pub fn addon(stub: &[u8], command_line: &str) -> Result<Vec<u8>, Error> {
    Program::parse(stub)?.with_section(CMDLINE, command_line.as_bytes())
}

/// Checks that `file` is a signed addon with these kernel arguments and nothing else.
///
/// # Errors
/// The file is damaged, holds other arguments or another payload, or is unsigned. The signature is not verified.
pub fn signed_addon<'a>(file: &'a [u8], command_line: &str) -> Result<Program<'a>, AddonError> {
    let program = Program::parse(file)?;
    let held = String::from_utf8_lossy(program.section(CMDLINE).unwrap_or_default());
    if held != command_line {
        return Err(AddonError::OtherArguments(held.into_owned()));
    }
    if let Some(name) = OTHER_PAYLOADS.into_iter().find(|name| program.section(name).is_some()) {
        return Err(AddonError::OtherPayload(name));
    }
    if program.is_signed() { Ok(program) } else { Err(AddonError::Unsigned) }
}

/// Reads a little-endian number of `N` bytes.
fn number<const N: usize>(bytes: &[u8], offset: usize) -> Option<usize> {
    Some(bytes.get(offset..offset + N)?.iter().rev().fold(0, |number, byte| number << 8 | usize::from(*byte)))
}

/// Writes a little-endian number of `N` bytes.
fn put<const N: usize>(bytes: &mut [u8], offset: usize, value: usize) -> Result<(), Error> {
    let value = value.to_le_bytes();
    if value[N..].iter().any(|byte| *byte != 0) {
        return Err(Error::Full);
    }
    bytes.get_mut(offset..offset + N).ok_or(Error::Truncated)?.copy_from_slice(&value[..N]);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes a program without sections, whose header has room for four.
    fn stub() -> Vec<u8> {
        let mut file = [&b"MZ"[..], &[0; 58], &[64, 0, 0, 0], b"PE\0\0"].concat();
        file.resize(512, 0);
        let fields = [(OPTIONAL_HEADER_SIZE, 240), (OPTIONAL_HEADER, PE32_PLUS), (SECTION_ALIGNMENT, 0x1000)];
        for (at, value) in fields.into_iter().chain([(FILE_ALIGNMENT, 512), (IMAGE_SIZE, 0x2200), (HEADERS_SIZE, 512)])
        {
            put::<2>(&mut file[64..], at, value).unwrap();
        }
        file
    }

    #[test]
    fn sections_are_appended_aligned_until_the_header_is_full() {
        let mut file = stub();
        for (name, size, address) in
            [(".a", 1, 0x3000), (".b", 0x1000, 0x4000), (CMDLINE, 5, 0x5000), (".d", 9, 0x6000)]
        {
            file = Program::parse(&file).unwrap().with_section(name, &vec![7; size]).unwrap();
            let program = Program::parse(&file).unwrap();
            assert_eq!(program.section(name), Some(&vec![7; size][..]));
            assert_eq!(number::<4>(&file, program.table_end - ENTRY_BYTES + 12), Some(address));
            assert_eq!((program.field(IMAGE_SIZE), file.len() % 512), (Ok(address + 0x1000), 0));
        }
        assert_eq!(addon(&file, "quiet"), Err(Error::Full));
    }

    #[test]
    fn damaged_and_signed_files_are_refused() {
        let whole = addon(&stub(), "quiet").unwrap();
        for length in 0..whole.len() {
            assert!(addon(&whole[..length], "quiet").is_err(), "{length}");
        }
        let changed = |at: usize, value| {
            let mut file = stub();
            put::<2>(&mut file[64..], at, value).unwrap();
            addon(&file, "quiet")
        };
        assert_eq!(changed(CERTIFICATES_SIZE, 8), Err(Error::Signed));
        assert_eq!(changed(FILE_ALIGNMENT, 0), Err(Error::NotAProgram));
        assert_eq!(changed(OPTIONAL_HEADER, 0x10B), Err(Error::NotAProgram));
    }

    #[test]
    fn fuzz_pe() {
        fuzzing::check(20_000, &[stub(), addon(&stub(), "quiet").unwrap()], |file| {
            let located = locate(file, CMDLINE);
            let Ok(program) = Program::parse(file) else { return false };
            assert_eq!(program.section(CMDLINE), located.map(|range| &file[range]));
            assert_eq!(program.machine().len(), 2);
            assert!(signed_addon(file, "quiet").is_err() || program.is_signed());
            assert_eq!(remove_signature(&mut file.to_vec()), Ok(program.is_signed()));
            true
        });
    }
}
