//! Allocation of devices that share counters, and eviction from tainted devices.

use anyhow::Result;
use client::Resource;
use client::resource::PODS;
use serde_json::{Value, json};

use super::{Fixture, RESERVED_NODES, node, template};

const CLASSES: Resource<'static> = Resource::new("resource.k8s.io", "v1", "deviceclasses", "DeviceClass", false);
const SLICES: Resource<'static> = Resource::new("resource.k8s.io", "v1", "resourceslices", "ResourceSlice", false);
const CLAIMS: Resource<'static> = Resource::new("resource.k8s.io", "v1", "resourceclaims", "ResourceClaim", true);
const DEVICE: &str = "/status/allocation/devices/results/0/device";

/// Publishes a pool with one slice for each of `specs`, and a class. Driver and class are named after the namespace.
async fn publish(fixture: &Fixture, specs: &[Value]) -> Result<()> {
    let name = &fixture.namespace;
    let selectors = json!([{"cel": {"expression": format!("device.driver == '{name}'")}}]);
    fixture.create(CLASSES, json!({"metadata": {"name": name}, "spec": {"selectors": selectors}})).await?;
    for (number, spec) in specs.iter().enumerate() {
        let mut spec = spec.clone();
        spec["driver"] = name.as_str().into();
        spec["nodeName"] = node(RESERVED_NODES).into();
        spec["pool"] = json!({"name": "p", "generation": 1, "resourceSliceCount": specs.len()});
        fixture.create(SLICES, json!({"metadata": {"name": format!("{name}-{number}")}, "spec": spec})).await?;
    }
    Ok(())
}

/// Creates a claim for one device and its pod, which a finalizer keeps after it is evicted.
async fn user(fixture: &Fixture, name: &str, mut request: Value) -> Result<()> {
    request["deviceClassName"] = fixture.namespace.as_str().into();
    let spec = json!({"devices": {"requests": [{"name": "r", "exactly": request}]}});
    fixture.create(CLAIMS, json!({"metadata": {"name": name}, "spec": spec})).await?;
    let mut pod = template(name);
    pod["metadata"] = json!({"name": name, "finalizers": ["example.com/to-be-read"]});
    pod["spec"]["resourceClaims"] = json!([{"name": "own", "resourceClaimName": name}]);
    fixture.create(PODS, pod).await.map(drop)
}

async fn until_running(fixture: &Fixture, name: &str, device: &str) -> Result<()> {
    fixture.until(CLAIMS, name, &[(DEVICE, device.into())]).await?;
    fixture.until(PODS, name, &[("/status/phase", "Running".into())]).await.map(drop)
}

/// A pod waits for the counters that another pod's partition consumes.
pub(super) async fn shared_counters(fixture: &Fixture) -> Result<()> {
    let memory = |amount: &str| json!({"memory": {"value": amount}});
    let part = |name: &str, amount: &str| {
        json!({"name": name, "attributes": {"size": {"string": amount}},
               "consumesCounters": [{"counterSet": "card", "counters": memory(amount)}]})
    };
    let counters = json!({"sharedCounters": [{"name": "card", "counters": memory("8Gi")}]});
    publish(fixture, &[json!({"devices": [part("whole", "8Gi"), part("half", "4Gi")]}), counters]).await?;
    let sized = |amount: &str| {
        let expression = format!("device.attributes['{}'].size == '{amount}'", fixture.namespace);
        json!({"selectors": [{"cel": {"expression": expression}}]})
    };
    user(fixture, "first", sized("4Gi")).await?;
    until_running(fixture, "first", "half").await?;
    user(fixture, "second", sized("8Gi")).await?;
    fixture.condition(PODS, "second", ["PodScheduled", "False", "Unschedulable"]).await?;
    fixture.merge(PODS, "first", json!({"metadata": {"finalizers": null}})).await?;
    fixture.delete(PODS, "first", "Background").await?;
    until_running(fixture, "second", "whole").await
}

/// A NoExecute taint evicts each pod when its claim's toleration ends, and keeps new claims away.
pub(super) async fn device_taints(fixture: &Fixture) -> Result<()> {
    let devices = |taints: Value| {
        let all = ["d0", "d1", "d2", "d3"].map(|name| json!({"name": name, "taints": taints}));
        json!({"devices": all})
    };
    publish(fixture, &[devices(json!([{"key": "example.com/noted", "effect": "None"}]))]).await?;
    let key = "example.com/broken";
    let bears = |seconds: u32| {
        let toleration = json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds});
        json!({"tolerations": [toleration]})
    };
    for (name, request, device) in
        [("plain", json!({}), "d0"), ("brief", bears(2), "d1"), ("patient", bears(600), "d2")]
    {
        user(fixture, name, request).await?;
        until_running(fixture, name, device).await?;
    }
    let tainted = json!({"spec": devices(json!([{"key": key, "effect": "NoExecute"}]))});
    fixture.merge(SLICES, &format!("{}-0", fixture.namespace), tainted).await?;
    for name in ["plain", "brief"] {
        fixture.condition(PODS, name, ["DisruptionTarget", "True", "DeletionByDeviceTaintManager"]).await?;
    }
    user(fixture, "late", json!({})).await?;
    fixture.condition(PODS, "late", ["PodScheduled", "False", "Unschedulable"]).await?;
    fixture.merge(PODS, "plain", json!({"metadata": {"finalizers": null}})).await?;
    fixture.until_gone(PODS, "plain").await?;
    fixture.until(PODS, "patient", &[("/metadata/deletionTimestamp", Value::Null)]).await.map(drop)
}
