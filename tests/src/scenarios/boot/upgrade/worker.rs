//! A worker is drained by its control plane, returns from a faulty image, and is upgraded with its cluster.

use std::time::Instant;

use anyhow::{Result, anyhow, ensure};
use qemu::{Size, up};

use super::cluster::{WORKLOAD, is_schedulable};
use super::images::Images;
use super::rollback::not_for_uefi;
use super::{CLUSTER, fails, hardware};
use crate::context::Context;

pub fn run(context: &Context) -> Result<()> {
    context.on_machines(CLUSTER, Size { control_planes: 1, workers: 1 }, &hardware(), |cluster| {
        let [control_plane, worker] = &cluster.cluster.nodes[..] else { return Err(anyhow!("not two nodes")) };
        up::boot(&cluster.cluster, &cluster.artifacts, Instant::now())?;
        cluster.prepare()?;
        cluster.kubectl(&format!("cordon {}", control_plane.name))?;
        cluster.apply(WORKLOAD)?;
        cluster.kubectl(r#"patch pdb web --type=merge -p {"spec":{"minAvailable":1}}"#)?;
        runs_on(cluster, &worker.name)?;
        cluster.kubectl(&format!("uncordon {}", control_plane.name))?;
        let images = Images::new(cluster)?;
        images.trust()?;

        println!("  an image that does not start");
        let faulty = images.sign("faulty", &not_for_uefi(&images)?)?;
        fails(cluster, &["-n", &worker.machine_endpoint(), "upgrade", "--image", &faulty], "rolled back from")?;
        runs_on(cluster, &control_plane.name)?;
        is_schedulable(cluster)?;

        println!("  upgrading both");
        let image = images.sign("newer", &images.of_version(9)?)?;
        let said = cluster.cortenctl(&[
            "upgrade",
            "--cluster",
            "--allow-outage",
            "--max-unavailable=100%",
            "--image",
            &image,
        ])?;
        print!("{said}");
        let passed: Vec<&str> = said.lines().filter(|line| line.contains("in slot b is marked good")).collect();
        let [first, second] = passed[..] else { return Err(anyhow!("both machines should be marked good")) };
        // A kubelet may not be newer than its API server.
        ensure!(first.contains(&control_plane.name) && second.contains(&worker.name), "the worker should be last");
        is_schedulable(cluster)?;
        runs_on(cluster, &control_plane.name)
    })
}

/// Waits for both replicas, which must be on this node.
fn runs_on(cluster: &Context, node: &str) -> Result<()> {
    cluster.kubectl("rollout status deployment/web --timeout=300s")?;
    let hosts = cluster.kubectl("get pods -l app=web -o jsonpath={.items[*].spec.nodeName}")?;
    ensure!(hosts == [node, node].join(" "), "the pods are on {hosts}, not on {node}");
    Ok(())
}
