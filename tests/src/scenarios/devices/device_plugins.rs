//! Device plugins: registration, exclusive allocation, health, pending pods and the PodResources API. Also DRA:
//! preparing and unpreparing claims.

use anyhow::{Context as _, Result, ensure};
use cri_api::pod_resources::pod_resources_lister_client::PodResourcesListerClient;
use cri_api::pod_resources::{GetPodResourcesRequest, ListPodResourcesRequest};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::network_cards;
use crate::context::Context;
use crate::scenarios::faults::kills;
use crate::support::inspector;
use crate::support::plugin::Plugin;

const PLUGIN: &str = "devices";
const RESOURCE: &str = "test.corten.local/widget";
const BY_HAND: &str = "test.corten.local/dongle";

const PODS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: both}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: corten.local/test-web:v1
    args: [sleep]
    resources: {limits: {test.corten.local/widget: 2}}
---
apiVersion: v1
kind: Pod
metadata: {name: waits}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: corten.local/test-web:v1
    args: [sleep]
    resources: {limits: {test.corten.local/widget: 1}}
---
apiVersion: v1
kind: Pod
metadata: {name: done}
spec:
  restartPolicy: Never
  containers: [{name: main, image: "corten.local/test-web:v1", args: [exit, "0"]}]
"#;

const EARLY: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: early}
spec:
  nodeName: NODE
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: corten.local/test-web:v1
    args: [sleep]
    resources: {limits: {test.corten.local/widget: 1}}
"#;

const CLAIM: &str = r#"
apiVersion: resource.k8s.io/v1
kind: DeviceClass
metadata: {name: test.corten.local}
spec: {}
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaim
metadata: {name: claimed}
spec: {devices: {requests: [{name: r, exactly: {deviceClassName: test.corten.local}}]}}
---
apiVersion: v1
kind: Pod
metadata: {name: claimer}
spec:
  nodeName: NODE
  terminationGracePeriodSeconds: 1
  resourceClaims: [{name: own, resourceClaimName: claimed}]
  containers:
  - name: main
    image: corten.local/test-web:v1
    args: [sleep]
    resources: {claims: [{name: own}]}
"#;

/// Two devices, a class that selects by kind, a claim that selects by size, and an invalid expression.
const SELECTED: &str = r#"
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: selected}
spec:
  driver: dra.test.corten.local
  pool: {name: pool, generation: 1, resourceSliceCount: 1}
  nodeName: NODE
  devices:
  - {name: small, attributes: {kind: {string: gpu}, version: {version: 1.2.0}}, capacity: {memory: {value: 1Gi}}}
  - {name: other, attributes: {kind: {string: nic}}, capacity: {memory: {value: 8Gi}}}
  - {name: large, attributes: {kind: {string: gpu}, version: {version: 2.0.0}}, capacity: {memory: {value: 8Gi}}}
---
apiVersion: resource.k8s.io/v1
kind: DeviceClass
metadata: {name: selected.corten.local}
spec:
  selectors:
  - cel: {expression: 'device.driver == "dra.test.corten.local" && device.attributes["dra.test.corten.local"].kind == "gpu"'}
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaim
metadata: {name: selected}
spec:
  devices:
    requests:
    - name: r
      exactly:
        deviceClassName: selected.corten.local
        selectors:
        - cel:
            expression: |
              cel.bind(own, device.capacity["dra.test.corten.local"],
                own.memory.compareTo(quantity("4Gi")) >= 0) &&
              device.attributes["dra.test.corten.local"].version.isGreaterThan(semver("1.9.0"))
---
apiVersion: v1
kind: Pod
metadata: {name: selector}
spec:
  terminationGracePeriodSeconds: 1
  resourceClaims: [{name: own, resourceClaimName: selected}]
  containers:
  - name: main
    image: corten.local/test-web:v1
    args: [sleep]
    resources: {claims: [{name: own}]}
"#;
const WRONG: &str = r#"{"apiVersion": "resource.k8s.io/v1", "kind": "DeviceClass", "metadata": {"name": "wrong"},
  "spec": {"selectors": [{"cel": {"expression": "device.name == 1"}}]}}"#;

pub fn run(context: &Context) -> Result<()> {
    let plugin = Plugin::start(context, PLUGIN)?;
    amounts(context, "3", "2")?;
    context.apply(PODS)?;
    context.kubectl("wait --for=condition=Ready pod/both --timeout=60s")?;
    let got = context.kubectl("exec both -- /test-web env WIDGETS")?;
    ensure!(got.trim() == "w0,w1", "the plugin's variable is {got:?}");
    context.eventually("the reason why a pod waits", || {
        let pod = context.get("pod waits")?;
        let message = pod["status"]["conditions"][0]["message"].as_str().unwrap_or_default();
        ensure!(message.contains(&format!("Insufficient {RESOURCE}")), "{}", pod["status"]);
        Ok(())
    })?;
    health(context, "both", RESOURCE, "Healthy")?;
    inspector::with_inspector(context, || another_kubelet(context, &plugin))?;
    health(context, "both", RESOURCE, "Unknown")?;
    // A plugin must register again after a kubelet restart.
    drop(plugin);
    let plugin = Plugin::start(context, PLUGIN)?;
    amounts(context, "3", "2")?;
    health(context, "both", RESOURCE, "Healthy")?;
    context.kubectl("delete pod/both pod/done --timeout=60s")?;
    context.kubectl("wait --for=condition=Ready pod/waits --timeout=60s")?;
    drop(plugin);
    amounts(context, "3", "0")?;
    health(context, "waits", RESOURCE, "Unknown")?;
    late_plugin(context)?;
    context.kubectl("delete pod/waits pod/early --timeout=60s")?;
    written_by_hand(context)?;
    claims(context)
}

/// Waits until the pod's status shows that health for the first device of a resource or claim.
fn health(context: &Context, pod: &str, name: &str, expected: &str) -> Result<()> {
    let shown = context.eventually("the health of a pod's device", || {
        let container = &context.get(&format!("pod {pod}"))?["status"]["containerStatuses"][0];
        let entry = &container["allocatedResourcesStatus"][0];
        ensure!(entry["name"] == name && entry["resources"][0]["health"] == expected, "not {expected}: {container}");
        Ok(())
    });
    shown.map(drop)
}

/// A pod that reaches the node before the plugin, as after a reboot, waits instead of failing.
fn late_plugin(context: &Context) -> Result<()> {
    context.apply(&EARLY.replace("NODE", &context.node().name))?;
    until_event(context, "early", "DevicePluginNotReady")?;
    let _plugin = Plugin::start(context, PLUGIN)?;
    context.kubectl("wait --for=condition=Ready pod/early --timeout=60s").map(drop)
}

fn until_event(context: &Context, pod: &str, reason: &str) -> Result<()> {
    let recorded = context.eventually("the reason why a pod does not start", || {
        let events = context.get(&format!("events --field-selector=involvedObject.name={pod},reason={reason}"))?;
        ensure!(events["items"].as_array().is_some_and(|e| !e.is_empty()), "no event {reason}");
        Ok(())
    });
    recorded.map(drop)
}

/// Pods can use an extended resource that an administrator advertises, until it is withdrawn.
fn written_by_hand(context: &Context) -> Result<()> {
    let node = &context.node().name;
    for amount in [json!("3"), Value::Null] {
        let patch = format!(r#"{{"status":{{"capacity":{{"{BY_HAND}":{amount}}}}}}}"#);
        context.kubectl(&format!("patch node {node} --subresource=status --type=merge --patch={patch}"))?;
        context.eventually("the allocatable resource to be updated", || {
            let status = &context.get(&format!("node {node}"))?["status"];
            ensure!(status["allocatable"][BY_HAND] == amount, "{status}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Allocates the claim by hand, to test only the node's part.
fn claims(context: &Context) -> Result<()> {
    let driver = Plugin::start(context, "claims")?;
    let node = &context.node().name;
    context.apply(&CLAIM.replace("NODE", node))?;
    let uid = context.get("pod claimer")?["metadata"]["uid"].as_str().context("a pod without uid")?.to_owned();
    until_event(context, "claimer", "FailedPrepareDynamicResources")?;
    let result = json!({"driver": "dra.test.corten.local", "request": "r", "pool": "pool", "device": "device"});
    let status = json!({"status": {
        "allocation": {"devices": {"results": [result]}},
        "reservedFor": [{"resource": "pods", "name": "claimer", "uid": uid}],
    }});
    let patch =
        ["patch", "resourceclaim", "claimed", "--subresource=status", "--type=merge", "-p", &status.to_string()];
    context.kubectl_args(&patch)?;
    context.kubectl("wait --for=condition=Ready pod/claimer --timeout=120s")?;
    let output = context.kubectl("exec claimer -- /test-web env CLAIM")?;
    ensure!(output.trim() == "claimed", "the device's variable is {output:?}");
    health(context, "claimer", "claim:own", "Unknown")?;
    // A reboot loses the specifications, so a new kubelet must have them written again for a new sandbox.
    let specifications = driver.root.join("run/cdi");
    let file = specifications.join(format!(
        "test.corten.local-{}.json",
        context.get("resourceclaim claimed")?["metadata"]["uid"].as_str().context("a claim without uid")?
    ));
    std::fs::remove_file(&file).with_context(|| file.display().to_string())?;
    inspector::with_inspector(context, || kills::kill(context, "kubelet"))?;
    kill_sandbox(context, "claimer")?;
    context.eventually("the claim to be prepared again", || Ok(std::fs::metadata(&file).map(drop)?))?;
    context.kubectl("delete pod/claimer --timeout=60s")?;
    let left = std::fs::read_dir(&specifications).with_context(|| specifications.display().to_string())?.count();
    ensure!(left == 0, "{left} claims are still prepared");
    context.kubectl("delete resourceclaim/claimed deviceclass/test.corten.local --timeout=60s")?;
    selected(context)?;
    // Nobody would prepare the claims that are allocated from the slice of a dead driver.
    drop(driver);
    context.kubectl("wait --for=delete resourceslice/selected --timeout=120s").map(drop)
}

/// Kills the sandbox of a pod. Its UID, which is in the names of its cgroups, keeps other clusters' processes out.
fn kill_sandbox(context: &Context, pod: &str) -> Result<()> {
    let uid = context.kubectl(&format!("get pod {pod} -o jsonpath={{.metadata.uid}}"))?;
    let cgroup = format!("/pod{}/", uid.trim());
    let is_its = |process: &std::path::PathBuf| {
        let has = |file: &str, text: &str| std::fs::read_to_string(process.join(file)).is_ok_and(|t| t.contains(text));
        has("cgroup", &cgroup) && has("comm", "pause")
    };
    let process = std::fs::read_dir("/proc")?.flatten().map(|entry| entry.path()).find(is_its);
    let process = process.with_context(|| format!("pod {pod} has no sandbox"))?;
    network_cards::signal(&process.join("ns/net"), "pause", Signal::SIGKILL)
}

/// The scheduler allocates the device that the CEL selectors match; the API server rejects invalid ones.
fn selected(context: &Context) -> Result<()> {
    context.apply(&SELECTED.replace("NODE", &context.node().name))?;
    context.kubectl("wait --for=condition=Ready pod/selector --timeout=120s")?;
    let claim = context.get("resourceclaim selected")?;
    let device = &claim["status"]["allocation"]["devices"]["results"][0]["device"];
    ensure!(device == "large", "the claim has {device}");
    let refused = context.apply(WRONG).err().map(|e| format!("{e:#}"));
    let reason = refused.context("a class with an invalid expression was accepted")?;
    ensure!(
        reason.contains("spec.selectors[0].cel.expression") && reason.contains("undefined field 'name'"),
        "{reason}"
    );
    context.kubectl("delete pod/selector --timeout=60s")?;
    context.kubectl("delete resourceclaim/selected deviceclass/selected.corten.local").map(drop)
}

/// Device allocations survive a kubelet restart. A pod that has finished is not listed.
fn another_kubelet(context: &Context, plugin: &Plugin) -> Result<()> {
    context.kubectl("wait --for=jsonpath={.status.phase}=Succeeded pod/done --timeout=60s")?;
    kills::kill(context, "kubelet")?;
    context.eventually("the devices of the pod in podresources", || {
        let found = allocated(plugin)?;
        ensure!(found.iter().any(|(pod, ids)| pod == "both" && ids == &["w0", "w1"]), "{found:?}");
        ensure!(found.iter().all(|(pod, _)| pod != "done"), "{found:?}");
        Ok(())
    })?;
    Ok(())
}

fn amounts(context: &Context, capacity: &str, allocatable: &str) -> Result<()> {
    context.eventually("the node's devices", || {
        let node = context.get(&format!("node {}", context.node().name))?;
        let status = &node["status"];
        ensure!(status["capacity"][RESOURCE] == capacity, "capacity: {}", status["capacity"]);
        ensure!(status["allocatable"][RESOURCE] == allocatable, "allocatable: {}", status["allocatable"]);
        Ok(())
    })?;
    Ok(())
}

/// Returns each pod's devices from the PodResources API, whose `Get` must agree with its `List`.
fn allocated(plugin: &Plugin) -> Result<Vec<(String, Vec<String>)>> {
    let socket = plugin.root.join("var/lib/kubelet/pod-resources/kubelet.sock");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let pods = runtime.block_on(async {
        let mut client = PodResourcesListerClient::new(cri_api::connect_unix(&socket));
        let pods = client.list(ListPodResourcesRequest {}).await?.into_inner().pod_resources;
        for pod in &pods {
            let request = GetPodResourcesRequest { pod_name: pod.name.clone(), pod_namespace: pod.namespace.clone() };
            let alone = client.get(request).await?.into_inner().pod_resources;
            ensure!(alone.as_ref() == Some(pod), "{alone:?} is listed as {pod:?}");
        }
        Ok(pods)
    });
    let pods = pods.with_context(|| socket.display().to_string())?;
    let ids = |pod: cri_api::pod_resources::PodResources| {
        let devices = pod.containers.into_iter().flat_map(|container| container.devices);
        let mut ids: Vec<String> = devices.flat_map(|device| device.device_ids).collect();
        ids.sort();
        (pod.name, ids)
    };
    Ok(pods.into_iter().map(ids).collect())
}
