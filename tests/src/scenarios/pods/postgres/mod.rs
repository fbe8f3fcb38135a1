//! PostgreSQL as a StatefulSet on a worker. Under pgbench its volume is grown, snapshotted, cloned and backed up. Then
//! the worker loses power, is reset, and the database is restored on the other node. [`notes`] takes a small claim
//! through the schedule, a move and its deletion.

pub mod database;
mod loss;
mod notes;

use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use qemu::{DriverName, Node, down, up};
use serde_json::{Value, json};

use self::database::{CLAIM, POD, committed, verify};
use crate::context::Context;
use crate::support::seaweedfs::SeaweedFs;
use crate::support::{postgres, volumes};

const DATA_GIB: u64 = 8;
const FIRST_SIZE: &str = "320Mi";
const GROWN_SIZE: &str = "512Mi";
/// The part of the growth, in bytes, that `df` must show. The file system keeps some for itself.
const GROWTH_MIN: u64 = 160 << 20;

pub fn run(context: &Context) -> Result<()> {
    let Some(weed) = SeaweedFs::program()? else { return Ok(()) };
    let driver = context.cluster.driver;
    let name = if driver == DriverName::Qemu { "e2eqemupostgres" } else { "e2epostgres" };
    down::down(name)?;
    let mut cluster = up::configure(name, driver, 2, &context.artifacts)?;
    if driver == DriverName::Namespace {
        cluster.xfs_data = Some(DATA_GIB);
        cluster.save()?;
    }
    let context = Context { cluster, artifacts: context.artifacts.clone() };
    context.run_and_remove(|context| steps(context, &weed).inspect_err(|_| volumes::explain(context)))
}

fn steps(context: &Context, weed: &Path) -> Result<()> {
    let start = Instant::now();
    let step = |name: &str, outcome: Result<()>| {
        outcome.with_context(|| format!("in the step \"{name}\"")).inspect(|()| up::progress(start, name))
    };
    let worker = context.cluster.nodes.last().context("a worker")?;
    let s3 = SeaweedFs::start(context, weed)?;
    step("boot", boot(context, &s3, start))?;
    step("a database on the worker", install(context))?;
    let load = database::load(context)?;
    step("growth", grow(context))?;
    step("a snapshot and a clone", copy(context))?;
    step("scheduled backups", notes::are_backed_up(context, worker, &s3))?;
    step("backups that are needed", notes::keep_needed_backups(context))?;
    step("a move", notes::move_to(context, context.node()))?;
    step("a deleted claim", notes::outlive_their_claim(context, worker))?;
    step("S3 goes and returns", interrupt_backup(context, &s3))?;
    let backed_up = committed(context, POD)?;
    step("a second backup", back_up(context, worker))?;
    step("a power cut", loss::cut_power(context, worker))?;
    drop(load);
    step("a reset", loss::reset(context, worker))?;
    step("restored on the other node", loss::restore(context, worker, backed_up))
}

fn boot(context: &Context, s3: &SeaweedFs, start: Instant) -> Result<()> {
    let (schedule, grace) = match context.cluster.driver {
        DriverName::Namespace => ("@every 2s", "20s"),
        DriverName::Qemu => ("@every 5s", "40s"),
    };
    context.patch_configs(&json!({"cluster": {
        "storage": {"backups": s3.settings(schedule, notes::RETENTION)},
        "controllerManager": {"extraArgs": {"node-monitor-grace-period": grace}},
    }}))?;
    up::boot(&context.cluster, &context.artifacts, start)?;
    postgres::import(context)?;
    volumes::wait_for_classes(context)
}

/// Growing ext4 needs CAP_SYS_RESOURCE, which root may lack on this host.
fn class(context: &Context) -> Option<&'static str> {
    (context.cluster.driver == DriverName::Namespace).then_some(volumes::XFS)
}

fn install(context: &Context) -> Result<()> {
    let set = database::stateful_set(class(context), FIRST_SIZE);
    // Only its volume ties the pod to the worker.
    context.kubectl(&format!("cordon {}", context.node().name))?;
    volumes::create(context, &[volumes::xfs_class(), set])?;
    postgres::wait_until_serving(context, POD)?;
    context.kubectl(&format!("uncordon {}", context.node().name))?;
    postgres::fill(context, POD, 1)
}

fn grow(context: &Context) -> Result<()> {
    let size = || -> Result<u64> {
        let table = postgres::shell(context, POD, "df -B1 --output=size /data")?;
        table.lines().last().and_then(|line| line.trim().parse().ok()).with_context(|| format!("df says {table}"))
    };
    let before = size()?;
    ensure!(before <= 320 << 20, "df shows {before} bytes for a claim of {FIRST_SIZE}");
    let patch = json!({"spec": {"resources": {"requests": {"storage": GROWN_SIZE}}}});
    context.kubectl(&format!("patch pvc {CLAIM} --patch={patch}"))?;
    volumes::wait(context, "the new size in the claim's status", || {
        let status = &context.get(&format!("pvc {CLAIM}"))?["status"];
        ensure!(status["capacity"]["storage"] == GROWN_SIZE, "{status}");
        Ok(())
    })?;
    let after = size()?;
    ensure!(after >= before + GROWTH_MIN, "df showed {before} bytes, and now {after}");
    database::goes_on(context).map(drop)
}

fn copy(context: &Context) -> Result<()> {
    let before_snapshot = database::goes_on(context)?;
    volumes::create(context, &[volumes::snapshot("noon", CLAIM)])?;
    volumes::wait_for_snapshot(context, "noon")?;
    let before_clone = database::goes_on(context)?;
    let snapshot = json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "noon"});
    start_copy(context, "restored", snapshot)?;
    start_copy(context, "clone", json!({"kind": "PersistentVolumeClaim", "name": CLAIM}))?;
    let restored = verify(context, "restored", before_snapshot)?;
    ensure!(restored < before_clone, "the snapshot has {restored} transactions, some from after it was ready");
    verify(context, "clone", before_clone)?;
    context.kubectl("delete pod/restored pod/clone pvc/restored pvc/clone volumesnapshot/noon --wait=false")?;
    database::goes_on(context).map(drop)
}

/// Names no node: the pod must find that of the source.
fn start_copy(context: &Context, name: &str, source: Value) -> Result<()> {
    let mut claim = volumes::claim(name, class(context), GROWN_SIZE);
    claim["spec"]["dataSource"] = source;
    volumes::create(context, &[claim, postgres::pod(name, postgres::SERVE)])
}

/// The half of a backup is reported and not listed, and the node completes the work by itself.
fn interrupt_backup(context: &Context, s3: &SeaweedFs) -> Result<()> {
    let status = || anyhow::Ok(volumes::local_volume(context, CLAIM)?["status"]["backup"].take());
    s3.vanish_after(1 << 20);
    let answer = volumes::cortenctl(context, &format!("backup default/{CLAIM}"));
    let failed = status()?;
    ensure!(answer.is_err() && failed["failure"].is_string(), "cortenctl says {answer:?}, and the node {failed}");
    ensure!(s3.has_vanished(), "the backup has failed while S3 was there: {failed}");
    ensure!(failed["last"].is_null(), "half a backup counts: {failed}");
    database::goes_on(context)?;
    s3.come_back();
    volumes::wait(context, "the node's next attempt", || {
        let status = status()?;
        ensure!(status["last"].is_string() && status["failure"].is_null(), "{status}");
        Ok(())
    })?;
    let (listed, status) = (notes::backups(context, CLAIM)?, status()?);
    ensure!(listed.len() == 1 && status["last"] == listed[0], "{listed:?} are listed, and the node says {status}");
    Ok(())
}

fn back_up(context: &Context, worker: &Node) -> Result<()> {
    let first = volumes::local_volume(context, CLAIM)?["status"]["backup"].take();
    volumes::cortenctl(context, &format!("backup default/{CLAIM}"))?;
    let second = volumes::local_volume(context, CLAIM)?["status"]["backup"].take();
    ensure!(second["last"] != first["last"], "there is no new backup: {second}");
    println!("  the backups have sent {} and {} bytes", first["sentBytes"], second["sentBytes"]);
    let list = volumes::cortenctl(context, "list")?;
    let is_listed = list.lines().any(|line| line.contains(CLAIM) && line.contains(&worker.name));
    ensure!(is_listed, "{CLAIM} is not listed on {}:\n{list}", worker.name);
    database::goes_on(context).map(drop)
}
