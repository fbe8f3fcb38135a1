//! The metrics of space and inodes on the machine's own file systems.
//!
//! `statvfs` blocks indefinitely on a network file system whose server is gone. Each call therefore runs on a thread of
//! its own, with a timeout.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use daemon::metrics::{Family, Page};
use linux::mount::Mounted;
use nix::errno::Errno;
use nix::sys::statvfs::{FsFlags, statvfs};
use parking_lot::Mutex;

use super::hung_calls::HungCalls;

/// How long to wait for one mount. A hung mount delays only one scrape, because later scrapes skip it while it hangs.
const TIMEOUT: Duration = Duration::from_secs(2);

const KERNEL_PATHS: &[&str] = &["/dev", "/proc", "/sys"];
/// machined mounts a boot medium or an ESP here for a moment, and cannot unmount it while it is being measured.
const TEMPORARY_MOUNTS: &str = "/run/corten/install";
/// The mounts below these directories come and go with pods. The kubelet reports the metrics of volumes.
const POD_PATHS: &[&str] =
    &["/run/containerd", "/run/crio", "/run/netns", "/var/lib/containerd", "/var/lib/crio", "/var/lib/kubelet"];
/// File system types that have no capacity, or that are always full.
const EXCLUDED_TYPES: &str = "autofs binfmt_misc bpf cgroup cgroup2 configfs debugfs devpts devtmpfs erofs fusectl \
    hugetlbfs iso9660 mqueue nsfs overlay proc pstore rpc_pipefs securityfs selinuxfs squashfs sysfs tracefs";

/// The result of `statvfs`. Sizes are in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Usage {
    size: u64,
    free: u64,
    available: u64,
    inodes: u64,
    free_inodes: u64,
    is_read_only: bool,
}

/// A metric of a filesystem, and the function that reads its value.
type UsageFamily = (Family, fn(&Usage) -> u64);

const FAMILIES: [UsageFamily; 6] = [
    (Family::gauge("node_filesystem_size_bytes", "Size of the filesystem."), |usage| usage.size),
    (Family::gauge("node_filesystem_free_bytes", "Free space on the filesystem, including reserved space."), |usage| {
        usage.free
    }),
    (
        Family::gauge("node_filesystem_avail_bytes", "Free space on the filesystem, excluding reserved space."),
        |usage| usage.available,
    ),
    (Family::gauge("node_filesystem_files", "Total inodes of the filesystem."), |usage| usage.inodes),
    (Family::gauge("node_filesystem_files_free", "Free inodes of the filesystem."), |usage| usage.free_inodes),
    (Family::gauge("node_filesystem_readonly", "1 if the filesystem is mounted read-only, otherwise 0."), |usage| {
        usage.is_read_only.into()
    }),
];

static HUNG_MOUNTS: Mutex<HungCalls<Usage>> = Mutex::new(HungCalls::new());

pub fn write(page: &mut Page) {
    let mounts = select(linux::mount::mounted().unwrap_or_default());
    let results: Vec<_> =
        mounts.iter().map(|mount| HUNG_MOUNTS.lock().measure(&mount.target, usage, TIMEOUT)).collect();

    let name = page.family(Family::gauge(
        "node_filesystem_device_error",
        "1 if the filesystem's usage cannot be read, otherwise 0.",
    ));
    for (mount, result) in mounts.iter().zip(&results) {
        write_sample(page, name, mount, result.err(), result.is_err().into());
    }
    for (family, value) in FAMILIES {
        let name = page.family(family);
        for (mount, result) in mounts.iter().zip(&results) {
            if let Ok(usage) = result {
                write_sample(page, name, mount, None, value(usage));
            }
        }
    }
}

fn write_sample(page: &mut Page, name: &str, mount: &Mounted, error: Option<Errno>, value: u64) {
    let mount_point = mount.target.to_string_lossy();
    let mut labels = vec![("device", &*mount.source), ("fstype", &*mount.fstype), ("mountpoint", &*mount_point)];
    if let Some(error) = error {
        labels.push(("device_error", error.desc()));
    }
    page.sample(name, &labels, value);
}

/// Selects the mounts to report. Of several mounts on one mount point, only the last and topmost can be measured.
fn select(mounted: Vec<Mounted>) -> Vec<Mounted> {
    let is_within = |path: &Path, roots: &[&str]| roots.iter().any(|root| path.starts_with(root));
    let mut topmost = BTreeMap::new();
    for mount in mounted {
        topmost.insert(mount.target.clone(), mount);
    }
    let is_excluded = |mount: &Mounted| {
        is_within(&mount.target, KERNEL_PATHS)
            || mount.target.starts_with(TEMPORARY_MOUNTS)
            || mount.target.parent().is_some_and(|parent| is_within(parent, POD_PATHS))
            || EXCLUDED_TYPES.split(' ').any(|kind| kind == mount.fstype)
    };
    topmost.into_values().filter(|mount| !is_excluded(mount)).collect()
}

fn usage(path: &Path) -> nix::Result<Usage> {
    #[expect(clippy::disallowed_methods, reason = "runs on a thread of its own")]
    let stat = statvfs(path)?;
    let bytes = |blocks: u64| blocks.saturating_mul(stat.fragment_size());
    Ok(Usage {
        size: bytes(stat.blocks()),
        free: bytes(stat.blocks_free()),
        available: bytes(stat.blocks_available()),
        inodes: stat.files(),
        free_inodes: stat.files_free(),
        is_read_only: stat.flags().contains(FsFlags::ST_RDONLY),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_of_pods_and_of_the_kernel_are_left_out() {
        let mounts = [
            ("/", "squashfs"),
            ("/dev/shm", "tmpfs"),
            ("/devices", "xfs"),
            ("/run/containerd/sandboxes/a/shm", "tmpfs"),
            ("/run/crio/storage/overlay-containers/a/userdata/shm", "tmpfs"),
            ("/var/lib/crio/storage/overlay", "xfs"),
            ("/var", "tmpfs"),
            ("/var", "ext4"),
            ("/var/lib/kubelet", "xfs"),
            ("/var/lib/kubelet/pods/a/volumes/b", "nfs4"),
            ("/run/corten/install/vfat", "vfat"),
        ];
        let mount = |(target, fstype): (&str, &str)| Mounted {
            target: target.into(),
            fstype: fstype.into(),
            source: String::new(),
            root: "/".into(),
        };
        // /devices is not below /dev, ext4 is the topmost mount on /var, and /var/lib/kubelet itself belongs to no pod.
        assert_eq!(select(mounts.map(mount).into()), [mounts[2], mounts[7], mounts[8]].map(mount));
    }
}
