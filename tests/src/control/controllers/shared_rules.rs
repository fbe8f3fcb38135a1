//! Unusual objects that admission, the controllers and the scheduler must read alike.

use anyhow::{Result, ensure};
use client::Resource;
use client::resource::{PERSISTENTVOLUMECLAIMS, PODS};
use serde_json::json;

use super::nodes::QUOTAS;
use super::storage::{CLASSES, claim, pod};
use super::{Fixture, HOLLOW_NODES, PROPAGATION_TIMEOUT, idle_template, node, template};
use crate::control::bad_input::within;

const DAEMONSETS: Resource<'static> = Resource::new("apps", "v1", "daemonsets", "DaemonSet", true);

/// The first pod is older than the quotas, so the controller counts it. Admission charges the second.
pub(super) async fn quota_usage(fixture: &Fixture) -> Result<()> {
    let mut pod = idle_template("counted");
    pod["metadata"]["generateName"] = "counted-".into();
    pod["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "0"}, "limits": {"example.com/x": "1"}});
    fixture.create(PODS, pod.clone()).await?;
    for (name, spec) in [
        ("best-effort", json!({"hard": {"pods": "2"}, "scopes": ["BestEffort"]})),
        ("extended", json!({"hard": {"requests.example.com/x": "2", "limits.example.com/x": "1"}})),
    ] {
        fixture.create(QUOTAS, json!({"metadata": {"name": name}, "spec": spec})).await?;
    }
    let counted = async |count: &str| {
        fixture.until(QUOTAS, "best-effort", &[("/status/used", json!({"pods": count}))]).await?;
        fixture.until(QUOTAS, "extended", &[("/status/used", json!({"requests.example.com/x": count}))]).await
    };
    counted("1").await?;
    fixture.create(PODS, pod).await?;
    counted("2").await.map(drop)
}

/// A node's name may be longer than a label's value.
pub(super) async fn long_node_name(fixture: &Fixture) -> Result<()> {
    let field = |operator: &str, name: String| json!({"key": "metadata.name", "operator": operator, "values": [name]});
    let term = json!({"matchFields": [field("In", node(HOLLOW_NODES - 1)), field("NotIn", "a.".repeat(40) + "a")]});
    let required = json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}});
    let mut pod = template("picky");
    pod["spec"]["affinity"] = json!({"nodeAffinity": required});
    let spec = json!({"selector": {"matchLabels": {"app": "picky"}}, "template": pod});
    fixture.create(DAEMONSETS, json!({"metadata": {"name": "picky"}, "spec": spec})).await?;
    fixture.until(DAEMONSETS, "picky", &[("/status/desiredNumberScheduled", 1.into())]).await?;
    pod["metadata"] = json!({"name": "alone"});
    fixture.create(PODS, pod).await?;
    fixture.until(PODS, "alone", &[("/status/phase", "Running".into())]).await.map(drop)
}

/// If only the volume controller saw the class in the annotation, it and the scheduler would wait for each other.
pub(super) async fn annotated_class(fixture: &Fixture) -> Result<()> {
    let class = json!({"metadata": {"name": "delayed"}, "provisioner": "example.com/disks",
        "volumeBindingMode": "WaitForFirstConsumer"});
    fixture.create(CLASSES, class).await?;
    let metadata = json!({"name": "data", "annotations": {"volume.beta.kubernetes.io/storage-class": "delayed"}});
    fixture.create(PERSISTENTVOLUMECLAIMS, json!({"metadata": metadata, "spec": claim(json!(null))})).await?;
    let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data"}});
    fixture.create(PODS, pod(template("user"), volume)).await?;
    within(PROPAGATION_TIMEOUT, "a node for the claim", async || {
        let claim = fixture.get(PERSISTENTVOLUMECLAIMS, "data").await?;
        ensure!(claim["metadata"]["annotations"]["volume.kubernetes.io/selected-node"].is_string(), "{claim}");
        Ok(())
    })
    .await?;
    fixture.delete(PODS, "user", "Background").await
}
