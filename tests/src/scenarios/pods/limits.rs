//! Pods at and beyond their limits: fifty volumes, hundreds of updates, a full node, endless logs, a full emptyDir, a
//! full writable layer and PID exhaustion.
//!
//! `--rounds 110` fills a node; by default only a few small pods are started.

use anyhow::{Context as _, Result, ensure};
use client::resource::PODS;
use client::{Client, Patch};
use serde_json::{Value, json};

use crate::context::Context;
use crate::runner::options;

const VOLUMES: usize = 50;
const UPDATES: usize = 500;
const FEW: usize = 20;
/// Maximum tasks per pod (podPidsLimit).
const TASKS: usize = 4096;
const RUNTIMES_OWN: usize = 64;
/// Log files kept per container (containerLogMaxFiles).
const LOG_FILES: usize = 5;

const GREEDY: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: loud}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: main, image: "corten.local/test-web:v1", args: [shout]}]
---
apiVersion: v1
kind: Pod
metadata: {name: full}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: corten.local/test-web:v1
    args: [hoard, /scratch/file, "4"]
    volumeMounts: [{name: scratch, mountPath: /scratch}]
  volumes: [{name: scratch, emptyDir: {sizeLimit: 1Mi}}]
---
apiVersion: v1
kind: Pod
metadata: {name: crowd}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: main, image: "corten.local/test-web:v1", args: [crowd]}]
"#;

/// The second container's limit keeps the pod below the sum of its limits, which is checked first.
pub(super) const OVER_STORAGE_LIMIT: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: writer}
spec:
  terminationGracePeriodSeconds: 0
  securityContext: {runAsUser: 0}
  containers:
  - name: main
    image: corten.local/test-web:v1
    args: [hoard, /file, "4"]
    resources: {limits: {ephemeral-storage: 1Mi}}
  - {name: idle, image: "corten.local/test-web:v1", args: [sleep], resources: {limits: {ephemeral-storage: 64Mi}}}
"#;

pub fn run(context: &Context) -> Result<()> {
    // First, because only the kubelet's periodic checks notice these pods.
    context.apply(GREEDY)?;
    context.apply(OVER_STORAGE_LIMIT)?;
    pid_limit(context)?;
    volumes(context)?;
    updates(context)?;
    many(context)?;
    full(context)?;
    storage_limit(context)?;
    log_rotation(context)?;
    context.kubectl("delete pod/loud pod/full pod/writer pod/crowd pod/volumes --timeout=60s").map(drop)
}

fn volumes(context: &Context) -> Result<()> {
    let numbers = 0..VOLUMES;
    let volumes: Vec<Value> = numbers
        .clone()
        .map(|n| match n % 3 {
            0 => json!({"name": format!("v{n}"), "emptyDir": {}}),
            1 => json!({"name": format!("v{n}"), "downwardAPI": {"items": [{"path": "name", "fieldRef": {"fieldPath": "metadata.name"}}]}}),
            _ => json!({"name": format!("v{n}"), "projected": {"sources": [{"configMap": {"name": "kube-root-ca.crt"}}]}}),
        })
        .collect();
    let mounts: Vec<Value> =
        numbers.map(|n| json!({"name": format!("v{n}"), "mountPath": format!("/v/{n}")})).collect();
    let container =
        json!({"name": "main", "image": "corten.local/test-web:v1", "args": ["sleep"], "volumeMounts": mounts});
    let spec = json!({"terminationGracePeriodSeconds": 0, "volumes": volumes, "containers": [container]});
    context.apply(
        &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "volumes"}, "spec": spec}).to_string(),
    )?;
    context.kubectl("wait --for=condition=Ready pod/volumes --timeout=120s")?;
    let output = context.kubectl("exec volumes -- /test-web cat /v/49/name")?;
    ensure!(output == "volumes", "the last volume contains {output:?}");
    Ok(())
}

/// Applies spec updates that must not restart anything.
fn updates(context: &Context) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let client = Client::from_kubeconfig(&context.cluster.kubeconfig())?;
        for round in 0..UPDATES {
            let patch = Patch::Merge(json!({"spec": {"activeDeadlineSeconds": 1_000_000 - round}}));
            client.patch(PODS, Some("default"), "volumes", None, &patch).await?;
        }
        anyhow::Ok(())
    })?;
    context.eventually("a status of the last update", || {
        let pod = context.get("pod volumes")?;
        ensure!(pod["status"]["observedGeneration"] == pod["metadata"]["generation"], "{}", pod["status"]);
        ensure!(pod["status"]["containerStatuses"][0]["restartCount"] == 0, "{}", pod["status"]);
        ensure!(pod["metadata"]["generation"].as_u64() > Some(UPDATES as u64), "{}", pod["metadata"]);
        Ok(())
    })?;
    Ok(())
}

fn many(context: &Context) -> Result<()> {
    let count = options().rounds.unwrap_or(FEW);
    let deployment = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "many"},
        "spec": {"replicas": count, "selector": {"matchLabels": {"app": "many"}}, "template": {
            "metadata": {"labels": {"app": "many"}},
            "spec": {"terminationGracePeriodSeconds": 0, "containers": [{"name": "main", "image": "corten.local/test-web:v1"}]},
        }},
    });
    context.apply(&deployment.to_string())?;
    let room: usize = {
        let node = context.get(&format!("node {}", context.node().name))?;
        let all = context.get("pods -A --field-selector=status.phase=Running")?;
        let others =
            all["items"].as_array().into_iter().flatten().filter(|p| p["metadata"]["labels"]["app"] != "many").count();
        let most: usize = node["status"]["allocatable"]["pods"].as_str().unwrap_or_default().parse()?;
        most.saturating_sub(others)
    };
    let took = context.eventually("as many pods as there is room for", || {
        let ready = context.get("deployment many")?["status"]["readyReplicas"].as_u64().unwrap_or(0);
        ensure!(ready == room.min(count) as u64, "{ready} are ready of {count}, and there is room for {room}");
        Ok(())
    })?;
    println!("  {} pods ready after {:.1} s", room.min(count), took.as_secs_f64());
    context.kubectl("delete deployment/many --timeout=60s")?;
    context.eventually("no pod of the deployment", || {
        let left = context.get("pods -l app=many")?["items"].as_array().map_or(0, Vec::len);
        ensure!(left == 0, "{left} are left");
        Ok(())
    })?;
    Ok(())
}

/// A pod hits its PID limit without affecting other pods.
fn pid_limit(context: &Context) -> Result<()> {
    context.eventually("the pod to reach its PID limit", || {
        let output = context.kubectl("logs crowd")?;
        let tasks: usize = output.trim().parse().with_context(|| format!("the pod says {output:?}"))?;
        ensure!(tasks < TASKS && tasks > TASKS - RUNTIMES_OWN, "{tasks} tasks");
        Ok(())
    })?;
    let status = context.get("pod crowd")?["status"]["containerStatuses"][0].clone();
    ensure!(status["ready"] == true && status["restartCount"] == 0, "status: {status}");
    Ok(())
}

fn full(context: &Context) -> Result<()> {
    context.eventually("the pod that filled its volume is evicted", || {
        let status = context.get("pod full")?["status"].clone();
        ensure!(status["phase"] == "Failed" && status["reason"] == "Evicted", "{status}");
        let message = status["message"].as_str().unwrap_or_default();
        ensure!(message == "Usage of EmptyDir volume \"scratch\" exceeds the limit \"1Mi\". ", "{message:?}");
        Ok(())
    })?;
    context.eventually("the removal of the evicted pod's container", || {
        ensure!(context.kubectl("logs full").is_err(), "it still has a log");
        Ok(())
    })?;
    Ok(())
}

/// Waits for the eviction of the pod of [`OVER_STORAGE_LIMIT`].
pub(super) fn storage_limit(context: &Context) -> Result<()> {
    context.eventually("the eviction of the pod that filled its writable layer", || {
        let status = context.get("pod writer")?["status"].take();
        ensure!(status["phase"] == "Failed" && status["reason"] == "Evicted", "{status}");
        let message = status["message"].as_str().unwrap_or_default();
        ensure!(message.starts_with("Container main exceeded its local ephemeral storage limit"), "{message:?}");
        Ok(())
    })?;
    Ok(())
}

/// The log is rotated and pruned, and its tail has no gaps.
fn log_rotation(context: &Context) -> Result<()> {
    let folder = context.cluster.folder.join(format!("{}.var/log/pods", context.node().name));
    let uid = context.get("pod loud")?["metadata"]["uid"].as_str().unwrap_or_default().to_owned();
    let folder = folder.join(format!("default_loud_{uid}/main"));
    context.eventually("log rotation", || {
        let files: Vec<_> =
            std::fs::read_dir(&folder).with_context(|| folder.display().to_string())?.flatten().collect();
        ensure!(files.len() > 2 && files.len() <= LOG_FILES, "{files:?}");
        Ok(())
    })?;
    // Only the newest file is read, as upstream, and it may just have been created.
    context.eventually("the log's end", || {
        let tail = context.kubectl("logs loud --tail=3")?;
        ensure!(tail.lines().count() == 3, "the log's end: {tail:?}");
        Ok(())
    })?;
    Ok(())
}
