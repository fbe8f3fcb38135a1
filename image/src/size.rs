//! Reports the image size by component on every build, so that growth is noticed.

use crate::packages::library_folder;
use crate::tree::{Node, Tree};
use anyhow::Result;
use arch::Arch;
use std::collections::BTreeMap;
use std::path::Path;

/// Files of at least this many bytes are listed individually.
const LISTED_SIZE: u64 = 4 << 20;

/// Targets for the size of one slot, in megabytes; the first is 100 MiB. A board for metal also has firmware.
const VIRTUAL_TARGET: u64 = 104;
const METAL_TARGET: u64 = 200;

/// Directories that are listed as one part each, with their names.
const DIRECTORIES: [(&str, &str); 3] =
    [("usr/lib/modules/", "kernel modules"), ("usr/lib/firmware/", "firmware"), ("kernel/x86/microcode/", "microcode")];

/// Prints the parts of both file systems (before compression) and the finished files.
pub fn report(arch: &Arch, root: &Tree, initramfs: &Tree, files: &[(&str, &Path)]) -> Result<()> {
    let mut parts: BTreeMap<String, u64> = BTreeMap::new();
    for (path, node) in root.entries().chain(initramfs.entries().filter(|(path, _)| *path != "root.img")) {
        let Node::File { source, .. } = node else { continue };
        let size = source.len()?;
        let part = match DIRECTORIES.iter().find(|(directory, _)| path.starts_with(directory)) {
            Some((_, name)) => (*name).to_owned(),
            None if path.starts_with(&library_folder(arch)) => "libraries".to_owned(),
            None if size >= LISTED_SIZE => format!("/{path}"),
            None => "other files".to_owned(),
        };
        *parts.entry(part).or_default() += size;
    }
    eprintln!("image: size by part, before compression");
    for (part, size) in &parts {
        eprintln!("  {} {part}", mebibytes(*size));
    }
    eprintln!("  {} total", mebibytes(parts.values().sum()));
    eprintln!("image: size of the finished files");
    report_files(files)
}

/// Prints the sizes of the boot media, and that of a slot beside its targets.
pub fn report_media(uki: &Path, others: &[(&str, &Path)]) -> Result<()> {
    let megabytes = std::fs::metadata(uki)?.len().div_ceil(1_000_000);
    let slot = format!("UKI, one slot: {megabytes} MB (target: {VIRTUAL_TARGET} MB virtual, {METAL_TARGET} MB metal)");
    eprintln!("image: size of the boot media");
    report_files(&[(&slot, uki)])?;
    report_files(others)
}

fn report_files(files: &[(&str, &Path)]) -> Result<()> {
    for (name, path) in files {
        eprintln!("  {} {name}", mebibytes(std::fs::metadata(path)?.len()));
    }
    Ok(())
}

fn mebibytes(bytes: u64) -> String {
    format!("{:>4}.{} MiB", bytes >> 20, ((bytes & 0xf_ffff) * 10) >> 20)
}
