//! What one change costs the controllers must not depend on the size of the cluster. This counts the cached objects
//! that they read for each of several changes, alone and then among many objects that the changes do not concern.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use client::resource::{DEPLOYMENTS, NAMESPACES, NODES, PERSISTENTVOLUMECLAIMS, PODS, REPLICASETS, SERVICES};
use client::{Client, DeleteParams, Patch, Resource};
use serde_json::{Value, json};

use super::bad_input::within;
use super::rollouts;
use crate::support::hollow::create_all;
use crate::support::stack::{Component, Stack};

const NAMESPACE: &str = "growth";
/// The objects of each kind that stand by in the large cluster.
const BYSTANDERS: usize = 400;
/// The number of syncs depends on timing. A single pass over one kind of bystanders exceeds this.
const SLACK: u64 = BYSTANDERS as u64 / 2;
const TIMEOUT: Duration = Duration::from_secs(120);
/// The controllers count as done when they read nothing for this long.
const QUIET: Duration = Duration::from_millis(400);

const BUDGETS: Resource = Resource::new("policy", "v1", "poddisruptionbudgets", "PodDisruptionBudget", true);
const CLAIMS: Resource = Resource::new("resource.k8s.io", "v1", "resourceclaims", "ResourceClaim", true);
const TEMPLATES: Resource = Resource { plural: "resourceclaimtemplates", kind: "ResourceClaimTemplate", ..CLAIMS };
const STATEFULSETS: Resource = Resource::new("apps", "v1", "statefulsets", "StatefulSet", true);
const DAEMONSETS: Resource = Resource { plural: "daemonsets", kind: "DaemonSet", ..STATEFULSETS };

enum Change {
    Create(Value),
    Patch(Option<&'static str>, Value),
    Delete,
}

/// Returns the changes of one round, all to objects of this name.
fn changes(name: &str) -> Vec<(&'static str, Resource<'static>, Change)> {
    let with = |spec: Value| Change::Create(json!({"metadata": {"name": name}, "spec": spec}));
    let status = |status: Value| Change::Patch(Some("status"), json!({"status": status}));
    let devices = json!({"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "c"}}]}});
    let taints = json!([{"key": "example.com/out", "effect": "NoExecute"}]);
    vec![
        ("a node joins", NODES, Change::Create(node(name))),
        ("a pod is created", PODS, Change::Create(pod(name, name))),
        ("a Service selects it", SERVICES, Change::Create(service(name))),
        (
            "it gets an address",
            PODS,
            status(json!({"phase": "Running", "podIPs": [{"ip": "192.0.2.1"}], "podIP": "192.0.2.1"})),
        ),
        ("a budget selects it", BUDGETS, with(json!({"minAvailable": 1, "selector": {"matchLabels": labels(name)}}))),
        ("it finishes", PODS, status(json!({"phase": "Succeeded"}))),
        ("its node is tainted", NODES, Change::Patch(None, json!({"spec": {"taints": taints}}))),
        ("a Deployment is created", DEPLOYMENTS, Change::Create(workload(&format!("{name}-d")))),
        ("a StatefulSet is created", STATEFULSETS, Change::Create(workload(&format!("{name}-s")))),
        ("a claim template is created", TEMPLATES, with(json!({"spec": devices}))),
        ("a ResourceClaim is created", CLAIMS, with(devices)),
        (
            "a volume is claimed",
            PERSISTENTVOLUMECLAIMS,
            with(json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}})),
        ),
        ("that claim is deleted", PERSISTENTVOLUMECLAIMS, Change::Delete),
    ]
}

pub async fn run() -> Result<()> {
    let mut stack = Stack::start_api(&Stack::corten()?, &[], &[]).await?;
    let port = qemu::ports::free()?;
    let flags = format!(
        "--secure-port={port} --bind-address=127.0.0.1 --client-ca-file={0}ca.crt --tls-cert-file={0}server.crt \
         --tls-private-key-file={0}server.key --node-monitor-grace-period=1h \
         --allocate-node-cidrs=true --cluster-cidr=10.128.0.0/9",
        stack.path("").display()
    );
    stack.start_component_with(Component::ControllerManager, &flags.split_whitespace().collect::<Vec<_>>())?;
    let (client, manager) = (stack.client()?, stack.client_of(port, "manager.conf")?);
    client.create(NAMESPACES, None, &json!({"metadata": {"name": NAMESPACE}})).await?;
    rollouts::wait_for_service_account(&client, NAMESPACE).await?;

    let small = round(&client, &manager, "small").await?;
    add_bystanders(&client).await?;
    let large = round(&client, &manager, "large").await?;
    let mut grown = Vec::new();
    for ((what, small), (_, large)) in small.into_iter().zip(large) {
        println!("  {small:>5} reads, then {large:>5}: {what}");
        grown.extend((large > small + SLACK).then_some(what));
    }
    ensure!(grown.is_empty(), "the controllers' work grows with the cluster when {}", grown.join(", or "));
    a_pod_on_every_node(&client, &manager).await
}

/// A DaemonSet and its Service look at all their pods when one changes, but must not decode them again.
async fn a_pod_on_every_node(client: &Client, manager: &Client) -> Result<()> {
    let (namespace, mut set) = (Some(NAMESPACE), workload("agent"));
    // So large that the cache keeps few as trees.
    set["spec"]["template"]["metadata"]["annotations"] = json!({"padding": "x".repeat(16 << 10)});
    client.create(DAEMONSETS, namespace, &set).await?;
    client.create(SERVICES, namespace, &service("agent")).await?;
    within(TIMEOUT, "all nodes have a pod", async || {
        let status = client.get(DAEMONSETS, namespace, "agent").await?["status"].take();
        let pods = &status["currentNumberScheduled"];
        ensure!(*pods == status["desiredNumberScheduled"] && pods.as_u64() >= Some(BYSTANDERS as u64), "{status}");
        Ok(())
    })
    .await?;
    let reads = reads_at_rest(manager, 0).await?;
    let decodings = async || counter(&manager.get_text("/metrics").await?, "corten_informer_decodings_total");
    let before = decodings().await?;
    let params = client::ListParams { label_selector: "name=agent".to_owned(), limit: 1, ..Default::default() };
    let pod = client.list(PODS, namespace, &params).await?.items.pop().context("a pod")?;
    let status =
        Patch::Merge(json!({"status": {"phase": "Running", "podIPs": [{"ip": "192.0.2.2"}], "podIP": "192.0.2.2"}}));
    client.patch(PODS, namespace, apimachinery::meta::name(&pod), Some("status"), &status).await?;
    reads_at_rest(manager, reads + BYSTANDERS as u64).await?;
    let decoded = decodings().await? - before;
    println!("  {decoded:>5} decodings: one pod of a DaemonSet gets an address");
    ensure!(decoded < SLACK, "the controllers have decoded its siblings");
    Ok(())
}

fn counter(page: &str, name: &str) -> Result<u64> {
    let value = page.lines().find_map(|line| line.strip_prefix(name));
    Ok(value.with_context(|| format!("{name} is missing"))?.trim().parse()?)
}

/// Makes each change, and returns the objects that the controllers read for it.
async fn round(client: &Client, manager: &Client, name: &str) -> Result<Vec<(&'static str, u64)>> {
    let mut reads = Vec::new();
    let mut before = reads_at_rest(manager, 0).await?;
    for (what, resource, change) in changes(name) {
        let namespace = Some(NAMESPACE);
        let response = match change {
            Change::Create(object) => client.create(resource, namespace, &object).await,
            Change::Patch(part, patch) => client.patch(resource, namespace, name, part, &Patch::Merge(patch)).await,
            Change::Delete => client.delete(resource, namespace, name, &DeleteParams::default()).await,
        };
        response.context(what)?;
        let after = reads_at_rest(manager, before).await.context(what)?;
        reads.push((what, after - std::mem::replace(&mut before, after)));
    }
    Ok(reads)
}

/// Waits until the number of reads has passed `before` and stands still.
async fn reads_at_rest(manager: &Client, before: u64) -> Result<u64> {
    let read = async || -> Result<u64> {
        let page = manager.get_text("/metrics").await?;
        let is_busy = |line: &str| line.starts_with("workqueue_depth") && !line.ends_with(" 0");
        ensure!(!page.lines().any(is_busy), "a queue is not empty");
        counter(&page, "corten_informer_reads_total")
    };
    within(TIMEOUT, "the controllers come to rest", async || {
        let first = read().await?;
        tokio::time::sleep(QUIET).await;
        ensure!(first > before && read().await? == first, "they have read {first} objects");
        Ok(first)
    })
    .await
}

async fn add_bystanders(client: &Client) -> Result<()> {
    create_all(std::slice::from_ref(client), BYSTANDERS, |n| (NODES, None, node(&format!("by-{n}")))).await?;
    // The Deployments bring ReplicaSets and pods, and the Services EndpointSlices.
    let others = |n| match n % 2 {
        0 => (DEPLOYMENTS, Some(NAMESPACE), workload(&format!("by-{n}"))),
        _ => (
            SERVICES,
            Some(NAMESPACE),
            json!({"metadata": {"name": format!("by-{n}")},
            "spec": {"clusterIP": "None", "selector": {"name": format!("by-{n}")}}}),
        ),
    };
    create_all(std::slice::from_ref(client), 2 * BYSTANDERS, others).await?;
    within(TIMEOUT, "the bystanders have their pods", async || {
        let sets = client.list(REPLICASETS, Some(NAMESPACE), &client::ListParams::default()).await?.items;
        let done = sets.iter().filter(|set| set["status"]["replicas"] == 1).count();
        ensure!(done > BYSTANDERS, "{done} have");
        Ok(())
    })
    .await
}

/// All pods share the first label, so a lookup must choose the second.
fn labels(name: &str) -> Value {
    json!({"app": "all", "name": name})
}

fn node(name: &str) -> Value {
    json!({"metadata": {"name": name}, "status": {"conditions": [{"type": "Ready", "status": "True"}]}})
}

fn pod(name: &str, node: &str) -> Value {
    json!({"metadata": {"name": name, "labels": labels(name)},
        "spec": {"nodeName": node, "containers": [{"name": "c", "image": "example.com/c"}]}})
}

fn service(name: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"selector": labels(name), "ports": [{"port": 80}]}})
}

fn workload(name: &str) -> Value {
    let template = json!({"metadata": {"labels": labels(name)}, "spec": pod(name, "")["spec"]});
    json!({"metadata": {"name": name}, "spec": {"selector": {"matchLabels": labels(name)}, "template": template}})
}
