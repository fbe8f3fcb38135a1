//! Writes a set of files so that readers see either the old set or the new one.
//!
//! ```text
//! volume/..2026_01_01_00_00_00.123456789/   the files
//! volume/..data -> ..2026_01_01...          swapped by one rename
//! volume/name   -> ..data/name              what containers open
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, fchown, symlink};
use std::path::{Component, Path, PathBuf};

use super::ownership;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct File {
    pub data: Vec<u8>,
    pub mode: u32,
    /// Owner, if not root.
    pub uid: Option<u32>,
}

/// Files by relative path.
pub type Payload = BTreeMap<String, File>;

/// Checks that a path is relative and cannot escape the volume.
pub fn is_safe(path: &str) -> bool {
    !path.is_empty()
        && !path.starts_with("..")
        && Path::new(path).components().all(|c| matches!(c, Component::Normal(_) | Component::CurDir))
}

/// Returns a file of the last write.
pub fn read(volume: &Path, path: &str) -> Option<Vec<u8>> {
    is_safe(path).then(|| fs::read(volume.join("..data").join(path)).ok())?
}

/// Makes `volume` hold exactly `payload`, readable for `group`. Returns whether anything changed.
pub fn write(volume: &Path, payload: &Payload, group: Option<u32>, stamp: &str) -> io::Result<bool> {
    fs::create_dir_all(volume)?;
    let data = volume.join("..data");
    let old = fs::read_link(&data).ok();
    if let Some(old) = &old
        && same(&volume.join(old), payload)
    {
        return Ok(false);
    }
    let name = format!("..{stamp}");
    let dir = volume.join(&name);
    fs::create_dir(&dir)?;
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o755))?;
    for (path, file) in payload {
        write_file(&dir, path, file)?;
    }
    if let Some(group) = group {
        ownership::set_ownership(volume, group, ownership::READ_ONLY)?;
    }
    let fresh = volume.join("..data_tmp");
    let _ = fs::remove_file(&fresh);
    symlink(&name, &fresh)?;
    fs::rename(&fresh, &data)?;
    link_top_level(volume, payload)?;
    if let Some(old) = old {
        let _ = fs::remove_dir_all(volume.join(old));
    }
    Ok(true)
}

fn write_file(dir: &Path, path: &str, file: &File) -> io::Result<()> {
    let target = dir.join(path);
    if let Some(parent) = target.parent() {
        fs::create_dir_all(parent)?;
    }
    let mut handle = fs::OpenOptions::new().write(true).create_new(true).mode(file.mode).open(&target)?;
    handle.write_all(&file.data)?;
    handle.set_permissions(fs::Permissions::from_mode(file.mode))?;
    file.uid.map_or(Ok(()), |owner| fchown(&handle, Some(owner), None))
}

/// Links each top-level name through `..data` and removes stale links.
fn link_top_level(volume: &Path, payload: &Payload) -> io::Result<()> {
    let desired: BTreeSet<PathBuf> = payload
        .keys()
        .filter_map(|p| Path::new(p).components().find(|c| matches!(c, Component::Normal(_))))
        .map(|c| PathBuf::from(c.as_os_str()))
        .collect();
    for name in &desired {
        match symlink(Path::new("..data").join(name), volume.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            other => other?,
        }
    }
    for entry in fs::read_dir(volume)? {
        let entry = entry?;
        let name = PathBuf::from(entry.file_name());
        // Directories are mount points of nested volumes.
        let ours = entry.file_type()?.is_symlink() && !name.to_string_lossy().starts_with("..");
        if ours && !desired.contains(&name) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

fn same(dir: &Path, payload: &Payload) -> bool {
    let mut found = 0;
    for (path, file) in payload {
        match fs::read(dir.join(path)) {
            Ok(data) if data == file.data => found += 1,
            _ => return false,
        }
    }
    found == count_files(dir)
}

fn count_files(dir: &Path) -> usize {
    let Ok(entries) = fs::read_dir(dir) else { return usize::MAX };
    entries
        .flatten()
        .map(|e| if e.file_type().is_ok_and(|t| t.is_dir()) { count_files(&e.path()) } else { 1 })
        .fold(0, usize::saturating_add)
}

/// Returns a unique, timestamped directory name.
pub fn stamp() -> String {
    let now = jiff::Timestamp::now().to_string();
    let digits: String = now.chars().map(|c| if c.is_ascii_digit() { c } else { '_' }).collect();
    format!("{digits}.{:08x}", rand::random::<u32>())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dir(name: &str) -> PathBuf {
        let path = std::env::temp_dir().join(format!("kubelet-atomic-{name}-{}", std::process::id()));
        let _ = fs::remove_dir_all(&path);
        path
    }

    fn payload(files: &[(&str, &str)]) -> Payload {
        files
            .iter()
            .map(|(p, d)| ((*p).to_owned(), File { data: d.as_bytes().to_vec(), mode: 0o644, uid: None }))
            .collect()
    }

    #[test]
    fn update_swaps_files_and_removes_stale_ones() {
        let volume = dir("swap");
        assert!(write(&volume, &payload(&[("a", "1"), ("d/b", "2")]), None, "one").unwrap());
        assert_eq!(fs::read_to_string(volume.join("d/b")).unwrap(), "2");
        assert!(!write(&volume, &payload(&[("a", "1"), ("d/b", "2")]), None, "same").unwrap());
        assert!(write(&volume, &payload(&[("a", "3")]), None, "two").unwrap());
        assert_eq!(fs::read_to_string(volume.join("a")).unwrap(), "3");
        assert!(!volume.join("d").exists() && !volume.join("..one").exists());
        assert_eq!(fs::read_link(volume.join("..data")).unwrap(), Path::new("..two"));
        fs::remove_dir_all(volume).unwrap();
    }

    #[test]
    fn modes_are_exact() {
        let volume = dir("mode");
        let files = Payload::from([("k".to_owned(), File { data: vec![], mode: 0o400, uid: None })]);
        write(&volume, &files, None, "m").unwrap();
        assert_eq!(fs::metadata(volume.join("k")).unwrap().permissions().mode() & 0o777, 0o400);
        fs::remove_dir_all(volume).unwrap();
    }

    #[test]
    fn fs_group_can_read_and_nested_mount_points_survive() {
        use std::os::unix::fs::MetadataExt as _;
        let volume = dir("group");
        fs::create_dir_all(volume.join("place")).unwrap();
        let group = fs::metadata(&volume).unwrap().gid();
        let files = Payload::from([("d/k".to_owned(), File { data: vec![], mode: 0o400, uid: None })]);
        write(&volume, &files, Some(group), "g").unwrap();
        let modes = ["d", "d/k"].map(|path| fs::metadata(volume.join(path)).unwrap().permissions().mode() & 0o7777);
        assert_eq!(modes, [0o2755, 0o440]);
        assert!(volume.join("place").is_dir());
        fs::remove_dir_all(volume).unwrap();
    }

    #[test]
    fn paths_cannot_leave_the_volume() {
        for (path, safe) in [
            ("a", true),
            ("a/b", true),
            ("../a", false),
            ("/a", false),
            ("a/../b", false),
            ("..data", false),
            ("", false),
        ] {
            assert_eq!(is_safe(path), safe, "{path}");
        }
    }
}
