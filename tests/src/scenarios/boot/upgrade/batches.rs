//! Two listed workers are upgraded at once within a disruption budget, and a third is set aside. To save boots, the
//! third is only a Node, and the control plane keeps its version.

use std::time::Instant;

use anyhow::{Result, anyhow, ensure};
use qemu::{Size, up};

use super::cluster::{WORKLOAD, is_schedulable};
use super::images::Images;
use super::{CLUSTER, fails, hardware};
use crate::context::{Context, TIMEOUT};
use crate::scenarios::operations::fleet::add_dead_workers;

const ZONE: &str = "topology.kubernetes.io/zone";

pub fn run(context: &Context) -> Result<()> {
    context.on_machines(CLUSTER, Size { control_planes: 1, workers: 2 }, &hardware(), |cluster| {
        let [_, first, second] = &cluster.cluster.nodes[..] else { return Err(anyhow!("not three nodes")) };
        up::boot(&cluster.cluster, &cluster.artifacts, Instant::now())?;
        cluster.prepare()?;
        place_pods(cluster, &first.name, &second.name)?;
        let images = Images::new(cluster)?;
        images.trust()?;
        let image = images.sign("newer", &images.of_version(9)?)?;
        let both = format!("{},{}", first.machine_endpoint(), second.machine_endpoint());
        let upgrade = ["upgrade", "-n", &both, "--image", &image, "--max-unavailable=2", "--drain-timeout=10m"];
        let dry_run = [&upgrade[..], &["--dry-run"]].concat();

        println!("  the zones of listed workers");
        cluster.kubectl(&format!("label node {} {} {ZONE}=a", first.name, second.name))?;
        cluster.kubectl(&format!("label --overwrite node {} {ZONE}=b", first.name))?;
        let said = cluster.cortenctl(&dry_run)?;
        ensure!(said.starts_with(&second.name), "zone a should come first:\n{said}");
        cluster.kubectl(&format!("label --overwrite node {} {ZONE}=a", first.name))?;
        fails(cluster, &[&dry_run[..], &["-e", "127.0.0.1:1"]].concat(), "a batch must stay in one zone")?;

        println!("  two at once, and one set aside");
        let dead = add_dead_workers(cluster, 1)?.remove(0);
        let all = [&upgrade[..], &["-n", &dead, "--max-failures=1"]].concat();
        std::thread::scope(|scope| {
            let drains = scope.spawn(|| release_drains(cluster));
            let upgraded = fails(cluster, &all, &format!("machines that failed and were skipped: 1: {dead}"));
            match (upgraded, drains.join().map_err(|_| anyhow!("the look at the drains panicked"))?) {
                (Err(error), Err(other)) => Err(error.context(format!("{other:#}"))),
                (upgraded, drains) => upgraded.and(drains),
            }
        })?;
        let said = cluster.cortenctl(&dry_run)?;
        ensure!(said.matches("runs this image already").count() == 2, "a second run says:\n{said}");
        is_schedulable(cluster)?;
        cluster.kubectl("rollout status deployment/web --timeout=300s").map(drop)
    })
}

/// Gives each worker a pod, under a budget that lets neither go. The control plane stays cordoned.
fn place_pods(cluster: &Context, first: &str, second: &str) -> Result<()> {
    cluster.kubectl(&format!("cordon {} {second}", cluster.node().name))?;
    cluster.apply(&WORKLOAD.replace("replicas: 2", "replicas: 1"))?;
    cluster.kubectl("rollout status deployment/web --timeout=300s")?;
    cluster.kubectl(&format!("cordon {first}"))?;
    cluster.kubectl(&format!("uncordon {second}"))?;
    cluster.kubectl("scale deployment/web --replicas=2")?;
    cluster.kubectl("rollout status deployment/web --timeout=300s")?;
    cluster.kubectl(&format!("uncordon {first}")).map(drop)
}

/// Lets both drains compete for one eviction, and only then makes room for the evicted pod.
fn release_drains(cluster: &Context) -> Result<()> {
    cluster.within(TIMEOUT * 2, "two drains at once", || {
        let nodes = cluster.kubectl("get nodes -l node-restriction.kubernetes.io/cordoned-for-upgrade -o name")?;
        ensure!(nodes.lines().count() == 2, "cordoned are: {nodes}");
        Ok(())
    })?;
    cluster.kubectl("delete node dead-1")?;
    cluster.kubectl(r#"patch pdb web --type=merge -p {"spec":{"minAvailable":1}}"#)?;
    let has_rebooted = |node| cluster.console_of(node).contains("reboot: stopping services");
    cluster.eventually("the end of one drain", || {
        ensure!(cluster.cluster.nodes.iter().any(has_rebooted), "no worker has rebooted");
        Ok(())
    })?;
    let pods = cluster.kubectl("get pods -l app=web")?;
    cluster.kubectl(&format!("uncordon {}", cluster.node().name))?;
    ensure!(pods.matches("Running").count() == 1, "the budget should have kept one pod:\n{pods}");
    Ok(())
}
