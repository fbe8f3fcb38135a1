//! Pods can be evicted and deleted on a disk that one of them has filled to the last block, although no quota keeps
//! room for containerd. [`super::reserved_space`] shows the same with a quota. A backup that was running gives up its
//! snapshot, and is retried once there is room.

use std::time::Instant;

use anyhow::{Result, ensure};
use qemu::{down, up};
use serde_json::json;

use super::reserved_space::{critical, neighbour};
use crate::context::Context;
use crate::scenarios::pods::local_storage::lab::{Lab, pod};
use crate::support::seaweedfs::SeaweedFs;
use crate::support::volumes;

const CLUSTER: &str = "e2efulldisk";
const DATA_GIB: u64 = 2;

pub fn run(context: &Context) -> Result<()> {
    let Some(weed) = SeaweedFs::program()? else { return Ok(()) };
    down::down(CLUSTER)?;
    let mut cluster = up::configure(CLUSTER, context.cluster.driver, 2, &context.artifacts)?;
    cluster.xfs_data = Some(DATA_GIB);
    cluster.save()?;
    Context { cluster, artifacts: context.artifacts.clone() }.run_and_remove(|context| {
        let s3 = SeaweedFs::start(context, &weed)?;
        context.patch_configs(&json!({"cluster": {"storage": {"backups": s3.settings("@yearly", 2)}}}))?;
        up::boot(&context.cluster, &context.artifacts, Instant::now())?;
        context.prepare()?;
        volumes::wait_for_classes(context)?;
        // The pods run on the worker, so that the store has room for Events.
        context.kubectl(&format!("cordon {}", context.node().name))?;
        steps(&Lab(context), &s3).inspect_err(|_| volumes::explain(context))
    })
}

fn steps(lab: &Lab<'_>, s3: &SeaweedFs) -> Result<()> {
    let context = lab.0;
    lab.apply(&[volumes::claim("data", None, "64Mi")])?;
    lab.start(&[critical(pod("writer", "data")), critical(neighbour("lasting")), neighbour("evictable")])?;
    volumes::cortenctl(context, "backup default/data")?;
    context.kubectl("exec writer -- /test-web overwrite /data/file 16")?;
    let volume = start_held_backup(lab, s3)?;

    println!("  a pod that fills the disk is evicted");
    context.kubectl("exec evictable -- /test-web node fill /data 600")?;
    lab.event("BackupFailed", "data", "the temporary snapshot was deleted")?;
    s3.release();
    lab.wait_for("pod evictable", "/status/reason", "Evicted")?;
    lab.wait_for("pod evictable", "/status/phase", "Failed")?;

    println!("  the backup is retried");
    lab.wait_for(&volume, "/status/backup/request", "held")?;

    println!("  a pod that cannot be evicted is deleted");
    context.kubectl("exec lasting -- /test-web node fill /data 600")?;
    context.kubectl("delete pod lasting --timeout=120s")?;
    context.kubectl("exec writer -- /test-web overwrite /data/file 16").map(drop)
}

/// Requests a backup of the claim `data`, and waits until its upload is stuck. Returns the LocalVolume as `KIND/NAME`.
fn start_held_backup(lab: &Lab<'_>, s3: &SeaweedFs) -> Result<String> {
    let volume = format!("localvolume/{}", apimachinery::meta::name(&volumes::local_volume(lab.0, "data")?));
    s3.take_requests();
    s3.hold("PUT ");
    lab.0.kubectl(&format!("patch {volume} --type=merge -p {}", json!({"spec": {"backupRequest": "held"}})))?;
    lab.until("an upload", || {
        ensure!(s3.take_requests().iter().any(|request| request.line.starts_with("PUT ")), "none has begun");
        Ok(volume.clone())
    })
}
