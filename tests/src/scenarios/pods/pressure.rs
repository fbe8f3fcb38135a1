//! Features that need a dedicated kernel: exclusive CPUs, OOM kills, memory pressure eviction, swap and graceful node
//! shutdown.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use qemu::{Cluster, Hardware, down, setup, up};
use serde_json::{Value, json};

use crate::context::Context;
use crate::support::inspector;

const CLUSTER: &str = "e2epressure";
/// Eviction threshold, which leaves a third of the memory to pods.
const THRESHOLD: &str = "2500Mi";
/// Reserved memory per socket; the sum is what is not allocatable.
const RESERVED: &str = "1250Mi";
const SWAP_MIB: u32 = 256;

const PODS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: pinned}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - {name: main, image: "corten.local/test-web:v1", args: [sleep], resources: {limits: {cpu: "1", memory: 64Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: shared}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: main, image: "corten.local/test-web:v1", args: [sleep], resources: {requests: {memory: 128Mi}}}]
---
apiVersion: v1
kind: Pod
metadata: {name: greedy}
spec:
  restartPolicy: Never
  containers:
  - {name: main, image: "corten.local/test-web:v1", args: [hoard, /dev/null, "128"], resources: {limits: {memory: 32Mi}}}
"#;

const HOARDER: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: hoarder}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: corten.local/test-web:v1
    args: [hoard, /memory/file, "1100"]
    volumeMounts: [{name: memory, mountPath: /memory}]
  volumes: [{name: memory, emptyDir: {medium: Memory}}]
"#;

const SLOW: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: slow}
spec:
  terminationGracePeriodSeconds: 60
  containers:
  - name: main
    image: corten.local/test-web:v1
    args: [caught]
    lifecycle: {preStop: {sleep: {seconds: 3}}}
"#;

/// Runs on a separate cluster with a different kubelet configuration.
pub fn run(context: &Context) -> Result<()> {
    down::down(CLUSTER)?;
    let mut cluster = Cluster::create(CLUSTER, context.cluster.driver, 1)?;
    cluster.equip(&Hardware { numa: true, ..Hardware::default() })?;
    setup::write_configs(&cluster, &context.artifacts.cortenctl())?;
    configure(&cluster)?;
    let node = Context { cluster, artifacts: context.artifacts.clone() };
    up::boot(&node.cluster, &node.artifacts, Instant::now())?;
    let outcome = on_node(&node);
    down::down(CLUSTER)?;
    outcome
}

fn configure(cluster: &Cluster) -> Result<()> {
    let file = cluster.machine_config(cluster.control_plane());
    let mut config: Value = serde_json::from_slice(&std::fs::read(&file)?)?;
    config["machine"]["kubelet"]["extraConfig"] = json!({
        "cpuManagerPolicy": "static",
        "reservedSystemCPUs": "0",
        "topologyManagerPolicy": "single-numa-node",
        "memoryManagerPolicy": "Static",
        "reservedMemory": [
            {"numaNode": 0, "limits": {"memory": RESERVED}}, {"numaNode": 1, "limits": {"memory": RESERVED}},
        ],
        "evictionHard": {"memory.available": THRESHOLD},
        "evictionPressureTransitionPeriod": "5s",
        "memorySwap": {"swapBehavior": "LimitedSwap"},
        "shutdownGracePeriod": "60s",
        "shutdownGracePeriodCriticalPods": "5s",
    });
    std::fs::write(&file, serde_json::to_vec_pretty(&config)?).context("machine configuration")
}

fn on_node(node: &Context) -> Result<()> {
    node.cortenctl(&["image", "import", &node.artifacts.image.test_web.display().to_string()])?;
    node.apply(PODS)?;
    node.kubectl("wait --for=condition=Ready pod/pinned pod/shared --timeout=300s")?;
    pinned(node)?;
    out_of_memory(node)?;
    evicted(node)?;
    swap(node)?;
    restarted(node)
}

/// A pod that requests a whole CPU gets the unreserved one exclusively, with memory from the same socket.
fn pinned(node: &Context) -> Result<()> {
    let allowed = |pod: &str, field: &str| -> Result<String> {
        let status = node.kubectl(&format!("exec {pod} -- /test-web cat /proc/self/status"))?;
        let line = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix("_allowed_list:"));
        Ok(line.with_context(|| format!("no list of {field}"))?.trim().to_owned())
    };
    let pinned = allowed("pinned", "Cpus")?;
    let shared = allowed("shared", "Cpus")?;
    ensure!((pinned.as_str(), shared.as_str()) == ("1", "0"), "pinned runs on {pinned}, shared on {shared}");
    let pinned = allowed("pinned", "Mems")?;
    let shared = allowed("shared", "Mems")?;
    ensure!((pinned.as_str(), shared.as_str()) == ("1", "0-1"), "pinned has memory of {pinned}, shared of {shared}");
    node.kubectl("delete pod pinned --timeout=60s").map(drop)
}

fn out_of_memory(node: &Context) -> Result<()> {
    node.kubectl("wait --for=jsonpath={.status.phase}=Failed pod/greedy --timeout=120s")?;
    let state = &node.get("pod greedy")?["status"]["containerStatuses"][0]["state"]["terminated"];
    ensure!(state["reason"] == "OOMKilled" && state["exitCode"] == 137, "expected OOMKilled, got {state}");
    node.kubectl("delete pod greedy --timeout=60s").map(drop)
}

/// The pod that most exceeds its request is evicted, and the node reports pressure until it recovers.
fn evicted(node: &Context) -> Result<()> {
    node.apply(HOARDER)?;
    node.kubectl("wait --for=jsonpath={.status.phase}=Failed pod/hoarder --timeout=300s")?;
    let status = &node.get("pod hoarder")?["status"];
    let message = status["message"].as_str().unwrap_or_default();
    ensure!(status["reason"] == "Evicted" && message.contains("The node was low on resource: memory"), "{status}");
    let events = node.kubectl("get events --field-selector=reason=Evicted -o name")?;
    ensure!(!events.is_empty(), "no eviction event");
    let name = &node.node().name;
    node.kubectl(&format!("wait --for=condition=MemoryPressure=False node/{name} --timeout=120s"))?;
    let shared = node.get("pod shared")?;
    ensure!(shared["status"]["phase"] == "Running", "the pod within its request was evicted too: {}", shared["status"]);
    node.kubectl("delete pod hoarder --timeout=60s").map(drop)
}

/// A burstable container may swap in proportion to the memory that it asks for (KEP-2400), others may not.
fn swap(node: &Context) -> Result<()> {
    inspector::with_inspector(node, || inspector::swap(node, SWAP_MIB))?;
    node.cortenctl(&["services", "restart", "kubelet"])?;
    node.kubectl("delete pod shared --timeout=60s")?;
    let limit = |pod: &str| -> Result<String> {
        let file = "/sys/fs/cgroup/memory.swap.max";
        Ok(node.kubectl(&format!("exec {pod} -- /test-web cat {file}"))?.trim().to_owned())
    };
    let pods = PODS.split("---").nth(1).context("the burstable pod")?;
    node.eventually("a pod that may swap", || {
        node.apply(pods)?;
        node.kubectl("wait --for=condition=Ready pod/shared --timeout=60s").map(drop)
    })?;
    let capacity = node.get(&format!("node {}", node.node().name))?["status"]["capacity"]["memory"].clone();
    let kib: u64 = capacity.as_str().unwrap_or_default().trim_end_matches("Ki").parse().context("capacity")?;
    let found = limit("shared")?.parse::<u64>().context("memory.swap.max")?;
    let whole = u64::from(SWAP_MIB) << 20;
    let share = (128 << 10) * whole / kib;
    ensure!(found.abs_diff(share) <= 2 * 4096, "it may swap {found} bytes, its share is {share}");
    Ok(())
}

/// On reboot a pod gets the configured grace period, and its final status is written before the API server stops.
fn restarted(node: &Context) -> Result<()> {
    node.apply(SLOW)?;
    node.kubectl("wait --for=condition=Ready pod/slow --timeout=120s")?;
    node.cortenctl(&["reboot"])?;
    node.eventually("the pod's final status", || {
        let status = &node.get("pod slow --request-timeout=10s")?["status"];
        ensure!(status["phase"] == "Failed", "{status}");
        ensure!(status["reason"] == "Terminated", "{status}");
        let container = &status["containerStatuses"][0]["state"]["terminated"];
        ensure!(container["message"] == "SIGTERM", "expected the termination message SIGTERM: {container}");
        Ok(())
    })
    .map(drop)
}
