//! Resizes by every combination of resource, direction, policy and kind of container. After each, the restart counts,
//! the status, and the files of the containers' and the pods' cgroups must be right.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::context::{Context, condition};

/// Request and limit, in millicores and in MiB.
#[derive(Clone, Copy, Debug)]
struct Size {
    cpu: [u64; 2],
    memory: [u64; 2],
}

const BASE: Size = Size { cpu: [30, 900], memory: [32, 64] };
/// Each amount goes up and down alone, then all together, then one resource against the other.
const BURSTABLE: &[Size] = &[
    BASE,
    Size { cpu: [60, 900], ..BASE },
    BASE,
    Size { cpu: [30, 1900], ..BASE },
    BASE,
    Size { memory: [48, 64], ..BASE },
    BASE,
    Size { memory: [32, 160], ..BASE },
    BASE,
    Size { cpu: [60, 1900], memory: [48, 160] },
    Size { cpu: [90, 2100], ..BASE },
];
const SMALL: Size = Size { cpu: [250, 250], memory: [64, 64] };
const GUARANTEED: &[Size] = &[SMALL, Size { cpu: [300, 300], memory: [96, 96] }, SMALL];

/// The name of a container, and its lists in spec and status.
type Kind = [&'static str; 3];
const MAIN: Kind = ["main", "containers", "containerStatuses"];
const SIDECAR: Kind = ["sidecar", "initContainers", "initContainerStatuses"];

/// A pod, all of whose containers have the same size and policy.
#[derive(Clone, Copy)]
struct Subject {
    name: &'static str,
    /// The resources with the policy `RestartContainer`.
    restart_for: &'static [&'static str],
    kinds: &'static [Kind],
    /// Without its image nothing runs, but the pod's cgroup must follow all the same.
    has_image: bool,
}

const IN_PLACE: Subject = Subject { name: "in-place", restart_for: &[], kinds: &[MAIN, SIDECAR], has_image: true };
const FOR_CPU: Subject = Subject { name: "for-cpu", restart_for: &["cpu"], ..IN_PLACE };
const FOR_MEMORY: Subject = Subject { name: "for-memory", restart_for: &["memory"], ..IN_PLACE };
const FOR_BOTH: Subject = Subject { name: "for-both", restart_for: &["cpu", "memory"], ..IN_PLACE };
const WAITING: Subject = Subject { name: "waiting", has_image: false, ..IN_PLACE };

pub fn run(context: &Context) -> Result<()> {
    resize_through(context, &[IN_PLACE, FOR_CPU, FOR_MEMORY, FOR_BOTH, WAITING], BURSTABLE)?;
    resize_through(context, &[IN_PLACE, FOR_MEMORY], GUARANTEED)?;
    six_at_once(context)
}

/// One PUT resizes six containers, each in its own way. The last has amounts that are equal to the kernel.
fn six_at_once(context: &Context) -> Result<()> {
    let least = |cpu| Size { cpu: [cpu, cpu], ..BASE };
    let before = [BASE, BASE, BURSTABLE[9], BURSTABLE[7], BASE, least(2)];
    let after = [BURSTABLE[3], BURSTABLE[7], BASE, BURSTABLE[10], BASE, least(1)];
    let container = |(at, size): (usize, &Size)| {
        let image = "corten.local/test-web:v1";
        json!({"name": format!("c{at}"), "image": image, "args": ["sleep"], "resources": size.json()})
    };
    // The runtime cannot start anything with a hundredth of a processor in reasonable time.
    let containers: Value = before[..5].iter().chain([&BASE]).enumerate().map(container).collect();
    let spec = json!({"terminationGracePeriodSeconds": 0, "containers": containers});
    context
        .apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "six"}, "spec": spec}).to_string())?;
    context.kubectl("wait --for=condition=Ready pod/six --timeout=300s")?;
    for sizes in [before, after] {
        let mut pod = context.get("pod six")?;
        pod["metadata"]["resourceVersion"].take();
        for (at, size) in sizes.iter().enumerate() {
            pod["spec"]["containers"][at]["resources"] = size.json();
        }
        context.kubectl_with_stdin(
            &["replace", "--subresource=resize", "--validate=false", "-f", "-"],
            &pod.to_string(),
        )?;
        context.eventually("six containers have their sizes", || {
            let all = &context.get("pod six")?["status"]["containerStatuses"];
            let is_right =
                |(at, size): (usize, &Size)| all[at]["resources"] == size.json() && all[at]["restartCount"] == 0;
            ensure!(sizes.iter().enumerate().all(is_right), "{all}");
            Ok(())
        })?;
    }
    for (at, size) in after[..5].iter().enumerate() {
        let given = super::resize::limits(context, "six", &format!("c{at}"))?;
        ensure!(given == (size.cpu[1] * 100, size.memory[1] << 20), "c{at} has {given:?}");
    }
    context.kubectl("delete pod six --timeout=120s").map(drop)
}

/// Tries one resize with a restart, which is quick enough for an emulated machine.
pub fn sample(context: &Context) -> Result<()> {
    let larger = Size { cpu: [60, 1900], memory: [48, 160] };
    resize_through(context, &[Subject { kinds: &[MAIN], ..FOR_MEMORY }], &[BASE, larger])
}

fn resize_through(context: &Context, subjects: &[Subject], sizes: &[Size]) -> Result<()> {
    // The first pod reads the cgroups of all.
    let read = |files: &str| context.kubectl(&format!("exec {} -c main -- /test-web cat {files}", subjects[0].name));
    let mut version_2 = None;
    for (step, size) in sizes.iter().enumerate() {
        let pods: Vec<Value> = subjects.iter().map(|subject| subject.manifest(*size)).collect();
        let list = json!({"apiVersion": "v1", "kind": "List", "items": pods}).to_string();
        if step == 0 {
            context.kubectl_with_stdin(&["create", "--validate=false", "-f", "-"], &list)?;
        } else {
            let lists = subjects[0].kinds.iter();
            let spec: Value =
                lists.map(|[name, list, _]| (*list, json!([{"name": name, "resources": size.json()}]))).collect();
            let patch = json!({"spec": spec}).to_string();
            context.kubectl_with_stdin(&["patch", "--subresource=resize", "-p", &patch, "-f", "-"], &list)?;
        }
        let mut cgroups = Vec::new();
        context.eventually(&format!("step {step}, to {size:?}"), || {
            let pods = context.get("pods -l test=resize")?;
            cgroups = subjects.iter().map(|subject| subject.check(&pods, &sizes[..=step])).collect::<Result<_>>()?;
            Ok(())
        })?;
        let is_v2 = *version_2.get_or_insert_with(|| read("/cgroup/cgroup.controllers").is_ok());
        let files = cgroups.iter().flatten().flat_map(|(path, count)| size.files(path, *count, is_v2));
        let (files, values): (Vec<_>, Vec<_>) = files.unzip();
        let found = read(&files.join(" "))?;
        ensure!(found.lines().eq(&values), "step {step}: {files:#?} should hold {values:?}, but hold:\n{found}");
        expect_shares(context, subjects[0].name, size.cpu[0])?;
    }
    context.kubectl("delete pods -l test=resize --timeout=120s").map(drop)
}

/// The metrics show the request that is in effect for the container `main`, whatever weight the runtime made of it.
pub(super) fn expect_shares(context: &Context, pod: &str, millicores: u64) -> Result<()> {
    let path = format!("/api/v1/nodes/{}/proxy/metrics/cadvisor", context.node().name);
    let end = format!("pod={pod:?}}} {}", millicores * 1024 / 1000);
    context.eventually("container_spec_cpu_shares", || {
        let metrics = context.kubectl(&format!("get --raw {path}"))?;
        let lines = metrics.lines().filter(|line| line.starts_with("container_spec_cpu_shares{container=\"main\""));
        let lines: Vec<&str> = lines.collect();
        ensure!(lines.iter().any(|line| line.ends_with(&end)), "none of {lines:#?} ends in {end}");
        Ok(())
    })?;
    Ok(())
}

impl Size {
    fn json(self) -> Value {
        let at = |i: usize| json!({"cpu": format!("{}m", self.cpu[i]), "memory": format!("{}Mi", self.memory[i])});
        json!({"requests": at(0), "limits": at(1)})
    }

    /// Lists the files of a cgroup for `count` containers of this size, with their contents.
    fn files(self, cgroup: &str, count: u64, is_v2: bool) -> [(String, String); 3] {
        let shares = count * self.cpu[0] * 1024 / 1000;
        let quota = count * self.cpu[1] * 100;
        let memory = ((count * self.memory[1]) << 20).to_string();
        let files = if is_v2 {
            let is_pod = cgroup.rsplit('/').next().is_some_and(|name| name.starts_with("pod"));
            let weight = if is_pod { 1 + (shares - 2) * 9999 / 262_142 } else { weight_by_runc(shares) };
            [
                (".", "cpu.weight", weight.to_string()),
                (".", "cpu.max", format!("{quota} 100000")),
                (".", "memory.max", memory),
            ]
        } else {
            [
                ("cpu", "cpu.shares", shares.to_string()),
                ("cpu", "cpu.cfs_quota_us", quota.to_string()),
                ("memory", "memory.limit_in_bytes", memory),
            ]
        };
        files.map(|(hierarchy, file, value)| (format!("/cgroup/{hierarchy}/{cgroup}/{file}"), value))
    }
}

/// runc 1.3 maps 1024 shares to the default weight of 100, on a curve. The kubelet maps those of a pod linearly.
fn weight_by_runc(shares: u64) -> u64 {
    let log = (shares as f64).log2();
    10_f64.powf((log * log + 125.0 * log) / 612.0 - 7.0 / 34.0).ceil() as u64
}

impl Subject {
    fn manifest(&self, size: Size) -> Value {
        let restart = |resource| json!({"resourceName": resource, "restartPolicy": "RestartContainer"});
        let policy: Value = self.restart_for.iter().map(restart).collect();
        let image = if self.has_image { "corten.local/test-web:v1" } else { "corten.local/absent:v1" };
        let volume = json!({"name": "cgroup", "hostPath": {"path": "/sys/fs/cgroup"}});
        let mut spec = json!({"terminationGracePeriodSeconds": 1, "hostNetwork": true, "volumes": [volume]});
        for [name, list, _] in self.kinds {
            spec[list] = json!([{
                "name": name, "image": image, "imagePullPolicy": "Never", "args": ["sleep"],
                "restartPolicy": (*name == "sidecar").then_some("Always"),
                "resources": size.json(), "resizePolicy": policy,
                "volumeMounts": [{"name": "cgroup", "mountPath": "/cgroup", "readOnly": true}],
            }]);
        }
        let metadata = json!({"name": self.name, "labels": {"test": "resize"}});
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
    }

    /// Checks the status after these sizes. Returns the pod's cgroups, each with the number of its containers.
    fn check(&self, pods: &Value, sizes: &[Size]) -> Result<Vec<(String, u64)>> {
        let mut pods = pods["items"].as_array().into_iter().flatten();
        let pod = pods.find(|pod| pod["metadata"]["name"] == self.name).context(self.name)?;
        let status = &pod["status"];
        let is_done = status["observedGeneration"] == pod["metadata"]["generation"]
            && condition(pod, "PodReadyToStartContainers").is_some_and(|c| c["status"] == "True")
            && condition(pod, "PodResizeInProgress").or(condition(pod, "PodResizePending")).is_none();
        ensure!(is_done, "{}: {status}", self.name);
        let class = if status["qosClass"] == "Guaranteed" { "" } else { "burstable/" };
        let own = format!("kubepods/{class}pod{}", pod["metadata"]["uid"].as_str().unwrap_or_default());
        let restarts = sizes.windows(2).filter(|pair| {
            (pair[0].cpu != pair[1].cpu && self.restart_for.contains(&"cpu"))
                || (pair[0].memory != pair[1].memory && self.restart_for.contains(&"memory"))
        });
        let restarts = restarts.count();
        let mut cgroups = vec![(own.clone(), u64::try_from(self.kinds.len())?)];
        for [_, _, list] in self.kinds.iter().filter(|_| self.has_image) {
            let status = &status[list][0];
            let is_right = status["state"]["running"].is_object()
                && status["restartCount"] == restarts
                && status["resources"] == sizes[sizes.len() - 1].json();
            ensure!(is_right, "{} should have {restarts} restarts: {status}", self.name);
            let id = status["containerID"]
                .as_str()
                .unwrap_or_default()
                .replace("containerd://", "")
                .replace("cri-o://", "crio-");
            cgroups.push((format!("{own}/{id}"), 1));
        }
        Ok(cgroups)
    }
}
