//! Hollow nodes, as in kubemark. They register, renew their Lease, report bound pods as Running (or completed, if they
//! do not restart) and finish pod deletions.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use client::follow::{Delta, PartialMetadata, PartialObject, follow};
use client::resource::{LEASES, NAMESPACES, NODES, PODS};
use client::{Client, DeleteParams, Patch};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::Deserialize;
use serde_json::json;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{JoinHandle, JoinSet};

use super::shapes::node;
use super::stack::{Component, Stack};

/// Maximum requests in flight.
const CONCURRENCY: usize = 64;
const LEASE_PERIOD: Duration = Duration::from_secs(10);
/// Maximum Lease renewals in flight.
const RENEWALS_MAX: usize = 16;

/// Starts controller manager, scheduler and hollow nodes, which run until the task is aborted. `delay` is the time from
/// binding to Running.
pub async fn start_with_controllers(stack: &mut Stack, nodes: usize, delay: Duration) -> Result<JoinHandle<()>> {
    stack.start_component(Component::Scheduler)?;
    stack.start_component(Component::ControllerManager)?;
    register(&[stack.client()?], nodes).await?;
    Ok(tokio::spawn(live(stack.client()?, nodes, delay)))
}

/// The pod fields that a hollow kubelet needs.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Bound {
    pub metadata: Metadata,
    pub spec: Spec,
    pub status: Status,
}

client::partial_metadata! {
    #[derive(Clone)]
    pub struct Metadata {
        deletion_timestamp: Option<Box<str>>,
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Spec {
    node_name: Box<str>,
    restart_policy: Box<str>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Status {
    pub phase: Box<str>,
}

impl PartialObject for Bound {
    fn metadata(&self) -> &impl PartialMetadata {
        &self.metadata
    }
}

/// Creates `count` objects concurrently, keeping existing ones.
pub async fn create_all<F>(clients: &[Client], count: usize, create: F) -> Result<()>
where
    F: Fn(usize) -> (client::Resource<'static>, Option<&'static str>, serde_json::Value) + Send + Sync + 'static,
{
    let create = Arc::new(create);
    let next = Arc::new(AtomicUsize::new(0));
    let mut workers = JoinSet::new();
    for worker in 0..CONCURRENCY {
        let client = clients[worker % clients.len()].clone();
        let create = Arc::clone(&create);
        let next = Arc::clone(&next);
        workers.spawn(async move {
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= count {
                    return Ok::<(), anyhow::Error>(());
                }
                let (resource, namespace, object) = create(number);
                match client.create(resource, namespace, &object).await {
                    Err(error) if error.is_already_exists() => {}
                    other => drop(other.with_context(|| format!("creating a {}", resource.kind))?),
                }
            }
        });
    }
    while let Some(ended) = workers.join_next().await {
        ended.context("a worker")??;
    }
    Ok(())
}

/// Registers nodes, and the namespace of their Leases.
pub async fn register(clients: &[Client], nodes: usize) -> Result<()> {
    let namespace = |name: &'static str| json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
    create_all(clients, 1, move |_| (NAMESPACES, None, namespace("kube-node-lease"))).await?;
    create_all(clients, nodes, |number| (NODES, None, node(number))).await?;
    // New nodes stay tainted until the node controller sees them ready, and it may not be running.
    let ready = stream::iter(0..nodes).map(|number| {
        let patch = Patch::Merge(json!({"spec": {"taints": null}}));
        let client = &clients[number % clients.len()];
        async move { client.patch(NODES, None, &format!("bench-node-{number}"), None, &patch).await }
    });
    ready.buffer_unordered(CONCURRENCY).try_collect::<Vec<_>>().await.context("readiness of nodes")?;
    create_all(clients, nodes, |number| {
        let name = format!("bench-node-{number}");
        let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": name},
                           "spec": {"holderIdentity": name, "leaseDurationSeconds": 40}});
        (LEASES, Some("kube-node-lease"), lease)
    })
    .await
}

/// Simulates `nodes` kubelets until dropped. `delay` is the time from binding to Running.
pub async fn live(client: Client, nodes: usize, delay: Duration) {
    simulate_with_failures(client, nodes, delay, Arc::default()).await;
}

/// Like [`live`], but the first `lost` nodes have failed and do nothing.
pub async fn simulate_with_failures(client: Client, nodes: usize, delay: Duration, lost: Arc<AtomicUsize>) {
    let requests = Arc::new(Semaphore::new(CONCURRENCY));
    let (sender, mut deltas) = mpsc::channel(256);
    let mut tasks = JoinSet::new();
    tasks.spawn(follow(client.clone(), PODS, "spec.nodeName!=", sender, |delta: Delta<Bound>| delta));
    tasks.spawn(renew(client.clone(), nodes, Arc::clone(&lost)));
    let dead = |node: &str| {
        let number = node.rsplit_once('-').and_then(|(_, number)| number.parse::<usize>().ok());
        number.is_some_and(|number| number < lost.load(Ordering::Relaxed))
    };
    let mut started = HashSet::new();
    while let Some(delta) = deltas.recv().await {
        match delta {
            Delta::Applied(pod) if dead(&pod.spec.node_name) => {}
            Delta::Applied(pod) if pod.metadata.deletion_timestamp.is_some() => {
                tasks.spawn(remove(client.clone(), pod, Arc::clone(&requests)));
            }
            Delta::Applied(pod) if &*pod.status.phase == "Pending" && started.insert(pod.metadata.uid.clone()) => {
                tasks.spawn(run_pod(client.clone(), pod, delay, Arc::clone(&requests)));
            }
            Delta::Deleted(id) => drop(started.remove(&id.uid)),
            Delta::Applied(_) | Delta::Synced => {}
        }
        // Reap finished tasks, or their results would pile up.
        while tasks.try_join_next().is_some() {}
    }
}

/// Renews Leases independently of pod updates, as real kubelets do. Otherwise busy nodes would be considered failed.
async fn renew(client: Client, nodes: usize, lost: Arc<AtomicUsize>) {
    if nodes == 0 {
        return std::future::pending().await;
    }
    let mut turns = tokio::time::interval(LEASE_PERIOD / u32::try_from(nodes).unwrap_or(u32::MAX));
    let mut renewals = JoinSet::new();
    for number in (0..nodes).cycle() {
        turns.tick().await;
        if number >= lost.load(Ordering::Relaxed) {
            renewals.spawn(renew_one(client.clone(), format!("bench-node-{number}")));
        }
        while renewals.len() > RENEWALS_MAX {
            renewals.join_next().await;
        }
        while renewals.try_join_next().is_some() {}
    }
}

async fn renew_one(client: Client, name: String) {
    let patch = Patch::Merge(json!({"spec": {"renewTime": apimachinery::time::now_rfc3339_micro()}}));
    if let Err(error) = client.patch(LEASES, Some("kube-node-lease"), &name, None, &patch).await {
        eprintln!("lease of {name}: {error}");
    }
}

async fn run_pod(client: Client, pod: Bound, delay: Duration, requests: Arc<Semaphore>) {
    tokio::time::sleep(delay).await;
    let _permit = requests.acquire().await;
    let now = apimachinery::time::now_rfc3339();
    let done = &*pod.spec.restart_policy == "Never";
    let (phase, is_ready) = if done { ("Succeeded", "False") } else { ("Running", "True") };
    let ready = |kind: &str| json!({"type": kind, "status": is_ready, "lastTransitionTime": now});
    let status = json!({"phase": phase, "startTime": now, "podIP": "192.0.2.1", "podIPs": [{"ip": "192.0.2.1"}],
                        "conditions": [ready("Initialized"), ready("ContainersReady"), ready("Ready")]});
    let patch = Patch::Strategic(json!({"metadata": {"uid": pod.metadata.uid}, "status": status}));
    let namespace = Some(&*pod.metadata.namespace);
    match client.patch(PODS, namespace, &pod.metadata.name, Some("status"), &patch).await {
        Err(error) if !error.is_not_found() && !error.is_conflict() => {
            eprintln!("status of {} on {}: {error}", pod.metadata.name, pod.spec.node_name);
        }
        _ => {}
    }
}

async fn remove(client: Client, pod: Bound, requests: Arc<Semaphore>) {
    let _permit = requests.acquire().await;
    let params = DeleteParams {
        grace_period_seconds: Some(0),
        uid: Some(pod.metadata.uid.to_string()),
        ..DeleteParams::default()
    };
    match client.delete(PODS, Some(&pod.metadata.namespace), &pod.metadata.name, &params).await {
        Err(error) if !error.is_not_found() && !error.is_conflict() => {
            eprintln!("removing {}: {error}", pod.metadata.name);
        }
        _ => {}
    }
}
