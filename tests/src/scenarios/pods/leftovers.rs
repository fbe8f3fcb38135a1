//! A pod deleted at any point of its startup leaks no process, interface, mount, cgroup, socket, directory or nftables
//! rule.
//!
//! `--rounds 1000` deletes that many starting pods instead of a few.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use client::resource::PODS;
use client::{Client, DeleteParams};
use controller::{Change, Informer, InformerParams};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use fuzzing::Random;
use serde_json::{Value, json};

use super::workload;
use crate::context::{Context, TIMEOUT};
use crate::runner::options;
use crate::support::inspector;

const FEW: usize = 32;
/// Number of concurrent pods.
const AT_A_TIME: usize = 12;
/// Upper bound of a pod's startup time on an idle node.
const LATEST_MS: usize = 1500;

pub fn run(context: &Context) -> Result<()> {
    // Warm up, so that state created on first use is not mistaken for a leak.
    workload::bring_up(context)?;
    workload::take_down(context)?;
    inspector::with_inspector(context, || compare(context))
}

fn compare(context: &Context) -> Result<()> {
    let mut before = inspector::content(context)?;
    context.eventually("a node at rest", || {
        let now = inspector::content(context)?;
        let same = now == before;
        before = now;
        let busy = before.iter().any(|line| line.contains("interface veth"));
        ensure!(same && !busy, "{before:?}");
        Ok(())
    })?;
    workload::bring_up(context)?;
    let during = inspector::content(context)?;
    let runtime_state = if options().crio.is_some() { "state run/crio/" } else { "state run/containerd/s/" };
    for kind in ["interface veth", "mount /", "cgroup /", "nftables ", runtime_state] {
        let seen = during.difference(&before).any(|line| line.starts_with(kind));
        ensure!(seen, "no {kind:?} of the workload was observed: {during:?}");
    }
    workload::take_down(context)?;
    let pods = options().rounds.unwrap_or(FEW);
    let start = Instant::now();
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(short_lived_pods(context, pods))?;
    println!("  {pods} pods came and went in {:.0} s", start.elapsed().as_secs_f64());
    let start = Instant::now();
    inspector::wait_for_cleanup(context, &before)?;
    println!("  nothing was left after {:.0} s", start.elapsed().as_secs_f64());
    Ok(())
}

/// Creates pods and deletes each at a random point of its startup.
async fn short_lived_pods(context: &Context, pods: usize) -> Result<()> {
    let client = Client::from_kubeconfig(&context.cluster.kubeconfig())?;
    let selected = InformerParams { label_selector: "app=fleeting".into(), ..InformerParams::default() };
    let seen = Informer::start(client.clone(), PODS, selected);
    seen.synced().await;
    let mut random = Random(options().seed.unwrap_or(1));
    let lives: Vec<_> = (0..pods).map(|n| (n, Duration::from_millis(random.below(LATEST_MS) as u64))).collect();
    let all = stream::iter(lives).map(|(n, lifetime)| {
        let pod = pod(&format!("fleeting-{n}"), &context.node().name);
        let client = &client;
        let seen = &seen;
        async move {
            let gone = tokio::time::timeout(TIMEOUT, live(client, seen, &pod, lifetime)).await;
            gone.context("the pod is still there")
                .and_then(|lived| lived)
                .with_context(|| format!("{pod}, {lifetime:?}"))
        }
    });
    all.buffer_unordered(AT_A_TIME).try_collect().await
}

fn pod(name: &str, node: &str) -> Value {
    let container = json!({"name": "main", "image": "corten.local/test-web:v1", "args": ["sleep"],
        "volumeMounts": [{"name": "memory", "mountPath": "/memory"}]});
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": "fleeting"}},
        "spec": {"nodeName": node, "terminationGracePeriodSeconds": 1, "containers": [container],
            "volumes": [{"name": "memory", "emptyDir": {"medium": "Memory"}}]},
    })
}

/// Creates and deletes one pod and waits until it is gone. The deletion must not abort an operation in progress.
async fn live(client: &Client, seen: &Informer, pod: &Value, lifetime: Duration) -> Result<()> {
    let mut changes = seen.subscribe();
    client.create(PODS, Some("default"), pod).await?;
    tokio::time::sleep(lifetime).await;
    let name = &pod["metadata"]["name"];
    client.delete(PODS, Some("default"), name.as_str().unwrap_or_default(), &DeleteParams::default()).await?;
    while let Some(change) = changes.recv().await {
        let object = change.object();
        if object["metadata"]["name"] != *name {
            continue;
        }
        let end = &object["status"]["containerStatuses"][0]["state"]["terminated"];
        ensure!(end["reason"] != "StartError", "{end}");
        if matches!(change, Change::Deleted(_)) {
            return Ok(());
        }
    }
    Ok(())
}
