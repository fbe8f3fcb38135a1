//! The kernel of an image and the files that belong to it: modules, their firmware, and CPU microcode.

mod firmware;
mod modules;
mod select;

pub use modules::decompress;

use crate::packages::Packages;
use crate::tree::Tree;
use anyhow::{Context, Result};
use boards::Board;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// A kernel found in the packages.
pub struct Kernel {
    pub image: PathBuf,
    pub release: String,
    /// The module directory in the unpacked package.
    folder: PathBuf,
    /// Paths below `folder` by module name.
    modules: BTreeMap<String, String>,
    /// Names of built-in modules.
    builtin: BTreeSet<String>,
}

/// The kernel's files in the two file systems of an image.
pub struct Files {
    pub initramfs: Tree,
    pub root: Tree,
}

/// The modules that a layer adds to an image.
pub struct Extra<'a> {
    /// Patterns for modules of the kernel.
    pub modules: &'a [String],
    /// Compiled and signed modules by name.
    pub built: &'a BTreeMap<String, Vec<u8>>,
    /// Lines for `modules.softdep`, without the keyword.
    pub softdeps: &'a [String],
}

/// Finds the only kernel in the packages.
pub fn find(packages: &Packages) -> Result<Kernel> {
    let images = packages.below("boot")?;
    let (path, image) =
        images.iter().find(|(path, _)| path.starts_with("boot/vmlinuz-")).context("no package has a kernel")?;
    let release = path.trim_start_matches("boot/vmlinuz-").to_owned();
    let installed = format!("usr/lib/modules/{release}/");
    let files = packages.below(&installed)?;
    let paths = files.keys().filter_map(|path| path.strip_prefix(&installed));
    let modules = paths.filter_map(|path| Some((module_name(path)?, path.to_owned()))).collect();
    let list = packages.file(&format!("{installed}modules.builtin"))?;
    let builtin = String::from_utf8(crate::read(&list)?)?.lines().filter_map(module_name).collect();
    Ok(Kernel { image: image.clone(), release, folder: list.with_file_name(""), modules, builtin })
}

/// `kernel/net/8021q.ko.xz` is the module `8021q`; a dash in a file name is an underscore in the module's.
fn module_name(path: &str) -> Option<String> {
    let file = path.rsplit('/').next()?;
    let (stem, _) = file.split_once(".ko")?;
    Some(stem.replace('-', "_"))
}

impl Kernel {
    /// Collects the board's modules, firmware and microcode. Intermediate files go into `work`.
    pub fn files(&self, work: &Path, board: &Board, packages: &Packages) -> Result<Files> {
        let modules = modules::Modules::select(self, board).with_context(|| format!("board {}", board.name))?;
        let mut files = modules.files(work)?;
        firmware::add(&mut files.root, packages, &modules.firmware());
        firmware::add_microcode(&mut files.initramfs, packages)?;
        Ok(files)
    }

    /// Collects a layer's modules, and those of their firmware files that the packages have.
    pub fn layer_files(&self, work: &Path, extra: &Extra, packages: &Packages) -> Result<Tree> {
        let modules = modules::Modules::select_extra(self, extra)?;
        let mut tree = modules.layer_files(work, extra)?;
        firmware::add(&mut tree, packages, &modules.firmware());
        Ok(tree)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names() {
        for (path, want) in [
            ("kernel/drivers/char/hw_random/virtio-rng.ko.xz", Some("virtio_rng")),
            ("kernel/net/8021q.ko", Some("8021q")),
            ("modules.order", None),
        ] {
            assert_eq!(module_name(path).as_deref(), want);
        }
    }
}
