//! The autoscalers of `autoscalers.yaml`: each has a namespace of its own, with one running pod.

use anyhow::{Context as _, Result, ensure};
use apimachinery::yaml;
use client::{Patch, Resource};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Scene, TIMEOUT, within};
use crate::context::condition;
use crate::support::wire::{self, Fields};

const AUTOSCALERS: Resource =
    Resource::new("autoscaling", "v2", "horizontalpodautoscalers", "HorizontalPodAutoscaler", true);
const STATEFULSETS: Resource = Resource::new("apps", "v1", "statefulsets", "StatefulSet", true);
const CUSTOM: &str = "custom.metrics.k8s.io";
const FLUNDER_SCALE: &str = "/apis/wardle.example.com/v1/namespaces/default/flunders/big/scale";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Case {
    namespace: String,
    metric: Value,
    /// The path that must be asked, below the namespace.
    path: String,
    /// The items of the answer.
    items: Value,
    #[serde(default)]
    fails: bool,
}

impl Case {
    /// Returns the group, the version and the kind of the answer. `custom` is the preferred version of that group.
    fn api<'a>(&self, custom: &'a str) -> (&'static str, &'a str, &'static str) {
        match self.metric["type"].as_str() {
            Some("Pods" | "Object") => (CUSTOM, custom, "MetricValueList"),
            Some("External") => ("external.metrics.k8s.io", "v1beta1", "ExternalMetricValueList"),
            _ => ("metrics.k8s.io", "v1beta1", "PodMetricsList"),
        }
    }

    fn path(&self, custom: &str) -> String {
        let (group, version, _) = self.api(custom);
        format!("/apis/{group}/{version}/namespaces/{}/{}", self.namespace, self.path)
    }

    fn answer(&self, custom: &str) -> Value {
        let (group, version, kind) = self.api(custom);
        let mut items = self.items.clone();
        for item in items.as_array_mut().into_iter().flatten().filter(|_| group == CUSTOM) {
            if version == "v1beta1" {
                (item["metricName"], item["window"]) = (json!("any"), json!(30));
            } else {
                (item["metric"], item["windowSeconds"]) = (json!({"name": "any"}), json!(30));
            }
        }
        json!({"apiVersion": format!("{group}/{version}"), "kind": kind, "metadata": {}, "items": items})
    }

    fn workload(&self) -> [Value; 2] {
        let container = json!({"name": "main", "image": "web", "resources": {"requests": {"memory": "100Mi"}}});
        let expression = json!({"key": "tier", "operator": "In", "values": ["front", "back"]});
        let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet",
            "metadata": {"name": "web", "namespace": self.namespace},
            "spec": {"selector": {"matchLabels": {"zone": "a", "app": "web"}, "matchExpressions": [expression]},
                "template": {"metadata": {"labels": {"app": "web", "tier": "front", "zone": "a"}},
                    "spec": {"nodeName": "bench-node-0", "containers": [container]}}}});
        [json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": self.namespace}}), set]
    }

    fn autoscaler(&self) -> Value {
        json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler",
            "metadata": {"name": "web", "namespace": self.namespace},
            "spec": {"maxReplicas": 1, "metrics": [self.metric],
                "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "web"}}})
    }
}

/// Runs all cases with each version of the custom metrics as the preferred one, and returns the autoscalers' statuses.
pub(super) async fn run(scene: &Scene) -> Result<Fields> {
    let cases: Vec<Case> = serde_json::from_value(yaml::document(include_str!("autoscalers.yaml"))?.tree)?;
    for (case, version) in cases.iter().flat_map(|case| [(case, "v1beta1"), (case, "v1beta2")]) {
        scene.server.script(&case.path(version), json!({"body": case.answer(version)})).await?;
    }
    scene.create(&cases.iter().flat_map(Case::workload).collect::<Vec<_>>())?;
    for case in &cases {
        within(TIMEOUT, "a running pod", async || {
            let set = scene.client.get(STATEFULSETS, Some(&case.namespace), "web").await?;
            ensure!(set["status"]["readyReplicas"] == 1, "{set}");
            Ok(())
        })
        .await?;
    }
    scene.create(&cases.iter().map(Case::autoscaler).collect::<Vec<_>>())?;
    let mut fields = Fields::new();
    for (version, priority) in [("v1beta2", 100), ("v1beta1", 300)] {
        let patch = json!({"spec": {"versionPriority": priority}});
        scene.shell(&format!("$ kubectl patch apiservice v1beta1.{CUSTOM} --type=merge -p '{patch}'"))?;
        for case in &cases {
            let status = within(TIMEOUT, &case.namespace, async || status(scene, case, version).await).await?;
            wire::flatten(&format!("STATUS {} {version} ", case.namespace), &status, &mut fields);
        }
    }
    // A read and a write.
    within(TIMEOUT, "the scale of an aggregated kind", async || scene.expect_calls(FLUNDER_SCALE, 2).await).await?;
    Ok(fields)
}

/// An autoscaler comes back from zero if it went there itself, but not if somebody else scaled its target to zero.
pub(super) async fn to_zero_and_back(scene: &Scene) -> Result<()> {
    let external = json!({"metric": {"name": "queue"}, "target": {"type": "AverageValue", "averageValue": "1"}});
    let metric = json!({"type": "External", "external": external});
    let mut case = Case { namespace: "zero".into(), metric, path: "queue".into(), items: Value::Null, fails: false };
    let mut autoscaler = case.autoscaler();
    autoscaler["spec"]["minReplicas"] = 0.into();
    autoscaler["spec"]["behavior"] = json!({"scaleDown": {"stabilizationWindowSeconds": 0}});
    scene.create(&[&case.workload()[..], &[autoscaler]].concat())?;
    let expect = async |replicas: u32, kind: &str, reason: &str| {
        within(TIMEOUT, reason, async || {
            let autoscaler = scene.client.get(AUTOSCALERS, Some("zero"), "web").await?;
            let found = condition(&autoscaler, kind).context("no condition")?;
            ensure!(found["reason"] == reason && found["observedGeneration"] == 1, "{autoscaler}");
            ensure!(autoscaler["status"]["observedGeneration"] == 1, "{autoscaler}");
            let set = scene.client.get(STATEFULSETS, Some("zero"), "web").await?;
            ensure!(set["spec"]["replicas"] == replicas, "{set}");
            Ok(())
        })
        .await
    };
    for (replicas, reason) in [(0, "ScaledToZero"), (1, "NotScaledToZero")] {
        case.items = json!([{"metricName": "queue", "value": replicas.to_string()}]);
        scene.server.script(&case.path(""), json!({"body": case.answer("")})).await?;
        expect(replicas, "ScaledToZero", reason).await?;
    }
    let off = Patch::Merge(json!({"spec": {"replicas": 0}}));
    scene.client.patch(STATEFULSETS, Some("zero"), "web", None, &off).await?;
    expect(0, "ScalingActive", "ScalingDisabled").await
}

async fn status(scene: &Scene, case: &Case, version: &str) -> Result<Value> {
    // The second call shows that the status of the first has been written.
    scene.expect_calls(&case.path(version), 2).await?;
    let autoscaler = scene.client.get(AUTOSCALERS, Some(&case.namespace), "web").await?;
    let active = condition(&autoscaler, "ScalingActive").context("no condition")?;
    ensure!((active["status"] == "False") == case.fails, "{active}");
    Ok(json!({"reason": active["reason"], "message": active["message"],
        "metrics": autoscaler["status"]["currentMetrics"]}))
}
