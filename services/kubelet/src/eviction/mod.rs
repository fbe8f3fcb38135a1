//! Node-pressure eviction: reclaims dead containers and unused images first, then evicts pods one at a time.
//!
//! [`thresholds`] parses the configuration, [`observe`] measures, [`plan`] decides and this module acts. It polls,
//! because the kernel sends no notification when a disk fills up.

pub mod observe;
pub mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use apimachinery::meta;
use cri_api::v1;
use daemon::Shutdown;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};

use crate::cgroups::Cgroups;
use crate::config::thresholds::{self, Signal, Threshold};
use crate::images::gc::{self, GcPolicy, History, Image};
use crate::log_links;
use crate::machine_info::Pressure;
use crate::metrics::EVICTIONS;
use crate::observed::{self, ContainerState, labels};
use crate::pod::{Pod, log_directory};
use crate::pod_workers::PodWorkers;
use crate::runtime::{self, Cri};
use crate::shared::Shared;
use crate::status::compute::{self, PodFailure};
use crate::volumes;
use plan::{Observations, Usage};

const PERIOD: Duration = Duration::from_secs(10);
/// Interval of image garbage collection when there is no pressure.
const IMAGE_GC_PERIOD: Duration = Duration::from_secs(300);
/// Grace period for hard evictions, in seconds.
const HARD_GRACE_PERIOD: i64 = 1;

/// Runs the eviction manager until shutdown.
pub async fn run(shared: Arc<Shared>, workers: PodWorkers, pressure: watch::Sender<Pressure>, shutdown: Shutdown) {
    // The configuration was validated when it was loaded.
    let mut thresholds = thresholds::parse(&shared.config).unwrap_or_default();
    if shared.cgroups.is_some() && shared.config.enforce_node_allocatable.iter().any(|level| level == "pods") {
        plan::add_allocatable_thresholds(&mut thresholds);
    }
    // A rate misses the first eviction unless the counter was there before.
    thresholds.iter().for_each(|threshold| EVICTIONS.add([threshold.signal.name()], 0));
    let mut manager = Manager {
        shared,
        workers,
        thresholds,
        pressure,
        threshold_history: plan::ThresholdHistory::default(),
        history: History::default(),
        images_due: Instant::now() + IMAGE_GC_PERIOD,
        image_fs_path: None,
        victims: plan::Victims::default(),
    };
    let mut ticks = interval(PERIOD);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = shutdown.wait() => return,
            _ = ticks.tick() => manager.synchronize().await,
        }
    }
}

struct Manager {
    shared: Arc<Shared>,
    workers: PodWorkers,
    thresholds: Vec<Threshold>,
    pressure: watch::Sender<Pressure>,
    threshold_history: plan::ThresholdHistory,
    history: History,
    images_due: Instant,
    image_fs_path: Option<PathBuf>,
    victims: plan::Victims,
}

impl Manager {
    async fn synchronize(&mut self) {
        if self.image_fs_path.is_none() {
            self.image_fs_path = self.shared.cri.image_fs_path().await.ok().flatten().map(PathBuf::from);
        }
        self.shared.ballast.hold().await;
        self.enforce_storage_limits().await;
        let (observations, met) = self.evaluate().await;
        if Instant::now() >= self.images_due {
            self.images_due = Instant::now() + IMAGE_GC_PERIOD;
            self.collect_images(&observations, false).await;
        }
        let Some(first) = met.first() else { return };
        tracing::warn!(signal = first.signal.name(), "eviction threshold met");
        let message = format!("Attempting to reclaim {}", first.signal.resource());
        self.shared.node_event(true, "EvictionThresholdMet", message);
        if met.iter().any(|threshold| threshold.signal.is_disk()) {
            self.collect_logs().await;
            // On a full disk, the runtime's calls can hang until an eviction has made room.
            if let Ok(Err(error)) = tokio::time::timeout(PERIOD, self.collect_containers()).await {
                tracing::warn!(%error, "failed to remove the containers of finished pods");
            }
            self.collect_images(&observations, true).await;
        }
        // Removing those may have been enough.
        let (observations, met) = self.evaluate().await;
        if !met.is_empty() {
            self.evict_one(&met, &observations).await;
        }
    }

    async fn evaluate(&mut self) -> (Observations, Vec<Threshold>) {
        let root = self.shared.root.clone();
        let images = self.image_fs_path.clone();
        let cgroups = self.shared.cgroups.clone();
        let observations = daemon::task::blocking(move || {
            let mut observations = observe::observe(&root, images.as_deref());
            let pods = cgroups.and_then(|cgroups| cgroups.allocatable_memory());
            observations.extend(pods.map(|amounts| (Signal::AllocatableMemory, amounts)));
            observations
        })
        .await;
        let transition = self.shared.config.eviction_pressure_transition_period.0;
        let evaluation =
            plan::evaluate(&mut self.threshold_history, &self.thresholds, &observations, Instant::now(), transition);
        self.pressure.send_if_modified(|old| std::mem::replace(old, evaluation.pressure) != evaluation.pressure);
        (observations, evaluation.met)
    }

    /// Removes the logs of finished pods, which the API cannot serve once their containers are gone.
    async fn collect_logs(&self) {
        let finished = self.shared.pods.iter().filter(|pod| compute::is_terminal(&pod["status"]));
        let directories =
            finished.map(|pod| log_directory(meta::namespace(&pod), meta::name(&pod), meta::uid(&pod)).into());
        let directories = directories.collect();
        daemon::task::blocking(move || log_links::remove_with_logs(Path::new(log_links::LOG_DIR), directories)).await;
    }

    /// Removes the containers of finished pods, whose writable layers take space and whose images count as used.
    async fn collect_containers(&self) -> Result<(), runtime::Error> {
        let finished = self.shared.pods.iter().filter(|pod| compute::is_terminal(&pod["status"]));
        let finished: BTreeSet<String> = finished.map(|pod| meta::uid(&pod).to_owned()).collect();
        if finished.is_empty() {
            return Ok(());
        }
        for container in self.shared.cri.containers(None).await? {
            let is_finished = container.labels.get(labels::POD_UID).is_some_and(|uid| finished.contains(uid));
            if is_finished && observed::state(container.state) == ContainerState::Exited {
                self.shared.cri.remove(&container.id).await?;
            }
        }
        Ok(())
    }

    /// Removes unused images down to the low threshold, or every one if `all` is set.
    async fn collect_images(&mut self, observations: &Observations, all: bool) {
        let config = &self.shared.config;
        let high = config.image_gc_high_threshold_percent;
        let low = config.image_gc_low_threshold_percent;
        let over = observations
            .get(&Signal::ImageFsAvailable)
            .and_then(|(free, all)| gc::bytes_to_free(*free, *all, high, low));
        let bytes_to_free = if all { u64::MAX } else { over.unwrap_or(0) };
        let rules = GcPolicy { minimum_age: config.image_minimum_gc_age.0, maximum_age: config.image_maximum_gc_age.0 };
        let start = jiff::Timestamp::now();
        let (images, in_use) = match self.images().await {
            Ok(found) => found,
            Err(error) => return tracing::warn!(%error, "failed to list images"),
        };
        let now = Instant::now();
        self.history.note(&images, &in_use, now);
        let mut remaining: BTreeSet<String> = images.iter().map(|i| i.id.clone()).collect();
        for id in self.history.victims(&images, &in_use, bytes_to_free, &rules, now) {
            match self.shared.cri.remove_image(&id).await {
                Ok(()) => {
                    tracing::info!(image = id, "unused image removed");
                    remaining.remove(&id);
                }
                Err(error) => tracing::warn!(image = id, %error, "failed to remove an unused image"),
            }
        }
        let freed: u64 = images.iter().filter(|i| !remaining.contains(&i.id)).map(|i| i.size).sum();
        let records = Arc::clone(&self.shared.images.records);
        daemon::task::blocking(move || records.prune(&remaining, start)).await;
        if let Some(bytes_to_free) = over.filter(|bytes_to_free| freed < *bytes_to_free) {
            let message = format!(
                "Failed to garbage collect required amount of images. Attempted to free {bytes_to_free} bytes, but \
                 only found {freed} bytes eligible to free."
            );
            self.shared.node_event(true, "FreeDiskSpaceFailed", message);
        }
    }

    async fn images(&self) -> Result<(Vec<Image>, BTreeSet<String>), runtime::Error> {
        let in_use = self.shared.cri.images_in_use().await?;
        let images = self.shared.cri.images().await?;
        let images = images.into_iter().map(|i| Image { id: i.id, size: i.size, pinned: i.pinned }).collect();
        Ok((images, in_use))
    }

    /// Lists the active pods that have not been evicted.
    fn candidates(&mut self) -> Vec<Arc<Pod>> {
        let has_volumes = |uid: &str| volumes::pod_dir(&self.shared.root, uid).exists();
        self.victims.candidates(self.shared.pod_allocations.pods(), has_volumes)
    }

    /// Evicts the top-ranked pod, unless an earlier victim is still expected to end.
    async fn evict_one(&mut self, met: &[Threshold], observations: &Observations) {
        let pods = self.candidates();
        if self.victims.is_waiting(Instant::now()) {
            return;
        }
        let needs_layers = met.iter().any(|threshold| threshold.signal.is_disk());
        let (memory, stats) = measure(&self.shared.cri, self.shared.cgroups.clone(), &pods, needs_layers).await;
        let mut usages = Vec::new();
        for (pod, memory) in pods.iter().zip(memory) {
            let disk = self.disk(pod, &stats).await;
            let pids = self.shared.cgroups.as_ref().and_then(|c| c.tasks(pod)).unwrap_or(0);
            usages.push(Usage { pod, memory, disk: disk.total(), inodes: disk.inodes, pids });
        }
        let Some((threshold, usage)) = plan::choose(&usages, met, observations) else {
            return tracing::warn!("no eviction would relieve the pressure");
        };
        let (available, all) = observations.get(&threshold.signal).copied().unwrap_or_default();
        let message = plan::message(&threshold, available, all, usage);
        let grace = match threshold.grace {
            None => HARD_GRACE_PERIOD,
            Some(_) => {
                usage.pod.grace_period().min(self.shared.config.eviction_max_pod_grace_period).max(HARD_GRACE_PERIOD)
            }
        };
        self.evict(usage.pod, threshold.signal.name(), message, grace);
    }

    fn evict(&mut self, pod: &Pod, signal: &str, message: String, grace: i64) {
        self.victims.add(pod, grace, Instant::now());
        EVICTIONS.add([signal], 1);
        tracing::warn!(pod = %pod.full_name(), message, "evicting pod");
        self.shared.event(pod, true, "Evicted", message.clone());
        let failure = PodFailure { reason: "Evicted".into(), message, disruption: true };
        self.workers.kill(&pod.metadata.uid, failure, grace);
    }

    /// Evicts pods that exceed their local storage limits.
    async fn enforce_storage_limits(&mut self) {
        let mut pods = self.candidates();
        pods.retain(|pod| !pod.is_critical() && (has_size_limit(pod) || has_ephemeral_storage_limit(pod)));
        let limited = pods.iter().filter(|pod| has_ephemeral_storage_limit(pod));
        let stats = container_stats(&self.shared.cri, limited.map(|pod| &pod.metadata.uid).collect()).await;
        for pod in &pods {
            let disk = self.disk(pod, &stats).await;
            if let Some((signal, message)) = plan::local_storage_violation(pod, &disk.volumes, &disk.containers) {
                self.evict(pod, signal, message, HARD_GRACE_PERIOD);
            }
        }
    }

    async fn disk(&self, pod: &Arc<Pod>, stats: &[v1::ContainerStats]) -> observe::DiskUsage {
        let mut layers = BTreeMap::new();
        for one in of_pod(pod, stats) {
            let name = one.attributes.as_ref().and_then(|a| a.labels.get(labels::CONTAINER_NAME)).cloned();
            let bytes = one.writable_layer.as_ref().and_then(|l| l.used_bytes).map_or(0, |v| i128::from(v.value));
            *layers.entry(name.unwrap_or_default()).or_default() += bytes;
        }
        let root = self.shared.root.clone();
        let pod = Arc::clone(pod);
        tokio::task::spawn_blocking(move || observe::disk(&root, &pod, &layers)).await.unwrap_or_default()
    }
}

/// Returns the working set of each pod in bytes, and the statistics that were fetched from the runtime.
///
/// The runtime often times out under memory pressure, so it is asked only about pods whose cgroups have no figure, or
/// about all of them if the caller needs their writable layers.
async fn measure(
    cri: &Cri,
    cgroups: Option<Cgroups>,
    pods: &[Arc<Pod>],
    needs_layers: bool,
) -> (Vec<i128>, Vec<v1::ContainerStats>) {
    let owned = pods.to_vec();
    // A cgroup with no usage at all may belong to a pod whose virtual machine runs elsewhere.
    let read = move |pod: &Arc<Pod>| cgroups.as_ref()?.usage(pod, None).0.working_set.filter(|bytes| *bytes > 0);
    let in_cgroups: Vec<Option<u64>> = daemon::task::blocking(move || owned.iter().map(read).collect()).await;
    let asked = pods.iter().zip(&in_cgroups).filter(|(_, bytes)| needs_layers || bytes.is_none());
    let uids = asked.map(|(pod, _)| &pod.metadata.uid).collect();
    let stats = container_stats(cri, uids).await;
    let reported = |pod: &Pod| of_pod(pod, &stats).filter_map(working_set).sum::<i128>();
    let memory = pods.iter().zip(in_cgroups).map(|(pod, bytes)| bytes.map_or_else(|| reported(pod), i128::from));
    (memory.collect(), stats)
}

/// Fetches the statistics of the containers of the pods with these UIDs. Asking for all would make containerd call the
/// shim of every pod, and fail if one of them hangs.
async fn container_stats(cri: &Cri, uids: BTreeSet<&String>) -> Vec<v1::ContainerStats> {
    if uids.is_empty() {
        return Vec::new();
    }
    let mut containers = cri.containers(None).await.unwrap_or_default();
    containers.retain(|container| container.labels.get(labels::POD_UID).is_some_and(|uid| uids.contains(uid)));
    let ids: Vec<String> = containers.into_iter().map(|container| container.id).collect();
    cri.stats_of(&ids).await
}

fn of_pod<'a>(pod: &'a Pod, stats: &'a [v1::ContainerStats]) -> impl Iterator<Item = &'a v1::ContainerStats> {
    let mine = |s: &&v1::ContainerStats| {
        s.attributes.as_ref().and_then(|a| a.labels.get(labels::POD_UID)) == Some(&pod.metadata.uid)
    };
    stats.iter().filter(mine)
}

fn working_set(stats: &v1::ContainerStats) -> Option<i128> {
    stats.memory.as_ref()?.working_set_bytes.map(|v| i128::from(v.value))
}

/// Checks for a disk-backed emptyDir with a `sizeLimit`.
fn has_size_limit(pod: &Pod) -> bool {
    let sized =
        |v: &crate::pod::Volume| v.empty_dir.as_ref().is_some_and(|e| e.medium.is_empty() && e.size_limit.is_some());
    pod.spec.volumes.iter().any(sized)
}

fn has_ephemeral_storage_limit(pod: &Pod) -> bool {
    pod.init_and_main_containers().any(|c| c.resources.limits.contains_key("ephemeral-storage"))
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::fs;

    use serde_json::json;

    use super::*;
    use crate::config::KubeletConfiguration;
    use crate::runtime_fake::FakeRuntime;

    /// Starts a runtime whose pods have one container each, with the pod's UID as its ID. It reports 7 bytes of memory
    /// for each, except that it fails for `broken`.
    fn runtime(dir: &Path) -> Cri {
        let of = |uid: &str| HashMap::from([(labels::POD_UID.to_owned(), uid.to_owned())]);
        let list = move |_: v1::ListContainersRequest| {
            let container = |id: &str| v1::Container { id: id.into(), labels: of(id), ..Default::default() };
            Ok(v1::ListContainersResponse { containers: ["plain", "vm", "broken"].map(container).into() })
        };
        let stats = move |request: v1::ListContainerStatsRequest| {
            let id = request.filter.map(|filter| filter.id).filter(|id| id != "broken");
            let id = id.ok_or_else(|| tonic::Status::deadline_exceeded("no answer"))?;
            let attributes = Some(v1::ContainerAttributes { labels: of(&id), id, ..Default::default() });
            let working_set_bytes = Some(v1::UInt64Value { value: 7 });
            let memory = Some(v1::MemoryUsage { working_set_bytes, ..Default::default() });
            let stats = vec![v1::ContainerStats { attributes, memory, ..Default::default() }];
            Ok(v1::ListContainerStatsResponse { stats })
        };
        let runtime = FakeRuntime::default().on("RuntimeService/ListContainers", list);
        runtime.on("RuntimeService/ListContainerStats", stats).serve(dir)
    }

    #[tokio::test]
    async fn pods_are_ranked_by_the_memory_in_their_cgroups() {
        let [root, dir] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        for (uid, bytes) in [("plain", "300"), ("vm", "0"), ("broken", "900")] {
            let cgroup = root.path().join(format!("memory/kubepods/besteffort/pod{uid}"));
            fs::create_dir_all(&cgroup).unwrap();
            fs::write(cgroup.join("memory.usage_in_bytes"), bytes).unwrap();
            fs::write(cgroup.join("memory.stat"), "total_inactive_file 100").unwrap();
        }
        for hierarchy in ["memory", "cpu,cpuacct", "pids"].map(|name| root.path().join(name)) {
            fs::create_dir_all(&hierarchy).unwrap();
            fs::write(hierarchy.join("cgroup.procs"), "").unwrap();
        }
        let cgroups = Cgroups::new(root.path(), &KubeletConfiguration::default(), &BTreeMap::new(), None).unwrap();
        let pod = |uid: &str| Arc::new(Pod::from_value(&json!({"metadata": {"uid": uid}})).unwrap());
        let pods = ["plain", "vm", "broken"].map(pod);
        let cri = runtime(dir.path());
        // Whether there are cgroups, whether layers are needed, the working sets, and what the runtime has reported on.
        for case @ (has_cgroups, needs_layers, expected, reported) in [
            (true, false, [200, 7, 800], "vm"),
            (true, true, [200, 7, 800], "plain vm"),
            (false, false, [7, 7, 0], "plain vm"),
        ] {
            let (memory, stats) = measure(&cri, has_cgroups.then(|| cgroups.clone()), &pods, needs_layers).await;
            let ids: Vec<String> = stats.into_iter().map(|stats| stats.attributes.unwrap().id).collect();
            assert_eq!((memory.as_slice(), ids.join(" ").as_str()), (&expected[..], reported), "{case:?}");
        }
    }
}
