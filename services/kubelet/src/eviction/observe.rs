//! Measures the eviction signals and the disk usage of pods.

use std::collections::BTreeMap;
use std::path::Path;

use nix::sys::statvfs::statvfs;

use super::plan::Observations;
use crate::config::thresholds::Signal;
use crate::machine_info;
use crate::pod::Pod;
use crate::volumes::volume_dir;

/// Samples memory, nodefs, imagefs and PIDs. Blocks.
pub fn observe(node: &Path, images: Option<&Path>) -> Observations {
    let mut observed = Observations::new();
    if let Some(memory) = machine_info::memory()
        && let Some(available) = memory.available
    {
        observed.insert(Signal::Memory, (available, memory.total));
    }
    file_system(&mut observed, node, Signal::NodeFsAvailable, Signal::NodeFsInodesFree);
    file_system(&mut observed, images.unwrap_or(node), Signal::ImageFsAvailable, Signal::ImageFsInodesFree);
    if let Some((free, all)) = machine_info::process_ids() {
        observed.insert(Signal::Pids, (free, all));
    }
    observed
}

#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
fn file_system(observed: &mut Observations, path: &Path, space: Signal, inodes: Signal) {
    let Ok(stat) = statvfs(path) else { return };
    let unit = i128::from(stat.fragment_size());
    observed.insert(space, (i128::from(stat.blocks_available()) * unit, i128::from(stat.blocks()) * unit));
    // Some file systems allocate inodes dynamically and report zero.
    if stat.files() > 0 {
        observed.insert(inodes, (i128::from(stat.files_available()), i128::from(stat.files())));
    }
}

/// A pod's local ephemeral storage usage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// Bytes per disk-backed emptyDir.
    pub volumes: BTreeMap<String, i128>,
    /// Bytes of each container's logs and writable layer.
    pub containers: BTreeMap<String, i128>,
    pub inodes: i128,
}

impl DiskUsage {
    pub fn total(&self) -> i128 {
        self.volumes.values().chain(self.containers.values()).sum()
    }
}

/// Walks the pod's directories. Blocks on disk I/O.
pub fn disk(root: &Path, pod: &Pod, layers: &BTreeMap<String, i128>) -> DiskUsage {
    let mut disk = DiskUsage { containers: layers.clone(), ..DiskUsage::default() };
    for volume in pod.spec.volumes.iter().filter(|v| v.empty_dir.as_ref().is_some_and(|e| e.medium.is_empty())) {
        let (bytes, files) = usage(&volume_dir(root, &pod.metadata.uid, "empty-dir", &volume.name));
        disk.volumes.insert(volume.name.clone(), bytes);
        disk.inodes += files;
    }
    for container in pod.all_containers() {
        let (bytes, files) = usage(&Path::new(&pod.log_directory()).join(&container.name));
        *disk.containers.entry(container.name.clone()).or_default() += bytes;
        disk.inodes += files;
    }
    disk
}

fn usage(path: &Path) -> (i128, i128) {
    let (bytes, inodes) = crate::file_tree::usage(path);
    (bytes.into(), inodes.into())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn hard_links_count_once() {
        let base = std::env::temp_dir().join(format!("kubelet-du-{}", std::process::id()));
        fs::create_dir_all(base.join("d")).unwrap();
        fs::write(base.join("d/f"), vec![1; 100_000]).unwrap();
        fs::hard_link(base.join("d/f"), base.join("g")).unwrap();
        let (bytes, files) = usage(&base);
        assert!((100_000..200_000).contains(&bytes), "{bytes}");
        assert_eq!(files, 3);
        assert_eq!(usage(&base.join("none")), (0, 0));
        fs::remove_dir_all(base).unwrap();
    }

    #[test]
    fn observes_memory_disk_and_pids() {
        let observed = observe(Path::new("/"), None);
        for signal in [Signal::Memory, Signal::NodeFsAvailable, Signal::ImageFsAvailable, Signal::Pids] {
            let (available, all) = observed[&signal];
            assert!(available > 0 && available <= all, "{signal:?}");
        }
    }
}
