//! The service is killed, and the worker loses its power, while volumes are made, copied and deleted.
//!
//! `--rounds` sets the number of rounds; `--seed` reproduces the faults.

use anyhow::{Context as _, Result, anyhow, ensure};
use fuzzing::Random;
use qemu::Node;
use serde_json::{Value, json};

use super::lab::{self, Lab, claim, pod};
use crate::runner::options;
use crate::support::inspector::{self, Host};

const SHORT: usize = 2;
/// About as long as a step in a volume's life takes.
const LATEST_MS: usize = 500;

pub fn run(lab: &Lab<'_>) -> Result<()> {
    let seed = options().seed.unwrap_or(1);
    let mut random = Random(seed);
    inspector::on_every_node(lab.0, &[])?;
    for number in 0..options().rounds.unwrap_or(SHORT) {
        round(lab, &mut random, number).with_context(|| format!("round {number} of seed {seed}"))?;
    }
    lab.0.kubectl("delete daemonset inspectors -n kube-system").map(drop)
}

/// A node that comes back with an empty disk makes no empty volume in the place of the old one.
pub fn reset(lab: &Lab<'_>) -> Result<()> {
    let worker = lab.0.cluster.nodes.last().context("a worker")?;
    lab.apply(&[claim("data", json!({}))])?;
    lab.start(&[pod_on(worker, "data")])?;
    lab.0.kubectl("delete pod data --timeout=60s")?;
    lab.0.cortenctl_on(worker, &["reset"])?;
    lab.until("the end of the reset", || {
        ensure!(!lab.0.driver().is_on(&lab.0.cluster, worker), "the worker is on");
        Ok(())
    })?;
    lab.0.driver().power_off(&lab.0.cluster, worker)?;
    lab.0.driver().power_on(&lab.0.cluster, worker, &lab.0.artifacts)?;
    lab.event("VolumeLost", "data", "delete the PVC")
}

fn pod_on(node: &Node, name: &str) -> Value {
    let mut pod = pod(name, name);
    pod["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": node.name});
    pod
}

fn round(lab: &Lab<'_>, random: &mut Random, number: usize) -> Result<()> {
    let worker = lab.0.cluster.nodes.last().context("a worker")?;
    let on_worker = |name| pod_on(worker, name);
    let text = format!("round {number}");
    amid_kills(lab, random, || lab.apply(&[claim("data", json!({})), on_worker("data")]))?;
    lab.start(&[on_worker("data")])?;
    lab.write("data", "/data/file", &text)?;
    amid_kills(lab, random, || lab.apply(&[lab::snapshot("copy", "data")]))?;
    lab.wait_for("volumesnapshot copy", "/status/restoreSize", "64Mi")?;
    // This would wait for ever if the volume had stayed frozen.
    lab.write("data", "/data/more", &text)?;
    let copy = [claim("copy", json!({"dataSource": lab::snapshot_source("copy")})), on_worker("copy")];
    if number.is_multiple_of(SHORT) {
        lab.apply(&copy)?;
        lab.0.driver().power_off(&lab.0.cluster, worker)?;
        lab.0.driver().power_on(&lab.0.cluster, worker, &lab.0.artifacts)?;
    } else {
        amid_kills(lab, random, || lab.apply(&copy))?;
    }
    for name in ["data", "copy"] {
        lab.until("the data", || lab.expect(name, "/data/file", &text))?;
    }
    amid_kills(lab, random, || lab.0.kubectl("delete pods,pvc,volumesnapshots --all --wait=false").map(drop))?;
    lab.clear()
}

/// Kills the service of each node a random time after `action` has begun.
fn amid_kills(lab: &Lab<'_>, random: &mut Random, action: impl FnOnce() -> Result<()>) -> Result<()> {
    let hosts = lab.0.cluster.nodes.iter().map(|node| Ok((Host::of(lab.0, node)?, random.below(LATEST_MS))));
    let hosts: Vec<(Host<'_>, usize)> = hosts.collect::<Result<_>>()?;
    std::thread::scope(|scope| {
        // The service may still be waiting for its restart, and the inspector too after a power cut.
        let strike = |(host, delay): &(Host<'_>, usize)| {
            lab.until("a kill", || host.run(&["node", "strike", "local-storage", &delay.to_string(), "0"]))
        };
        let strikes: Vec<_> = hosts.iter().map(|host| scope.spawn(move || strike(host))).collect();
        action()?;
        strikes.into_iter().try_for_each(|strike| strike.join().map_err(|_| anyhow!("panicked"))?.map(drop))
    })?;
    // PID 1 would wait longer after each kill.
    let start = |node| lab.0.cortenctl_on(node, &["services", "start", "local-storage"]).map(drop);
    lab.0.cluster.nodes.iter().try_for_each(start)
}
