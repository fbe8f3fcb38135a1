//! Jobs, StatefulSets, budgets and autoscalers look at all their pods in a sync, but must not decode them again.

use anyhow::{Result, bail, ensure};
use apimachinery::meta;
use client::resource::{NAMESPACES, PODS};
use client::{Client, ListParams, Patch, Resource};
use serde_json::{Value, json};

use super::{BUDGETS, STATEFULSETS, TIMEOUT, counter, labels, reads_at_rest, workload};
use crate::control::bad_input::within;
use crate::control::rollouts;

const NAMESPACE: &str = "workloads";
const REPLICAS: u64 = 60;
/// Bytes in each pod, so that the cache keeps at most a quarter of them as trees.
const PADDING: usize = 32 << 10;
/// The counter is the whole process's, so periodic work of other controllers can spoil an attempt.
const ATTEMPTS: usize = 4;

const JOBS: Resource = Resource::new("batch", "v1", "jobs", "Job", true);
const AUTOSCALERS: Resource =
    Resource::new("autoscaling", "v2", "horizontalpodautoscalers", "HorizontalPodAutoscaler", true);
const DEFINITIONS: Resource =
    Resource::new("apiextensions.k8s.io", "v1", "customresourcedefinitions", "CustomResourceDefinition", false);
/// A custom resource stands in for an adapter: its list has the path and the shape of an external metric.
const LOADS: Resource = Resource::new("external.metrics.k8s.io", "v1beta1", "loads", "Load", true);

pub(super) async fn run(client: &Client, manager: &Client) -> Result<()> {
    create_workloads(client).await?;
    let (job, set) = (pods_of(client, "job").await?, pods_of(client, "set").await?);
    reads_at_rest(manager, 0).await?;
    let conditions = json!([{"type": "Ready", "status": "True"}]);
    let ready = Patch::Merge(json!({"status": {"phase": "Running", "conditions": conditions}}));
    decodes_few(manager, "one pod of a Job gets ready", async |attempt| {
        client.patch(PODS, Some(NAMESPACE), meta::name(&job[attempt]), Some("status"), &ready).await?;
        reports(client, JOBS, "job", "/ready", json!(attempt)).await
    })
    .await?;
    decodes_few(manager, "one pod of a StatefulSet with a budget gets ready", async |attempt| {
        client.patch(PODS, Some(NAMESPACE), meta::name(&set[attempt]), Some("status"), &ready).await?;
        reports(client, STATEFULSETS, "set", "/readyReplicas", json!(attempt)).await?;
        reports(client, BUDGETS, "set", "/currentHealthy", json!(attempt)).await
    })
    .await?;
    autoscale(client, manager).await
}

async fn create_workloads(client: &Client) -> Result<()> {
    client.create(NAMESPACES, None, &json!({"metadata": {"name": NAMESPACE}})).await?;
    rollouts::wait_for_service_account(client, NAMESPACE).await?;
    let [mut job, mut set] = ["job", "set"].map(workload);
    for each in [&mut job, &mut set] {
        each["spec"]["template"]["metadata"]["annotations"] = json!({"padding": "x".repeat(PADDING)});
    }
    job["spec"] = json!({"parallelism": REPLICAS, "template": job["spec"]["template"]});
    job["spec"]["template"]["spec"]["restartPolicy"] = "Never".into();
    set["spec"]["replicas"] = REPLICAS.into();
    set["spec"]["podManagementPolicy"] = "Parallel".into();
    let budget =
        json!({"metadata": {"name": "set"}, "spec": {"maxUnavailable": 1, "selector": {"matchLabels": labels("set")}}});
    for (resource, object) in [(JOBS, job), (STATEFULSETS, set), (BUDGETS, budget)] {
        client.create(resource, Some(NAMESPACE), &object).await?;
    }
    reports(client, JOBS, "job", "/active", json!(REPLICAS)).await?;
    reports(client, STATEFULSETS, "set", "/replicas", json!(REPLICAS)).await?;
    reports(client, BUDGETS, "set", "/expectedPods", json!(REPLICAS)).await
}

async fn autoscale(client: &Client, manager: &Client) -> Result<()> {
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"value": {"type": "string"}}}});
    let name = format!("{}.{}", LOADS.plural, LOADS.group);
    let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": DEFINITIONS.kind,
        "metadata": {"name": name, "annotations": {"api-approved.kubernetes.io": "unapproved"}},
        "spec": {"group": LOADS.group, "scope": "Namespaced", "names": {"plural": LOADS.plural, "kind": LOADS.kind},
                 "versions": [{"name": LOADS.version, "served": true, "storage": true, "schema": schema}]}});
    client.create(DEFINITIONS, None, &definition).await?;
    let load = json!({"apiVersion": format!("{}/{}", LOADS.group, LOADS.version), "kind": LOADS.kind,
                      "metadata": {"name": "set"}, "value": "99m"});
    within(TIMEOUT, "the metric is served", async || Ok(client.create(LOADS, Some(NAMESPACE), &load).await?)).await?;
    let autoscaler = |value: &str| {
        let source = json!({"metric": {"name": LOADS.plural}, "target": {"type": "Value", "value": value}});
        json!({"metadata": {"name": "set"}, "spec": {"minReplicas": REPLICAS, "maxReplicas": REPLICAS,
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "set"},
            "metrics": [{"type": "External", "external": source}]}})
    };
    let measured = "/currentMetrics/0/external/current/value";
    client.create(AUTOSCALERS, Some(NAMESPACE), &autoscaler("99m")).await?;
    reports(client, AUTOSCALERS, "set", measured, json!("99m")).await?;
    decodes_few(manager, "an autoscaler measures again", async |attempt| {
        let value = format!("{attempt}m");
        client.patch(LOADS, Some(NAMESPACE), "set", None, &Patch::Merge(json!({"value": value}))).await?;
        // A new target spares the wait for the next period.
        client.patch(AUTOSCALERS, Some(NAMESPACE), "set", None, &Patch::Merge(autoscaler(&value))).await?;
        reports(client, AUTOSCALERS, "set", measured, json!(value)).await
    })
    .await
}

/// `change` gets the number of the attempt, from 1, and returns when the controllers have answered it.
async fn decodes_few(manager: &Client, what: &str, change: impl AsyncFn(usize) -> Result<()>) -> Result<()> {
    let decodings = async || counter(&manager.get_text("/metrics").await?, "corten_informer_decodings_total");
    for attempt in 1..=ATTEMPTS {
        let before = decodings().await?;
        change(attempt).await?;
        let decoded = decodings().await? - before;
        println!("  {decoded:>5} decodings: {what}");
        if decoded < REPLICAS / 2 {
            return Ok(());
        }
    }
    bail!("the controllers decode the workload's pods when {what}")
}

async fn pods_of(client: &Client, name: &str) -> Result<Vec<Value>> {
    let params = ListParams { label_selector: format!("name={name}"), ..ListParams::default() };
    Ok(client.list(PODS, Some(NAMESPACE), &params).await?.items)
}

/// Waits for a value at a JSON pointer into an object's status.
async fn reports(client: &Client, resource: Resource<'static>, name: &str, pointer: &str, value: Value) -> Result<()> {
    within(TIMEOUT, &format!("the {} reports {value} at {pointer}", resource.kind), async || {
        let status = client.get(resource, Some(NAMESPACE), name).await?["status"].take();
        ensure!(status.pointer(pointer) == Some(&value), "{status}");
        Ok(())
    })
    .await
}
