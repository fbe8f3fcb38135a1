//! Measures time and memory for scaling large Deployments up and down on hollow nodes.
//!
//! Hollow nodes are simulated: they report pods as running without starting containers. The API server, store,
//! scheduler and controller manager are real local processes.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use client::resource::{DEPLOYMENTS, NAMESPACES};
use client::{Client, ListParams, Patch};
use serde_json::json;
use tests::support::hollow;
use tests::support::stack::Stack;

/// Simulated delay from binding to Running.
pub const POD_START_DELAY: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(900);
pub const NAMESPACE: &str = "bench";
/// The wait before idle memory is measured. The allocator returns freed pages to the kernel within this time.
const SETTLING_TIME: Duration = Duration::from_secs(5);

/// Scales `deployments` Deployments to a total of `pods` pods, then to zero.
pub async fn run(corten: &Path, nodes: usize, pods: usize, deployments: usize) -> Result<()> {
    let mut stack = Stack::start_api(corten, &[], &[]).await?;
    let hollow_nodes = hollow::start_with_controllers(&mut stack, nodes, POD_START_DELAY).await?;
    let client = stack.client()?;
    // The label multiplies the namespace's resource limits (see `docs/cluster/namespace-budgets.md`) by 100.
    let metadata = json!({"name": NAMESPACE, "labels": {(node_services::budget::LABEL): "100"}});
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata});
    client.create(NAMESPACES, None, &namespace).await?;
    println!("{nodes} nodes, {pods} pods of {deployments} Deployments");
    report(&stack, "idle");
    let begun = Instant::now();
    let replicas = pods / deployments;
    for number in 0..deployments {
        client.create(DEPLOYMENTS, Some(NAMESPACE), &deployment(number, replicas)).await?;
    }
    until_available(&client, replicas * deployments, begun).await?;
    println!("  all available after {:.1} s", begun.elapsed().as_secs_f64());
    report(&stack, "with all of them");
    tokio::time::sleep(SETTLING_TIME).await;
    report(&stack, "and at rest");
    let begun = Instant::now();
    for number in 0..deployments {
        let scale_to_zero = Patch::Merge(json!({"spec": {"replicas": 0}}));
        client.patch(DEPLOYMENTS, Some(NAMESPACE), &format!("web-{number}"), None, &scale_to_zero).await?;
    }
    until_available(&client, 0, begun).await?;
    println!("  none left after {:.1} s", begun.elapsed().as_secs_f64());
    tokio::time::sleep(SETTLING_TIME).await;
    report(&stack, "afterwards");
    hollow_nodes.abort();
    Ok(())
}

pub fn deployment(number: usize, replicas: usize) -> serde_json::Value {
    let labels = json!({"app": format!("web-{number}")});
    let container = json!({"name": "c", "image": "example.com/c:1", "env": [{"name": "A", "value": "b"}],
        "ports": [{"name": "http", "containerPort": 80}],
        "resources": {"requests": {"cpu": "1m", "memory": "1Mi"}, "limits": {"memory": "64Mi"}},
        "readinessProbe": {"httpGet": {"path": "/", "port": "http"}}});
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": format!("web-{number}")},
        "spec": {"replicas": replicas, "selector": {"matchLabels": labels},
                 "template": {"metadata": {"labels": labels}, "spec": {"containers": [container]}}},
    })
}

/// Waits until exactly `expected` replicas exist and all of them are available.
pub async fn until_available(client: &Client, expected: usize, begun: Instant) -> Result<()> {
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    loop {
        ticks.tick().await;
        let all = client.list(DEPLOYMENTS, Some(NAMESPACE), &ListParams::default()).await?.items;
        let sum = |field: &str| all.iter().filter_map(|d| d["status"][field].as_u64()).sum::<u64>();
        let existing = sum("replicas");
        let available = sum("availableReplicas");
        if existing == expected as u64 && available == existing {
            return Ok(());
        }
        ensure!(begun.elapsed() < TIMEOUT, "{existing} replicas, {available} available, not {expected}");
    }
}

pub fn report(stack: &Stack, when: &str) {
    for ((name, [resident, anonymous]), (_, seconds)) in stack.memory_in_detail().iter().zip(stack.cpu_usage()) {
        println!(
            "  {when:<18} {name:<24} {resident:>5} MiB resident, {anonymous:>5} MiB anonymous, {seconds:>7.2} s CPU"
        );
    }
}
