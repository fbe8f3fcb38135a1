//! Collects node, pod and container statistics for the [`summary`] API and the metrics endpoints.

mod host;
pub mod summary;

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use cri_api::v1;
use daemon::task::BlockingQueue;
use serde::Deserialize as _;
use serde_json::Value;

use super::ErrorResponse;
use crate::cgroups::usage::CgroupStats;
use crate::observed::labels;
use crate::pod::{Container, Pod, Resources};
use crate::resources::{NodeResources, cgroup_resources};
use crate::shared::Shared;
use crate::volumes::csi;

pub use host::{FsStats, NodeMemory, NodeStats};

/// Requests that read /proc or cgroups.
static KERNEL_READS: BlockingQueue = BlockingQueue::new();
/// Requests that measure file systems. A stalled disk thus does not hold up the CPU and memory metrics.
static DISK_READS: BlockingQueue = BlockingQueue::new();

/// CPU and memory usage of a cgroup; `None` where the runtime reports nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Sample time in Unix nanoseconds.
    pub time: i64,
    /// Cumulative CPU time in nanoseconds.
    pub cpu: Option<u64>,
    pub nano_cores: Option<u64>,
    /// Bytes in use, excluding reclaimable caches.
    pub working_set: Option<u64>,
    /// Bytes in use, including caches.
    pub memory: Option<u64>,
    /// Bytes of anonymous memory.
    pub rss: Option<u64>,
    /// Bytes remaining until the limit.
    pub available: Option<u64>,
    /// Total and major page faults.
    pub faults: Option<(u64, u64)>,
    /// Swap usage in bytes.
    pub swap: Option<u64>,
}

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

/// Collects the statistics of all running pods, except for those that take a walk through their files.
pub async fn without_files(shared: &Arc<Shared>) -> Result<Vec<PodStats>, ErrorResponse> {
    let call = shared.cri.api.runtime.clone().list_pod_sandbox_stats(v1::ListPodSandboxStatsRequest::default()).await;
    let mut pods: Vec<PodStats> = match call {
        Ok(response) => response.into_inner().stats.into_iter().filter_map(pod).collect(),
        // The whole call fails if any pod lacks its own cgroup, so fall back to container statistics.
        Err(error) => {
            tracing::debug!(error = error.message(), "no pod sandbox statistics; falling back to container statistics");
            by_pod(shared.cri.stats().await.map_err(ErrorResponse::internal)?)
        }
    };
    pods.sort_by(|a, b| (&a.namespace, &a.name).cmp(&(&b.namespace, &b.name)));
    for pod in &mut pods {
        if let Some(object) = shared.pods.get(&pod.namespace, &pod.name) {
            complete(pod, &object);
        }
    }
    let shared = Arc::clone(shared);
    let read = KERNEL_READS.run(move || {
        for pod in &mut pods {
            read_cgroups(pod, &shared);
        }
        pods
    });
    Ok(read.await)
}

/// Collects all statistics of all running pods.
pub async fn pods(shared: &Arc<Shared>) -> Result<Vec<PodStats>, ErrorResponse> {
    let mut pods = without_files(shared).await?;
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
    Ok(measured.await)
}

fn value(number: Option<v1::UInt64Value>) -> Option<u64> {
    number.map(|n| n.value)
}

fn usage(cpu: Option<v1::CpuUsage>, memory: Option<v1::MemoryUsage>, swap: Option<v1::SwapUsage>) -> Usage {
    let cpu = cpu.unwrap_or_default();
    let memory = memory.unwrap_or_default();
    Usage {
        time: cpu.timestamp.max(memory.timestamp),
        cpu: value(cpu.usage_core_nano_seconds),
        nano_cores: value(cpu.usage_nano_cores),
        working_set: value(memory.working_set_bytes),
        memory: value(memory.usage_bytes),
        rss: value(memory.rss_bytes),
        available: value(memory.available_bytes).filter(|n| *n > 0),
        faults: value(memory.page_faults).zip(value(memory.major_page_faults)),
        swap: swap.and_then(|s| value(s.swap_usage_bytes)),
    }
}

fn pod(stats: v1::PodSandboxStats) -> Option<PodStats> {
    let attributes = stats.attributes?;
    let metadata = attributes.metadata?;
    let linux = stats.linux.unwrap_or_default();
    let network = linux.network.unwrap_or_default();
    let interfaces = network.default_interface.into_iter().chain(network.interfaces);
    Some(PodStats {
        name: metadata.name,
        namespace: metadata.namespace,
        uid: metadata.uid,
        sandbox: attributes.id,
        usage: usage(linux.cpu, linux.memory, None),
        interfaces: interfaces.map(interface).collect(),
        processes: linux.process.and_then(|p| value(p.process_count)),
        containers: linux.containers.into_iter().filter_map(container).collect(),
        ..PodStats::default()
    })
}

/// Groups container statistics by their pod labels.
fn by_pod(stats: Vec<v1::ContainerStats>) -> Vec<PodStats> {
    let mut pods: HashMap<String, PodStats> = HashMap::new();
    for container_stats in stats {
        let Some(attributes) = &container_stats.attributes else { continue };
        let label = |name: &str| attributes.labels.get(name).cloned().unwrap_or_default();
        let pod = pods.entry(label(labels::POD_UID)).or_insert_with(|| PodStats {
            name: label(labels::POD_NAME),
            namespace: label(labels::POD_NAMESPACE),
            uid: label(labels::POD_UID),
            ..PodStats::default()
        });
        pod.containers.extend(container(container_stats));
    }
    pods.into_values().collect()
}

fn interface(i: v1::NetworkInterfaceUsage) -> Interface {
    let number = |n| value(n).unwrap_or(0);
    Interface {
        name: i.name,
        received: (number(i.rx_bytes), number(i.rx_errors)),
        sent: (number(i.tx_bytes), number(i.tx_errors)),
        packets: None,
    }
}

fn container(stats: v1::ContainerStats) -> Option<ContainerStats> {
    let attributes = stats.attributes?;
    let layer = stats.writable_layer.map(|l| (value(l.used_bytes).unwrap_or(0), value(l.inodes_used).unwrap_or(0)));
    Some(ContainerStats {
        name: attributes.labels.get(labels::CONTAINER_NAME)?.clone(),
        id: attributes.id,
        usage: usage(stats.cpu, stats.memory, stats.swap),
        layer,
        ..ContainerStats::default()
    })
}

/// Adds start times, images and volumes from the API object.
fn complete(pod: &mut PodStats, object: &Value) {
    let text = |v: &Value| v.as_str().unwrap_or_default().to_owned();
    let status = &object["status"];
    pod.started_at = text(&status["startTime"]);
    let lists = ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"];
    let statuses: HashMap<&str, &Value> = lists
        .iter()
        .filter_map(|l| status[*l].as_array())
        .flatten()
        .filter_map(|s| Some((s["name"].as_str()?, s)))
        .collect();
    for container in &mut pod.containers {
        if let Some(status) = statuses.get(container.name.as_str()) {
            container.started_at = text(&status["state"]["running"]["startedAt"]);
            container.image = text(&status["image"]);
        }
    }
    for volume in object["spec"]["volumes"].as_array().into_iter().flatten() {
        let ephemeral = ["emptyDir", "configMap", "secret", "downwardAPI", "projected"];
        let claim = volume["persistentVolumeClaim"]["claimName"].as_str().map(str::to_owned);
        let claim =
            claim.or_else(|| volume.get("ephemeral").map(|_| format!("{}-{}", pod.name, text(&volume["name"]))));
        let ephemeral =
            ephemeral.iter().any(|kind| volume.get(kind).is_some()) && volume["emptyDir"]["medium"] != "Memory";
        if ephemeral || claim.is_some() || volume.get("csi").is_some() {
            pod.volumes.push(VolumeStats { name: text(&volume["name"]), claim, ephemeral, ..VolumeStats::default() });
        }
    }
}

/// Returns the CPU shares that are in effect for a container, by its status. The weight in its cgroup does not tell:
/// each runtime and version converts shares in its own way.
fn shares(pod: &Pod, id: &str) -> Option<i128> {
    let resources = Resources::deserialize(&pod.container_status(id)?["resources"]).ok()?;
    Some(
        cgroup_resources(pod, &Container { resources, ..Container::default() }, &NodeResources::default())
            .shares
            .into(),
    )
}

/// Adds what the runtime does not report: limits, swap, and the packets in the sandbox's network namespace.
fn read_cgroups(pod: &mut PodStats, shared: &Shared) {
    let typed = shared.pods.get(&pod.namespace, &pod.name).and_then(|object| Pod::from_value(&object).ok());
    let (Some(cgroups), Some(typed)) = (&shared.cgroups, typed) else { return };
    pod.group = cgroups.usage(&typed, None);
    pod.usage.swap = pod.group.swap;
    for container in &mut pod.containers {
        container.group = cgroups.usage(&typed, Some(&container.id));
        container.group.shares = container.group.shares.map(|read| shares(&typed, &container.id).unwrap_or(read));
        container.usage.swap = container.usage.swap.or(container.group.swap);
    }
    if !pod.interfaces.is_empty()
        && let Some(pid) = cgroups.process(&format!("{}/{}", pod.group.path, pod.sandbox))
    {
        let seen = host::interfaces_of(pid);
        for interface in &mut pod.interfaces {
            interface.packets = seen.iter().find(|other| other.name == interface.name).and_then(|other| other.packets);
        }
    }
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

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn runtime_stats_are_merged_with_pod_spec() {
        let number = |value| Some(v1::UInt64Value { value });
        let attributes = v1::ContainerAttributes {
            id: "id".into(),
            labels: HashMap::from([(labels::CONTAINER_NAME.to_owned(), "c".to_owned())]),
            ..Default::default()
        };
        let cpu = Some(v1::CpuUsage { timestamp: 5, usage_core_nano_seconds: number(7), usage_nano_cores: None });
        let stats = v1::ContainerStats { attributes: Some(attributes), cpu, ..Default::default() };
        let metadata = v1::PodSandboxMetadata { name: "p".into(), namespace: "n".into(), ..Default::default() };
        let mut pod = pod(v1::PodSandboxStats {
            attributes: Some(v1::PodSandboxAttributes { metadata: Some(metadata), ..Default::default() }),
            linux: Some(v1::LinuxPodSandboxStats { containers: vec![stats], ..Default::default() }),
        })
        .unwrap();
        complete(
            &mut pod,
            &json!({
                "spec": {"volumes": [{"name": "e", "emptyDir": {}}, {"name": "m", "emptyDir": {"medium": "Memory"}},
                    {"name": "d", "persistentVolumeClaim": {"claimName": "data"}}, {"name": "h", "hostPath": {}},
                    {"name": "g", "ephemeral": {}}]},
                "status": {"startTime": "t0", "containerStatuses": [{"name": "c", "image": "i", "state": {"running": {"startedAt": "t1"}}}]},
            }),
        );
        let container = &pod.containers[0];
        assert_eq!(
            (container.started_at.as_str(), container.image.as_str(), container.usage.cpu),
            ("t1", "i", Some(7))
        );
        assert_eq!(container.usage.time, 5);
        let volumes: Vec<_> = pod.volumes.iter().map(|v| (v.name.as_str(), v.ephemeral)).collect();
        assert_eq!(volumes, [("e", true), ("d", false), ("g", false)]);
        assert_eq!(pod.volumes[2].claim.as_deref(), Some("p-g"));
    }

    #[test]
    fn containers_are_matched_to_pods() {
        let of = |pod: &str, name: &str| {
            let pairs = [(labels::POD_UID, pod), (labels::POD_NAME, pod), (labels::CONTAINER_NAME, name)];
            let labels = pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
            let attributes = Some(v1::ContainerAttributes { labels, ..Default::default() });
            v1::ContainerStats { attributes, ..Default::default() }
        };
        let mut pods = by_pod(vec![of("a", "x"), of("b", "y"), of("a", "z")]);
        pods.sort_by_key(|p| p.name.clone());
        let names: Vec<_> = pods.iter().map(|p| (p.name.as_str(), p.containers.len())).collect();
        assert_eq!(names, [("a", 2), ("b", 1)]);
    }
}
