//! Pod admission, pod templates and scheduling.

use anyhow::{Result, ensure};
use client::resource::{CONFIGMAPS, NODES, PODS, SECRETS};
use client::{ListParams, Resource};
use serde_json::{Value, json};

use super::fixture::{Fixture, expect_rejected, expect_subset};
use super::{Test, table};

pub const TESTS: &[Test] = table! {
    "[sig-architecture] Conformance Tests should have at least two untainted nodes" => nodes(),
    "[sig-node] Pods Extended Pods Set QOS Class should be set on Pods with matching resource requests and limits for memory and cpu" => guaranteed(),
    "[sig-node] Sysctls [LinuxOnly] should reject invalid sysctls [NodeConformance]" => sysctls(),
    "[sig-node] RuntimeClass should reject a Pod requesting a non-existent RuntimeClass [NodeConformance]" => no_class(),
    "[sig-node] RuntimeClass should reject a Pod requesting a deleted RuntimeClass [NodeConformance]" => deleted_class(),
    "[sig-node] RuntimeClass should schedule a Pod requesting a RuntimeClass without PodOverhead [NodeConformance]" => with_class(None),
    "[sig-node] RuntimeClass should schedule a Pod requesting a RuntimeClass and initialize its Overhead [NodeConformance]" => with_class(Some(json!({"cpu": "10m", "memory": "1Mi"}))),
    "[sig-scheduling] LimitRange should create a LimitRange with defaults and ensure pod has those defaults applied." => limits(),
    "[sig-node] ConfigMap should fail to create ConfigMap with empty key" => empty_key(CONFIGMAPS),
    "[sig-node] Secrets should fail to create secret due to empty secret key" => empty_key(SECRETS),
    "[sig-storage] ConfigMap should be immutable if `immutable` field is set" => immutable(CONFIGMAPS),
    "[sig-storage] Secrets should be immutable if `immutable` field is set" => immutable(SECRETS),
};

const CLASSES: Resource = Resource::new("node.k8s.io", "v1", "runtimeclasses", "RuntimeClass", false);
const LIMITS: Resource = Resource::new("", "v1", "limitranges", "LimitRange", true);

fn pod(name: &str, resources: Value) -> Value {
    let container = json!({"name": "c", "image": "example.com/c:1", "resources": resources});
    json!({"metadata": {"name": name}, "spec": {"containers": [container]}})
}

async fn nodes(fixture: Fixture) -> Result<()> {
    let ready = |node: &&Value| {
        apimachinery::meta::is_condition_true(node, "Ready")
            && node["spec"]["unschedulable"] != true
            && node["spec"]["taints"].as_array().is_none_or(Vec::is_empty)
    };
    fixture.until_listed(NODES, ListParams::default(), |nodes| nodes.iter().filter(ready).count() >= 2).await.map(drop)
}

async fn guaranteed(fixture: Fixture) -> Result<()> {
    let same = json!({"cpu": "100m", "memory": "100Mi"});
    fixture.create(PODS, &pod("pod", json!({"requests": same, "limits": same}))).await?;
    expect_subset(&fixture.get(PODS, "pod").await?, &json!({"status": {"qosClass": "Guaranteed"}}))
}

async fn sysctls(fixture: Fixture) -> Result<()> {
    let mut pod = pod("pod", json!({}));
    let sysctl = |name: &str| json!({"name": name, "value": "1"});
    let names = ["foo-", "kernel.shmmax", "safe-and-unsafe", "bar.."];
    pod["spec"]["securityContext"] = json!({"sysctls": names.map(sysctl)});
    let message = expect_rejected(fixture.create(PODS, &pod).await, 422)?;
    for (name, wrong) in names.iter().zip([true, false, false, true]) {
        ensure!(message.contains(&format!("Invalid value: \"{name}\"")) == wrong, "about {name}: {message}");
    }
    Ok(())
}

/// Builds a pod that uses the fixture's RuntimeClass.
fn pod_with_runtime_class(fixture: &Fixture) -> Value {
    let mut pod = pod("pod", json!({}));
    pod["spec"]["runtimeClassName"] = json!(fixture.namespace);
    pod
}

async fn no_class(fixture: Fixture) -> Result<()> {
    expect_rejected(fixture.create(PODS, &pod_with_runtime_class(&fixture)).await, 403).map(drop)
}

async fn deleted_class(fixture: Fixture) -> Result<()> {
    fixture.create(CLASSES, &json!({"metadata": {"name": fixture.namespace}, "handler": "runc"})).await?;
    fixture.delete(CLASSES, &fixture.namespace).await?;
    fixture.until(CLASSES, &fixture.namespace, Value::is_null).await?;
    // The server's cache may lag briefly, as upstream's does.
    no_class(fixture).await
}

async fn with_class(fixture: Fixture, overhead: Option<Value>) -> Result<()> {
    let mut class = json!({"metadata": {"name": fixture.namespace}, "handler": "test-handler"});
    if let Some(overhead) = &overhead {
        class["overhead"] = json!({"podFixed": overhead});
    }
    fixture.create(CLASSES, &class).await?;
    fixture.create(PODS, &pod_with_runtime_class(&fixture)).await?;
    let placed = fixture.until(PODS, "pod", |pod| pod["spec"]["nodeName"].is_string()).await?;
    ensure!(placed["spec"].get("overhead") == overhead.as_ref(), "{placed}");
    Ok(())
}

fn amounts([cpu, memory, storage]: [&str; 3]) -> Value {
    let named = [("cpu", cpu), ("memory", memory), ("ephemeral-storage", storage)];
    named
        .into_iter()
        .filter(|(_, amount)| !amount.is_empty())
        .map(|(name, amount)| (name.to_owned(), json!(amount)))
        .collect()
}

async fn limits(fixture: Fixture) -> Result<()> {
    let most = amounts(["500m", "500Mi", "500Gi"]);
    let usual = amounts(["100m", "200Mi", "200Gi"]);
    let mut watch = fixture.watch(LIMITS, "", "").await?;
    let limit = json!({"type": "Container", "min": amounts(["50m", "100Mi", "100Gi"]), "max": most, "default": most,
                       "defaultRequest": usual});
    let created = fixture.create(LIMITS, &json!({"metadata": {"name": "range"}, "spec": {"limits": [limit]}})).await?;
    watch.expect_event(client::WatchKind::Added, &created).await?;
    expect_subset(&fixture.get(LIMITS, "range").await?, &json!({"spec": {"limits": [limit]}}))?;
    let resources = |pod: &Value| pod["spec"]["containers"][0]["resources"].clone();
    let plain = fixture.create(PODS, &pod("no-resources", json!({}))).await?;
    ensure!(resources(&plain) == json!({"requests": usual, "limits": most}), "{plain}");
    let partial = json!({"requests": amounts(["", "150Mi", "150Gi"]), "limits": amounts(["300m", "", ""])});
    let partial = fixture.create(PODS, &pod("partial-resources", partial)).await?;
    // A missing request defaults to the limit.
    let merged =
        json!({"requests": amounts(["300m", "150Mi", "150Gi"]), "limits": amounts(["300m", "500Mi", "500Gi"])});
    ensure!(resources(&partial) == merged, "{partial}");
    let little = pod("little", json!({"requests": amounts(["10m", "50Mi", "50Gi"])}));
    let much = pod("much", json!({"requests": amounts(["600m", "600Mi", "600Gi"])}));
    expect_rejected(fixture.create(PODS, &little).await, 403)?;
    expect_rejected(fixture.create(PODS, &much).await, 422)?;
    let less = amounts(["9m", "49Mi", "49Gi"]);
    fixture.change(LIMITS, "range", None, |range| range["spec"]["limits"][0]["min"] = less.clone()).await?;
    fixture.create(PODS, &little).await?;
    expect_rejected(fixture.create(PODS, &much).await, 422)?;
    fixture.delete(LIMITS, "range").await?;
    ensure!(fixture.list(LIMITS, "").await?.is_empty(), "the object still exists");
    fixture.create(PODS, &much).await.map(drop)
}

async fn empty_key(fixture: Fixture, resource: Resource<'_>) -> Result<()> {
    expect_rejected(
        fixture.create(resource, &json!({"metadata": {"name": "empty"}, "data": {"": "dmFsdWU="}})).await,
        422,
    )
    .map(drop)
}

async fn immutable(fixture: Fixture, resource: Resource<'_>) -> Result<()> {
    let set = async |field: &str, value: Value| {
        fixture.change(resource, "fixed", None, |object| object[field] = value.clone()).await
    };
    fixture.create(resource, &json!({"metadata": {"name": "fixed"}, "data": {"a": "dmFsdWU="}})).await?;
    set("data", json!({"a": "dmFsdWUy"})).await?;
    set("immutable", json!(true)).await?;
    expect_rejected(set("data", json!({"a": "dmFsdWUz"})).await, 422)?;
    expect_rejected(set("immutable", json!(false)).await, 422)?;
    expect_rejected(set("immutable", Value::Null).await, 422)?;
    let labelled = fixture.change(resource, "fixed", None, |object| object["metadata"]["labels"] = json!({"a": "b"}));
    expect_subset(&labelled.await?, &json!({"metadata": {"labels": {"a": "b"}}, "data": {"a": "dmFsdWUy"}}))?;
    fixture.delete(resource, "fixed").await
}
