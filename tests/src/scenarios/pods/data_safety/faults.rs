//! The steps that happen to the whole cluster or to a machine. Each ends its fault before it returns.

use std::time::Duration;

use anyhow::{Result, ensure};
use qemu::DriverName;
use qemu::drivers::{Qemu, namespace};
use qemu::switch::Faults;
use serde_json::json;

use super::objects::writer;
use super::plan::{CLAIMS, Claim, Machine};
use super::reachability;
use super::trial::Trial;
use crate::support::volumes;

pub fn restore_store(trial: &mut Trial<'_>, age: usize, is_worker_off: bool) -> Result<()> {
    let file = trial.store_snapshots[trial.store_snapshots.len().saturating_sub(age + 1)].clone();
    if is_worker_off {
        power_off(trial, Machine::Worker)?;
    }
    trial.context.cortenctl(&["store", "restore", &file])?;
    trial.is_store_restored = true;
    if !is_worker_off {
        return Ok(());
    }
    power_on(trial, Machine::Worker)?;
    // New claims do not wait for a node that is not Ready, so docs/backup/volume-recovery.md tells the
    // administrator to wait.
    volumes::wait(trial.context, "the nodes' reports of their volumes", || {
        let warnings = trial.site.warnings()?;
        ensure!(!warnings.contains("has no LocalVolume") && !warnings.contains("cannot compare"), "{warnings}");
        Ok(())
    })
}

pub fn delete_node(trial: &Trial<'_>) -> Result<()> {
    let worker = trial.site.node(Machine::Worker);
    trial.kubectl(&format!("delete node {}", worker.name))?;
    trial.context.cortenctl_on(worker, &["services", "restart", "kubelet"])?;
    wait_until_ready(trial, Machine::Worker, reachability::limit(trial))
}

pub fn cut_power(trial: &mut Trial<'_>, machine: Machine) -> Result<()> {
    power_off(trial, machine)?;
    power_on(trial, machine)
}

fn power_off(trial: &mut Trial<'_>, machine: Machine) -> Result<()> {
    let node = trial.site.node(machine);
    trial.watching(&CLAIMS, |trial| trial.context.driver().power_off(&trial.context.cluster, node))
}

fn power_on(trial: &Trial<'_>, machine: Machine) -> Result<()> {
    let context = trial.context;
    context.driver().power_on(&context.cluster, trial.site.node(machine), &context.artifacts)?;
    wait_until_ready(trial, machine, volumes::limit(context))
}

/// Asks the machine itself, because its Node can still be Ready from an earlier boot.
fn wait_until_ready(trial: &Trial<'_>, machine: Machine, limit: Duration) -> Result<()> {
    let is_ready = || {
        let verdict = trial.context.health_check(trial.site.node(machine), "node");
        ensure!(verdict.ends_with(" Ready"), "{verdict}");
        Ok(())
    };
    trial.context.within(limit, "a Node that is Ready", is_ready).map(drop)
}

/// Cuts the worker off until its health check has noticed that.
pub fn partition(trial: &Trial<'_>) -> Result<()> {
    set_connected(trial, false)?;
    // The check waits for the API server until it gives up. In QEMU, this host cannot reach the worker either.
    trial.context.health_check(trial.site.node(Machine::Worker), "node");
    set_connected(trial, true)
}

pub fn set_connected(trial: &Trial<'_>, is_connected: bool) -> Result<()> {
    let cluster = &trial.context.cluster;
    let [control_plane, worker] = [Machine::ControlPlane, Machine::Worker].map(|machine| trial.site.node(machine));
    if cluster.driver == DriverName::Qemu {
        let loss = if is_connected { 0.0 } else { 1.0 };
        return Qemu::link(cluster, worker, 0, Some(Faults { loss, ..Faults::default() })).map(drop);
    }
    namespace::set_path(cluster, worker, control_plane, is_connected)?;
    namespace::set_path(cluster, control_plane, worker, is_connected)
}

pub fn fill_disk(trial: &mut Trial<'_>, claim: Claim) -> Result<()> {
    let overwrite = format!("exec {claim} -- /test-web overwrite /data/ballast 16");
    trial.kubectl(&overwrite)?;
    trial.take_snapshot(claim)?;
    let mut neighbour = writer("neighbour", "");
    neighbour["spec"]["containers"][0]["args"] = json!(["sleep"]);
    neighbour["spec"]["volumes"] = json!([{"name": "data", "emptyDir": {}}]);
    neighbour["spec"]["nodeName"] = trial.site.node(trial.places[claim].machine).name.as_str().into();
    trial.create(trial.context, vec![neighbour])?;
    let limit = volumes::limit(trial.context).as_secs();
    trial.kubectl(&format!("wait --for=condition=Ready pod/neighbour --timeout={limit}s"))?;
    trial.kubectl("exec neighbour -- /test-web node fill /data 600")?;
    // A failed append shows at the next convergence, since the pod's log cannot grow now.
    trial.kubectl(&overwrite)?;
    // Without a quota, a control plane's store refuses the deletion until the kubelet has evicted the neighbour.
    let delete = format!("delete pod neighbour --timeout={limit}s");
    volumes::wait(trial.context, "the deletion of the neighbour", || trial.kubectl(&delete).map(drop))?;
    // The pods' logs may have torn lines now, so the pods are replaced once they have reported any failure.
    trial.stop(&CLAIMS)?;
    volumes::wait(trial.context, "the end of the disk pressure", || {
        let taints = trial.kubectl("get nodes -o jsonpath={.items[*].spec.taints[*].key}")?;
        ensure!(!taints.contains("disk-pressure"), "the taints are {taints}");
        Ok(())
    })
}
