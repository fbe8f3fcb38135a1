//! emptyDir volumes, backed by disk, memory or huge pages. Generated volumes are built on them too.

use std::fs;
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;

use super::error::VolumeError;
use super::payload::size_limit;
use super::{mounts, ownership};
use crate::pod::{EmptyDir, Pod};
use crate::resources::{CpuQuotaPolicy, pod_limits};

pub const MEMORY: &str = "Memory";

/// Creates the volume with upstream's modes and the pod's fsGroup. `memory` is node allocatable in bytes.
pub fn setup(path: &Path, pod: &Pod, volume: &EmptyDir, group: Option<u32>, memory: i64) -> Result<(), VolumeError> {
    // Owner and mode are set atomically at creation to survive a crash. The pod may change them afterwards.
    let options = |mode: u32, more: String| {
        let owner = group.map(|id| format!(",gid={id}")).unwrap_or_default();
        format!("mode={:o}{owner}{more}", mode_with_fs_group(mode, group))
    };
    match volume.medium.as_str() {
        "" => create_dir(path, mode_with_fs_group(0o777, group), group).map_err(VolumeError::Io),
        // Keep the sticky bit that tmpfs has by default.
        MEMORY => {
            let size = memory_size(pod, volume, memory);
            mounts::ensure_tmpfs(path, &options(0o1777, format!(",size={size}"))).map_err(VolumeError::Io)
        }
        medium => {
            let size = huge_page_options(medium, volume)?;
            mounts::ensure(path, "hugetlbfs", Some(&options(0o755, size))).map_err(VolumeError::Io)
        }
    }
}

/// Adds group write access and the setgid bit if there is an fsGroup.
fn mode_with_fs_group(mode: u32, group: Option<u32>) -> u32 {
    if group.is_some() { mode | ownership::READ_WRITE.dir } else { mode }
}

fn create_dir(path: &Path, mode: u32, group: Option<u32>) -> io::Result<()> {
    if path.exists() {
        return Ok(());
    }
    // Volume names contain no dots, so this cannot collide.
    let staging = path.with_extension("new");
    fs::create_dir_all(&staging)?;
    chown(&staging, None, group)?;
    fs::set_permissions(&staging, fs::Permissions::from_mode(mode))?;
    fs::rename(staging, path)
}

/// Returns the minimum of `sizeLimit`, the pod's memory limit and node allocatable.
fn memory_size(pod: &Pod, volume: &EmptyDir, memory: i64) -> i64 {
    let limits = [pod_limits(pod, CpuQuotaPolicy::default()).memory, size_limit(volume.size_limit.as_ref())];
    limits.into_iter().flatten().filter(|bytes| *bytes > 0).fold(memory, i64::min)
}

/// Mount options for `HugePages` or `HugePages-SIZE`.
fn huge_page_options(medium: &str, volume: &EmptyDir) -> Result<String, VolumeError> {
    let unknown = || VolumeError::UnknownMedium { medium: medium.to_owned() };
    let size = match medium.strip_prefix("HugePages").ok_or_else(unknown)? {
        "" => "2Mi",
        rest => rest.strip_prefix('-').ok_or_else(unknown)?,
    };
    let bytes = apimachinery::quantity::Quantity::parse(size).map_err(|_| unknown())?.value();
    let limit = size_limit(volume.size_limit.as_ref()).map(|limit| format!(",size={limit}")).unwrap_or_default();
    Ok(format!(",pagesize={bytes}{limit}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn memory_is_limited_by_the_volume_and_by_the_pod() {
        let size = |limit: Option<&str>, memory: &[Option<&str>]| {
            let containers: Vec<_> = memory
                .iter()
                .map(|m| m.map_or(json!({}), |m| json!({"resources": {"limits": {"memory": m}}})))
                .collect();
            let pod = Pod::from_value(&json!({"spec": {"containers": containers}})).unwrap();
            memory_size(&pod, &EmptyDir { medium: MEMORY.into(), size_limit: limit.map(Into::into) }, 1 << 30)
        };
        assert_eq!(size(None, &[None]), 1 << 30);
        assert_eq!(size(Some("1Mi"), &[None]), 1 << 20);
        assert_eq!(size(Some("2Gi"), &[None]), 1 << 30);
        assert_eq!(size(Some("8Mi"), &[Some("2Mi"), Some("2Mi")]), 4 << 20);
        assert_eq!(size(None, &[Some("2Mi"), None]), 1 << 30);
    }

    #[test]
    fn the_mode_is_set_only_at_creation() {
        let base = std::env::temp_dir().join(format!("kubelet-emptydir-{}", std::process::id()));
        let path = base.join("scratch");
        let pod = Pod::default();
        // Left over from a kubelet crash.
        fs::create_dir_all(base.join("scratch.new")).unwrap();
        let mode = || fs::metadata(&path).unwrap().permissions().mode() & 0o7777;
        setup(&path, &pod, &EmptyDir::default(), None, 0).unwrap();
        assert_eq!(mode(), 0o777);
        assert!(!base.join("scratch.new").exists());
        fs::set_permissions(&path, fs::Permissions::from_mode(0o700)).unwrap();
        setup(&path, &pod, &EmptyDir::default(), None, 0).unwrap();
        assert_eq!(mode(), 0o700);
        fs::remove_dir_all(base).unwrap();
    }

    #[test]
    fn huge_pages_are_mounted_by_size() {
        let volume = EmptyDir { size_limit: Some("4Mi".into()), ..EmptyDir::default() };
        assert_eq!(huge_page_options("HugePages", &EmptyDir::default()).unwrap(), ",pagesize=2097152");
        assert_eq!(huge_page_options("HugePages-1Gi", &volume).unwrap(), ",pagesize=1073741824,size=4194304");
        assert!(huge_page_options("Disk", &volume).is_err() && huge_page_options("HugePagesX", &volume).is_err());
    }
}
