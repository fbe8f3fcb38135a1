//! Asks the runtime for the statistics that the cgroups do not have: the usage of writable layers, and the figures of
//! pods that run in a virtual machine or in gVisor, or that have no cgroup because `cgroupsPerQOS` is off.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use cri_api::v1;
use futures_util::future::join_all;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{Interface, PodStats, Usage};
use crate::runtime::{Cri, CriResult};

/// How long the runtime may take for one pod. The figures of all other pods wait for it, and Prometheus gives up a
/// scrape after ten seconds by default.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Fills in the pods whose cgroups lack figures. Makes no call if there are none. Each pod has its own call where the
/// runtime allows, so that a pod whose shim fails or hangs is the only one without figures.
pub async fn add_missing_usage(cri: &Cri, pods: &mut [PodStats]) {
    let missing: Vec<&mut PodStats> = pods.iter_mut().filter(|pod| lacks_usage(pod)).collect();
    let mut filters: Vec<Option<&str>> = missing.iter().map(|pod| Some(pod.sandbox.as_str())).collect();
    if !filters.is_empty() && !cri.may_filter_stats() {
        filters = vec![None];
    }
    let reports = join_all(filters.into_iter().map(|sandbox| report_or_nothing(cri, sandbox))).await;
    let mut all_reports = Report::default();
    for report in reports {
        all_reports.pods.extend(report.pods);
        all_reports.containers.extend(report.containers);
    }
    for pod in missing {
        merge(pod, &all_reports);
    }
}

fn lacks_usage(pod: &PodStats) -> bool {
    let has_no_cgroup = pod.group.path.is_empty();
    has_no_cgroup || pod.containers.iter().any(|container| container.is_running && !is_measured(&container.usage))
}

/// It is not enough that a cgroup exists: gVisor creates one for each container, in which no process ever runs.
fn is_measured(usage: &Usage) -> bool {
    usage.cpu.is_some_and(|nanoseconds| nanoseconds > 0) && usage.working_set.is_some()
}

/// The runtime's statistics, by the IDs of sandboxes and containers.
#[derive(Default)]
struct Report {
    pods: HashMap<String, v1::LinuxPodSandboxStats>,
    containers: HashMap<String, Usage>,
}

async fn report_or_nothing(cri: &Cri, sandbox: Option<&str>) -> Report {
    match tokio::time::timeout(REPORT_TIMEOUT, report(cri, sandbox)).await {
        Ok(Ok(report)) => return report,
        Ok(Err(error)) => tracing::warn!(sandbox, %error, "failed to get a pod's statistics from the runtime"),
        Err(_) => tracing::warn!(sandbox, "the request for a pod's statistics timed out"),
    }
    Report::default()
}

/// Fetches the statistics of one sandbox, or of all.
async fn report(cri: &Cri, sandbox: Option<&str>) -> CriResult<Report> {
    let mut pods = HashMap::new();
    let mut containers = Vec::new();
    match cri.sandbox_stats(sandbox).await {
        Ok(all) => {
            for stats in all {
                let Some((attributes, mut linux)) = stats.attributes.zip(stats.linux) else { continue };
                containers.append(&mut linux.containers);
                pods.insert(attributes.id, linux);
            }
        }
        // containerd fails the whole call if any pod lacks its own cgroup.
        Err(error) => {
            tracing::debug!(%error, "no pod sandbox statistics; falling back to container statistics");
            let filter = sandbox.map(|id| v1::ContainerStatsFilter { pod_sandbox_id: id.into(), ..Default::default() });
            containers = cri.stats(filter).await?;
        }
    }
    let by_id = |stats: v1::ContainerStats| Some((stats.attributes?.id, usage(stats.cpu, stats.memory, stats.swap)));
    Ok(Report { pods, containers: containers.into_iter().filter_map(by_id).collect() })
}

fn merge(pod: &mut PodStats, report: &Report) {
    for container in pod.containers.iter_mut().filter(|container| !is_measured(&container.usage)) {
        // Without a report, the zeros of an unused cgroup would look like a counter that was reset.
        let complete = |reported: &Usage| Usage { swap: reported.swap.or(container.usage.swap), ..*reported };
        container.usage = report.containers.get(&container.id).map(complete).unwrap_or_default();
    }
    let Some(reported) = report.pods.get(&pod.sandbox).cloned() else { return };
    if !is_measured(&pod.usage) {
        pod.usage = Usage { swap: pod.usage.swap, ..usage(reported.cpu, reported.memory, None) };
    }
    pod.processes = reported.process.and_then(|process| value(process.process_count));
    let network = reported.network.unwrap_or_default();
    let seen = std::mem::take(&mut pod.interfaces);
    for interface in network.default_interface.into_iter().chain(network.interfaces) {
        // Some runtimes repeat the default interface in the list.
        if pod.interfaces.iter().any(|other| other.name == interface.name) {
            continue;
        }
        let number = |n| value(n).unwrap_or(0);
        pod.interfaces.push(Interface {
            received: (number(interface.rx_bytes), number(interface.rx_errors)),
            sent: (number(interface.tx_bytes), number(interface.tx_errors)),
            packets: seen.iter().find(|other| other.name == interface.name).and_then(|other| other.packets),
            name: interface.name,
        });
    }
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

/// The usage of writable layers, by container ID. CRI reports it only together with CPU and memory, for which
/// containerd calls the container's shim, so it is kept for as long as the readers allow.
pub struct WritableLayers(Mutex<BTreeMap<String, Layer>>);

struct Layer {
    requested: Instant,
    /// Bytes and inodes.
    used: Option<(u64, u64)>,
}

impl WritableLayers {
    pub const fn new() -> Self {
        WritableLayers(Mutex::const_new(BTreeMap::new()))
    }

    /// Fills in the layers of `pods`, which must be all pods. Asks about containers that are new or whose figures are
    /// older than `max_age`. If the runtime does not answer for a container, its last figures remain.
    pub async fn add(&self, cri: &Cri, pods: &mut [PodStats], max_age: Duration) {
        let now = Instant::now();
        let ids: Vec<String> = pods.iter().flat_map(|pod| &pod.containers).map(|c| c.id.clone()).collect();
        let mut layers = self.0.lock().await;
        layers.retain(|id, _| ids.contains(id));
        let mut outdated = ids;
        outdated.retain(|id| layers.get(id).is_none_or(|layer| layer.requested + max_age <= now));
        let reported = cri.stats_of(&outdated).await;
        for id in outdated {
            layers.entry(id).or_insert(Layer { requested: now, used: None }).requested = now;
        }
        for stats in reported {
            if let Some((attributes, usage)) = stats.attributes.zip(stats.writable_layer)
                && let Some(layer) = layers.get_mut(&attributes.id)
            {
                layer.used = Some((value(usage.used_bytes).unwrap_or(0), value(usage.inodes_used).unwrap_or(0)));
            }
        }
        for container in pods.iter_mut().flat_map(|pod| &mut pod.containers) {
            container.layer = layers.get(&container.id).and_then(|layer| layer.used);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::cgroups::usage::CgroupStats;
    use crate::runtime_fake::FakeRuntime;
    use crate::server::stats::ContainerStats;

    type Requests = Arc<parking_lot::Mutex<Vec<String>>>;

    fn number(value: u64) -> Option<v1::UInt64Value> {
        Some(v1::UInt64Value { value })
    }

    /// Starts a runtime with the containers `a` and `b` and no statistics of sandboxes. It records the IDs in the
    /// filter of each request for container statistics, and fails those for the pod `broken`.
    fn runtime(dir: &std::path::Path) -> (Cri, Requests) {
        let requests = Requests::default();
        let recorded = Arc::clone(&requests);
        let answer = move |request: v1::ListContainerStatsRequest| {
            let filter = request.filter.unwrap_or_default();
            if filter.pod_sandbox_id == "sandbox-broken" {
                return Err(tonic::Status::internal("no statistics"));
            }
            recorded.lock().push(filter.id + &filter.pod_sandbox_id);
            let stats = ["a", "b"].map(|id| v1::ContainerStats {
                attributes: Some(v1::ContainerAttributes { id: id.into(), ..Default::default() }),
                cpu: Some(v1::CpuUsage { usage_core_nano_seconds: number(7), ..Default::default() }),
                writable_layer: Some(v1::FilesystemUsage { used_bytes: number(5), ..Default::default() }),
                ..Default::default()
            });
            Ok(v1::ListContainerStatsResponse { stats: stats.into() })
        };
        (FakeRuntime::default().on("RuntimeService/ListContainerStats", answer).serve(dir), requests)
    }

    /// Returns a pod with one running container, whose cgroup has this CPU time.
    fn pod(id: &str, cpu: Option<u64>) -> PodStats {
        let usage = Usage { cpu, working_set: cpu, ..Usage::default() };
        let container = ContainerStats { id: id.into(), is_running: true, usage, ..ContainerStats::default() };
        let group = CgroupStats { path: format!("/kubepods/pod{id}"), ..CgroupStats::default() };
        PodStats { sandbox: format!("sandbox-{id}"), group, containers: vec![container], ..PodStats::default() }
    }

    #[tokio::test]
    async fn the_runtime_is_asked_only_about_pods_whose_cgroups_have_no_figures() {
        let dir = tempfile::tempdir().unwrap();
        let (cri, requests) = runtime(dir.path());
        for (in_cgroups, filters, expected) in [
            ([Some(1), Some(2)], "", [1, 2]),
            ([Some(1), None], "sandbox-b", [1, 7]),
            ([Some(0), Some(2)], "sandbox-a", [7, 2]),
            ([None, None], "sandbox-a sandbox-b", [7, 7]),
        ] {
            let mut pods = [pod("a", in_cgroups[0]), pod("b", in_cgroups[1])];
            add_missing_usage(&cri, &mut pods).await;
            assert_eq!(pods.map(|pod| pod.containers[0].usage.cpu), expected.map(Some), "{in_cgroups:?}");
            let mut requested = std::mem::take(&mut *requests.lock());
            requested.sort();
            assert_eq!(requested.join(" "), filters, "{in_cgroups:?}");
        }
    }

    #[tokio::test]
    async fn docker_is_asked_once_for_all_pods() {
        let dir = tempfile::tempdir().unwrap();
        let (cri, requests) = runtime(dir.path());
        cri.name.set("docker".to_owned()).unwrap();
        let mut pods = [pod("a", None), pod("b", None)];
        add_missing_usage(&cri, &mut pods).await;
        assert_eq!(pods.map(|pod| pod.containers[0].usage.cpu), [Some(7); 2]);
        assert_eq!(*requests.lock(), [""]);
    }

    #[tokio::test]
    async fn a_pod_for_which_the_runtime_fails_is_the_only_one_without_figures() {
        let dir = tempfile::tempdir().unwrap();
        let (cri, _) = runtime(dir.path());
        let mut pods = [pod("a", Some(1)), pod("broken", Some(0)), pod("b", None)];
        add_missing_usage(&cri, &mut pods).await;
        assert_eq!(pods.map(|pod| pod.containers[0].usage.cpu), [Some(1), None, Some(7)]);
    }

    #[tokio::test(start_paused = true)]
    async fn pods_for_which_the_runtime_hangs_cost_one_short_timeout() {
        let dir = tempfile::tempdir().unwrap();
        let cri = FakeRuntime::default().hang("RuntimeService/ListPodSandboxStats").serve(dir.path());
        let mut pods = [pod("a", Some(1)), pod("b", None), pod("c", None)];
        let start = Instant::now();
        add_missing_usage(&cri, &mut pods).await;
        assert_eq!(start.elapsed().as_secs(), REPORT_TIMEOUT.as_secs());
        assert_eq!(pods.map(|pod| pod.containers[0].usage.cpu), [Some(1), None, None]);
    }

    #[test]
    fn a_sandboxed_pod_keeps_the_figures_of_its_own_cgroup() {
        let eth0 = v1::NetworkInterfaceUsage { name: "eth0".into(), rx_bytes: number(3), ..Default::default() };
        let network = v1::NetworkUsage { timestamp: 0, default_interface: Some(eth0.clone()), interfaces: vec![eth0] };
        let process = Some(v1::ProcessUsage { timestamp: 0, process_count: number(2) });
        let linux = v1::LinuxPodSandboxStats { network: Some(network), process, ..Default::default() };
        let report = Report { pods: [("sandbox-a".to_owned(), linux)].into(), ..Report::default() };
        let mut pod = pod("a", None);
        pod.usage = Usage { cpu: Some(9), working_set: Some(8), ..Usage::default() };
        merge(&mut pod, &report);
        assert_eq!((pod.usage.cpu, pod.processes), (Some(9), Some(2)));
        assert_eq!(pod.interfaces, [Interface { name: "eth0".into(), received: (3, 0), ..Interface::default() }]);
    }

    #[tokio::test]
    async fn only_new_and_outdated_layers_are_requested() {
        let dir = tempfile::tempdir().unwrap();
        let (cri, requests) = runtime(dir.path());
        let layers = WritableLayers::new();
        for (ids, max_age, expected) in [("a", 3600, "a"), ("a b", 3600, "b"), ("a b", 3600, ""), ("b", 0, "b")] {
            let mut pods: Vec<PodStats> = ids.split(' ').map(|id| pod(id, None)).collect();
            layers.add(&cri, &mut pods, Duration::from_secs(max_age)).await;
            assert!(pods.iter().all(|pod| pod.containers[0].layer == Some((5, 0))), "{pods:?}");
            assert_eq!(std::mem::take(&mut *requests.lock()).join(" "), expected, "{ids}");
        }
        assert_eq!(layers.0.lock().await.len(), 1, "removed containers are forgotten");
    }
}
