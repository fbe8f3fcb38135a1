//! hostPath volumes.

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, OpenOptionsExt};
use std::path::PathBuf;

use super::error::VolumeError;
use crate::pod::HostPath;

/// Creates or checks the path according to its `type`.
pub fn setup(volume: &HostPath) -> Result<PathBuf, VolumeError> {
    let path = PathBuf::from(&volume.path);

    let path_type = volume.kind.as_deref().unwrap_or_default();
    match path_type {
        "DirectoryOrCreate" if !path.exists() => {
            fs::DirBuilder::new().recursive(true).mode(0o755).create(&path)?;
        }
        "FileOrCreate" if !path.exists() => {
            // `create_new` does not follow a symlink planted by another pod.
            match fs::File::options().write(true).create_new(true).mode(0o644).open(&path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                result => drop(result?),
            }
        }
        _ => {}
    }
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
