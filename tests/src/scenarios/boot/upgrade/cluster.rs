//! Three control planes are upgraded under load, and no request fails that is retried once.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{Context as _, Result, anyhow, ensure};
use qemu::wait::Deadline;
use qemu::{Node, Size, up};
use serde_json::json;

use super::images::Images;
use super::rollback::not_for_uefi;
use super::{CLUSTER, fails, hardware};
use crate::context::{Context, TIMEOUT};

/// Two replicas, of which one must stay.
pub(super) const WORKLOAD: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: web, image: "corten.local/test-web:v1"}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: web}
spec: {minAvailable: 2, selector: {matchLabels: {app: web}}}
"#;

pub fn run(context: &Context) -> Result<()> {
    context.on_machines(CLUSTER, Size { control_planes: 3, workers: 0 }, &hardware(), |cluster| {
        up::boot(&cluster.cluster, &cluster.artifacts, Instant::now())?;
        cluster.prepare()?;
        cluster.apply(WORKLOAD)?;
        cluster.kubectl("rollout status deployment/web --timeout=300s")?;
        let images = Images::new(cluster)?;
        images.trust()?;
        let image = images.sign("newer", &images.of_version(9)?)?;
        let upgrade = ["upgrade", "--cluster", "--image", &image];
        cluster.eventually("three voters", || cluster.cortenctl(&[&upgrade[..], &["--dry-run"]].concat()).map(drop))?;
        refusals(cluster, &image)?;

        cluster.kubectl(r#"patch pdb web --type=merge -p {"spec":{"minAvailable":1}}"#)?;
        stops_at_the_first_failure(cluster, &images)?;

        println!("  upgrading under load");
        let (said, requests) = under_load(cluster, || cluster.cortenctl(&upgrade))?;
        println!("{said}  {requests} writes succeeded meanwhile");
        for line in ["cordoned and drained", "in slot b is marked good", "uncordoned"] {
            ensure!(said.matches(line).count() == 3, "each machine should report {line:?}");
        }
        is_schedulable(cluster)?;
        cluster.kubectl("rollout status deployment/web --timeout=300s")?;
        let again = cluster.cortenctl(&upgrade)?;
        ensure!(again.matches("runs this image already").count() == 3, "a second run says:\n{again}");
        Ok(())
    })
}

fn refusals(cluster: &Context, image: &str) -> Result<()> {
    println!("  a budget that allows no eviction");
    let host = cluster.kubectl("get pods -l app=web -o jsonpath={.items[0].spec.nodeName}")?;
    let host = cluster.cluster.nodes.iter().find(|node| node.name == host).context("the pod's node")?;
    let endpoint = host.machine_endpoint();
    fails(cluster, &["-n", &endpoint, "upgrade", "--image", image, "--drain-timeout", "2s"], "disruption budget")?;
    is_schedulable(cluster)?;

    println!("  a member that is down");
    let first = cluster.node().machine_endpoint();
    let last = &cluster.cluster.nodes[2];
    cluster.cortenctl_on(last, &["services", "stop", "store"])?;
    let dry_run = ["-n", &first, "upgrade", "--image", image, "--dry-run"];
    cluster.eventually("a refusal", || fails(cluster, &dry_run, "would lose its quorum"))?;
    cluster.cortenctl_on(last, &["services", "start", "store"])?;
    cluster.cortenctl(&["health", "--wait", "3m"]).map(drop)
}

fn stops_at_the_first_failure(cluster: &Context, images: &Images) -> Result<()> {
    println!("  an image that does not start");
    let image = images.sign("faulty", &not_for_uefi(images)?)?;
    fails(cluster, &["upgrade", "--cluster", "--image", &image], "rolled back from")?;
    let has_rebooted = |node: &&Node| cluster.console_of(node).contains("reboot: stopping services");
    let rebooted = cluster.cluster.nodes.iter().filter(has_rebooted).count();
    ensure!(rebooted == 1, "{rebooted} machines have tried the image");
    is_schedulable(cluster)?;
    cluster.cortenctl(&["health", "--wait", "3m"]).map(drop)
}

pub(super) fn is_schedulable(cluster: &Context) -> Result<()> {
    let nodes = cluster.kubectl("get nodes --show-labels")?;
    ensure!(!nodes.contains("SchedulingDisabled") && !nodes.contains("cordoned"), "a cordon is left:\n{nodes}");
    Ok(())
}

/// Returns the outcome of `work`, and the number of writes that succeeded meanwhile.
pub(super) fn under_load(cluster: &Context, work: impl FnOnce() -> Result<String>) -> Result<(String, usize)> {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let load = scope.spawn(|| load(cluster, &is_done));
        let said = work();
        is_done.store(true, Ordering::Relaxed);
        let writes = load.join().map_err(|_| anyhow!("the load panicked"));
        Ok((said?, writes??))
    })
}

/// Writes to the API servers in turn, and retries a failure once, on the next server. Returns the number of writes.
fn load(cluster: &Context, is_done: &AtomicBool) -> Result<usize> {
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"generateName": "load-"}}).to_string();
    let write = |node: &Node| {
        let server = format!("--server=https://127.0.0.1:{}", node.kubernetes_port);
        let path = "/api/v1/namespaces/default/configmaps";
        cluster.kubectl_with_stdin(&["create", &server, "--request-timeout=10s", "--raw", path, "-f", "-"], &object)
    };
    let nodes = &cluster.cluster.nodes;
    let mut count = 0;
    Deadline::after(TIMEOUT * 6).until("the end of the upgrade", || {
        if let Err(first) = write(&nodes[count % nodes.len()]) {
            write(&nodes[(count + 1) % nodes.len()]).with_context(|| format!("write {count}, after {first:#}"))?;
        }
        count += 1;
        Ok(is_done.load(Ordering::Relaxed).then_some(count))
    })
}
