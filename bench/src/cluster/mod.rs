//! The load test of a large cluster, modelled on upstream's (`clusterloader2/testing/load` in perf-tests). It creates,
//! rescales, updates and deletes upstream's mix of [`workloads`] on hollow [`node`]s, and restarts the control plane.
//!
//! Hollow nodes are simulated in this process and run no containers. The control plane consists of real local
//! processes, either Corten's or upstream's.

mod incidents;
mod node;
mod pod;
mod report;
mod watches;
mod workloads;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use clap::Args;
use client::resource::{NAMESPACES, NODES, PODS};
use client::{Client, DeleteParams, ListParams, Patch};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};
use tests::support::stack::{Component, Stack, Store};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use self::node::Fleet;
use self::report::Report;
use self::workloads::{DAEMONSETS, Workload};
use crate::program;

const API_FLAGS: [&str; 3] = [
    "--authorization-mode=Node,RBAC",
    "--enable-admission-plugins=NodeRestriction",
    "--service-cluster-ip-range=10.96.0.0/12",
];
const CONTROLLER_FLAGS: [&str; 2] = ["--allocate-node-cidrs=true", "--cluster-cidr=10.128.0.0/9"];
/// Flags that lift the client-side rate limits of upstream's components, since Corten's have none.
const UPSTREAM_FLAGS: [&str; 2] = ["--kube-api-qps=5000", "--kube-api-burst=5000"];
/// The rate at which nodes join.
const NODES_PER_SECOND: f64 = 50.0;
/// The maximum number of nodes that may be waiting for their pod CIDR.
const MAX_JOINING: usize = 25;
/// The maximum number of workloads that are written concurrently.
const CONCURRENCY: usize = 16;
/// `--late-watches` postpones most of the nodes' watches until all pods run. This many of those watches may then
/// receive their initial objects at the same time.
const LATE_WATCHES: u16 = 64;
const LATE_WATCHES_TIMEOUT: Duration = Duration::from_secs(3600);
/// How many times the test tries to write a workload.
const ATTEMPTS: usize = 5;
/// The number of pending pod starts and deletions above which the test pauses, so as not to overload a slow control
/// plane.
const BACKLOG: usize = 500;
/// The test polls for the end of a phase, because watching all pods and workloads would add to the measured load.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A wait fails after this long without any change in the number of running pods.
const TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Args)]
pub struct Options {
    /// Directory with upstream's control-plane binaries, to measure instead of Corten's. They use `etcd` from the PATH.
    #[arg(long, conflicts_with = "corten")]
    peer: Option<PathBuf>,
    /// Number of hollow nodes. Each runs 30 pods plus one DaemonSet pod, and needs 2 file descriptors.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..))]
    nodes: u16,
    /// Pods that are created, added or deleted per second; the default is that of upstream's largest job.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// Pods that are deleted per second in the final phase; the default is --rate.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    delete_rate: Option<u32>,
    /// After the restart, replay incidents that brought large clusters down, instead of the other phases.
    #[arg(long)]
    incidents: bool,
    /// Stop after the restart, without the rescaling, update and deletion. They take longer than the creation.
    #[arg(long, conflicts_with = "incidents")]
    create_only: bool,
    /// Let the nodes watch only their pods and mounts until all pods run. This gets a slow control plane to the restart
    /// sooner, but makes the figures before that too small.
    #[arg(long)]
    late_watches: bool,
    /// Let the nodes watch all pods, as they do while any NetworkPolicy exists.
    #[arg(long, conflicts_with = "peer")]
    policies: bool,
    /// Seconds after which a node without heartbeats is marked NotReady. The renewal interval of Leases and the
    /// duration of incidents are proportional to this value.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u64).range(10..=600))]
    grace: u64,
}

struct Test {
    /// The processes of the control plane.
    stack: Stack,
    admin: Client,
    /// The settings and counters that all hollow nodes share.
    fleet: Arc<Fleet>,
    nodes: usize,
    /// The tasks of each running node.
    running_nodes: Vec<JoinSet<()>>,
    /// The number of pods to create or delete per second.
    rate: f64,
    /// The controller manager's `--node-monitor-grace-period`.
    grace: Duration,
    workloads: Vec<Workload>,
}

/// Runs all phases and reports their latencies. Fails if the control plane marked a healthy node as NotReady.
pub async fn run(options: Options) -> Result<()> {
    let programs = match options.peer {
        Some(upstream) => upstream,
        None => program::corten()?,
    };
    let nodes = usize::from(options.nodes);
    // The incidents need 25 % more file descriptors, for added nodes and for the connections of DaemonSet pods.
    node::reserve_descriptors(if options.incidents { nodes * 5 / 4 } else { nodes })?;
    let stack = Stack::start_api_on(Store::of(&programs), &programs, &API_FLAGS.map(str::to_owned), &[]).await?;
    let admin = stack.client()?;
    watches::define_storage(&admin).await?;
    // A directory holds upstream's programs, whereas Corten is a single binary.
    if programs.is_dir() {
        watches::grant_to_node_services(&admin).await?;
    }
    let workloads = workloads::mix(nodes);
    println!("{}: {nodes} nodes, {} workloads", programs.display(), workloads.len());
    let grace = Duration::from_secs(options.grace);
    let fleet = Arc::new(Fleet {
        // The same ratio as that of the defaults: renewal every 10 s, and a grace period of 50 s.
        lease_period: grace / 5,
        has_policies: options.policies,
        late_watches: options.late_watches.then(|| Semaphore::new(0)),
        ..Fleet::default()
    });
    let mut test =
        Test { stack, admin, fleet, nodes, running_nodes: Vec::new(), rate: options.rate.into(), grace, workloads };
    test.start_components()?;
    let mut report = Report::new(&test.stack, &test.fleet);

    test.join().await?;
    report.phase("join", &test.stack);
    test.create().await.inspect_err(|_| report.phase("create, unfinished", &test.stack))?;
    report.phase("create", &test.stack);
    report.latencies(&test.admin).await?;
    if let Some(permits) = &test.fleet.late_watches {
        permits.add_permits(LATE_WATCHES.into());
        // The semaphore is fair, so this gets all permits only after every queued watch has returned its permit.
        let all_have_begun = tokio::time::timeout(LATE_WATCHES_TIMEOUT, permits.acquire_many(LATE_WATCHES.into()));
        drop(all_have_begun.await.context("timed out waiting for the late watches")??);
        report.phase("late watches", &test.stack);
    }
    test.stop_control_plane()?;
    // The killed processes all have names that begin with `kube-`. Their CPU time starts at zero after the restart.
    report.restart("kube-");
    test.resume().await?;
    report.phase("restart", &test.stack);
    if options.incidents {
        test.until_available().await?;
        return incidents::run(&mut test, &mut report).await;
    }
    if !options.create_only {
        report.reset_latencies(&test.admin).await?;
        test.rescale().await?;
        report.phase("rescale", &test.stack);
        test.update().await?;
        report.phase("update", &test.stack);
        report.latencies(&test.admin).await?;
        report.reset_latencies(&test.admin).await?;
        test.rate = options.delete_rate.unwrap_or(options.rate).into();
        test.delete().await?;
        report.phase("delete", &test.stack);
        report.latencies(&test.admin).await?;
    }
    report.finish(&test.admin).await
}

impl Test {
    fn start_components(&mut self) -> Result<()> {
        self.start_component(Component::ControllerManager)?;
        self.start_component(Component::Scheduler)
    }

    fn start_component(&mut self, component: Component) -> Result<()> {
        let grace = format!("--node-monitor-grace-period={}s", self.grace.as_secs());
        // Only upstream's programs are in a directory.
        let mut flags = if self.stack.components.is_dir() { UPSTREAM_FLAGS.to_vec() } else { Vec::new() };
        if component == Component::ControllerManager {
            flags.extend(CONTROLLER_FLAGS);
            flags.push(&grace);
        }
        self.stack.start_component_with(component, &flags)
    }

    /// Starts the nodes that are not running yet, and waits until no node has a taint that would keep pods away.
    async fn join(&mut self) -> Result<()> {
        let mut ticks = tokio::time::interval(Duration::from_secs_f64(1.0 / NODES_PER_SECOND));
        for number in self.running_nodes.len()..self.nodes {
            ticks.tick().await;
            // Wait until fewer than `MAX_JOINING` of the nodes started so far still lack their pod CIDR.
            self.until("pod CIDRs", async || Ok(number < self.fleet.joined.load(Ordering::Relaxed) + MAX_JOINING))
                .await?;
            self.running_nodes.push(node::start(&self.stack, number, &self.fleet)?);
        }
        self.until("untainted nodes", async || {
            let nodes = self.admin.list(NODES, None, &ListParams::default()).await?.items;
            Ok(nodes.iter().filter(|node| node["spec"]["taints"].is_null()).count() == self.nodes)
        })
        .await
    }

    async fn create(&self) -> Result<()> {
        for namespace in workloads::namespaces(self.nodes) {
            self.admin.create(NAMESPACES, None, &namespace).await?;
        }
        let version = 1;
        let daemon_set = workloads::daemon_set(self.nodes, version);
        self.admin.create(DAEMONSETS, Some(workloads::FIRST_NAMESPACE), &daemon_set).await?;
        // Wait for the DaemonSet's pods, or `paced` would count their starts as the progress of the workloads.
        self.until("the DaemonSet's pods", async || Ok(self.running() == self.nodes)).await?;
        let create = async |workload: &Workload| {
            for (resource, object) in workload.objects() {
                match self.admin.create(resource, Some(&workload.namespace), &object).await {
                    Err(error) if !error.is_already_exists() => bail!(error),
                    _ => {}
                }
            }
            Ok(())
        };
        self.paced(|workload| workload.pods, create).await?;
        self.until_available().await
    }

    async fn rescale(&mut self) -> Result<()> {
        let scale = async |workload: &Workload| {
            let patch = Patch::Merge(json!({"spec": {workload.kind.size: workload.rescaled}}));
            self.admin.patch(workload.kind.resource, Some(&workload.namespace), &workload.name, None, &patch).await?;
            Ok(())
        };
        self.paced(|workload| workload.pods.abs_diff(workload.rescaled), scale).await?;
        for workload in &mut self.workloads {
            workload.pods = workload.rescaled;
        }
        self.until_available().await
    }

    /// Rolls out a new version of the DaemonSet.
    async fn update(&self) -> Result<()> {
        let version = 2;
        let patch = Patch::Merge(workloads::daemon_set(self.nodes, version));
        let namespace = Some(workloads::FIRST_NAMESPACE);
        self.admin.patch(DAEMONSETS, namespace, workloads::DAEMON_SET, None, &patch).await?;
        self.until("the updated DaemonSet", async || {
            let status = self.admin.get(DAEMONSETS, namespace, workloads::DAEMON_SET).await?["status"].take();
            let counts = ["updatedNumberScheduled", "numberAvailable"];
            // This is the first change since the DaemonSet was created, so its generation is 2.
            Ok(status["observedGeneration"] == 2 && counts.iter().all(|field| status[field] == self.nodes))
        })
        .await
    }

    /// Kills the scheduler, the controller manager and the API server. The store keeps running.
    fn stop_control_plane(&mut self) -> Result<()> {
        let names = [Component::Scheduler.name(), Component::ControllerManager.name(), "kube-apiserver"];
        tokio::task::block_in_place(|| names.into_iter().try_for_each(|name| self.stack.kill(name)))
    }

    /// Starts the control plane, and waits until the pod of a new Deployment has been bound to a node.
    async fn resume(&mut self) -> Result<()> {
        let begun = Instant::now();
        self.stack.spawn_api()?;
        self.until("a ready API server", async || Ok(self.admin.get_text("/readyz").await.map(|_| true)?)).await?;
        println!("the API server is ready after {:.1} s", begun.elapsed().as_secs_f64());
        self.start_components()?;
        let late = Workload::single("late");
        for (resource, object) in late.objects() {
            self.admin.create(resource, Some(&late.namespace), &object).await?;
        }
        let bound = ListParams {
            label_selector: "name=late".to_owned(),
            field_selector: "spec.nodeName!=".to_owned(),
            // Version 0 lets the API server answer from its cache.
            resource_version: "0".to_owned(),
            ..ListParams::default()
        };
        let is_bound = async || Ok(!self.admin.list(PODS, Some(&late.namespace), &bound).await?.items.is_empty());
        self.until("a bound pod", is_bound).await?;
        self.workloads.push(late);
        Ok(())
    }

    async fn delete(&self) -> Result<()> {
        // By default, deleting a Job would orphan its pods.
        let params = DeleteParams { propagation_policy: Some("Background".to_owned()), ..DeleteParams::default() };
        self.admin.delete(DAEMONSETS, Some(workloads::FIRST_NAMESPACE), workloads::DAEMON_SET, &params).await?;
        let delete = async |workload: &Workload| {
            for (resource, _) in workload.objects().into_iter().rev() {
                match self.admin.delete(resource, Some(&workload.namespace), &workload.name, &params).await {
                    Err(error) if !error.is_not_found() => bail!(error),
                    _ => {}
                }
            }
            Ok(())
        };
        self.paced(|workload| workload.pods, delete).await?;
        let one = ListParams { limit: 1, ..ListParams::default() };
        let is_empty = async || Ok(self.running() == 0 && self.admin.list(PODS, None, &one).await?.items.is_empty());
        self.until("the deletion of all pods", is_empty).await
    }

    /// Calls `act` for each workload, paced so that pods change at the test's rate. `pods` returns how many pods a call
    /// affects. `act` must be idempotent because it is retried: a timeout from an overloaded server should not end a
    /// run that takes hours.
    async fn paced(&self, pods: fn(&Workload) -> usize, act: impl AsyncFn(&Workload) -> Result<()>) -> Result<()> {
        let mut due = tokio::time::Instant::now();
        let mut requested_changes = self.changed_pods();
        let calls = self.workloads.iter().map(|workload| {
            // After a delay, do not catch up, because that would exceed the rate.
            due = due.max(tokio::time::Instant::now());
            let start_at = due;
            let earlier_changes = requested_changes;
            requested_changes += pods(workload);
            due += Duration::from_secs_f64(pods(workload) as f64 / self.rate);
            let act = &act;
            async move {
                tokio::time::sleep_until(start_at).await;
                // Wait until at most `BACKLOG` of the pod changes for earlier workloads are still pending.
                self.until("the pods of earlier workloads", async || {
                    Ok(earlier_changes <= self.changed_pods() + BACKLOG)
                })
                .await?;
                // The last attempt follows the loop, so that its error is returned.
                for _ in 1..ATTEMPTS {
                    let Err(error) = act(workload).await else { return Ok(()) };
                    println!("trying {}/{} again: {error:#}", workload.namespace, workload.name);
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                act(workload).await.with_context(|| format!("{}/{}", workload.namespace, workload.name))
            }
        });
        stream::iter(calls).buffer_unordered(CONCURRENCY).try_collect().await
    }

    /// Returns the number of pod starts and terminations so far. A running pod has started, so it counts once. A pod
    /// that has ended has both started and terminated, so it counts twice.
    fn changed_pods(&self) -> usize {
        self.running() + 2 * self.fleet.ended.load(Ordering::Relaxed)
    }

    fn running(&self) -> usize {
        self.fleet.running.load(Ordering::Relaxed)
    }

    /// Waits until the nodes run all pods, and then until the status of the workloads reports them as ready. The status
    /// is checked last because listing the workloads is expensive.
    async fn until_available(&self) -> Result<()> {
        let pods = self.workloads.iter().map(|workload| workload.pods).sum::<usize>();
        // Each node also runs one pod of the DaemonSet.
        self.until("running pods", async || Ok(self.running() == pods + self.nodes)).await?;
        self.until("the status of the workloads", async || {
            let mut ready = 0;
            for kind in workloads::KINDS {
                let all = self.admin.list(kind.resource, None, &ListParams::default()).await?.items;
                ready += all.iter().filter_map(|workload: &Value| workload["status"][kind.ready].as_u64()).sum::<u64>();
            }
            Ok(ready == pods as u64)
        })
        .await
    }

    /// Polls until `holds` returns true. Fails if the number of running pods stays the same for [`TIMEOUT`].
    async fn until(&self, what: &str, holds: impl AsyncFn() -> Result<bool>) -> Result<()> {
        let (mut last_running, mut last_change) = (self.running(), Instant::now());
        // An error does not end the polling, because an overloaded server may fail to respond.
        while let outcome @ (Ok(false) | Err(_)) = holds().await {
            if self.running() != last_running {
                last_running = self.running();
                last_change = Instant::now();
            } else if last_change.elapsed() > TIMEOUT {
                outcome.context(what.to_owned())?;
                let log = self.stack.log_tail(Component::ControllerManager);
                bail!("timed out waiting for {what}; {} pods are running\n{log}", self.running());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
