//! The counterparts of upstream's conformance tests of "Pod Generation". That of 500 updates is in `limits.rs`.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::context::Context;

const IMAGE: &str = "corten.local/test-web:v1";

fn pod() -> Value {
    let spec = json!({"activeDeadlineSeconds": 5000, "terminationGracePeriodSeconds": 0,
        "initContainers": [{"name": "first", "image": IMAGE, "args": ["exit", "0"]}],
        "containers": [{"name": "main", "image": IMAGE, "args": ["sleep"]}]});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "counted"}, "spec": spec})
}

pub fn pod_generation(context: &Context) -> Result<()> {
    let mut first = pod();
    first["metadata"]["generation"] = json!(100);
    context.kubectl_with_stdin(&["create", "-f", "-"], &first.to_string())?;
    context.kubectl("wait --for=condition=Ready pod/counted --timeout=300s")?;
    observed(context, 1)?;
    let other_image = |list: &str, name: &str| json!({"spec": {list: [{"name": name, "image": "corten.local/none"}]}});
    let mut tolerations = context.get("pod counted")?["spec"]["tolerations"].as_array().cloned().unwrap_or_default();
    tolerations.push(json!({"key": "a", "operator": "Exists"}));
    for (patch, generation) in [
        (json!({"metadata": {"annotations": {"a": "b"}, "generation": 1, "finalizers": ["example.com/hold"]}}), 1),
        (json!({"spec": {"activeDeadlineSeconds": 4999}}), 2),
        (json!({"spec": {"tolerations": tolerations}}), 3),
        (other_image("initContainers", "first"), 4),
        (other_image("containers", "main"), 5),
    ] {
        context.kubectl_args(&["patch", "pod", "counted", "-p", &patch.to_string()])?;
        observed(context, generation)?;
    }
    context.kubectl("delete pod counted --grace-period=1 --wait=false")?;
    let deleted = context.get("pod counted")?;
    ensure!(deleted["metadata"]["generation"] == 6, "a graceful delete is one generation: {}", deleted["metadata"]);
    context.kubectl_args(&["patch", "pod", "counted", "-p", r#"{"metadata":{"finalizers":null}}"#])?;
    context.kubectl("wait --for=delete pod/counted --timeout=60s").map(drop)
}

fn observed(context: &Context, generation: i64) -> Result<()> {
    let seen = context.eventually(&format!("the kubelet observes generation {generation}"), || {
        let pod = context.get("pod counted")?;
        let found = [&pod["metadata"]["generation"], &pod["status"]["observedGeneration"]];
        ensure!(found.iter().all(|number| **number == generation), "generation and observedGeneration: {found:?}");
        Ok(())
    });
    seen.map(drop)
}
