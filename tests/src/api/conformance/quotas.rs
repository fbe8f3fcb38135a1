//! ResourceQuota usage, scopes and enforcement.

use anyhow::{Context as _, Result, ensure};
use client::resource::{CONFIGMAPS, PODS, REPLICASETS, SECRETS, SERVICES};
use client::{Patch, Resource};
use serde_json::{Value, json};

use super::fixture::{Fixture, expect_rejected, expect_subset, has_subset};
use super::{Test, table};

pub const TESTS: &[Test] = table! {
    "[sig-api-machinery] ResourceQuota should create a ResourceQuota and ensure its status is promptly calculated." => object_count(QUOTAS, "resourcequotas"),
    "[sig-api-machinery] ResourceQuota should create a ResourceQuota and capture the life of a secret." => object_count(SECRETS, "secrets"),
    "[sig-api-machinery] ResourceQuota should create a ResourceQuota and capture the life of a configMap." => object_count(CONFIGMAPS, "configmaps"),
    "[sig-api-machinery] ResourceQuota should create a ResourceQuota and capture the life of a replication controller." => object_count(CONTROLLERS, "replicationcontrollers"),
    "[sig-api-machinery] ResourceQuota should create a ResourceQuota and capture the life of a replica set." => object_count(REPLICASETS, "count/replicasets.apps"),
    "[sig-api-machinery] ResourceQuota should create a ResourceQuota and capture the life of a service." => services(),
    "[sig-api-machinery] ResourceQuota should create a ResourceQuota and capture the life of a pod." => pod(),
    "[sig-api-machinery] ResourceQuota should verify ResourceQuota with best effort scope." => quota_scopes(["BestEffort", "NotBestEffort"], [best_effort, burstable]),
    "[sig-api-machinery] ResourceQuota should verify ResourceQuota with terminating scopes." => quota_scopes(["NotTerminating", "Terminating"], [burstable, terminating]),
    "[sig-api-machinery] ResourceQuota should apply changes to a resourcequota status" => status(),
    "[sig-apps] ReplicationController should surface a failure condition on a common issue like exceeded quota" => exceeded_quota_condition(),
};

const QUOTAS: Resource = Resource::new("", "v1", "resourcequotas", "ResourceQuota", true);
const CONTROLLERS: Resource = Resource::new("", "v1", "replicationcontrollers", "ReplicationController", true);

async fn quota(fixture: &Fixture, name: &str, spec: Value) -> Result<()> {
    fixture.create(QUOTAS, &json!({"metadata": {"name": name}, "spec": spec})).await.map(drop)
}

/// Creates the quota that most tests use.
async fn full_quota(fixture: &Fixture) -> Result<()> {
    let hard = json!({
        "pods": "5", "services": "10", "services.nodeports": "1", "services.loadbalancers": "1", "replicationcontrollers": "10",
        "resourcequotas": "2", "cpu": "1", "memory": "500Mi", "configmaps": "10", "secrets": "10", "persistentvolumeclaims": "10",
        "requests.storage": "10Gi", "requests.ephemeral-storage": "50Gi", "count/replicasets.apps": "5",
        "requests.example.com/dongle": "3",
    });
    quota(fixture, "test-quota", json!({"hard": hard})).await
}

/// Waits until this much of a quota is used.
async fn wait_for_usage(fixture: &Fixture, quota: &str, expected: Value) -> Result<()> {
    let found = fixture.until(QUOTAS, quota, |quota| has_subset(&quota["status"]["used"], &expected)).await;
    found.map(drop).with_context(|| format!("expected usage {expected} in {quota}"))
}

/// Builds a minimal object without dependencies.
fn minimal_object(resource: Resource<'_>, name: &str) -> Value {
    let template = json!({"metadata": {"labels": {"name": name}}, "spec": {"containers": [{"name": "c", "image": "example.com/c:1"}]}});
    let spec = match resource.plural {
        "replicasets" => json!({"replicas": 0, "selector": {"matchLabels": {"name": name}}, "template": template}),
        "replicationcontrollers" => json!({"replicas": 0, "selector": {"name": name}, "template": template}),
        "resourcequotas" => json!({"hard": {}}),
        _ => return json!({"metadata": {"name": name}}),
    };
    json!({"metadata": {"name": name}, "spec": spec})
}

async fn object_count(fixture: Fixture, resource: Resource<'_>, key: &str) -> Result<()> {
    full_quota(&fixture).await?;
    let before = fixture.list(resource, "").await?.len();
    let count = |count: usize| json!({"resourcequotas": "1", key: count.to_string()});
    wait_for_usage(&fixture, "test-quota", count(before)).await?;
    let one_more = json!({key: (before + 1).to_string()});
    fixture.create(resource, &minimal_object(resource, "counted")).await?;
    wait_for_usage(&fixture, "test-quota", one_more).await?;
    fixture.delete(resource, "counted").await?;
    wait_for_usage(&fixture, "test-quota", count(before)).await
}

async fn services(fixture: Fixture) -> Result<()> {
    full_quota(&fixture).await?;
    wait_for_usage(&fixture, "test-quota", json!({"services": "0"})).await?;
    let service = |kind: &str| json!({"metadata": {"name": kind.to_lowercase()}, "spec": {"type": kind, "ports": [{"port": 80}]}});
    fixture.create(SERVICES, &service("ClusterIP")).await?;
    fixture.create(SERVICES, &service("NodePort")).await?;
    // It would need a second node port.
    expect_rejected(fixture.create(SERVICES, &service("LoadBalancer")).await, 403)?;
    wait_for_usage(
        &fixture,
        "test-quota",
        json!({"services": "2", "services.nodeports": "1", "services.loadbalancers": "0"}),
    )
    .await?;
    fixture.delete(SERVICES, "clusterip").await?;
    fixture.delete(SERVICES, "nodeport").await?;
    wait_for_usage(&fixture, "test-quota", json!({"services": "0", "services.nodeports": "0"})).await
}

fn pod_with(name: &str, resources: Value) -> Value {
    let container = json!({"name": "c", "image": "example.com/c:1", "resources": resources});
    json!({"metadata": {"name": name}, "spec": {"containers": [container]}})
}

async fn pod(fixture: Fixture) -> Result<()> {
    const DONGLE: &str = "example.com/dongle";
    full_quota(&fixture).await?;
    wait_for_usage(&fixture, "test-quota", json!({"pods": "0"})).await?;
    let resources = |cpu: &str, memory: &str, dongles: &str| {
        json!({"requests": {"cpu": cpu, "memory": memory, "ephemeral-storage": "30Gi", DONGLE: dongles},
               "limits": {DONGLE: dongles}})
    };
    fixture.create(PODS, &pod_with("test-pod", resources("500m", "252Mi", "2"))).await?;
    let usage = json!({"pods": "1", "cpu": "500m", "memory": "252Mi", "requests.ephemeral-storage": "30Gi",
                       "requests.example.com/dongle": "2"});
    wait_for_usage(&fixture, "test-quota", usage.clone()).await?;
    let too_much = json!({"requests": {"cpu": "600m", "memory": "100Mi", "ephemeral-storage": "1Gi"}});
    expect_rejected(fixture.create(PODS, &pod_with("fail-pod", too_much)).await, 403)?;
    expect_rejected(fixture.create(PODS, &pod_with("fail-pod", resources("500m", "100Mi", "2"))).await, 403)?;
    let requests = json!({"cpu": "100m", "memory": "100Mi", "ephemeral-storage": "10Gi"});
    let less = |pod: &mut Value| pod["spec"]["containers"][0]["resources"]["requests"] = requests.clone();
    expect_rejected(fixture.change(PODS, "test-pod", None, less).await, 422)?;
    wait_for_usage(&fixture, "test-quota", usage).await?;
    fixture.kill(PODS, "test-pod").await?;
    wait_for_usage(
        &fixture,
        "test-quota",
        json!({"pods": "0", "cpu": "0", "memory": "0", "requests.ephemeral-storage": "0",
                                       "requests.example.com/dongle": "0"}),
    )
    .await
}

fn best_effort() -> Value {
    pod_with("best-effort", json!({}))
}

fn burstable() -> Value {
    pod_with(
        "burstable",
        json!({"requests": {"cpu": "500m", "memory": "200Mi"}, "limits": {"cpu": "1", "memory": "400Mi"}}),
    )
}

fn terminating() -> Value {
    let mut pod = burstable();
    pod["spec"]["activeDeadlineSeconds"] = json!(3600);
    pod
}

/// Of two quotas, each counts one of two pods.
async fn quota_scopes(fixture: Fixture, scopes: [&str; 2], pods: [fn() -> Value; 2]) -> Result<()> {
    let names = ["first", "second"];
    for (name, scope) in names.iter().zip(scopes) {
        // The BestEffort scope can only limit the pod count; other scopes also track requests.
        let hard = match scopes[0] {
            "BestEffort" => json!({"pods": "5"}),
            _ => {
                json!({"pods": "5", "requests.cpu": "1", "requests.memory": "500Mi", "limits.cpu": "2", "limits.memory": "1Gi"})
            }
        };
        quota(&fixture, name, json!({"hard": hard, "scopes": [scope]})).await?;
        wait_for_usage(&fixture, name, json!({"pods": "0"})).await?;
    }
    for (own, pod) in pods.iter().enumerate() {
        let created = fixture.create(PODS, &pod()).await?;
        let usage = match scopes[0] {
            "BestEffort" => json!({"pods": "1"}),
            _ => {
                json!({"pods": "1", "requests.cpu": "500m", "requests.memory": "200Mi", "limits.cpu": "1", "limits.memory": "400Mi"})
            }
        };
        wait_for_usage(&fixture, names[own], usage).await?;
        wait_for_usage(&fixture, names[1 - own], json!({"pods": "0"})).await?;
        fixture.kill(PODS, created["metadata"]["name"].as_str().unwrap_or_default()).await?;
        wait_for_usage(&fixture, names[own], json!({"pods": "0"})).await?;
    }
    Ok(())
}

/// A written status is visible until the controller reconciles it.
async fn status(fixture: Fixture) -> Result<()> {
    let hard = |cpu: &str, memory: &str| json!({"hard": {"cpu": cpu, "memory": memory}});
    let mut watch = fixture.watch(QUOTAS, "", "").await?;
    quota(&fixture, "test", hard("500m", "500Mi")).await?;
    let first = json!({"spec": hard("500m", "500Mi"), "status": hard("500m", "500Mi")});
    let written =
        fixture.change(QUOTAS, "test", Some("status"), |quota| quota["status"] = hard("500m", "500Mi")).await?;
    expect_subset(&written, &first)?;
    watch.until(|event| has_subset(&event.object, &first)).await?;
    let second = json!({"spec": hard("1", "1Gi"), "status": hard("1", "1Gi")});
    fixture.patch(QUOTAS, "test", None, Patch::Strategic(json!({"spec": hard("1", "1Gi")}))).await?;
    fixture.patch(QUOTAS, "test", Some("status"), Patch::Strategic(json!({"status": hard("1", "1Gi")}))).await?;
    watch.until(|event| has_subset(&event.object, &second)).await?;
    let read = fixture.client.get_raw(&QUOTAS.path(fixture.scope(), Some("test"), Some("status"))).await?;
    expect_subset(&read, &second)?;
    let wrong = json!({"spec": hard("1", "1Gi"), "status": hard("2", "2Gi")});
    let written =
        fixture.patch(QUOTAS, "test", Some("status"), Patch::Strategic(json!({"status": hard("2", "2Gi")}))).await?;
    expect_subset(&written, &wrong)?;
    watch.until(|event| has_subset(&event.object, &wrong)).await?;
    fixture.until(QUOTAS, "test", |quota| has_subset(quota, &second)).await.map(drop)
}

async fn exceeded_quota_condition(fixture: Fixture) -> Result<()> {
    quota(&fixture, "condition-test", json!({"hard": {"pods": "2"}})).await?;
    wait_for_usage(&fixture, "condition-test", json!({"pods": "0"})).await?;
    let mut controller = minimal_object(CONTROLLERS, "condition-test");
    controller["spec"]["replicas"] = json!(3);
    fixture.create(CONTROLLERS, &controller).await?;
    let fails = |controller: &Value| apimachinery::meta::condition(controller, "ReplicaFailure").is_some();
    let failing = fixture.until(CONTROLLERS, "condition-test", fails).await?;
    ensure!(failing["status"]["observedGeneration"] == 1, "{failing}");
    fixture.patch(CONTROLLERS, "condition-test", None, Patch::Merge(json!({"spec": {"replicas": 2}}))).await?;
    fixture.until(CONTROLLERS, "condition-test", |controller| !fails(controller)).await.map(drop)
}
