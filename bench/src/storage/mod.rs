//! Benchmarks the `local-storage` service against its performance targets and against alternatives such as emptyDir and
//! restic. It runs on the worker of a two-node cluster in Linux namespaces, whose DATA partition is formatted with XFS.

mod files;
mod pgbench;
mod pods;

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum;
use qemu::{DriverName, Hardware, down, up};
use serde_json::json;
use tests::context::Context;
use tests::support::seaweedfs::SeaweedFs;
use tests::support::{postgres, volumes};
use tokio::runtime::Runtime;

const CLUSTER: &str = "storagebench";
/// Size of the DATA partition, a sparse file. It must hold a volume, the full size of its snapshot, and the reserve
/// that local-storage never offers to volumes.
const DATA_GIB: u64 = 32;
/// The script of a pod that only holds its volumes.
const IDLE: &str = "exec sleep infinity";

#[derive(clap::Args)]
pub struct Options {
    /// GiB of data to write to the 10 GiB volume before its snapshots are taken. This host needs that much free space.
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u8).range(1..=9))]
    filled: u8,
    /// Parts to run; all by default.
    #[arg(value_enum)]
    parts: Vec<Part>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    /// The startup time of a pod with a new claim, compared with a pod with an emptyDir.
    Start,
    /// The memory of the service with 100 volumes.
    Memory,
    /// The throughput of pgbench on ext4 and XFS image files, compared with a plain directory.
    Pgbench,
    /// The highest write latency during a snapshot of a 10 GiB volume.
    Stall,
    /// The size of an incremental backup, compared with restic's.
    Backup,
}

pub fn run(runtime: &Runtime, options: &Options) -> Result<()> {
    let parts = if options.parts.is_empty() { Part::value_variants() } else { &options.parts[..] };
    // SeaweedFS is the S3 server that receives the backups.
    let seaweedfs = if parts.contains(&Part::Backup) {
        Some(SeaweedFs::program()?.context("the backup benchmark needs micromamba to install SeaweedFS")?)
    } else {
        None
    };
    let artifacts = crate::program::image(&Hardware::default())?;
    down::down(CLUSTER)?;
    let node_count = 2;
    let mut cluster = up::configure(CLUSTER, DriverName::Namespace, node_count, &artifacts)?;
    cluster.xfs_data = Some(DATA_GIB);
    cluster.save()?;
    let mut failed = Vec::new();
    Context { cluster, artifacts }.run_and_remove(|context| {
        let s3 = seaweedfs.as_deref().map(|program| SeaweedFs::start(context, program)).transpose()?;
        boot(context, s3.as_ref()).inspect_err(|_| volumes::explain(context))?;
        for part in parts {
            let outcome = match part {
                Part::Start => pods::measure_startup(runtime, context),
                Part::Memory => pods::measure_memory(context),
                Part::Pgbench => pgbench::run(context),
                Part::Stall => files::stall(context, options.filled.into()),
                Part::Backup => files::backup(context),
            };
            if let Err(error) = outcome {
                volumes::explain(context);
                println!("{part:?} has failed: {error:#}");
                failed.push(part);
            }
            clear(context).inspect_err(|_| volumes::explain(context))?;
        }
        Ok(())
    })?;
    ensure!(failed.is_empty(), "these parts have failed: {failed:?}");
    Ok(())
}

/// Boots the cluster and cordons the control plane node, so that all pods run on the worker.
fn boot(context: &Context, s3: Option<&SeaweedFs>) -> Result<()> {
    // Erase deleted volumes at once. If they were retained, they would be erased while a later part is measured.
    context.patch_configs(&json!({"cluster": {"storage": {"deletedVolumeRetention": "0s"}}}))?;
    if let Some(s3) = s3 {
        // The yearly schedule keeps automatic backups out of the measurement.
        context.patch_configs(&json!({"cluster": {"storage": {"backups": s3.settings("@yearly", 2)}}}))?;
    }
    up::boot(&context.cluster, &context.artifacts, Instant::now())?;
    postgres::import(context)?;
    volumes::wait_for_classes(context)?;
    context.kubectl(&format!("cordon {}", context.node().name))?;
    volumes::create(context, &[volumes::xfs_class(), volumes::directory_class()])
}

/// Deletes all pods, claims and snapshots. It then waits until the worker has erased the volumes, because the erasing
/// would disturb the next part of the benchmark.
fn clear(context: &Context) -> Result<()> {
    for resource in ["pods", "persistentvolumeclaims"] {
        context.kubectl(&format!("delete --raw /api/v1/namespaces/default/{resource}"))?;
    }
    context.kubectl("delete volumesnapshots --all --wait=false")?;
    wait_until_gone(context, "pods,persistentvolumeclaims,localvolumes,localsnapshots")
}

fn wait_until_gone(context: &Context, resources: &str) -> Result<()> {
    volumes::wait(context, &format!("the deletion of all {resources}"), || {
        let left = context.kubectl(&format!("get {resources} -o name"))?;
        ensure!(left.is_empty(), "{left}");
        Ok(())
    })
}

fn wait_for_pods(context: &Context) -> Result<()> {
    context.kubectl("wait --for=condition=Ready pods --all --timeout=120s").map(drop)
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}
