//! Fetches a single program or data directory from a newer Debian suite than the host's.
//!
//! Works only for programs that need at most the C library, such as those written in Go.

use crate::packages::{self, Archive};
use crate::{elf, say, workspace_root};
use anyhow::{Context, Result, bail};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Precedes /usr/bin in Debian's default PATH and is not managed by apt.
const FOLDER: &str = "/usr/local/bin";

/// Installs `usr/bin/<program>` of a Debian package of the image's suite for all users of this host.
pub fn install_program(program: &str, package: &str) -> Result<()> {
    crate::ensure_tools(crate::TOOLS)?;
    let fetched = fetch(Archive::IMAGE, &[package])?;
    let source = fetched.file(&format!("usr/bin/{program}"))?;
    let target = Path::new(FOLDER).join(program);
    let is_root = crate::run(Command::new("id").arg("-u"))?.trim_ascii() == b"0";
    if !is_root {
        bail!(
            "{program} is missing or too old; run this, then try again:\n  sudo install -m 755 {} {}",
            source.display(),
            target.display()
        );
    }
    say(&format!("installing {} from {package} of {}", target.display(), packages::SUITE));
    // Copying onto a symlink would overwrite its target.
    let _ = std::fs::remove_file(&target);
    std::fs::copy(&source, &target).with_context(|| format!("install {}", target.display()))?;
    std::fs::set_permissions(&target, std::fs::Permissions::from_mode(0o755))?;
    Ok(())
}

/// A directory of a Debian package of the image's suite, which is fetched and unpacked but not installed.
pub fn package_folder(package: &str, folder: &str) -> Result<PathBuf> {
    folder_of_suite(Archive::IMAGE, package, folder)
}

/// As [`package_folder`], from the next Debian suite.
pub fn package_folder_of_next(package: &str, folder: &str) -> Result<PathBuf> {
    folder_of_suite(Archive::NEXT, package, folder)
}

fn folder_of_suite(suite: Archive, package: &str, folder: &str) -> Result<PathBuf> {
    crate::ensure_tools(crate::TOOLS)?;
    let fetched = fetch(suite, &[package])?;
    let files = fetched.below(folder)?;
    let file = files.values().next().with_context(|| format!("{package} has no {folder}"))?;
    Ok(file.parent().map(Path::to_owned).unwrap_or_default())
}

/// Unpacks packages of the image's suite and their dependencies into the directory `root`, for use with chroot. The
/// files are hard links into a cache and must not be changed.
pub fn unpack_packages(packages: &[&str], root: &Path) -> Result<()> {
    crate::ensure_tools(crate::TOOLS)?;
    fetch(Archive::IMAGE, packages)?.link_into(root)
}

/// Fetches files from the image's Debian suite by their installed paths.
pub fn files_of(packages: &[&str], paths: &[&str]) -> Result<Vec<(String, PathBuf)>> {
    files_of_suite(Archive::IMAGE, packages, paths)
}

/// As [`files_of`], for programs that are to run in a root of their own: adds their libraries, the dynamic linker and
/// all that is below `folder`.
pub fn with_libraries(packages: &[&str], programs: &[&str], folder: &str) -> Result<Vec<(String, PathBuf)>> {
    let mut files = files_of(packages, programs)?;
    let fetched = fetch(Archive::IMAGE, packages)?;
    let paths: Vec<&Path> = files.iter().map(|(_, file)| file.as_path()).collect();
    let libraries = elf::closure(&paths, |name| fetched.library(name))?;
    let first = crate::read(paths.first().context("no programs")?)?;
    if let Some(linker) = elf::Elf::parse(&first)?.interpreter()? {
        let name = linker.rsplit('/').next().unwrap_or(linker);
        let file = fetched.library(name).with_context(|| format!("no package has {linker}"))?;
        files.push((linker.trim_start_matches('/').to_owned(), file));
    }
    let library_folder = packages::library_folder(fetched.arch);
    files.extend(libraries.into_iter().map(|(name, file)| (format!("{library_folder}/{name}"), file)));
    files.extend(fetched.below(folder)?.into_iter().filter(|(_, file)| file.is_file()));
    Ok(files)
}

/// Fetches files from the next Debian suite by their installed paths. Their dependencies must already be in the image.
pub fn files_of_next(packages: &[&str], paths: &[&str]) -> Result<Vec<(String, PathBuf)>> {
    files_of_suite(Archive::NEXT, packages, paths)
}

fn files_of_suite(suite: Archive, packages: &[&str], paths: &[&str]) -> Result<Vec<(String, PathBuf)>> {
    crate::ensure_tools(crate::TOOLS)?;
    let fetched = fetch(suite, packages)?;
    paths.iter().map(|path| Ok(((*path).to_owned(), fetched.file(path)?))).collect()
}

fn fetch(from: Archive, names: &[&str]) -> Result<packages::Packages> {
    let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    packages::fetch(&workspace_root().join(".corten/cache/programs"), from, arch::NATIVE, &names, false)
}
