//! `subPath` mounts that are safe against symlink races.
//!
//! The kernel resolves the path beneath the volume, and the resulting descriptor, not the name, is bind-mounted.
//! Swapping in a symlink afterwards has no effect.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use linux::path_fd::PathFd;
use nix::errno::Errno;

use super::error::SubPathError;
use super::mounts;

/// Size limit for env files, in line with what a process can be passed.
const TEXT_MAX: u64 = 1 << 20;

/// Bind-mounts `sub` of `volume` on `target` and returns it. Missing directories are created with the volume's mode.
pub fn bind(volume: &Path, sub: &str, target: &Path) -> Result<PathBuf, SubPathError> {
    let found = open(volume, sub)?;
    let dir = found.metadata().map_err(|e| refused(sub, e))?.is_dir();
    mounts::bind(&found, target, dir).map_err(|source| SubPathError::Prepare { sub_path: sub.to_owned(), source })?;
    Ok(target.to_owned())
}

/// Reads a small regular file without leaving the volume. Returns `None` if it does not exist.
pub fn read(volume: &Path, sub: &str) -> Result<Option<String>, SubPathError> {
    let unread = |source| SubPathError::Read { sub_path: sub.to_owned(), source };
    let found = match PathFd::open(volume).map_err(|e| unread(e.source))?.beneath(Path::new(sub)) {
        Err(error) if error.is(Errno::ENOENT) => return Ok(None),
        found => found.map_err(|e| refused(sub, e))?,
    };
    let metadata = found.metadata().map_err(|e| unread(e.source))?;
    if !metadata.is_file() || metadata.len() > TEXT_MAX {
        return Err(SubPathError::NotSmallFile { sub_path: sub.to_owned(), limit: TEXT_MAX });
    }
    fs::read_to_string(found.path()).map(Some).map_err(unread)
}

/// Opens the subPath, creating it if necessary.
fn open(volume: &Path, sub: &str) -> Result<PathFd, SubPathError> {
    if sub.starts_with('/') || sub.split('/').any(|part| part == "..") {
        return Err(SubPathError::NotRelative { sub_path: sub.to_owned() });
    }
    find(volume, Path::new(sub)).map_err(|e| refused(sub, e))
}

fn find(volume: &Path, sub: &Path) -> linux::Result<PathFd> {
    let root = PathFd::open(volume)?;
    let is_missing = |found: &linux::Result<PathFd>| found.as_ref().is_err_and(|e| e.is(Errno::ENOENT));
    let found = root.beneath(sub);
    if !is_missing(&found) {
        return found;
    }
    let mode = root.metadata()?.permissions().mode();
    let mut path = PathBuf::new();
    let mut parent = root.beneath(Path::new("."))?;
    for part in sub.components() {
        path.push(part);
        let found = root.beneath(&path);
        parent = if is_missing(&found) { parent.create_dir(part.as_ref(), mode)? } else { found? };
    }
    Ok(parent)
}

fn refused(sub: &str, error: linux::Error) -> SubPathError {
    if error.is(Errno::EXDEV) {
        SubPathError::Escapes { sub_path: sub.to_owned() }
    } else {
        SubPathError::Prepare { sub_path: sub.to_owned(), source: error.source }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sub_paths_cannot_leave_the_volume() {
        let volume = std::env::temp_dir().join(format!("kubelet-subpath-{}", std::process::id()));
        fs::create_dir_all(volume.join("in")).unwrap();
        fs::write(volume.join("in/file"), "x").unwrap();
        std::os::unix::fs::symlink("/etc", volume.join("out")).unwrap();
        std::os::unix::fs::symlink("in", volume.join("inner")).unwrap();
        let mode = |path: &str| fs::metadata(volume.join(path)).unwrap().permissions().mode() & 0o7777;
        fs::set_permissions(&volume, fs::Permissions::from_mode(0o3777)).unwrap();
        for good in ["in", "in/file", "inner/file", "made/here", "inner/new"] {
            assert!(open(&volume, good).is_ok(), "{good}");
        }
        assert_eq!(["made", "made/here", "in/new"].map(mode), [0o3777; 3], "as the volume's");
        for bad in ["out", "out/passwd", "out/new", "../x", "/etc", "in/../.."] {
            assert!(open(&volume, bad).is_err(), "{bad}");
        }
        assert!(!Path::new("/etc/new").exists());
        fs::remove_dir_all(volume).unwrap();
    }

    #[test]
    fn a_symlink_race_changes_no_other_file() {
        let base = std::env::temp_dir().join(format!("kubelet-subpath-race-{}", std::process::id()));
        let volume = base.join("volume");
        let victim = base.join("victim");
        fs::create_dir_all(&volume).unwrap();
        fs::write(&victim, "").unwrap();
        let private = fs::Permissions::from_mode(0o600);
        fs::set_permissions(&victim, private.clone()).unwrap();
        fs::set_permissions(&volume, fs::Permissions::from_mode(0o777)).unwrap();
        let new = volume.join("new");
        let bait = volume.join("bait");
        let swap = || crate::volumes::tests::exchange(&new, &bait);
        crate::volumes::tests::while_repeating(swap, || {
            for _ in 0..1000 {
                for path in [&new, &bait] {
                    let _ = fs::remove_file(path).or_else(|_| fs::remove_dir(path));
                }
                let _ = std::os::unix::fs::symlink(&victim, &bait);
                let _ = open(&volume, "new");
            }
        });
        assert_eq!(fs::metadata(&victim).unwrap().permissions().mode() & 0o777, 0o600);
        fs::remove_dir_all(base).unwrap();
    }
}
