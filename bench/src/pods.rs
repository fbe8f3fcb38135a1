//! Measures pod startup latency on a real node that already has the container image. Pods are started sequentially and
//! concurrently, and the latency is broken down into the shares of the API server, scheduler, kubelet and runtime. This
//! module also measures the CPU and memory usage of the idle kubelet.
//!
//! The times of the API server and the scheduler are derived from responses and watch events. The container runtime's
//! time comes from the metric `kubelet_runtime_operations_duration_seconds`.

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use client::resource::{NODES, PODS};
use client::{Client, DeleteParams, ListParams};
use controller::{Change, Changes, Informer, InformerParams};
use futures_util::future::try_join_all;
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(300);
/// CRI operations that start a pod, as opposed to status queries.
pub const STARTING: [&str; 3] = ["run_podsandbox", "create_container", "start_container"];
/// Duration of the idle measurement.
const IDLE_DURATION: Duration = Duration::from_secs(20);
/// Target for the part of a pod's startup that Corten's components take, excluding the container runtime.
const OWN_SHARE_MS: f64 = 50.0;

/// Timestamps of a pod's startup stages.
#[derive(Clone, Copy, Debug)]
struct Times {
    requested: Instant,
    /// When the API server responded to the create request.
    answered: Instant,
    bound: Option<Instant>,
    running: Option<Instant>,
}

/// When the watch first showed a pod as bound to a node, and when it first showed the pod as running.
#[derive(Clone, Copy, Default)]
struct Progress {
    bound: Option<Instant>,
    running: Option<Instant>,
}

/// The node under test, with a watch on the pods that this benchmark creates.
pub struct NodeUnderTest {
    client: Client,
    node: String,
    changes: Changes,
    _informer: Informer,
    created: usize,
    /// UIDs of the existing pods.
    alive: HashSet<String>,
}

/// Runs the benchmark on the cluster that the kubeconfig points to. It starts `sequential` pods one at a time, then
/// `parallel` pods at once, and then measures the idle kubelet with each number of pods in `counts`.
pub async fn run(kubeconfig: &Path, sequential: usize, parallel: usize, counts: &[usize]) -> Result<()> {
    let mut node = NodeUnderTest::new(kubeconfig).await?;
    node.measure_idle(0).await?;
    println!(
        "{:<20} {:>8} {:>8} {:>8} {:>8} {:>10} {:>8} {:>8} {:>8}   own share: target {OWN_SHARE_MS}",
        "milliseconds per pod", "total", "p99", "runtime", "API", "scheduler", "kubelet", "queries", "own"
    );
    // Warm up with one pod, whose start includes one-time initialization.
    node.cycle(1).await?;
    let mut rows = Vec::new();
    let before = operations(&node.metrics().await?);
    for _ in 0..sequential {
        rows.extend(node.start(1).await?);
        node.clear().await?;
    }
    report("one after the other", &rows, &before, &operations(&node.metrics().await?));
    node.measure_concurrent_starts(&format!("{parallel} at once"), parallel).await?;
    for count in counts {
        node.start(*count).await?;
        node.measure_idle(*count).await?;
        node.clear().await?;
    }
    Ok(())
}

fn pod(number: usize) -> Value {
    let name = format!("bench-pods-{number}");
    // With the argument `caught`, the test program exits promptly on SIGTERM.
    let container = json!({"name": "main", "image": "corten.local/test-web:v1", "args": ["caught"]});
    let spec = json!({"terminationGracePeriodSeconds": 5, "containers": [container]});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"bench": "pods"}}, "spec": spec})
}

impl NodeUnderTest {
    /// Connects to the cluster and selects its first node.
    pub async fn new(kubeconfig: &Path) -> Result<NodeUnderTest> {
        let client = Client::from_kubeconfig(kubeconfig).with_context(|| kubeconfig.display().to_string())?;
        let nodes = client.list(NODES, None, &ListParams::default()).await?;
        let node =
            nodes.items.first().and_then(|n| n["metadata"]["name"].as_str()).context("the cluster has no nodes")?;
        let params = InformerParams { label_selector: "bench=pods".into(), ..InformerParams::default() };
        let informer = Informer::start(client.clone(), PODS, params);
        informer.synced().await;
        let changes = informer.subscribe();
        Ok(NodeUnderTest {
            node: node.to_owned(),
            changes,
            _informer: informer,
            client,
            created: 0,
            alive: HashSet::new(),
        })
    }

    /// Starts `count` pods and deletes them once all are running. Returns the time until all were running.
    pub async fn cycle(&mut self, count: usize) -> Result<Duration> {
        let began = Instant::now();
        self.start(count).await?;
        let elapsed = began.elapsed();
        self.clear().await.map(|()| elapsed)
    }

    /// Starts pods and waits until they run.
    async fn start(&mut self, count: usize) -> Result<Vec<Times>> {
        let numbers: Vec<usize> = (self.created..self.created + count).collect();
        self.created += count;
        let create = |number: usize| {
            let client = self.client.clone();
            async move {
                let requested = Instant::now();
                let object = client.create(PODS, Some("default"), &pod(number)).await?;
                let uid = object["metadata"]["uid"].as_str().unwrap_or_default().to_owned();
                anyhow::Ok((uid, Times { requested, answered: Instant::now(), bound: None, running: None }))
            }
        };
        // Read events while requests are in flight, because their arrival time is measured.
        let creations = try_join_all(numbers.into_iter().map(create));
        // The keys of `seen` and `times` are the UIDs of the pods.
        let mut seen: HashMap<String, Progress> = HashMap::new();
        tokio::pin!(creations);
        // `None` until all creation requests have been answered.
        let mut times: Option<HashMap<String, Times>> = None;
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        loop {
            if let Some(times) = &times
                && times.keys().all(|uid| seen.get(uid).is_some_and(|progress| progress.running.is_some()))
            {
                break;
            }
            tokio::select! {
                response = &mut creations, if times.is_none() => times = Some(response?.into_iter().collect()),
                change = self.changes.recv() => record_progress(&mut seen, change.context("the watch ended")?.object()),
                () = tokio::time::sleep_until(deadline) => anyhow::bail!("not every pod runs after {TIMEOUT:?}"),
            }
        }
        self.alive.extend(times.iter().flat_map(HashMap::keys).cloned());
        let done = |(uid, t): (String, Times)| {
            let Progress { bound, running } = seen.get(&uid).copied().unwrap_or_default();
            Times { bound, running, ..t }
        };
        Ok(times.unwrap_or_default().into_iter().map(done).collect())
    }

    /// Removes every pod of the benchmark.
    async fn clear(&mut self) -> Result<()> {
        self.client.delete_collection(PODS, Some("default"), "bench=pods", &DeleteParams::default()).await?;
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        // Wait until the node has torn down the pods, or that work would distort the next measurement.
        while !self.alive.is_empty() {
            tokio::select! {
                change = self.changes.recv() => {
                    if let Change::Deleted(pod) = change.context("the watch ended")? {
                        self.alive.remove(pod["metadata"]["uid"].as_str().unwrap_or_default());
                    }
                }
                () = tokio::time::sleep_until(deadline) => anyhow::bail!("pods of the benchmark are left on the node"),
            }
        }
        Ok(())
    }

    /// Starts `count` pods concurrently, prints their latencies and deletes them.
    async fn measure_concurrent_starts(&mut self, title: &str, count: usize) -> Result<()> {
        let before = operations(&self.metrics().await?);
        let rows = self.start(count).await?;
        report(title, &rows, &before, &operations(&self.metrics().await?));
        self.clear().await
    }

    async fn metrics(&self) -> Result<String> {
        Ok(self.client.get_text(&format!("/api/v1/nodes/{}/proxy/metrics", self.node)).await?)
    }

    /// Lets the kubelet settle for [`IDLE_DURATION`], and then measures its CPU and memory usage for the same duration.
    async fn measure_idle(&self, pods: usize) -> Result<()> {
        tokio::time::sleep(IDLE_DURATION).await;
        let metric = |text: &str, name: &str| -> f64 {
            let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
            line.and_then(|value| value.parse().ok()).unwrap_or(f64::NAN)
        };
        let before = self.metrics().await?;
        tokio::time::sleep(IDLE_DURATION).await;
        let after = self.metrics().await?;
        let cpu = |text: &str| metric(text, "process_cpu_seconds_total");
        let percent = (cpu(&after) - cpu(&before)) / IDLE_DURATION.as_secs_f64() * 100.0;
        let resident = metric(&after, "process_resident_memory_bytes") / 1e6;
        // The target for resident memory in MB, which is higher for a node that is nearly full of pods.
        let target = if pods >= 100 { 45.0 } else { 20.0 };
        println!(
            "kubelet at {pods:>3} pods: {resident:.1} MB resident (target {target}), {percent:.2} % of a core (target 1)"
        );
        Ok(())
    }
}

/// Records when a pod was first seen bound to a node, and when it was first seen running.
fn record_progress(seen: &mut HashMap<String, Progress>, pod: &Value) {
    let uid = pod["metadata"]["uid"].as_str().unwrap_or_default();
    let Progress { bound, running } = seen.entry(uid.to_owned()).or_default();
    if pod["spec"]["nodeName"].is_string() {
        bound.get_or_insert_with(Instant::now);
    }
    if pod["status"]["phase"] == "Running" {
        running.get_or_insert_with(Instant::now);
    }
}

/// Prints one row. `before` and `after` are the results of [`operations`] around the pod starts. The kubelet's share is
/// the time on the node minus the runtime's work, and includes waiting for status queries. The shares are approximate
/// when pods start concurrently, because their CRI calls overlap. The column "queries" is the part of the kubelet's
/// share that status queries take, and "own" is everything except the runtime.
fn report(title: &str, rows: &[Times], before: &HashMap<String, f64>, after: &HashMap<String, f64>) {
    #[expect(clippy::cast_precision_loss, reason = "some hundreds of pods")]
    let pods = rows.len().max(1) as f64;
    let mean = |part: &dyn Fn(&Times) -> Option<Duration>| {
        rows.iter().filter_map(part).map(|d| d.as_secs_f64() * 1000.0).sum::<f64>() / pods
    };
    // Returns the milliseconds per pod that were spent in the selected CRI operations.
    let spent = |is_selected: fn(&str) -> bool| {
        let selected = after.iter().filter(|(operation, _)| is_selected(operation.as_str()));
        selected.map(|(operation, sum)| sum - before.get(operation).unwrap_or(&0.0)).sum::<f64>() * 1000.0 / pods
    };
    let mut totals: Vec<f64> =
        rows.iter().filter_map(|t| Some((t.running? - t.requested).as_secs_f64() * 1000.0)).collect();
    totals.sort_by(f64::total_cmp);
    // The 99th percentile by the nearest-rank method.
    let p99 = totals.get((totals.len() * 99).div_ceil(100).saturating_sub(1)).copied().unwrap_or(f64::NAN);
    let api = mean(&|t| Some(t.answered - t.requested));
    let scheduler = mean(&|t| Some(t.bound?.saturating_duration_since(t.answered)));
    let node = mean(&|t| Some(t.running? - t.bound?));
    let runtime = spent(|operation| STARTING.contains(&operation));
    // Teardown calls are not part of startup, and all remaining calls are status queries.
    let status_queries = spent(|operation| {
        !STARTING.contains(&operation) && !operation.starts_with("stop_") && !operation.starts_with("remove_")
    });
    let kubelet = node - runtime;
    println!(
        "{title:<20} {:>8.1} {p99:>8.1} {runtime:>8.1} {api:>8.1} {scheduler:>10.1} {kubelet:>8.1} {status_queries:>8.1} {:>8.1}",
        mean(&|t| Some(t.running? - t.requested)),
        api + scheduler + kubelet
    );
}

/// Reads the cumulative seconds spent in CRI calls, by operation, from the kubelet's metrics.
pub fn operations(metrics: &str) -> HashMap<String, f64> {
    let sums = metrics.lines().filter_map(|line| {
        let rest = line.strip_prefix("kubelet_runtime_operations_duration_seconds_sum{operation_type=\"")?;
        let (operation, value) = rest.split_once("\"} ")?;
        Some((operation.to_owned(), value.parse().ok()?))
    });
    sums.collect()
}
