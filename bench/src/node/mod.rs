//! Measures what pods cost a worker: the CPU time and anonymous memory of each process while pods start, run with and
//! without probes, and are deleted. The control plane runs on a node of its own, and is not counted.
//!
//! The container runtime and its configuration are part of the image, so another build, the *baseline*, is measured by
//! booting its image.

mod exits;
mod meter;
mod phases;
mod report;
mod upstream;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use qemu::kubectl::{cortenctl, output};
use qemu::{Artifacts, DriverName, Hardware, Node, Size, down, up};
use tests::context::Context;
use tests::support::plugin::init_process_of;
use tokio::runtime::Runtime;

use self::phases::Costs;
use crate::program;

const CLUSTER: &str = "nodebench";
const BASELINE: &str = "baseline";

#[derive(clap::Args)]
pub struct Options {
    /// Number of pods, up to the kubelet's default limit.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u8).range(1..=110))]
    pods: u8,
    /// Duration of each idle phase. Probes run every 10 seconds and telemetry every 30, so take a multiple of those.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(10..=600))]
    idle_seconds: u64,
    /// The root.img that another checkout has built for QEMU, to compare with. Use the same profile for both builds.
    #[arg(long, value_name = "IMAGE", requires = "baseline_cortenctl")]
    baseline_root: Option<PathBuf>,
    /// The program `cortenctl` of that checkout.
    #[arg(long, value_name = "PROGRAM", requires = "baseline_root")]
    baseline_cortenctl: Option<PathBuf>,
    /// Also compare with upstream's kubelet, runc and the bridge plugin; needs micromamba.
    #[arg(long)]
    upstream: bool,
}

/// A kind of node that is measured.
struct Subject {
    name: &'static str,
    artifacts: Artifacts,
    /// Powers on a configured cluster and waits until its nodes are Ready.
    boot: fn(&Context) -> Result<()>,
}

pub fn run(runtime: &Runtime, options: &Options) -> Result<()> {
    let ours = Subject { name: "this build", artifacts: program::image(&Hardware::default())?, boot };
    let peers = peers(&ours.artifacts, options)?;
    let our_costs = measure(runtime, &ours, options)?;
    // A peer that fails must not cost the results of the others.
    let mut failed = Vec::new();
    for peer in &peers {
        match measure(runtime, peer, options) {
            Ok(costs) => report::ratios(&our_costs, peer.name, &costs, peer.name == BASELINE),
            Err(error) => failed.push(format!("{}: {error:#}", peer.name)),
        }
    }
    ensure!(failed.is_empty(), "{}", failed.join("\n"));
    Ok(())
}

fn peers(ours: &Artifacts, options: &Options) -> Result<Vec<Subject>> {
    let existing = |path: &Path| fs::canonicalize(path).with_context(|| path.display().to_string());
    let mut peers = Vec::new();
    if let (Some(root), Some(cortenctl)) = (&options.baseline_root, &options.baseline_cortenctl) {
        let mut artifacts = ours.clone();
        artifacts.image.root_image = existing(root)?;
        artifacts.use_cortenctl(existing(cortenctl)?);
        peers.push(Subject { name: BASELINE, artifacts, boot });
    }
    if options.upstream {
        peers.push(Subject { name: "upstream", artifacts: upstream::artifacts(ours)?, boot: upstream::boot });
    }
    Ok(peers)
}

fn boot(context: &Context) -> Result<()> {
    up::boot(&context.cluster, &context.artifacts, Instant::now())
}

/// Measures the worker of a new cluster, prints its tables and removes the cluster.
fn measure(runtime: &Runtime, subject: &Subject, options: &Options) -> Result<Costs> {
    println!("\n== {}", subject.name);
    down::down(CLUSTER)?;
    let size = Size { control_planes: 1, workers: 1 };
    let cluster = up::configure(CLUSTER, DriverName::Namespace, size, &subject.artifacts)?;
    let mut result = None;
    Context { cluster, artifacts: subject.artifacts.clone() }.run_and_remove(|context| {
        (subject.boot)(context)?;
        context.eventually("the import of the image", || {
            // `Context::prepare` passes flags that an older cortenctl lacks.
            let mut import = cortenctl(&context.cluster, &context.artifacts.cortenctl());
            output(import.args(["image", "import"]).arg(&context.artifacts.image.test_web)).map(drop)
        })?;
        context.eventually("the ServiceAccount of pods", || context.kubectl("get serviceaccount default").map(drop))?;
        let worker = context.cluster.nodes.last().context("the cluster has no worker")?;
        let root = root_directory(context, worker)?;
        let kubeconfig = context.cluster.kubeconfig();
        let window = Duration::from_secs(options.idle_seconds);
        let costs = runtime.block_on(phases::measure(&kubeconfig, &worker.name, &root, options.pods, window))?;
        report::by_process(&costs);
        result = Some(costs);
        Ok(())
    })?;
    result.context("nothing was measured")
}

/// Returns the path at which this host sees the files of a running node.
fn root_directory(context: &Context, node: &Node) -> Result<PathBuf> {
    Ok(format!("/proc/{}/root", init_process_of(context, node)?).into())
}
