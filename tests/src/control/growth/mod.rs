//! What one change costs the controllers must not depend on the size of the cluster. This counts the cached objects
//! that they read for each of several changes, alone and then among many objects that the changes do not concern.

mod steps;
mod workloads;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use client::resource::{CONFIGMAPS, DEPLOYMENTS, NAMESPACES, NODES, PODS, REPLICASETS, SERVICES};
use client::{Client, DeleteParams, Patch, Resource};
use futures_util::future::try_join_all;
use serde_json::{Value, json};

use super::bad_input::within;
use super::rollouts;
use crate::support::hollow::create_all;
use crate::support::stack::{Component, Stack};

const NAMESPACE: &str = "growth";
/// The objects of each kind that stand by in the large cluster.
const BYSTANDERS: usize = 200;
/// The number of syncs depends on timing. A single pass over one kind of bystanders exceeds this.
const SLACK: u64 = BYSTANDERS as u64 * 3 / 4;
const TIMEOUT: Duration = Duration::from_secs(120);
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// The controllers count as done when they are idle for this long. Work that starts later needs a [`Change::Await`].
const QUIET: Duration = Duration::from_millis(80);
const POLL: Duration = Duration::from_millis(40);

const BUDGETS: Resource = Resource::new("policy", "v1", "poddisruptionbudgets", "PodDisruptionBudget", true);
const STATEFULSETS: Resource = Resource::new("apps", "v1", "statefulsets", "StatefulSet", true);
const DAEMONSETS: Resource = Resource { plural: "daemonsets", kind: "DaemonSet", ..STATEFULSETS };

enum Change {
    Create(Value),
    Patch(Option<&'static str>, Value),
    Delete,
    /// Waits until the JSON at a pointer into the object contains a text. It shows that a controller has acted.
    Await(&'static str, &'static str),
}

/// A description begins a step, whose reads are counted together.
type Row = (&'static str, Resource<'static>, Change);
/// In place of a description, continues the step.
const AND: &str = "";
/// Describes a step that rightly reads the bystanders.
const UNBOUNDED: &str = "(a preparation, which may grow)";

/// Returns the first changes of a round, all to objects of this name.
fn changes(name: &str) -> Vec<Row> {
    let with = |spec: Value| Change::Create(json!({"metadata": {"name": name}, "spec": spec}));
    let status = |status: Value| Change::Patch(Some("status"), json!({"status": status}));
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
    ]
}

pub async fn run() -> Result<()> {
    let signer = pki::Ca::generate("signer")?;
    let files = [("signer.crt", signer.cert_pem()), ("signer.key", signer.key_pem())];
    let mut stack = Stack::start_api(&Stack::corten()?, &[], &files).await?;
    let port = qemu::ports::free()?;
    let flags = format!(
        "--secure-port={port} --bind-address=127.0.0.1 --client-ca-file={0}ca.crt --tls-cert-file={0}server.crt \
         --tls-private-key-file={0}server.key --node-monitor-grace-period=1h \
         --cluster-signing-cert-file={0}signer.crt --cluster-signing-key-file={0}signer.key \
         --spiffe-ca-file={0}signer.crt --spiffe-ca-key-file={0}signer.key \
         --allocate-node-cidrs=true --cluster-cidr=10.128.0.0/9 --terminated-pod-gc-threshold={BYSTANDERS}",
        stack.path("").display()
    );
    stack.start_component_with(Component::ControllerManager, &flags.split_whitespace().collect::<Vec<_>>())?;
    let (client, manager) = (stack.client()?, stack.client_of(port, "manager.conf")?);
    client.create(NAMESPACES, None, &json!({"metadata": {"name": NAMESPACE}})).await?;
    rollouts::wait_for_service_account(&client, NAMESPACE).await?;
    // Without it the bootstrap signer does not look for tokens.
    let info = json!({"metadata": {"name": "cluster-info"}});
    within(TIMEOUT, "kube-public exists", async || Ok(client.create(CONFIGMAPS, Some("kube-public"), &info).await?))
        .await?;
    within(TIMEOUT, "the last controller has started", async || {
        ensure!(manager.get_text("/metrics").await?.contains("garbage_collector_attempt_to_delete"), "it has no queue");
        Ok(())
    })
    .await?;

    let small = round(&client, &manager, "small").await?;
    add_bystanders(&client).await?;
    let mut large = round(&client, &manager, "large").await?;
    // On a busy host, delayed work for the bystanders can fall into a step. A search of a cache shows every time.
    if small.iter().zip(&large).any(|pair| matches!(pair, ((what, Ok(a)), (_, Ok(b))) if grows(what, *a, *b))) {
        for ((_, first), (_, second)) in large.iter_mut().zip(round(&client, &manager, "again").await?) {
            if let Ok(first) = first {
                *first = second?.min(*first);
            }
        }
    }
    let compare = |((what, small), (_, large)): (Outcome, Outcome)| {
        let (small, large) = (small.context(what)?, large.context(what)?);
        println!("  {small:>5} reads, then {large:>5}: {what}");
        ensure!(!grows(what, small, large), "the work grows with the cluster when {what}");
        Ok(())
    };
    let mut results: Vec<Result<()>> = small.into_iter().zip(large).map(compare).collect();
    results.push(finished_pods_are_collected(&client).await);
    results.push(a_pod_on_every_node(&client, &manager).await);
    results.push(workloads::run(&client, &manager).await);
    let failures: Vec<_> = results.into_iter().filter_map(Result::err).map(|error| format!("{error:#}")).collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

fn grows(what: &str, small: u64, large: u64) -> bool {
    what != UNBOUNDED && large > small + SLACK
}

/// The finished bystanders reach the threshold, so each further pod that finished has displaced one.
async fn finished_pods_are_collected(client: &Client) -> Result<()> {
    let params = client::ListParams { field_selector: "status.phase=Succeeded".to_owned(), ..Default::default() };
    let left = client.list(PODS, None, &params).await?.items.len();
    ensure!(left == BYSTANDERS, "{left} finished pods are left");
    Ok(())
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

/// A step's description, and the objects that the controllers read for it.
type Outcome = (&'static str, Result<u64>);

async fn round(client: &Client, manager: &Client, name: &str) -> Result<Vec<Outcome>> {
    let mut outcomes = Vec::new();
    let mut before = reads_at_rest(manager, 0).await?;
    for (name, rows) in [(name.to_owned(), changes(name))].into_iter().chain(steps::tables(name)?) {
        for step in rows.chunk_by(|_, (what, ..)| *what == AND) {
            let reads = async {
                for (_, resource, change) in step {
                    apply(client, *resource, &name, change).await?;
                }
                let after = reads_at_rest(manager, before).await?;
                Ok(after - std::mem::replace(&mut before, after))
            };
            outcomes.push((step[0].0, reads.await));
        }
    }
    Ok(outcomes)
}

async fn apply(client: &Client, resource: Resource<'static>, name: &str, change: &Change) -> Result<()> {
    let namespace = Some(NAMESPACE);
    let response = match change {
        Change::Create(object) => {
            client.create(resource, object["metadata"]["namespace"].as_str().or(namespace), object).await
        }
        Change::Patch(part, patch) => {
            client.patch(resource, namespace, name, *part, &Patch::Merge(patch.clone())).await
        }
        Change::Delete => client.delete(resource, namespace, name, &DeleteParams::default()).await,
        Change::Await(pointer, text) => {
            let check = async || {
                let object = match client.get(resource, namespace, name).await {
                    Err(error) if error.is_not_found() => Value::Null,
                    other => other?,
                };
                ensure!(object.pointer(pointer).unwrap_or(&Value::Null).to_string().contains(*text), "{object}");
                Ok(())
            };
            return within(STEP_TIMEOUT, &format!("{text} at {pointer}"), check).await;
        }
    };
    response.map(drop).with_context(|| format!("{} {name}", resource.kind))
}

/// Waits until the number of reads has passed `before` and stands still, and no sync waits or runs.
async fn reads_at_rest(manager: &Client, before: u64) -> Result<u64> {
    let (start, mut last, mut since) = (Instant::now(), before, Instant::now());
    let mut ticks = tokio::time::interval(POLL);
    loop {
        ticks.tick().await;
        let page = manager.get_text("/metrics").await?;
        let gauges = ["workqueue_depth", "workqueue_unfinished_work_seconds"];
        let busy = page.lines().find(|line| gauges.iter().any(|it| line.starts_with(it)) && !line.ends_with(" 0"));
        let reads = counter(&page, "corten_informer_reads_total")?;
        if busy.is_some() || reads != last || reads <= before {
            (last, since) = (reads, Instant::now());
        } else if since.elapsed() >= QUIET {
            return Ok(reads);
        }
        ensure!(start.elapsed() < TIMEOUT, "no rest after {reads} reads, of more than {before} expected: {busy:?}");
    }
}

async fn add_bystanders(client: &Client) -> Result<()> {
    const WRITERS: usize = 40;
    let write = async |first: usize| -> Result<()> {
        for number in (first..BYSTANDERS).step_by(WRITERS) {
            let name = format!("other-{number}");
            for (resource, change) in steps::bystanders(&name, number)? {
                apply(client, resource, &name, &change).await?;
            }
        }
        Ok(())
    };
    try_join_all((0..WRITERS).map(write)).await?;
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
