//! Assembles a unified kernel image (UKI): systemd-stub with the kernel, initramfs and command line as PE sections.

use crate::{Built, cross, run};
use anyhow::{Context, Result};
use std::path::Path;

pub fn write(built: &Built, work: &Path, uki: &Path) -> Result<()> {
    let command_line = work.join("cmdline");
    std::fs::write(&command_line, built.board.kernel_arguments.join(" "))?;
    let sections = [
        // The boot loader orders the slots by the IMAGE_VERSION in it.
        (".osrel", &built.root_folder.join("etc/os-release")),
        (".cmdline", &command_line),
        (".initrd", &built.initramfs),
        (".linux", &built.kernel),
    ];
    let stub = crate::read(&built.stub)?;
    let mut addresses =
        Addresses::after(&stub).with_context(|| format!("{} is no PE32+ file", built.stub.display()))?;
    let mut command = cross::tool(built.board.arch, "objcopy");
    // Otherwise the PE header gets the current time.
    command.arg("--preserve-dates");
    for (name, file) in sections {
        let address = addresses.allocate(std::fs::metadata(file)?.len());
        command.arg("--add-section").arg(format!("{name}={}", file.display()));
        command.arg("--change-section-vma").arg(format!("{name}={address:#x}"));
    }
    run(command.arg(&built.stub).arg(uki)).map(drop)
}

/// Allocator of virtual addresses for new sections; objcopy does not choose them.
struct Addresses {
    next: u64,
    alignment: u64,
}

impl Addresses {
    /// Starts at the end of a PE32+ file's memory image.
    fn after(file: &[u8]) -> Option<Addresses> {
        let number = |at: usize| Some(u32::from_le_bytes(*file.get(at..)?.first_chunk()?));
        let signature = usize::try_from(number(0x3c)?).ok()?;
        let optional_header = signature + 24;
        let is_pe32_plus =
            file.get(signature..)?.starts_with(b"PE\0\0") && file.get(optional_header..)?.starts_with(&[0x0b, 0x02]);
        let field = |offset: usize| number(optional_header + offset).map(u64::from);
        let (base, alignment, size) = ((field(28)? << 32) | field(24)?, field(32)?, field(56)?);
        is_pe32_plus.then_some(Addresses { next: (base + size).checked_next_multiple_of(alignment)?, alignment })
    }

    fn allocate(&mut self, bytes: u64) -> u64 {
        let address = self.next;
        self.next += bytes.next_multiple_of(self.alignment);
        address
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sections_follow_the_stub_aligned() {
        let mut file = [0; 160];
        file[0x3c] = 64;
        file[64..68].copy_from_slice(b"PE\0\0");
        file[88..90].copy_from_slice(&0x20b_u16.to_le_bytes());
        file[112..120].copy_from_slice(&0x1_4000_0000_u64.to_le_bytes());
        file[120..124].copy_from_slice(&0x1000_u32.to_le_bytes());
        file[144..148].copy_from_slice(&0x2200_u32.to_le_bytes());
        let mut addresses = Addresses::after(&file).unwrap();
        let got = [1, 0x1000, 5].map(|bytes| addresses.allocate(bytes));
        assert_eq!(got, [0x1_4000_3000, 0x1_4000_4000, 0x1_4000_5000]);
        assert!(Addresses::after(&file[..100]).is_none());
        assert!(Addresses::after(&[0; 160]).is_none());
    }
}
