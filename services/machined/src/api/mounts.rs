//! The RPC Mounts, which lists the mounted file systems with their usage.
//!
//! Measuring the usage with `statvfs` blocks indefinitely if the file system's server is gone, so each file system is
//! measured on a separate thread.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use daemon::task;
use futures_util::future::join_all;
use linux::mount::Mounted;
use machine_api::v1::{Mount, MountUsage, MountsResponse};
use tokio::sync::{Mutex, oneshot};
use tonic::Status;

use crate::host::blocking::SYSTEM;

const TIMEOUT: Duration = Duration::from_secs(2);

/// Directories below which the kubelet and the runtime mount volumes, root file systems and namespaces.
const POD_DIRECTORIES: [&str; 11] = [
    "/var/lib/kubelet",
    "/var/lib/containerd",
    "/var/lib/crio",
    "/run/containerd",
    "/run/crio",
    "/run/netns",
    "/var/run/netns",
    "/run/ipcns",
    "/run/pidns",
    "/run/userns",
    "/run/utsns",
];

type Measurement = oneshot::Receiver<io::Result<MountUsage>>;

/// Measurements that have timed out. A later call waits for the same measurement, so an unresponsive mount ties up only
/// one thread.
static STUCK: Mutex<BTreeMap<PathBuf, Measurement>> = Mutex::const_new(BTreeMap::new());

pub(super) async fn call(all: bool) -> Result<MountsResponse, Status> {
    let mounted = SYSTEM.run(linux::mount::mounted).await.map_err(|error| Status::internal(error.to_string()))?;
    let mounts = tokio::spawn(task::isolated(describe(select(mounted, all), usage, TIMEOUT))).await;
    Ok(MountsResponse { mounts: mounts.map_err(|error| Status::internal(error.to_string()))? })
}

/// Sorts the mounts by mount point. Of several mounts on one path, only the topmost is kept, since the others cannot be
/// measured. The mounts of pods are left out unless `all` is set.
fn select(mounted: Vec<Mounted>, all: bool) -> Vec<Mounted> {
    let is_of_pod =
        |path: &Path| path.parent().is_some_and(|parent| POD_DIRECTORIES.iter().any(|top| parent.starts_with(top)));
    let mut topmost = BTreeMap::new();
    for mount in mounted {
        if all || !is_of_pod(&mount.target) {
            // The kernel lists the topmost mount last, so that mount replaces the earlier entries for its path.
            topmost.insert(mount.target.clone(), mount);
        }
    }
    topmost.into_values().collect()
}

/// Measures all mounts concurrently with `usage`. A mount that does not respond within `timeout` gets an error text.
async fn describe(mounted: Vec<Mounted>, usage: fn(&Path) -> io::Result<MountUsage>, timeout: Duration) -> Vec<Mount> {
    let mut stuck = STUCK.lock().await;
    // Keep only the measurements that are still blocked. A result that has arrived since the last call is out of date.
    stuck.retain(|_, measurement| matches!(measurement.try_recv(), Err(oneshot::error::TryRecvError::Empty)));
    let start = |mount: &Mounted| stuck.remove(&mount.target).unwrap_or_else(|| measure(mount.target.clone(), usage));
    let mut measurements: Vec<Measurement> = mounted.iter().map(start).collect();
    let results = join_all(measurements.iter_mut().map(|measurement| tokio::time::timeout(timeout, measurement))).await;
    let mut mounts = Vec::new();
    for ((mount, result), measurement) in mounted.into_iter().zip(results).zip(measurements) {
        // The outer `Result` comes from the timeout, the middle one from the channel, and the inner one from `statvfs`.
        let (usage, error) = match result {
            Ok(Ok(Ok(usage))) => (Some(usage), String::new()),
            Ok(Ok(Err(error))) => (None, error.to_string()),
            Ok(Err(_)) => (None, "cannot start a thread".to_owned()),
            Err(_) => {
                stuck.insert(mount.target.clone(), measurement);
                (None, "not responding".to_owned())
            }
        };
        let mount_point = mount.target.display().to_string();
        mounts.push(Mount { device: mount.source, mount_point, filesystem: mount.fstype, usage, error });
    }
    mounts
}

fn measure(path: PathBuf, usage: fn(&Path) -> io::Result<MountUsage>) -> Measurement {
    let (sender, receiver) = oneshot::channel();
    // `spawn_blocking` is unsuitable, because the runtime waits for its threads at shutdown. If the thread cannot be
    // started, the sender is dropped and the receiver reports that.
    let _ = std::thread::Builder::new().spawn(task::isolated_blocking(move || sender.send(usage(&path))));
    receiver
}

#[expect(clippy::disallowed_methods, reason = "runs on a thread of its own")]
fn usage(path: &Path) -> io::Result<MountUsage> {
    let stat = nix::sys::statvfs::statvfs(path)?;
    let bytes = |blocks: u64| blocks.saturating_mul(stat.fragment_size());
    Ok(MountUsage {
        size_bytes: bytes(stat.blocks()),
        used_bytes: bytes(stat.blocks().saturating_sub(stat.blocks_free())),
        available_bytes: bytes(stat.blocks_available()),
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    fn mounted(target: &str, source: &str) -> Mounted {
        Mounted { target: target.into(), fstype: "nfs".into(), source: source.into(), root: "/".into() }
    }

    #[test]
    fn mounts_of_pods_and_covered_mounts_are_hidden() {
        for (target, is_shown) in [
            ("/", true),
            ("/var/lib/kubelet", true),
            ("/var/lib/kubelet-data/x", true),
            ("/var/lib/kubelet/pods/1/volumes/kubernetes.io~nfs/a", false),
            ("/run/containerd/io.containerd.runtime.v2.task/k8s.io/1/rootfs", false),
            ("/var/lib/crio/storage/overlay/1/merged", false),
            ("/run/utsns/1", false),
            ("/run/netns/cni-1", false),
        ] {
            let both = vec![mounted(target, "below"), mounted(target, "above")];
            let (all, without_pods) = (true, false);
            assert_eq!(select(both.clone(), all), [mounted(target, "above")]);
            assert_eq!(!select(both, without_pods).is_empty(), is_shown, "{target}");
        }
    }

    #[tokio::test]
    async fn repeated_calls_time_out_on_a_dead_mount_and_share_one_blocked_thread() {
        static BLOCKED: AtomicUsize = AtomicUsize::new(0);
        let hanging = |path: &Path| {
            if path == Path::new("/dead") {
                BLOCKED.fetch_add(1, Ordering::Relaxed);
                // This blocks forever, because no second thread ever arrives.
                let _ = std::sync::Barrier::new(2).wait();
            }
            usage(path)
        };
        for _ in 0..2 {
            let both = vec![mounted("/dead", "server:/"), mounted("/", "disk")];
            let mounts = describe(both, hanging, Duration::from_secs(3)).await;
            assert_eq!((mounts[0].usage, mounts[0].error.as_str()), (None, "not responding"));
            assert!(mounts[1].usage.is_some(), "{mounts:?}");
        }
        assert_eq!(BLOCKED.load(Ordering::Relaxed), 1);
    }
}
