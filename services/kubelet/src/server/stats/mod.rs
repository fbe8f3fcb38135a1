//! Collects node, pod and container statistics for the [`summary`] API and the metrics endpoints.

mod from_runtime;
mod host;
mod sample;
pub mod summary;

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use daemon::task::BlockingQueue;

use super::ErrorResponse;
use crate::cgroups::usage::CgroupStats;
use crate::pod::Pod;
use crate::shared::Shared;
use crate::volumes::csi;
use from_runtime::WritableLayers;

pub use crate::cgroups::usage::Usage;
pub use host::{FsStats, NodeMemory, NodeStats};

/// How long the Summary API reuses the usage of a writable layer. containerd measures it at this interval.
const SUMMARY_LAYER_AGE: Duration = Duration::from_secs(10);
/// The same for metrics. They are scraped all the time, so this decides how often an idle pod makes the runtime work.
const METRICS_LAYER_AGE: Duration = Duration::from_secs(120);

static LAYERS: WritableLayers = WritableLayers::new();
/// Requests that read /proc or cgroups.
static KERNEL_READS: BlockingQueue = BlockingQueue::new();
/// Requests that measure file systems. A stalled disk thus does not hold up the CPU and memory metrics.
static DISK_READS: BlockingQueue = BlockingQueue::new();

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Interface {
    pub name: String,
    /// Bytes and errors received.
    pub received: (u64, u64),
    /// Bytes and errors sent.
    pub sent: (u64, u64),
    /// Packets received, dropped on receipt, sent, and dropped on sending. The runtime does not report them.
    pub packets: Option<[u64; 4]>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct ContainerStats {
    pub name: String,
    pub id: String,
    pub image: String,
    pub is_running: bool,
    /// RFC 3339; empty if it is not known.
    pub started_at: String,
    pub usage: Usage,
    /// Bytes and inodes of its writable layer.
    pub layer: Option<(u64, u64)>,
    /// Bytes and inodes of its logs.
    pub logs: (u64, u64),
    pub group: CgroupStats,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumeStats {
    pub name: String,
    /// Name of the backing PVC.
    pub claim: Option<String>,
    /// True if it counts towards the pod's ephemeral storage.
    pub ephemeral: bool,
    /// Bytes and inodes of its files.
    pub used: (u64, u64),
    pub disk: FsStats,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct PodStats {
    pub name: String,
    pub namespace: String,
    pub uid: String,
    pub sandbox: String,
    /// RFC 3339; empty if it is not known.
    pub started_at: String,
    pub usage: Usage,
    pub group: CgroupStats,
    /// Empty for `hostNetwork` pods.
    pub interfaces: Vec<Interface>,
    pub processes: Option<u64>,
    pub containers: Vec<ContainerStats>,
    pub volumes: Vec<VolumeStats>,
}

/// Collects the statistics of the node itself.
pub async fn node() -> NodeStats {
    KERNEL_READS.run(NodeStats::read).await
}

/// Measures the file system of the kubelet's root directory.
pub async fn root_file_system(shared: &Shared) -> FsStats {
    let root = shared.root.clone();
    DISK_READS.run(move || FsStats::of(&root).unwrap_or_default()).await
}

/// Collects the statistics of all running pods, except for the usage of writable layers, logs and volumes.
pub async fn without_files(shared: &Arc<Shared>) -> Result<Vec<PodStats>, ErrorResponse> {
    sample::recent(shared).await.map_err(ErrorResponse::internal)
}

/// Like [`without_files`], but with the usage of writable layers.
pub async fn with_layers(shared: &Arc<Shared>) -> Result<Vec<PodStats>, ErrorResponse> {
    let mut pods = without_files(shared).await?;
    LAYERS.add(&shared.cri, &mut pods, METRICS_LAYER_AGE).await;
    Ok(pods)
}

/// Collects the statistics of the running pods that have claims, with only those volumes and without containers.
pub async fn claims(shared: &Arc<Shared>) -> Result<Vec<PodStats>, ErrorResponse> {
    let mut pods = without_files(shared).await?;
    pods.retain_mut(|pod| {
        pod.containers.clear();
        pod.volumes.retain(|volume| volume.claim.is_some());
        !pod.volumes.is_empty()
    });
    Ok(measure_all(shared, pods).await)
}

/// Collects all statistics of all running pods.
async fn pods(shared: &Arc<Shared>) -> Result<Vec<PodStats>, ErrorResponse> {
    let mut pods = without_files(shared).await?;
    LAYERS.add(&shared.cri, &mut pods, SUMMARY_LAYER_AGE).await;
    Ok(measure_all(shared, pods).await)
}

async fn measure_all(shared: &Arc<Shared>, mut pods: Vec<PodStats>) -> Vec<PodStats> {
    let mut csi_stats = HashMap::new();
    for pod in &pods {
        csi_stats.insert(pod.uid.clone(), shared.csi.stats(&pod.uid).await);
    }
    let shared = Arc::clone(shared);
    // Measuring directories walks every file.
    let measured = DISK_READS.run(move || {
        for pod in &mut pods {
            measure(pod, &shared, csi_stats.get(&pod.uid).unwrap_or(&HashMap::new()));
        }
        pods
    });
    measured.await
}

/// Adds log and volume usage. Drops volumes that are neither mounted nor reported by a CSI driver.
fn measure(pod: &mut PodStats, shared: &Shared, csi_stats: &HashMap<String, csi::Stats>) {
    if let Some(object) = shared.pods.get(&pod.namespace, &pod.name)
        && let Ok(typed) = Pod::from_value(&object)
    {
        let logs = typed.log_directory();
        for container in &mut pod.containers {
            container.logs = crate::file_tree::usage(&Path::new(&logs).join(&container.name));
        }
    }
    let dir = shared.root.join("pods").join(&pod.uid).join("volumes");
    // Volumes are grouped by plugin directory. Skip those that may be on the network, and so huge or unresponsive.
    let plugin_dirs = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|e| e.path());
    let remote_plugins = ["kubernetes.io~nfs", "kubernetes.io~iscsi", "kubernetes.io~csi"];
    let is_remote = |dir: &Path| remote_plugins.iter().any(|plugin| dir.ends_with(plugin));
    let plugin_dirs: Vec<_> = plugin_dirs.filter(|dir| !is_remote(dir)).collect();
    pod.volumes.retain_mut(|volume| {
        if let Some(csi::Stats { bytes, inodes }) = csi_stats.get(&volume.name) {
            volume.used = (bytes[2], inodes[2]);
            volume.disk =
                FsStats { capacity: bytes[0], available: bytes[1], inodes: inodes[0], inodes_free: inodes[1] };
            return true;
        }
        let Some(path) = plugin_dirs.iter().map(|dir| dir.join(&volume.name)).find(|p| p.exists()) else {
            return false;
        };
        volume.used = crate::file_tree::usage(&path);
        volume.disk = FsStats::of(&path).unwrap_or_default();
        true
    });
}
