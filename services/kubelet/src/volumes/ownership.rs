//! Applies fsGroup ownership. Another pod may modify the volume concurrently, so each file is opened once and changed
//! by descriptor, which rules out symlink races.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use linux::path_fd::PathFd;
use nix::errno::Errno;

/// Permission bits to add. Directories also get setgid, so that new files inherit the group.
#[derive(Clone, Copy, Debug)]
pub struct Access {
    pub file: u32,
    pub dir: u32,
}

/// For volumes that containers write to.
pub const READ_WRITE: Access = Access { file: 0o660, dir: 0o2770 };
/// For volumes that the kubelet generates.
pub const READ_ONLY: Access = Access { file: 0o440, dir: 0o2550 };

/// Applies `group` recursively. With `only_if_root_differs` (`fsGroupChangePolicy: OnRootMismatch`), skips a volume
/// whose root already matches.
pub fn apply_fs_group(path: &Path, group: u32, only_if_root_differs: bool) -> io::Result<()> {
    let root = fs::metadata(path)?;
    let enough = READ_WRITE.dir;
    if only_if_root_differs && root.gid() == group && root.mode() & enough == enough {
        return Ok(());
    }
    set_ownership(path, group, READ_WRITE)
}

/// Sets group and permissions recursively. The root is changed last, marking completion.
pub fn set_ownership(path: &Path, group: u32, access: Access) -> io::Result<()> {
    let root = PathFd::open(path).map_err(|e| e.source)?;
    // Use an explicit stack: a volume can be deep enough to overflow the call stack.
    let mut here = PathBuf::new();
    let mut open = vec![root.read_dir().map_err(|e| e.source)?];
    while let Some(entries) = open.last_mut() {
        let Some(entry) = entries.next() else {
            open.pop();
            here.pop();
            continue;
        };
        here.push(entry?.file_name());
        match set_entry_ownership(&root, &here, group, access) {
            Ok(Some(below)) => open.push(below),
            Ok(None) => drop(here.pop()),
            // Deleted meanwhile.
            Err(error) if error.is(Errno::ENOENT) => drop(here.pop()),
            Err(error) => return Err(error.source),
        }
    }
    change(&root, group, access).map_err(|e| e.source)
}

/// Updates one entry and returns its listing if it is a directory.
fn set_entry_ownership(root: &PathFd, path: &Path, group: u32, access: Access) -> linux::Result<Option<fs::ReadDir>> {
    let found = root.entry(path)?;
    change(&found, group, access)?;
    if found.metadata()?.is_dir() { found.read_dir().map(Some) } else { Ok(None) }
}

fn change(found: &PathFd, group: u32, access: Access) -> linux::Result<()> {
    let meta = found.metadata()?;
    found.set_group(group)?;
    if meta.is_symlink() {
        return Ok(());
    }
    let more = if meta.is_dir() { access.dir } else { access.file };
    found.set_mode(meta.mode() & 0o7777 | more)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn fs_group_is_applied_recursively() {
        let base = std::env::temp_dir().join(format!("kubelet-owner-{}", std::process::id()));
        fs::create_dir_all(base.join("d")).unwrap();
        fs::write(base.join("d/f"), "").unwrap();
        fs::set_permissions(base.join("d/f"), fs::Permissions::from_mode(0o600)).unwrap();
        std::os::unix::fs::symlink("/etc/passwd", base.join("l")).unwrap();
        let group = fs::metadata(&base).unwrap().gid();
        apply_fs_group(&base, group, false).unwrap();
        assert_eq!(fs::metadata(base.join("d/f")).unwrap().mode() & 0o777, 0o660);
        assert_eq!(fs::metadata(base.join("d")).unwrap().mode() & 0o7770, 0o2770);
        fs::set_permissions(base.join("d/f"), fs::Permissions::from_mode(0o600)).unwrap();
        apply_fs_group(&base, group, true).unwrap();
        assert_eq!(fs::metadata(base.join("d/f")).unwrap().mode() & 0o777, 0o600, "the root was right");
        fs::remove_dir_all(base).unwrap();
    }

    #[test]
    fn ownership_change_is_safe_from_symlink_race() {
        let base = std::env::temp_dir().join(format!("kubelet-owner-race-{}", std::process::id()));
        let volume = base.join("volume");
        let victim = base.join("victim");
        fs::create_dir_all(&volume).unwrap();
        fs::create_dir_all(&victim).unwrap();
        fs::write(victim.join("secret"), "").unwrap();
        fs::set_permissions(victim.join("secret"), fs::Permissions::from_mode(0o600)).unwrap();
        let dir = volume.join("folder");
        let link = volume.join("link");
        fs::create_dir(&dir).unwrap();
        std::os::unix::fs::symlink(&victim, &link).unwrap();
        let group = fs::metadata(&base).unwrap().gid();
        let swap = || crate::volumes::tests::exchange(&dir, &link);
        crate::volumes::tests::while_repeating(swap, || {
            (0..10_000).for_each(|_| drop(apply_fs_group(&volume, group, false)))
        });
        assert_eq!(fs::metadata(victim.join("secret")).unwrap().mode() & 0o777, 0o600);
        fs::remove_dir_all(base).unwrap();
    }
}
