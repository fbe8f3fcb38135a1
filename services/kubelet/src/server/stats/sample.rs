//! Takes a *sample*: the CPU, memory and network figures of all running pods at one moment.
//!
//! The runtime only lists the pods. The figures come from the cgroups and /proc, because containerd would call the shim
//! of every pod for them. It is asked only about pods whose cgroups do not have the figures.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use cri_api::v1;
use serde::Deserialize as _;
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{ContainerStats, KERNEL_READS, PodStats, Usage, VolumeStats, from_runtime, host};
use crate::cgroups::Cgroups;
use crate::observed::{self, ContainerState, labels};
use crate::pod::{Container, Pod, Resources};
use crate::resources::{NodeResources, cgroup_resources};
use crate::runtime::CriResult;
use crate::shared::Shared;

/// How long a sample is reused. Pages that are scraped together share one, and autoscalers still get fresh figures.
const MAX_AGE: Duration = Duration::from_secs(1);
/// The name that runtimes give to the interface of a pod.
const POD_INTERFACE: &str = "eth0";

/// The last sample, and the time at which it was begun.
#[derive(Default)]
struct Latest(Mutex<Option<(Instant, Vec<PodStats>)>>);

impl Latest {
    /// Returns the last sample if it is recent, and otherwise the result of `take`. Concurrent callers share one.
    async fn get(&self, take: impl Future<Output = CriResult<Vec<PodStats>>>) -> CriResult<Vec<PodStats>> {
        let requested = Instant::now();
        let mut latest = self.0.lock().await;
        if let Some((begun, pods)) = &*latest
            && requested < *begun + MAX_AGE
        {
            return Ok(pods.clone());
        }
        let begun = Instant::now();
        let mut pods = take.await?;
        add_cpu_rates(&mut pods, latest.as_ref().map_or(&[], |(_, before)| before.as_slice()));
        *latest = Some((begun, pods.clone()));
        Ok(pods)
    }
}

/// Returns a recent sample, sorted by namespace and name. It lacks the usage of writable layers, logs and volumes.
pub async fn recent(shared: &Arc<Shared>) -> CriResult<Vec<PodStats>> {
    static LATEST: Latest = Latest(Mutex::const_new(None));
    LATEST.get(take(shared)).await
}

async fn take(shared: &Arc<Shared>) -> CriResult<Vec<PodStats>> {
    let mut pods = ready_pods(shared.cri.sandboxes(None).await?, shared.cri.containers(None).await?);
    let shared_with_job = Arc::clone(shared);
    let read = KERNEL_READS.run(move || {
        read_all(&mut pods, &shared_with_job);
        pods
    });
    let mut pods = read.await;
    from_runtime::add_missing_usage(&shared.cri, &mut pods).await;
    Ok(pods)
}

/// Lists the pods that have a ready sandbox, each with the newest instance of each of its containers.
fn ready_pods(sandboxes: Vec<v1::PodSandbox>, mut containers: Vec<v1::Container>) -> Vec<PodStats> {
    containers.sort_by_key(|container| container.created_at);
    let mut by_sandbox: HashMap<String, BTreeMap<String, ContainerStats>> = HashMap::new();
    for mut container in containers {
        let Some(name) = container.labels.remove(labels::CONTAINER_NAME) else { continue };
        let is_running = observed::state(container.state) == ContainerState::Running;
        let stats = ContainerStats { name: name.clone(), id: container.id, is_running, ..ContainerStats::default() };
        by_sandbox.entry(container.pod_sandbox_id).or_default().insert(name, stats);
    }
    let mut pods = Vec::new();
    for sandbox in sandboxes.into_iter().filter(|s| s.state == v1::PodSandboxState::SandboxReady as i32) {
        let Some(v1::PodSandboxMetadata { name, namespace, uid, .. }) = sandbox.metadata else { continue };
        let containers = by_sandbox.remove(&sandbox.id).unwrap_or_default().into_values().collect();
        pods.push(PodStats { name, namespace, uid, sandbox: sandbox.id, containers, ..PodStats::default() });
    }
    pods.sort_by(|a, b| (&a.namespace, &a.name).cmp(&(&b.namespace, &b.name)));
    pods
}

/// Adds what the cgroups and the API objects say. Blocks.
fn read_all(pods: &mut [PodStats], shared: &Shared) {
    // Unlike the API objects, these include static pods without a mirror pod.
    let admitted = shared.pod_allocations.pods();
    let admitted: HashMap<&str, &Pod> = admitted.iter().map(|pod| (pod.metadata.uid.as_str(), &**pod)).collect();
    for pod in pods {
        if let (Some(cgroups), Some(admitted)) = (&shared.cgroups, admitted.get(pod.uid.as_str())) {
            read_cgroups(pod, cgroups, admitted);
        }
        if let Some(object) = shared.pods.get(&pod.namespace, &pod.name) {
            complete(pod, &object);
        }
    }
}

fn read_cgroups(pod: &mut PodStats, cgroups: &Cgroups, admitted: &Pod) {
    (pod.usage, pod.group) = cgroups.usage(admitted, None);
    for container in &mut pod.containers {
        (container.usage, container.group) = cgroups.usage(admitted, Some(&container.id));
    }
    pod.processes = pod.containers.iter().filter_map(|container| container.group.tasks).reduce(|sum, n| sum + n);
    if admitted.spec.host_network {
        return;
    }
    // A sandbox need not have a process of its own.
    let mut ids = std::iter::once(&pod.sandbox).chain(pod.containers.iter().map(|container| &container.id));
    if let Some(pid) = ids.find_map(|id| cgroups.process(admitted, id)) {
        pod.interfaces = host::interfaces_of(pid);
        // A pod may be able to create any number of further interfaces, and each would add series.
        pod.interfaces.retain(|interface| interface.name == POD_INTERFACE);
    }
}

/// Adds start times, images, CPU shares and volumes from the API object.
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
    let typed = Pod::from_value(object).ok();
    for container in &mut pod.containers {
        if let Some(status) = statuses.get(container.name.as_str()) {
            container.started_at = text(&status["state"]["running"]["startedAt"]);
            container.image = text(&status["image"]);
        }
        let in_effect = typed.as_ref().and_then(|typed| shares(typed, &container.id));
        container.group.shares = container.group.shares.map(|read| in_effect.unwrap_or(read));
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

/// Sets the average CPU usage since the sample `before`, unless the runtime has reported one.
fn add_cpu_rates(pods: &mut [PodStats], before: &[PodStats]) {
    let of_pods = before.iter().map(|pod| (&pod.sandbox, &pod.usage));
    let of_containers = before.iter().flat_map(|pod| &pod.containers).map(|c| (&c.id, &c.usage));
    let before: HashMap<&String, &Usage> = of_pods.chain(of_containers).collect();
    let add = |id: &String, usage: &mut Usage| {
        if usage.cpu.is_some() && usage.nano_cores.is_none() {
            // Like containerd, report zero until there are two samples.
            usage.nano_cores = Some(before.get(id).and_then(|before| nano_cores(before, usage)).unwrap_or(0));
        }
    };
    for pod in pods {
        add(&pod.sandbox, &mut pod.usage);
        for container in &mut pod.containers {
            add(&container.id, &mut container.usage);
        }
    }
}

/// Returns `None` if the clock or the counter has gone back.
fn nano_cores(before: &Usage, now: &Usage) -> Option<u64> {
    let used = u128::from(now.cpu?.checked_sub(before.cpu?)?);
    let elapsed = u128::try_from(now.time.checked_sub(before.time)?).ok()?;
    (used * 1_000_000_000).checked_div(elapsed)?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::json;

    use super::*;
    use crate::config::KubeletConfiguration;

    fn pod_with(ids: &[&str]) -> PodStats {
        let container = |id: &&str| ContainerStats { name: (*id).into(), id: (*id).into(), ..Default::default() };
        let containers = ids.iter().map(container).collect();
        PodStats { name: "p".into(), sandbox: "s".into(), containers, ..PodStats::default() }
    }

    #[test]
    fn ready_sandboxes_get_the_newest_instance_of_each_container() {
        use v1::ContainerState::{ContainerExited, ContainerRunning};
        use v1::PodSandboxState::{SandboxNotready, SandboxReady};
        let sandboxes = [("b", SandboxReady), ("a", SandboxReady), ("c", SandboxNotready)].map(|(id, state)| {
            let metadata = Some(v1::PodSandboxMetadata { name: id.into(), ..Default::default() });
            v1::PodSandbox { id: id.into(), metadata, state: state.into(), ..Default::default() }
        });
        let containers = [
            ("a", "main", 3, ContainerRunning),
            ("a", "main", 2, ContainerExited),
            ("a", "init", 1, ContainerExited),
            ("c", "main", 4, ContainerExited),
        ];
        let containers = containers.map(|(sandbox, name, created_at, state)| v1::Container {
            id: format!("{name}-{created_at}"),
            pod_sandbox_id: sandbox.into(),
            state: state.into(),
            created_at,
            labels: HashMap::from([(labels::CONTAINER_NAME.to_owned(), name.to_owned())]),
            ..Default::default()
        });
        let pods = ready_pods(sandboxes.into(), containers.into());
        assert_eq!(
            pods.iter().map(|p| (p.name.as_str(), p.containers.len())).collect::<Vec<_>>(),
            [("a", 2), ("b", 0)]
        );
        let found: Vec<_> = pods[0].containers.iter().map(|c| (c.id.as_str(), c.is_running)).collect();
        assert_eq!(found, [("init-1", false), ("main-3", true)]);
    }

    #[test]
    fn the_figures_of_a_pod_come_from_its_cgroups() {
        let root = tempfile::tempdir().unwrap();
        let write = |file: String, text: &str| {
            let file = root.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        };
        for (hierarchy, file, of_pod, of_container) in [
            ("cpu,cpuacct", "cpuacct.usage", "9", "7"),
            ("memory", "memory.usage_in_bytes", "900", "700"),
            ("memory", "memory.stat", "total_inactive_file 100", "total_inactive_file 50"),
            ("pids", "pids.current", "4", "3"),
        ] {
            write(format!("{hierarchy}/cgroup.procs"), "");
            write(format!("{hierarchy}/kubepods/besteffort/podu/{file}"), of_pod);
            write(format!("{hierarchy}/kubepods/besteffort/podu/c/{file}"), of_container);
        }
        let cgroups = Cgroups::new(root.path(), &KubeletConfiguration::default(), &BTreeMap::new(), None).unwrap();
        let mut pod = pod_with(&["c", "exited"]);
        read_cgroups(&mut pod, &cgroups, &Pod::from_value(&json!({"metadata": {"uid": "u"}})).unwrap());
        let figures = [pod.usage, pod.containers[0].usage, pod.containers[1].usage];
        assert_eq!(
            figures.map(|usage| (usage.cpu, usage.working_set, usage.time > 0)),
            [(Some(9), Some(800), true), (Some(7), Some(650), true), (None, None, false)]
        );
        assert_eq!((pod.processes, pod.containers[0].group.path.as_str()), (Some(3), "/kubepods/besteffort/podu/c"));
    }

    #[test]
    fn the_api_object_adds_start_times_and_volumes() {
        let mut pod = pod_with(&["c"]);
        let status = json!({"name": "c", "image": "i", "state": {"running": {"startedAt": "t1"}}});
        complete(
            &mut pod,
            &json!({
                "spec": {"volumes": [{"name": "e", "emptyDir": {}}, {"name": "m", "emptyDir": {"medium": "Memory"}},
                    {"name": "d", "persistentVolumeClaim": {"claimName": "data"}}, {"name": "h", "hostPath": {}},
                    {"name": "g", "ephemeral": {}}]},
                "status": {"startTime": "t0", "containerStatuses": [status]},
            }),
        );
        let container = &pod.containers[0];
        assert_eq!((container.started_at.as_str(), container.image.as_str()), ("t1", "i"));
        let volumes: Vec<_> = pod.volumes.iter().map(|v| (v.name.as_str(), v.ephemeral)).collect();
        assert_eq!(volumes, [("e", true), ("d", false), ("g", false)]);
        assert_eq!(pod.volumes[2].claim.as_deref(), Some("p-g"));
    }

    #[tokio::test(start_paused = true)]
    async fn readers_share_a_recent_sample_and_get_the_cpu_usage_since_the_one_before() {
        let latest = Latest::default();
        // The milliseconds since the last request, the wall clock and the CPU time in seconds, and the expected rate.
        for (pause, time, cpu, expected) in [
            (0, 10, 4, 0),
            (999, 11, 9, 0),
            (1, 12, 5, 500_000_000),
            (1000, 13, 7, 2_000_000_000),
            (1000, 3, 8, 0),
            (1000, 4, 1, 0),
        ] {
            tokio::time::advance(Duration::from_millis(pause)).await;
            let mut pod = pod_with(&["c"]);
            pod.usage = Usage { time: time * 1_000_000_000, cpu: Some(cpu * 1_000_000_000), ..Usage::default() };
            pod.containers[0].usage = pod.usage;
            let pods = latest.get(async { Ok(vec![pod]) }).await.unwrap();
            let rates = [pods[0].usage.nano_cores, pods[0].containers[0].usage.nano_cores];
            assert_eq!(rates, [Some(expected); 2], "at {time}");
        }
    }
}
