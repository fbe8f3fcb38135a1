//! Implements `cargo benchmark`, which measures Corten's performance and compares it with fixed targets or with other
//! software. This file parses the command line, and the benchmarks are in the modules below.
//!
//! A *peer* is the software that Corten is compared with, such as upstream Kubernetes. A *hollow node* is a simulated
//! node that reports pods as running without starting containers. A *shape* is a named scheduler workload. A cluster
//! *in namespaces* runs its nodes in Linux namespaces on this host instead of in virtual machines.
#![allow(clippy::disallowed_methods, reason = "a tool may block, since it has no health check and no Lease")]

mod api;
mod boot;
mod cluster;
mod compare;
mod controllers;
mod decisions;
mod devices;
mod dns;
mod endurance;
mod extension;
mod gateway;
mod log_shipping;
mod node;
mod pods;
mod policy;
mod program;
mod rejoin;
mod scheduling;
mod services;
mod sizes;
mod storage;
mod telemetry;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::{Parser, Subcommand};
use client::Client;
use tests::support::hollow;
use tests::support::shapes::{SHAPES, Shape};

use crate::sizes::Sizes;

/// The load generator shares the CPUs with the programs that it measures and allocates a lot, so it needs a fast
/// allocator.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Run a performance benchmark.
#[derive(Parser)]
#[command(name = "benchmark", bin_name = "cargo benchmark", disable_help_subcommand = true)]
struct Arguments {
    #[command(subcommand)]
    bench: Bench,
    #[command(flatten)]
    program: program::Choice,
}

#[derive(Subcommand)]
enum Bench {
    /// Measure request throughput and latency of a local API server.
    Api {
        /// Directory with upstream's kube-apiserver to compare with; it runs on etcd.
        #[arg(long)]
        peer: Option<PathBuf>,
        /// Number of alternating rounds. Ratios are medians, since host noise can skew one round by a third.
        #[arg(long, default_value_t = 1, requires = "peer")]
        rounds: usize,
        /// Arguments for apibench; see `apibench --help`.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Measure the time from power-on to a Ready node in QEMU, booted directly and through UEFI, and its memory.
    Boot {
        /// The program `qemu` of another checkout to compare with.
        #[arg(long)]
        peer: Option<PathBuf>,
        /// Number of alternating rounds. The results are medians.
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
        rounds: u8,
    },
    /// Measure a control plane under upstream's load test, with hollow nodes that act like Corten's workers.
    Cluster(cluster::Options),
    /// Compare the processor time and memory of two builds for the same requests, scheduling and pods; needs root.
    Compare(compare::Options),
    /// Measure the scheduling algorithm without an API server, in this program: run it with `cargo run --release`.
    Core {
        #[command(flatten)]
        sizes: Sizes,
        /// Workload shapes to run; all by default.
        shape: Vec<String>,
    },
    /// Measure scheduling throughput including API server and store.
    Scheduling {
        #[command(flatten)]
        sizes: Sizes,
        /// Kubeconfig of an existing cluster; by default a local control plane is started.
        #[arg(long)]
        kubeconfig: Option<PathBuf>,
        /// Directory with upstream's kube-apiserver and kube-scheduler to compare with; they run on etcd.
        #[arg(long, conflicts_with = "kubeconfig")]
        peer: Option<PathBuf>,
        /// Workload shapes to run; all by default.
        shape: Vec<String>,
    },
    /// Measure pod startup latency and idle kubelet usage on the first node of a cluster.
    Pods {
        /// Kubeconfig of the cluster; its node must have the test-web image.
        #[arg(long)]
        kubeconfig: PathBuf,
        /// Number of pods to start sequentially.
        #[arg(long, default_value_t = 20)]
        sequential: usize,
        /// Number of pods to start concurrently.
        #[arg(long, default_value_t = 30)]
        parallel: usize,
        /// Pod counts at which to measure the idle kubelet.
        #[arg(long, value_delimiter = ',', default_value = "10,100")]
        counts: Vec<usize>,
    },
    /// Measure the CPU time and memory that pods cost a worker, by process, on a cluster in namespaces; needs root.
    Node(node::Options),
    /// Measure device discovery and device-manager with simulated devices; needs root.
    Devices {
        /// Number of hot plugs, and of pods of each kind. The results are medians.
        #[arg(long, default_value_t = 40, value_parser = clap::value_parser!(u16).range(1..))]
        rounds: u16,
    },
    /// Measure how long a control plane machine and a worker take to rejoin their cluster after a power cut.
    Rejoin {
        /// Backend that runs the nodes. With QEMU, CPU contention skews the results on hosts with under five CPUs.
        #[arg(long, value_enum, default_value = "namespace")]
        driver: qemu::DriverName,
        /// Number of power cuts.
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
        rounds: u8,
    },
    /// Compare the cluster DNS with CoreDNS.
    Dns(dns::Options),
    /// Compare the performance of custom resources, policies and webhooks with upstream Kubernetes.
    Extension(extension::Options),
    /// Measure the time until a changed NetworkPolicy is in force, on a cluster in namespaces; needs root.
    Policy {
        /// Number of pods on other nodes. Each policy change selects all of them.
        #[arg(long, default_value_t = 1000)]
        pods: usize,
        /// Number of further policies that select the measured pod.
        #[arg(long, default_value_t = 50)]
        policies: usize,
        /// Number of changes to measure.
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..))]
        changes: u16,
    },
    /// Measure kube-proxy in network namespaces: first packets, endpoint changes and memory. Needs root.
    Services {
        /// Numbers of Services at which to measure, ascending. Each has three endpoints.
        #[arg(long, value_delimiter = ',', default_value = "10,5000,20000")]
        counts: Vec<u32>,
        /// Number of endpoint changes at each count.
        #[arg(long, default_value_t = 300)]
        changes: usize,
        /// Directory with upstream's kube-proxy to compare with; it needs nft.
        #[arg(long)]
        peer: Option<PathBuf>,
    },
    /// Compare local volumes with emptyDir, a plain directory and restic, on a cluster in namespaces; needs root.
    Storage(storage::Options),
    /// Compare the telemetry service with Prometheus on a node with the maximum number of pods; needs root.
    Telemetry(telemetry::Options),
    /// Compare log shipping with rsyslog, on a cluster in namespaces; needs root.
    LogShipping(log_shipping::Options),
    /// Measure scaling Deployments up and down on hollow nodes.
    Controllers {
        /// Number of hollow nodes.
        #[arg(long, default_value_t = 1000)]
        nodes: usize,
        /// Total number of pods across all Deployments.
        #[arg(long, default_value_t = 20_000)]
        pods: usize,
        /// Number of Deployments to create.
        #[arg(long, default_value_t = 20)]
        deployments: usize,
    },
    /// Measure pod startup latency and memory growth under steady pod churn.
    Churn {
        /// Number of hollow nodes.
        #[arg(long, default_value_t = 1000)]
        nodes: usize,
        /// Pods created and deleted per second.
        #[arg(long, default_value_t = 50)]
        rate: u32,
        /// Duration of the run in seconds.
        #[arg(long, default_value_t = 600)]
        seconds: u64,
        /// Lifetime of each pod in seconds.
        #[arg(long, default_value_t = 30)]
        life_seconds: u64,
    },
    /// Measure the time to reschedule pods after many nodes fail at once.
    Loss {
        /// Number of hollow nodes.
        #[arg(long, default_value_t = 1000)]
        nodes: usize,
        /// Number of replicas of the Deployment.
        #[arg(long, default_value_t = 5000)]
        pods: usize,
        /// Percentage of nodes that fail.
        #[arg(long, default_value_t = 10)]
        percent: usize,
    },
    /// Measure HTTP requests per second of processor time through the gateway and through nginx; needs root.
    Gateway {
        /// Number of alternating rounds. The ratio is their median.
        #[arg(long, default_value_t = 25, value_parser = clap::value_parser!(u8).range(1..))]
        rounds: u8,
        /// Requests for each proxy in each round.
        #[arg(long, default_value_t = 20_000)]
        requests: usize,
    },
    /// Measure failover with BFD, and compare the BGP speaker's memory with FRR's; needs root.
    Bgp,
    /// Measure the dashboard in Chromium with 10,000 pods and 5,000 nodes; needs root.
    Dashboard,
    /// Measure how long a tenant waits for new pods and policies while another overloads the cluster; needs root.
    HostileTenant {
        /// Backend that runs the nodes.
        #[arg(long, value_enum, default_value = "namespace")]
        driver: qemu::DriverName,
    },
    /// Run hollow (simulated) nodes until interrupted.
    Hollow {
        /// Kubeconfig of the cluster.
        #[arg(long)]
        kubeconfig: PathBuf,
        /// Number of hollow nodes.
        #[arg(long, default_value_t = 1000)]
        nodes: usize,
        /// Milliseconds from binding to Running.
        #[arg(long, default_value_t = 500)]
        delay_ms: u64,
    },
}

fn main() -> Result<()> {
    let Arguments { bench, program } = Arguments::parse();
    program.install();
    // Build the development binary even if another build is measured, because some benchmarks run their supporting
    // servers from the development binary.
    image::host_binaries(&["corten"])?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    match bench {
        Bench::Api { peer, rounds, arguments } => {
            runtime.block_on(api::run(&program::corten()?, peer.as_deref(), rounds, &arguments))
        }
        Bench::Boot { peer, rounds } => boot::run(peer.as_deref(), rounds.into()),
        Bench::Cluster(options) => runtime.block_on(cluster::run(options)),
        Bench::Compare(options) => compare::run(&runtime, &options),
        Bench::Core { sizes, shape } => scheduler_core(&sizes, &shape),
        Bench::Scheduling { sizes, kubeconfig, peer, shape } => {
            let corten = program::corten()?;
            for shape in named(&shape)? {
                // Measure Corten, and then the peer if there is one.
                for programs in [Some(&corten), peer.as_ref()].into_iter().flatten() {
                    runtime.block_on(scheduling::run(shape, &sizes, kubeconfig.as_deref(), programs))?;
                }
            }
            Ok(())
        }
        Bench::Pods { kubeconfig, sequential, parallel, counts } => {
            runtime.block_on(pods::run(&kubeconfig, sequential, parallel, &counts))
        }
        Bench::Node(options) => node::run(&runtime, &options),
        Bench::Devices { rounds } => devices::run(rounds.into()),
        Bench::Rejoin { driver, rounds } => rejoin::run(driver, rounds),
        Bench::Dns(options) => dns::run(&runtime, &options),
        Bench::Extension(options) => extension::run(&options),
        Bench::Policy { pods, policies, changes } => policy::run(&runtime, pods, policies, changes),
        Bench::Services { counts, changes, peer } => services::run(&counts, changes, peer.as_deref()),
        Bench::Storage(options) => storage::run(&runtime, &options),
        Bench::LogShipping(options) => log_shipping::run(&options),
        Bench::Telemetry(options) => telemetry::run(&options),
        Bench::Controllers { nodes, pods, deployments } => {
            runtime.block_on(controllers::run(&program::corten()?, nodes, pods, deployments))
        }
        Bench::Churn { nodes, rate, seconds, life_seconds } => {
            let duration = Duration::from_secs(seconds);
            let lifetime = Duration::from_secs(life_seconds);
            runtime.block_on(endurance::churn(&program::corten()?, nodes, rate, duration, lifetime))
        }
        Bench::Loss { nodes, pods, percent } => {
            runtime.block_on(endurance::loss(&program::corten()?, nodes, pods, percent))
        }
        Bench::Gateway { rounds, requests } => gateway::run(&program::corten()?, rounds.into(), requests),
        Bench::Bgp => scenario("bgp_long", qemu::DriverName::Namespace),
        Bench::Dashboard => scenario("ui_long", qemu::DriverName::Namespace),
        Bench::HostileTenant { driver } => scenario("hostile_tenant_long", driver),
        Bench::Hollow { kubeconfig, nodes, delay_ms } => runtime.block_on(async {
            let client = Client::from_kubeconfig(&kubeconfig).with_context(|| kubeconfig.display().to_string())?;
            hollow::register(std::slice::from_ref(&client), nodes).await?;
            println!("{nodes} nodes are registered");
            hollow::live(client, nodes, Duration::from_millis(delay_ms)).await;
            Ok(())
        }),
    }
}

fn scheduler_core(sizes: &Sizes, shapes: &[String]) -> Result<()> {
    program::warn_unless_release("the scheduler")?;
    println!(
        "{:<38} {:>6} {:>6} {:>7} {:>10} {:>8} {:>8} {:>8} {:>9} {:>6} {:>9}",
        "shape", "nodes", "before", "pods", "pods/s", "p50 us", "p99 us", "refused", "floor", "MiB", "anonymous"
    );
    named(shapes)?.into_iter().try_for_each(|shape| decisions::run(shape, sizes))
}

/// Runs an end-to-end scenario that prints measurements, using the build that is being measured.
fn scenario(name: &str, driver: qemu::DriverName) -> Result<()> {
    tests::e2e::run_on(name, driver, program::image(&qemu::Hardware::default())?)
}

/// Looks up scheduler workloads by name. An empty list selects all of them.
fn named(names: &[String]) -> Result<Vec<&'static Shape>> {
    if names.is_empty() {
        return Ok(SHAPES.iter().collect());
    }
    let known = || SHAPES.iter().map(|shape| shape.name).collect::<Vec<_>>().join(", ");
    let find = |name: &String| match SHAPES.iter().find(|shape| shape.name == *name) {
        Some(shape) => Ok(shape),
        None => bail!("unknown shape {name:?}; available: {}", known()),
    };
    names.iter().map(find).collect()
}
