//! Checks a unified kernel image (UKI) before it is installed, so that nothing is erased for an unusable image.

use pe::Program;

use super::Error;

/// The maximum size of an image. The EFI system partition must be able to hold two.
pub(crate) const MAX_BYTES: u64 = 500 * disk_layout::MIB;

/// The machine type in the header of a PE file for this CPU architecture.
const MACHINE: &[u8] = &arch::NATIVE.efi.machine.to_le_bytes();

/// A complete image of Corten for this CPU architecture.
#[derive(Debug)]
pub(super) struct Uki(Vec<u8>);

impl Uki {
    pub(super) fn check(bytes: Vec<u8>) -> Result<Uki, Error> {
        let program = Program::parse(&bytes).map_err(|error| match error {
            pe::Error::Truncated => Error::Image("is truncated"),
            _ => Error::Image("is not an EFI program; expected corten.efi"),
        })?;
        if !is_native(&program) {
            return Err(Error::Image("is for another CPU architecture"));
        }
        let [Some(_), Some(_), Some(release)] = [".linux", ".initrd", ".osrel"].map(|name| program.section(name))
        else {
            return Err(Error::Image("is not a unified kernel image; expected corten.efi"));
        };
        if !release.split(|byte| *byte == b'\n').any(|line| line == b"ID=corten") {
            return Err(Error::Image("contains another operating system"));
        }
        Ok(Uki(bytes))
    }

    pub(super) fn is_signed(&self) -> bool {
        Program::parse(&self.0).is_ok_and(|program| program.is_signed())
    }

    /// Refuses an image that the firmware is sure to refuse.
    pub(super) fn check_bootable(&self, secure_boot: bool) -> Result<(), Error> {
        if secure_boot && !self.is_signed() {
            return Err(Error::Image(
                "is not signed, but Secure Boot is on; build it with `cargo image --secure-boot`",
            ));
        }
        Ok(())
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.0
    }
}

/// Returns true if the program is for this CPU architecture.
pub(super) fn is_native(program: &Program<'_>) -> bool {
    program.machine() == MACHINE
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Builds a minimal PE file for a machine type, with these sections. Its PE header starts at byte 64.
    pub(crate) fn program(machine: &[u8], sections: &[(&str, &str)]) -> Vec<u8> {
        let mut stub = [&b"MZ"[..], &[0; 58], &[64, 0, 0, 0], b"PE\0\0", machine].concat();
        stub.resize(512, 0);
        // Set these little-endian fields: the optional header's size (240, at offset 84), its magic number (0x20B for
        // PE32+, at 88), both alignments (1, at 120 and 124), and the size of all headers (0x200, at 148 and 149).
        for (offset, byte) in [(84, 240), (88, 0x0B), (89, 2), (120, 1), (124, 1), (149, 2)] {
            stub[offset] = byte;
        }
        let add = |file: Vec<u8>, (name, text): &(&str, &str)| {
            Program::parse(&file).unwrap().with_section(name, text.as_bytes()).unwrap()
        };
        sections.iter().fold(stub, add)
    }

    pub(crate) fn native(sections: &[(&str, &str)]) -> Vec<u8> {
        program(MACHINE, sections)
    }

    #[test]
    fn secure_boot_needs_a_signed_image() {
        // Each row has the size of the certificate table, whether Secure Boot is on, and whether the image is bootable.
        for (certificates, secure_boot, expected) in [(0, false, true), (0, true, false), (8, true, true)] {
            let mut file = native(&[]);
            // This offset holds the size of the certificate table. A program counts as signed if it is not 0.
            file[236] = certificates;
            assert_eq!(Uki(file).check_bootable(secure_boot).is_ok(), expected, "{certificates} {secure_boot}");
        }
    }

    #[test]
    fn only_a_complete_image_of_corten_is_accepted() {
        let sections = [(".osrel", "NAME=Corten\nID=corten\n"), (".linux", "kernel"), (".initrd", "files")];
        let good = program(MACHINE, &sections);
        assert!(Uki::check(good.clone()).is_ok());
        for length in 0..good.len() {
            assert!(Uki::check(good[..length].to_vec()).is_err(), "{length}");
        }
        for (file, expected) in [
            (vec![0; 4096], "not an EFI program"),
            // This is the machine type of 32-bit x86.
            (program(b"\x4c\x01", &sections), "another CPU"),
            (program(MACHINE, &sections[..2]), "not a unified kernel image"),
            (program(MACHINE, &[(".osrel", "ID=debian\n"), sections[1], sections[2]]), "another operating system"),
        ] {
            assert!(Uki::check(file).unwrap_err().to_string().contains(expected), "{expected}");
        }
    }
}
