//! Assembles a unified kernel image (UKI): systemd-stub with the kernel, initramfs and command line as PE sections.

use crate::{Built, read};
use anyhow::{Context, Result, anyhow};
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
    for (name, contents) in sections {
        let extended = pe::Program::parse(&file).and_then(|program| program.with_section(name, &contents));
        file = extended.map_err(|error| anyhow!("{} {error}", stub.display()))?;
    }
    std::fs::write(uki, file).with_context(|| format!("write {}", uki.display()))?;
    built.secure_boot.as_ref().map_or(Ok(()), |keys| keys.sign(uki))
}
