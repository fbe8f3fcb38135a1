//! Endurance benchmarks: sustained pod churn and mass node failure.
//!
//! Both run a real local control plane with hollow nodes, which report pods as running without starting containers.
//! [`churn`] checks that memory stays constant, and [`loss`] measures how long it takes to replace the pods of failed
//! nodes.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use ::tests::support::hollow::{self, Bound};
use ::tests::support::stack::{Component, Stack};
use anyhow::{Result, ensure};
use client::follow::{Delta, follow};
use client::resource::{DEPLOYMENTS, NAMESPACES, NODES, PODS, SERVICEACCOUNTS};
use client::{Client, DeleteParams, ListParams};
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use crate::controllers::{NAMESPACE, POD_START_DELAY, deployment, report, until_available};

/// Interval between progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum memory growth after warm-up, in MiB per minute.
const SLOPE_MAX: f64 = 5.0;
/// Seconds that a pod tolerates an unreachable node.
const TOLERATION_SECONDS: u64 = 5;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(1800);

/// Resident and anonymous memory per process, in MiB.
type Memory = Vec<(&'static str, [u64; 2])>;

/// Starts a control plane, registers the hollow nodes, and creates the namespace for the pods.
async fn start(corten: &Path, nodes: usize) -> Result<(Stack, Client)> {
    let mut stack = Stack::start_api(corten, &[], &[]).await?;
    stack.start_component(Component::Scheduler)?;
    stack.start_component(Component::ControllerManager)?;
    let client = stack.client()?;
    hollow::register(std::slice::from_ref(&client), nodes).await?;
    // The label multiplies the namespace's resource limits (see `docs/cluster/namespace-budgets.md`) by 100.
    let metadata = json!({"name": NAMESPACE, "labels": {(node_services::budget::LABEL): "100"}});
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata});
    client.create(NAMESPACES, None, &namespace).await?;
    // Pods are rejected until the default ServiceAccount exists. Create it here instead of waiting for its controller,
    // which may or may not have created it already.
    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}});
    match client.create(SERVICEACCOUNTS, Some(NAMESPACE), &account).await {
        Err(error) if !error.is_already_exists() => Err(error.into()),
        _ => Ok((stack, client)),
    }
}

/// Creates `rate` pods per second for `length` and deletes each after `lifetime`.
pub async fn churn(corten: &Path, nodes: usize, rate: u32, length: Duration, lifetime: Duration) -> Result<()> {
    let (stack, client) = start(corten, nodes).await?;
    let mut tasks = JoinSet::new();
    tasks.spawn(hollow::live(stack.client()?, nodes, POD_START_DELAY));
    let (sender, mut deltas) = mpsc::channel(256);
    // Watch the pods that are bound to a node.
    tasks.spawn(follow(stack.client()?, PODS, "spec.nodeName!=", sender, |delta: Delta<Bound>| delta));
    println!("{nodes} nodes, {rate} pods in a second for {} s, each lives {} s", length.as_secs(), lifetime.as_secs());
    println!(
        "  from creation until a pod is seen Running, which includes {} ms of a hollow kubelet",
        POD_START_DELAY.as_millis()
    );
    let failed = Arc::new(AtomicUsize::new(0));
    // The creation times of the pods that are not running yet, by name.
    let mut created = HashMap::new();
    let mut latencies = Vec::new();
    let mut number = 0_usize;
    let mut create_ticks = tokio::time::interval(Duration::from_secs(1) / rate.max(1));
    let mut progress_ticks = tokio::time::interval(PROGRESS_INTERVAL);
    // Skip the first tick, which completes immediately.
    progress_ticks.tick().await;
    let begun = Instant::now();
    // Each sample has the minutes since the start, and the memory at that time.
    let mut samples: Vec<(f64, Memory)> = Vec::new();
    while begun.elapsed() < length {
        tokio::select! {
            _ = create_ticks.tick() => {
                let name = format!("churn-{number}");
                number += 1;
                created.insert(name.clone(), Instant::now());
                tasks.spawn(create_and_delete(client.clone(), name, lifetime, Arc::clone(&failed)));
                // Free the tasks that have finished.
                while tasks.try_join_next().is_some() {}
            }
            delta = deltas.recv() => if let Some(Delta::Applied(pod)) = delta
                && &*pod.status.phase == "Running"
                && let Some(since) = created.remove(&*pod.metadata.name)
            {
                latencies.push(since.elapsed());
            },
            _ = progress_ticks.tick() => {
                let memory = stack.memory_in_detail();
                print_progress(begun.elapsed(), number, created.len(), &mut latencies, &memory);
                samples.push((begun.elapsed().as_secs_f64() / 60.0, memory));
            }
        }
    }
    report(&stack, "at the end");
    let failed = failed.load(Ordering::Relaxed);
    ensure!(failed == 0, "{failed} requests failed");
    check_memory_is_flat(&samples)
}

/// Creates a pod, deletes it after `lifetime`, and counts failed requests in `failed`.
async fn create_and_delete(client: Client, name: String, lifetime: Duration, failed: Arc<AtomicUsize>) {
    let container =
        json!({"name": "c", "image": "example.com/c:1", "resources": {"requests": {"cpu": "1m", "memory": "1Mi"}}});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": "churn"}},
                     "spec": {"containers": [container]}});
    let created = client.create(PODS, Some(NAMESPACE), &pod).await;
    tokio::time::sleep(lifetime).await;
    let deleted = client.delete(PODS, Some(NAMESPACE), &name, &DeleteParams::default()).await;
    for error in [created.err(), deleted.err()].into_iter().flatten() {
        eprintln!("{name}: {error}");
        failed.fetch_add(1, Ordering::Relaxed);
    }
}

/// Prints a progress line, and clears the startup latencies in `latencies` for the next interval.
fn print_progress(
    at: Duration,
    created: usize,
    waiting: usize,
    latencies: &mut Vec<Duration>,
    memory: &[(&'static str, [u64; 2])],
) {
    latencies.sort();
    let percentile = |percent: usize| latencies.get(latencies.len() * percent / 100).map_or(0, Duration::as_millis);
    let memory: Vec<String> =
        memory.iter().map(|(name, [resident, anonymous])| format!("{name} {resident}/{anonymous}")).collect();
    println!(
        "  {:>4} s: {created} created, {waiting} pending; {} started: p50 {} ms, p99 {} ms; MiB resident/anonymous: {}",
        at.as_secs(),
        latencies.len(),
        percentile(50),
        percentile(99),
        memory.join(", ")
    );
    latencies.clear();
}

/// Checks that no process grows by more than [`SLOPE_MAX`] in the second half of the run. Each sample has its time in
/// minutes.
fn check_memory_is_flat(samples: &[(f64, Memory)]) -> Result<()> {
    let half = &samples[samples.len() / 2..];
    let Some((_, processes)) = half.first() else { return Ok(()) };
    let mut failures = Vec::new();
    for (i, (name, _)) in processes.iter().enumerate() {
        let anonymous_mib = |memory: &Memory| {
            let (_, [_, anonymous]) = memory[i];
            anonymous as f64
        };
        let points: Vec<(f64, f64)> = half.iter().map(|(minutes, memory)| (*minutes, anonymous_mib(memory))).collect();
        let slope = slope(&points);
        println!("  {name}: {slope:+.1} MiB of anonymous memory per minute");
        if slope > SLOPE_MAX {
            failures.push(format!("{name} grows by {slope:.1} MiB in a minute"));
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("; "));
    Ok(())
}

/// Returns the slope of a least-squares fit.
fn slope(points: &[(f64, f64)]) -> f64 {
    let count = points.len() as f64;
    let sum = |of: fn(&(f64, f64)) -> f64| points.iter().map(of).sum::<f64>();
    // The sums of x, y, xy and x² in the standard formula. The divisor is zero if all points have the same x.
    let x = sum(|&(x, _)| x);
    let y = sum(|&(_, y)| y);
    let xy = sum(|&(x, y)| x * y);
    let xx = sum(|&(x, _)| x * x);
    let divisor = count * xx - x * x;
    if divisor == 0.0 { 0.0 } else { (count * xy - x * y) / divisor }
}

/// Fails a percentage of the nodes and waits until a Deployment has recovered on the rest.
pub async fn loss(corten: &Path, nodes: usize, pods: usize, percent: usize) -> Result<()> {
    let (stack, client) = start(corten, nodes).await?;
    // The number of nodes that the simulation treats as failed.
    let lost = Arc::new(AtomicUsize::new(0));
    let hollow_nodes =
        tokio::spawn(hollow::simulate_with_failures(stack.client()?, nodes, POD_START_DELAY, Arc::clone(&lost)));
    // This is the Deployment `web-0`. Its short tolerations replace the default of five minutes before eviction.
    let mut desired = deployment(0, pods);
    let tolerations = ["not-ready", "unreachable"].map(|condition| {
        json!({"key": format!("node.kubernetes.io/{condition}"), "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": TOLERATION_SECONDS})
    });
    desired["spec"]["template"]["spec"]["tolerations"] = json!(tolerations);
    client.create(DEPLOYMENTS, Some(NAMESPACE), &desired).await?;
    let begun = Instant::now();
    until_available(&client, pods, begun).await?;
    println!("{nodes} nodes, {pods} pods available after {:.1} s", begun.elapsed().as_secs_f64());
    report(&stack, "before the loss");
    let dead = nodes * percent / 100;
    lost.store(dead, Ordering::Relaxed);
    let begun = Instant::now();
    println!("{dead} nodes die");
    let (done, recovered) = oneshot::channel();
    let watching = tokio::spawn(watch_recovery(stack.client()?, dead, pods, begun, done));
    let outcome = tokio::time::timeout(RECOVERY_TIMEOUT, recovered).await;
    watching.abort();
    hollow_nodes.abort();
    report(&stack, "after the loss");
    ensure!(outcome.is_ok(), "the pods were not all available elsewhere after {} s", RECOVERY_TIMEOUT.as_secs());
    println!("  all pods run on living nodes after {:.1} s", begun.elapsed().as_secs_f64());
    Ok(())
}

/// Prints progress, and signals `done` once all failed nodes are tainted and the Deployment has recovered.
async fn watch_recovery(client: Client, dead: usize, pods: usize, begun: Instant, done: oneshot::Sender<()>) {
    let mut ticks = tokio::time::interval(PROGRESS_INTERVAL);
    loop {
        ticks.tick().await;
        let Ok(nodes) = client.list(NODES, None, &ListParams::default()).await else { continue };
        let tainted = |effect: &str| {
            let has_taint = |node: &&Value| {
                let mut taints = node["spec"]["taints"].as_array().into_iter().flatten();
                taints.any(|t| t["key"] == "node.kubernetes.io/unreachable" && t["effect"] == effect)
            };
            nodes.items.iter().filter(has_taint).count()
        };
        let Ok(workload) = client.get(DEPLOYMENTS, Some(NAMESPACE), "web-0").await else { continue };
        let available = workload["status"]["availableReplicas"].as_u64().unwrap_or(0);
        let no_schedule = tainted("NoSchedule");
        let no_execute = tainted("NoExecute");
        println!(
            "  {:>4} s: {no_schedule} nodes NoSchedule, {no_execute} NoExecute, {available} pods available",
            begun.elapsed().as_secs()
        );
        if no_execute >= dead && available >= pods as u64 {
            let _ = done.send(());
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slopes() {
        assert!((slope(&[(0.0, 1.0), (1.0, 3.0), (2.0, 5.0)]) - 2.0).abs() < 1e-9);
        assert!(slope(&[(0.0, 4.0), (1.0, 4.0)]).abs() < 1e-9);
        assert!(slope(&[(1.0, 4.0)]).abs() < 1e-9);
        // A sample is (minute, [(process, [resident MiB, anonymous MiB])]). The anonymous memory grows from 1 to 21 MiB
        // in the last minute, which exceeds the limit.
        assert!(
            check_memory_is_flat(&[
                (0.0, vec![("p", [9, 1])]),
                (1.0, vec![("p", [9, 1])]),
                (2.0, vec![("p", [9, 21])])
            ])
            .is_err()
        );
    }
}
