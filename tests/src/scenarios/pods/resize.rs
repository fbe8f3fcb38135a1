//! In-place pod resize, verified through the cgroup files inside the container.

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use crate::context::{Context, condition};
use crate::scenarios::config::apply::contains;

const POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: resized}
spec:
  terminationGracePeriodSeconds: 0
  initContainers:
  - {name: side, image: "corten.local/test-web:v1", args: [sleep], restartPolicy: Always}
  # Without resources, so that the pod is Burstable whatever the others get.
  - {name: first, image: "corten.local/test-web:v1", args: [exit, "0"]}
  containers:
  - name: main
    image: corten.local/test-web:v1
    args: [sleep]
    resources: {limits: {cpu: 200m, memory: 64Mi}}
---
apiVersion: v1
kind: Pod
metadata: {name: whole}
spec:
  terminationGracePeriodSeconds: 0
  resources: {requests: {cpu: 50m, memory: 48Mi}, limits: {cpu: 400m, memory: 96Mi}}
  initContainers:
  - {name: side, image: "corten.local/test-web:v1", args: [sleep], restartPolicy: Always}
  - name: endless
    image: corten.local/test-web:v1
    args: [sleep]
    resources: {requests: {cpu: 10m, memory: 16Mi}, limits: {cpu: 200m, memory: 32Mi}}
  containers: [{name: main, image: "corten.local/test-web:v1"}]
"#;

pub fn run(context: &Context) -> Result<()> {
    context.apply(POD)?;
    context.kubectl("wait --for=condition=Ready pod/resized --timeout=300s")?;
    soft(context)?;
    hard(context)?;
    pod_level(context)?;
    context.kubectl("delete pod/resized pod/whole --timeout=60s")?;
    super::generation::pod_generation(context)?;
    super::resize_matrix::sample(context)
}

/// A container's CPU quota per 100 ms in microseconds, and its memory limit in bytes, read from inside.
pub fn limits(context: &Context, pod: &str, container: &str) -> Result<(u64, u64)> {
    let file =
        |name: &str| context.kubectl(&format!("exec {pod} -c {container} -- /test-web cat /sys/fs/cgroup/{name}"));
    // Namespace nodes inherit cgroup v1 from a host that uses it.
    let (cpu, memory) = match file("cpu.max") {
        Ok(quota) => (quota, file("memory.max")?),
        Err(_) => (file("cpu/cpu.cfs_quota_us")?, file("memory/memory.limit_in_bytes")?),
    };
    Ok((cpu.split_whitespace().next().context("no CPU quota")?.parse()?, memory.trim().parse()?))
}

fn patch(context: &Context, list: &str, container: &str, cpu: &str, memory: &str) -> Result<String> {
    let amounts = format!(r#"{{"cpu":"{cpu}","memory":"{memory}"}}"#);
    let resources = format!(r#"{{"requests":{amounts},"limits":{amounts}}}"#);
    let body = format!(r#"{{"spec":{{"{list}":[{{"name":"{container}","resources":{resources}}}]}}}}"#);
    context.kubectl_args(&["patch", "pod", "resized", "--subresource=resize", "-p", &body])
}

/// Tries a feasible resize, and one beyond the node.
fn soft(context: &Context) -> Result<()> {
    let patch = |cpu: &str, memory: &str| patch(context, "containers", "main", cpu, memory);
    let limits = || limits(context, "resized", "main");
    let given = limits()?;
    ensure!(given == (20_000, 64 << 20), "limits: {given:?}");
    patch("300m", "96Mi")?;
    context.eventually("the resize is done", || {
        let pod = context.get("pod resized")?;
        let status = &pod["status"]["containerStatuses"][0];
        ensure!(status["resources"]["limits"]["cpu"] == "300m", "status: {status}");
        ensure!(status["allocatedResources"]["memory"] == "96Mi", "status: {status}");
        ensure!(status["restartCount"] == 0, "restarted: {status}");
        ensure!(condition(&pod, "PodResizeInProgress").is_none(), "conditions: {}", pod["status"]["conditions"]);
        Ok(())
    })?;
    let given = limits()?;
    ensure!(given == (30_000, 96 << 20), "limits after the resize: {given:?}");
    let refusal = format!("{:#}", patch("1000", "96Mi").err().context("a resize beyond the node is accepted")?);
    ensure!(refusal.contains("Node didn't have enough allocatable resources: cpu, requested: 1000000"), "{refusal}");
    Ok(())
}

/// Resizes the pod as a whole, whose limits a container without any inherits, and an init container while it runs.
fn pod_level(context: &Context) -> Result<()> {
    context.kubectl("wait pod/whole --for=jsonpath={.status.initContainerStatuses[1].state.running} --timeout=120s")?;
    for (cpu, memory, of_init) in [(600_u64, 128_u64, 300_u64), (250, 64, 150)] {
        let requests = json!({"cpu": format!("{}m", cpu / 10), "memory": "48Mi"});
        let resources =
            json!({"requests": requests, "limits": {"cpu": format!("{cpu}m"), "memory": format!("{memory}Mi")}});
        let init = json!({"name": "endless", "resources": {"limits": {"cpu": format!("{of_init}m")}}});
        let body = json!({"spec": {"resources": resources, "initContainers": [init]}}).to_string();
        context.kubectl_args(&["patch", "pod", "whole", "--subresource=resize", "-p", &body])?;
        context.eventually("the pod has its new size", || {
            let status = &context.get("pod whole")?["status"];
            ensure!(status["resources"] == resources && status["allocatedResources"] == requests, "{status}");
            ensure!([0, 1].iter().all(|at| status["initContainerStatuses"][at]["restartCount"] == 0), "{status}");
            Ok(())
        })?;
        let given = [limits(context, "whole", "side")?, limits(context, "whole", "endless")?];
        ensure!(given == [(cpu * 100, memory << 20), (of_init * 100, 32 << 20)], "limits: {given:?}");
    }
    Ok(())
}

/// The pod goes on reporting what it really has, since quota counts that.
fn stuck_across_restart(context: &Context) -> Result<()> {
    let before = context.get("pod resized")?["status"]["resources"].take();
    context.cortenctl(&["services", "restart", "kubelet"])?;
    context.eventually("the new kubelet", || limits(context, "resized", "main").map(drop))?;
    patch(context, "containers", "main", "100m", "8Ki")?;
    context.eventually("its attempt", || {
        let pod = context.get("pod resized")?;
        contains(&condition(&pod, "PodResizeInProgress").context("no resize")?.to_string(), "(8192)")
    })?;
    let after = &context.get("pod resized")?["status"]["resources"];
    ensure!(*after == before, "the pod's resources were {before}, and are {after}");
    super::resize_matrix::expect_shares(context, "resized", 300)
}

/// Adds limits to a container without any, and tries a memory limit below its usage.
fn hard(context: &Context) -> Result<()> {
    patch(context, "initContainers", "side", "100m", "64Mi")?;
    context.eventually("a container without limits has some", || {
        let given = limits(context, "resized", "side")?;
        ensure!(given == (10_000, 64 << 20), "limits of the sidecar: {given:?}");
        Ok(())
    })?;
    let before = limits(context, "resized", "main")?;
    patch(context, "containers", "main", "300m", "4Ki")?;
    context.eventually("memory in use is not taken away", || {
        let pod = context.get("pod resized")?;
        let progress = condition(&pod, "PodResizeInProgress").context("no condition PodResizeInProgress")?;
        let message = progress["message"].as_str().unwrap_or_default();
        ensure!(progress["reason"] == "Error" && message.starts_with("cannot decrease memory limits: "), "{progress}");
        ensure!(pod["status"]["containerStatuses"][0]["restartCount"] == 0, "restarted: {pod}");
        Ok(())
    })?;
    let kept = limits(context, "resized", "main")?;
    ensure!(kept == before, "limits after a resize that would kill: {kept:?}");
    stuck_across_restart(context)?;
    patch(context, "containers", "main", "300m", "96Mi")?;
    context.eventually("nothing is left to be done", || {
        let pod = context.get("pod resized")?;
        ensure!(condition(&pod, "PodResizeInProgress").is_none(), "conditions: {}", pod["status"]["conditions"]);
        Ok(())
    })?;
    Ok(())
}
