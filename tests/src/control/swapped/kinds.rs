//! One object of each kind that controllers write and that the script does not cover.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use client::{Client, Patch, Resource};
use serde_json::json;
use tokio::io::AsyncWriteExt as _;

use crate::control::faults::{Effect, RESOURCES, wait_until_stable};
use crate::control::rollouts;
use crate::control::script::effect;
use crate::control::snapshot::{self, Detail, Snapshot};

pub(super) const NAMESPACE: &str = "kinds";
const OBJECTS: &str = include_str!("objects.yaml");
const CRONJOBS: Resource<'static> = Resource::new("batch", "v1", "cronjobs", "CronJob", true);

const EXTRA_RESOURCES: &[Resource<'static>] = &[
    CRONJOBS,
    Resource::new("", "v1", "replicationcontrollers", "ReplicationController", true),
    Resource::new("", "v1", "persistentvolumeclaims", "PersistentVolumeClaim", true),
    Resource::new("", "v1", "persistentvolumes", "PersistentVolume", false),
    Resource::new("autoscaling", "v2", "horizontalpodautoscalers", "HorizontalPodAutoscaler", true),
];

const EFFECTS: &[Effect] = &[
    effect("ReplicationController kinds/controller", "/status/availableReplicas", "1"),
    effect("Deployment kinds/recreated", "/status/availableReplicas", "1"),
    effect("Deployment kinds/stuck", "/status/unavailableReplicas", "2"),
    effect("StatefulSet kinds/stores", "/status/replicas", "2"),
    effect("DaemonSet kinds/agents", "/status/numberAvailable", "3"),
    effect("Job kinds/late", "/status/failed", "1"),
    effect("Job kinds/plain", "/status/succeeded", "2"),
    effect("Job kinds/yearly", "/status/succeeded", "1"),
    effect("HorizontalPodAutoscaler kinds/recreated", "/status/currentReplicas", "1"),
    effect("PodDisruptionBudget kinds/stuck", "/status/expectedPods", "2"),
    effect("PersistentVolume /kinds", "/status/phase", "\"Bound\""),
    effect("Pod kinds/user", "/status/phase", "\"Running\""),
];

/// Creates the objects and returns their settled state.
pub(super) async fn create_and_snapshot(client: &Client, kubeconfig: &Path) -> Result<Snapshot> {
    let mut kubectl = rollouts::kubectl(kubeconfig, NAMESPACE);
    let mut kubectl =
        kubectl.args(["create", "-f", "-"]).stdin(Stdio::piped()).stdout(Stdio::null()).spawn().context("kubectl")?;
    kubectl.stdin.take().context("no stdin")?.write_all(OBJECTS.as_bytes()).await?;
    ensure!(kubectl.wait().await?.success(), "kubectl create");
    // A scheduled run has been missed since then.
    let before = Patch::Merge(json!({"status": {"lastScheduleTime": "2025-06-01T00:00:00Z"}}));
    client.patch(CRONJOBS, Some(NAMESPACE), "yearly", Some("status"), &before).await?;
    let resources = [RESOURCES, EXTRA_RESOURCES].concat();
    wait_until_stable(EFFECTS, async || snapshot::take(client, &resources, &[NAMESPACE], Detail::History).await).await
}
