//! Assembles a unified kernel image (UKI): systemd-stub with the kernel, initramfs and command line as PE sections.

use crate::{Built, read};
use anyhow::{Context, Result, anyhow, ensure};
use disk_layout::bios;
use std::path::Path;

pub fn write(built: &Built, uki: &Path) -> Result<()> {
    let sections = [
        // The boot loader orders the slots by the IMAGE_VERSION in it.
        (".osrel", read(&built.root_folder.join("etc/os-release"))?),
        (pe::CMDLINE, built.command_line().into_bytes()),
        // For the system that upgrades to this image, and does not look into its root file system.
        (pe::LOADER, read(&built.root_folder.join(built.board.arch.efi.loader_source))?),
        (".initrd", read(&built.initramfs)?),
        (".linux", read(&built.kernel)?),
    ];
    let stub = built.debian()?.fetched.file(built.board.arch.efi.stub)?;
    let mut file = read(&stub)?;
    let is_pc = built.board.arch.is_pc;
    let extend = |file: &[u8], name: &str, contents: &[u8]| {
        let extended = pe::Program::parse(file).and_then(|program| program.with_section(name, contents));
        extended.map_err(|error| anyhow!("{} {error}", stub.display()))
    };
    for (name, contents) in sections {
        if is_pc && name == ".initrd" {
            // The index has a fixed offset, so its section reaches from here to there.
            file = extend(&file, pe::BIOS_INDEX, &vec![0; bios::INDEX.end.saturating_sub(file.len())])?;
        }
        file = extend(&file, name, &contents)?;
    }
    if is_pc {
        write_index(&mut file, &built.command_line())?;
    }
    std::fs::write(uki, file).with_context(|| format!("write {}", uki.display()))?;
    built.secure_boot.as_ref().map_or(Ok(()), |keys| keys.sign(uki))
}

/// Fills in the index, from which GRUB learns where the kernel and the initramfs are.
fn write_index(file: &mut [u8], command_line: &str) -> Result<()> {
    let [section, kernel, initramfs] = [pe::BIOS_INDEX, ".linux", ".initrd"].map(|name| pe::locate(file, name));
    let has_room = section.is_some_and(|place| place.start <= bios::INDEX.start && bios::INDEX.end <= place.end);
    ensure!(has_room, "the stub and the boot loader leave no space for GRUB's index");
    let index = kernel.zip(initramfs).and_then(|(kernel, initramfs)| bios::index(&kernel, &initramfs, command_line));
    let index = index.context("GRUB needs sections that begin at sectors, and a command line that fits its index")?;
    file[bios::INDEX].copy_from_slice(&index);
    Ok(())
}
