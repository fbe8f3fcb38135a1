//! Measures scheduling throughput through a real API server, store and scheduler, in pods per second from the first
//! create to the last binding. A [`Shape`] is a named workload, and a [`Stack`] is a control plane of local processes.

use std::path::Path;
use std::time::{Duration, Instant};

use ::tests::support::hollow::{create_all, register};
use ::tests::support::shapes::{IMPORTANT, Shape, pod};
use ::tests::support::stack::Stack;
use anyhow::{Context as _, Result, ensure};
use client::follow::{Delta, Identity, PartialMetadata, PartialObject, follow};
use client::resource::{NAMESPACES, PODS, SERVICEACCOUNTS};
use client::{Client, Resource};
use serde::Deserialize;
use serde_json::json;
use tokio::sync::mpsc;

use crate::sizes::Sizes;

/// Number of clients, each with its own connection.
const CONNECTIONS: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(600);
const PRIORITYCLASSES: Resource<'static> =
    Resource::new("scheduling.k8s.io", "v1", "priorityclasses", "PriorityClass", false);

/// The fields of a pod that show whether it is bound to a node.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Placed {
    metadata: Identity,
    spec: Spec,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    node_name: Box<str>,
}

impl PartialObject for Placed {
    fn metadata(&self) -> &impl PartialMetadata {
        &self.metadata
    }
}

/// Measures a shape on the cluster of `kubeconfig`. Without a kubeconfig, it starts a new [`Stack`] from `programs`.
pub async fn run(shape: &Shape, sizes: &Sizes, kubeconfig: Option<&Path>, programs: &Path) -> Result<()> {
    let stack = match kubeconfig {
        Some(_) => None,
        None => Some(Stack::start(programs).await?),
    };
    run_on(shape, sizes, kubeconfig, stack.as_ref()).await
}

/// As [`run`], with a stack that is already running.
pub async fn run_on(shape: &Shape, sizes: &Sizes, kubeconfig: Option<&Path>, stack: Option<&Stack>) -> Result<()> {
    let client = || match (stack, kubeconfig) {
        (Some(stack), _) => stack.client(),
        (None, path) => Ok(Client::from_kubeconfig(path.context("neither a stack nor a kubeconfig was given")?)?),
    };
    let clients: Vec<Client> = (0..CONNECTIONS).map(|_| client()).collect::<Result<_>>()?;
    // The numbers of nodes, of pods that are created before the measurement, and of measured pods.
    let (nodes, before, measured) = sizes.of(shape);
    register(&clients, nodes).await?;
    create_all(&clients, 1, |_| {
        (NAMESPACES, None, json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "bench"}}))
    })
    .await?;
    // Create the default ServiceAccount, which the controller manager would normally create.
    create_all(&clients, 1, |_| {
        let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}});
        (SERVICEACCOUNTS, Some("bench"), account)
    })
    .await?;
    create_all(&clients, 1, |_| {
        let class = json!({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "value": 1000,
                           "metadata": {"name": IMPORTANT}});
        (PRIORITYCLASSES, None, class)
    })
    .await?;
    let (sender, mut deltas) = mpsc::channel(256);
    let watching =
        tokio::spawn(follow(client()?, PODS, "metadata.namespace=bench", sender, |delta: Delta<Placed>| delta));
    let before_pod = shape.before_pod;
    let measured_pod = shape.pod;
    // In the shape "Unschedulable", the pods that are created beforehand fit no node and are never bound.
    let bound_before = if shape.name == "Unschedulable" { 0 } else { before };
    let creating =
        create_all(&clients, before, move |n| (PODS, Some("bench"), without_uid(pod("before", n, before_pod))));
    tokio::try_join!(creating, until_bound(&mut deltas, "before-", bound_before))?;

    let cpu_before = stack.map(Stack::cpu_usage);
    let start = Instant::now();
    let creating = async {
        let done = create_all(&clients, measured, move |n| {
            (PODS, Some("bench"), without_uid(pod("measured", n, measured_pod)))
        });
        done.await.map(|()| start.elapsed())
    };
    let (created, bound) = tokio::try_join!(creating, until_bound(&mut deltas, "measured-", measured))?;
    let elapsed = start.elapsed();
    watching.abort();
    report(shape, (nodes, before, measured), (created, elapsed), &bound);
    if let (Some(stack), Some(cpu_before)) = (stack, cpu_before) {
        report_stack(stack, &cpu_before).await?;
    }
    Ok(())
}

/// Removes the template's UID, because the API server assigns one. Only the in-process benchmark needs a preset UID.
fn without_uid(mut pod: serde_json::Value) -> serde_json::Value {
    if let Some(metadata) = pod["metadata"].as_object_mut() {
        metadata.remove("uid");
    }
    pod
}

/// Waits until `count` pods whose names begin with `prefix` are bound, and returns the binding times.
async fn until_bound(deltas: &mut mpsc::Receiver<Delta<Placed>>, prefix: &str, count: usize) -> Result<Vec<Instant>> {
    let mut bound = std::collections::HashSet::new();
    let mut times = Vec::new();
    let waiting = async {
        while times.len() < count {
            let Some(delta) = deltas.recv().await else { break };
            if let Delta::Applied(pod) = delta
                && pod.metadata.name.starts_with(prefix)
                && !pod.spec.node_name.is_empty()
                && bound.insert(pod.metadata.uid)
            {
                times.push(Instant::now());
            }
        }
    };
    let in_time = tokio::time::timeout(TIMEOUT, waiting).await;
    ensure!(in_time.is_ok() && times.len() == count, "only {} of {count} pods {prefix}* were bound", times.len());
    Ok(times)
}

/// Prints the throughput. `created` is the time until all pods were created, `elapsed` is the time until all were
/// bound, and `bound` has the time of each binding.
#[expect(clippy::cast_precision_loss, reason = "rates for people")]
fn report(
    shape: &Shape,
    (nodes, before, measured): (usize, usize, usize),
    (created, elapsed): (Duration, Duration),
    bound: &[Instant],
) {
    let rate = measured as f64 / elapsed.as_secs_f64();
    // Count the pods that were bound in each second, which is how upstream samples throughput.
    let mut seconds = vec![0_usize; usize::try_from(elapsed.as_secs()).unwrap_or(0) + 1];
    if let Some(first) = bound.first() {
        for at in bound {
            let second = usize::try_from(at.duration_since(*first).as_secs()).unwrap_or(0);
            if let Some(count) = seconds.get_mut(second) {
                *count += 1;
            }
        }
    }
    println!("{}: {nodes} nodes, {before} pods before, {measured} measured", shape.name);
    println!("  created after {:.2} s, all bound after {:.2} s", created.as_secs_f64(), elapsed.as_secs_f64());
    // The floor is the throughput that upstream's benchmark requires for this shape, or 0 if it requires none.
    println!("  {rate:.0} pods/s, {:.1} times upstream's floor of {}", rate / shape.floor.max(1.0), shape.floor);
    println!("  bound in each second: {seconds:?}");
}

/// Prints each process's memory, its CPU time since the readings in `before`, and the scheduler's p99 latency.
async fn report_stack(stack: &Stack, before: &[(&'static str, f64)]) -> Result<()> {
    let memory = stack.memory_in_detail();
    let after = stack.cpu_usage();
    let cpu_seconds = after.iter().zip(before).map(|((_, end), (_, start))| end - start);
    for ((name, [resident, anonymous]), seconds) in memory.iter().zip(cpu_seconds) {
        println!(
            "  {name:<16} {resident:>6} MiB resident, {anonymous:>6} MiB anonymous, \
             {seconds:>6.2} s CPU during the measurement"
        );
    }
    let metrics = stack.scheduler()?.get_text("/metrics").await.context("the scheduler's metrics")?;
    if let Some(seconds) = quantile(&metrics, 0.99) {
        println!("  p99 of attempts: at most {:.1} ms", seconds * 1000.0);
    }
    Ok(())
}

/// The upper bound of the bucket in which the quantile of successful attempts lies, in seconds.
fn quantile(metrics: &str, share: f64) -> Option<f64> {
    let prefix =
        "scheduler_scheduling_attempt_duration_seconds_bucket{profile=\"default-scheduler\",result=\"scheduled\",le=\"";
    let buckets: Vec<(f64, f64)> = metrics
        .lines()
        .filter_map(|line| line.strip_prefix(prefix)?.split_once("\"} "))
        .filter_map(|(limit, count)| Some((limit.replace("+Inf", "inf").parse().ok()?, count.parse().ok()?)))
        .collect();
    let (_, total) = *buckets.last()?;
    buckets.iter().find(|(_, count)| *count >= total * share).map(|(limit, _)| *limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_come_from_buckets() {
        let line = |le: &str, count: u32| {
            format!(
                "scheduler_scheduling_attempt_duration_seconds_bucket{{profile=\"default-scheduler\",result=\"scheduled\",le=\"{le}\"}} {count}\n"
            )
        };
        // The counts are cumulative: of 100 attempts, 90 took at most 1 ms and 99 took at most 2 ms.
        let text = line("0.001", 90) + &line("0.002", 99) + &line("+Inf", 100);
        assert_eq!(quantile(&text, 0.5), Some(0.001));
        assert_eq!(quantile(&text, 0.99), Some(0.002));
        assert_eq!(quantile("", 0.99), None);
    }
}
