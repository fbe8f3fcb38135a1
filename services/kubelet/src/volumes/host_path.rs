//! hostPath volumes.

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::sys::statvfs::{FsFlags, statvfs};

use super::error::VolumeError;
use crate::pod::HostPath;

/// Creates or checks the path according to its `type`.
pub fn setup(volume: &HostPath) -> Result<PathBuf, VolumeError> {
    let path = PathBuf::from(&volume.path);

    let path_type = volume.kind.as_deref().unwrap_or_default();
    prepare(&path, path_type).map_err(|source| match source.kind() {
        io::ErrorKind::ReadOnlyFilesystem => {
            VolumeError::HostPathReadOnly { instead: writable_for(&path), path: path.clone() }
        }
        _ => VolumeError::HostPathNotCreated { path: path.clone(), source },
    })?;
    let found = fs::metadata(&path).map(|m| m.file_type());
    let type_check = match path_type {
        "" => return Ok(path),
        "Directory" | "DirectoryOrCreate" => (found.is_ok_and(|t| t.is_dir()), "directory"),
        "File" | "FileOrCreate" => (found.is_ok_and(|t| t.is_file()), "file"),
        "Socket" => (found.is_ok_and(|t| t.is_socket()), "socket file"),
        "CharDevice" => (found.is_ok_and(|t| t.is_char_device()), "character device"),
        "BlockDevice" => (found.is_ok_and(|t| t.is_block_device()), "block device"),
        _ => return Err(VolumeError::UnknownHostPathType { path_type: path_type.to_owned() }),
    };
    match type_check {
        (true, _) => Ok(path),
        (false, expected) => Err(VolumeError::HostPathTypeMismatch { path, expected }),
    }
}

/// Creates a missing path if its type allows that.
fn prepare(path: &Path, path_type: &str) -> io::Result<()> {
    keep_on_disk(path, path_type)?;
    match path_type {
        _ if path.exists() => Ok(()),
        // The runtime creates it, as with upstream, but its error would not name a better place.
        "" if !is_read_only(path) => Ok(()),
        _ => create(path, path_type),
    }
}

fn create(path: &Path, path_type: &str) -> io::Result<()> {
    let created = match path_type {
        "" | "DirectoryOrCreate" => fs::DirBuilder::new().recursive(true).mode(0o755).create(path),
        // `create_new` does not follow a symlink planted by another pod.
        "FileOrCreate" => fs::File::options().write(true).create_new(true).mode(0o644).open(path).map(drop),
        _ => Ok(()),
    };
    unless_present(created)
}

/// Makes a missing entry of /etc, which is in memory, a link to the data disk. Some programs keep their state there.
fn keep_on_disk(path: &Path, path_type: &str) -> io::Result<()> {
    let disk = Path::new(disk_layout::host_paths::ETC);
    let Ok(below) = path.strip_prefix("/etc") else { return Ok(()) };
    let Some(name) = below.iter().next() else { return Ok(()) };
    let entry = Path::new("/etc").join(name);
    // Only Corten's own system has the directory.
    if entry.exists() || !disk.exists() {
        return Ok(());
    }
    create(&disk.join(below), path_type)?;
    if !disk.join(name).exists() {
        return Ok(());
    }
    // Relative, for the sake of pods that mount the whole root.
    unless_present(std::os::unix::fs::symlink(format!("..{}", disk.join(name).display()), entry))
}

fn unless_present(created: io::Result<()>) -> io::Result<()> {
    created.or_else(|error| if error.kind() == io::ErrorKind::AlreadyExists { Ok(()) } else { Err(error) })
}

#[expect(clippy::disallowed_methods, reason = "runs on the thread that sets up a pod's volumes")]
fn is_read_only(path: &Path) -> bool {
    path.ancestors().find_map(|above| statvfs(above).ok()).is_some_and(|fs| fs.flags().contains(FsFlags::ST_RDONLY))
}

fn writable_for(path: &Path) -> PathBuf {
    Path::new("/srv").join(path.file_name().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_are_checked_and_missing_paths_are_created_on_request() {
        let base = std::env::temp_dir().join(format!("kubelet-hostpath-{}", std::process::id()));
        fs::create_dir_all(&base).unwrap();
        let at = |name: &str, path_type: &str| {
            setup(&HostPath { path: base.join(name).to_string_lossy().into_owned(), kind: Some(path_type.into()) })
        };
        assert!(at("d", "Directory").unwrap_err().to_string().ends_with("/d is not a directory"));
        assert!(at("d", "DirectoryOrCreate").unwrap().is_dir());
        assert!(at("f", "FileOrCreate").unwrap().is_file());
        assert!(at("f", "File").is_ok() && at("d", "Directory").is_ok());
        for (name, path_type) in
            [("f", "Directory"), ("d", "File"), ("f", "Socket"), ("f", "CharDevice"), ("f", "BlockDevice")]
        {
            assert!(at(name, path_type).is_err(), "{name} {path_type}");
        }
        assert!(at("f", "Sock").unwrap_err().to_string().contains("unknown"));
        std::os::unix::net::UnixListener::bind(base.join("s")).unwrap();
        assert!(at("s", "Socket").is_ok());
        assert!(setup(&HostPath { path: "/dev/null".into(), kind: Some("CharDevice".into()) }).is_ok());
        assert!(at("none", "").is_ok(), "without a type nothing is checked");
        fs::remove_dir_all(base).unwrap();
    }
}
