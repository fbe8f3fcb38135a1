//! The space that is promised to a volume stays its own when a neighbour fills the data disk, although the volume
//! shares its blocks with a snapshot. The kubelet can evict such a neighbour although the disk is full.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use qemu::{down, up};
use serde_json::{Value, json};

use crate::context::Context;
use crate::scenarios::pods::local_storage::lab::{Lab, MIB, pod};
use crate::support::seaweedfs::SeaweedFs;
use crate::support::volumes;

const CLUSTER: &str = "e2ereserved";
const VOLUME_MIB: u64 = 256;
const OVERWRITE: &str = "exec writer -- /test-web overwrite /data/file 128";

pub fn run(context: &Context) -> Result<()> {
    let Some(weed) = SeaweedFs::program()? else { return Ok(()) };
    down::down(CLUSTER)?;
    let cluster = up::configure(CLUSTER, context.cluster.driver, 1, &context.artifacts)?;
    Context { cluster, artifacts: context.artifacts.clone() }.run_and_remove(|context| {
        let s3 = SeaweedFs::start(context, &weed)?;
        context.patch_configs(&json!({"cluster": {"storage": {"backups": s3.settings("@yearly", 2)}}}))?;
        up::boot(&context.cluster, &context.artifacts, Instant::now())?;
        context.prepare()?;
        volumes::wait_for_classes(context)?;
        steps(&Lab(context)).inspect_err(|_| volumes::explain(context))
    })
}

fn steps(lab: &Lab<'_>) -> Result<()> {
    let context = lab.0;
    lab.start(&[critical(neighbour("lasting")), neighbour("evictable")])?;
    let room = pod_room(context)?;
    let capacity = || context.kubectl("get nodes -o jsonpath={.items[0].status.capacity.ephemeral-storage}");
    let first_capacity = capacity()?;
    lab.apply(&[volumes::claim("data", None, &format!("{VOLUME_MIB}Mi"))])?;
    lab.start(&[critical(pod("writer", "data"))])?;
    context.kubectl(OVERWRITE)?;
    volumes::cortenctl(context, "backup default/data")?;
    lab.apply(&[volumes::snapshot("shared", "data")])?;
    volumes::wait_for_snapshot(context, "shared")?;
    println!("  the volume and its snapshot are taken from the pods' room");
    expect_pod_room(lab, room - 2 * VOLUME_MIB * MIB)?;

    println!("  the same holds after a reboot");
    context.cortenctl(&["reboot"])?;
    lab.until("the writer after the reboot", || {
        let restarts = context.kubectl("get pods -o jsonpath={.items[*].status.containerStatuses[0].restartCount}")?;
        ensure!(!restarts.contains('0'), "the restart counts are {restarts}");
        context.kubectl("wait --for=condition=Ready pods --all --timeout=10s")
    })?;
    expect_pod_room(lab, room - 2 * VOLUME_MIB * MIB)?;
    ensure!(capacity()? == first_capacity, "the Node's capacity is no longer {first_capacity}");

    println!("  the volume is overwritten on a full disk");
    context.kubectl("exec lasting -- /test-web node fill /data 600")?;
    context.kubectl(OVERWRITE)?;
    let refusal = context.kubectl_fails("exec lasting -- /test-web overwrite /data/more 64")?;
    ensure!(refusal.contains("No space left"), "the disk was not full: {refusal}");
    context.kubectl("delete pod lasting --timeout=120s")?;

    println!("  a pod that fills the disk completely is evicted");
    context.kubectl("exec evictable -- /test-web node fill /data 600")?;
    lab.wait_for("pod evictable", "/status/reason", "Evicted")?;
    lab.wait_for("pod evictable", "/status/phase", "Failed")?;

    println!("  pods get their room back");
    context.kubectl("delete pods,pvc,volumesnapshots --all --timeout=300s")?;
    // The deleted volume keeps its blocks in the trash, unless the shortage has emptied that.
    lab.until("the snapshot's space", || {
        let found = pod_room(context)?;
        ensure!(found > room - 3 * VOLUME_MIB * MIB / 2, "pods have {found} bytes, and had {room}");
        Ok(())
    })
}

/// Returns a pod with an `emptyDir` at /data.
pub(super) fn neighbour(name: &str) -> Value {
    let mut pod = pod(name, "");
    pod["spec"]["volumes"] = json!([{"name": "data", "emptyDir": {}}]);
    pod
}

/// The kubelet does not evict critical pods.
pub(super) fn critical(mut pod: Value) -> Value {
    pod["spec"]["priorityClassName"] = "system-node-critical".into();
    pod
}

/// Returns the bytes that pods can still write to the data disk, as the kubelet sees it.
fn pod_room(context: &Context) -> Result<u64> {
    let summary = context.kubectl(&format!("get --raw /api/v1/nodes/{}/proxy/stats/summary", context.node().name))?;
    let summary: Value = serde_json::from_str(&summary)?;
    summary["node"]["fs"]["availableBytes"].as_u64().context("the summary lacks the free space")
}

fn expect_pod_room(lab: &Lab<'_>, expected: u64) -> Result<()> {
    lab.until("the quota to hold the promised space", || {
        let found = pod_room(lab.0)?;
        // The store and the logs grow meanwhile.
        ensure!(found.abs_diff(expected) < 100 * MIB, "pods have {found} bytes instead of {expected}");
        Ok(())
    })
}
