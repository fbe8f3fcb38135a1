//! Claims, pods and the questions that the steps ask about them.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::context::Context;

pub const MIB: u64 = 1 << 20;
const TIMEOUT: Duration = Duration::from_secs(120);

/// A claim of 64 MiB, with these further fields in its spec.
pub fn claim(name: &str, more: Value) -> Value {
    let mut spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "64Mi"}}});
    for (field, value) in more.as_object().into_iter().flatten() {
        spec[field] = value.clone();
    }
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec})
}

pub fn block_claim(name: &str) -> Value {
    claim(name, json!({"volumeMode": "Block", "resources": {"requests": {"storage": "1Mi"}}}))
}

/// A pod that has a claim at /data, and is neither root nor in a group that owns it.
pub fn pod(name: &str, claim: &str) -> Value {
    let container = json!({"name": "main", "image": "corten.local/test-web:v1", "args": ["sleep"],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
        "terminationGracePeriodSeconds": 1, "securityContext": {"runAsUser": 1000}, "containers": [container],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]}})
}

/// A pod that has a claim as /dev/disk.
pub fn block_pod(name: &str, claim: &str) -> Value {
    let mut pod = pod(name, claim);
    pod["spec"]["securityContext"]["runAsUser"] = 0.into();
    pod["spec"]["containers"][0]["volumeMounts"] = json!([]);
    pod["spec"]["containers"][0]["volumeDevices"] = json!([{"name": "data", "devicePath": "/dev/disk"}]);
    pod
}

pub fn snapshot(name: &str, claim: &str) -> Value {
    json!({"apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot", "metadata": {"name": name},
        "spec": {"source": {"persistentVolumeClaimName": claim}}})
}

pub fn snapshot_source(name: &str) -> Value {
    json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": name})
}

pub struct Lab<'a>(pub &'a Context);

impl Lab<'_> {
    pub fn apply(&self, objects: &[Value]) -> Result<()> {
        self.0.apply(&json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string()).map(drop)
    }

    /// Creates pods and waits until they are ready.
    pub fn start(&self, pods: &[Value]) -> Result<()> {
        self.apply(pods)?;
        let names: Vec<&str> = pods.iter().map(apimachinery::meta::name).collect();
        self.0.kubectl(&format!("wait --for=condition=Ready --timeout=120s pods {}", names.join(" "))).map(drop)
    }

    pub fn write(&self, pod: &str, path: &str, text: &str) -> Result<()> {
        self.0.kubectl_args(&["exec", pod, "--", "/test-web", "write", path, text]).map(drop)
    }

    /// A device has zeroes after the text.
    pub fn expect(&self, pod: &str, path: &str, text: &str) -> Result<()> {
        let found = self.0.kubectl_args(&["exec", pod, "--", "/test-web", "cat", path])?;
        let found = found.split('\0').next().unwrap_or_default();
        ensure!(found == text, "{path} of {pod} has {found:?}, not {text:?}");
        Ok(())
    }

    pub fn node_of(&self, pod: &str) -> Result<String> {
        self.0.kubectl(&format!("get pod {pod} -o jsonpath={{.spec.nodeName}}"))
    }

    /// Returns the bytes that a pod's volume has and uses, as the kubelet reports them.
    pub fn statistics(&self, pod: &str) -> Result<(u64, u64)> {
        let summary = self.0.kubectl(&format!("get --raw /api/v1/nodes/{}/proxy/stats/summary", self.node_of(pod)?))?;
        let summary: Value = serde_json::from_str(&summary)?;
        let own = apimachinery::tree::items(&summary, &["pods"]).iter().filter(|it| it["podRef"]["name"] == pod);
        let volume = own.flat_map(|it| apimachinery::tree::items(it, &["volume"])).find(|it| it["name"] == "data");
        let volume = volume.context("the summary lacks the volume")?;
        volume["capacityBytes"].as_u64().zip(volume["usedBytes"].as_u64()).with_context(|| volume.to_string())
    }

    pub fn until<T>(&self, what: &str, mut look: impl FnMut() -> Result<T>) -> Result<T> {
        let mut found = None;
        self.0.within(TIMEOUT, what, || look().map(|value| found = Some(value)))?;
        found.context("nothing was found")
    }

    pub fn wait_for(&self, object: &str, pointer: &str, expected: &str) -> Result<()> {
        self.until(&format!("{expected} at {pointer} of {object}"), || {
            let object = self.0.get(object)?;
            ensure!(object.pointer(pointer).is_some_and(|found| found == expected), "{}", object["status"]);
            Ok(())
        })
    }

    pub fn event(&self, reason: &str, object: &str, text: &str) -> Result<()> {
        self.until(&format!("an Event {reason} about {object} with {text:?}"), || {
            let selector = format!("--field-selector=reason={reason},involvedObject.name={object}");
            let messages = self.0.kubectl(&format!("get events {selector} -o jsonpath={{.items[*].message}}"))?;
            ensure!(messages.contains(text), "{messages}");
            Ok(())
        })
    }

    /// Deletes the pods, claims and snapshots, and waits until neither the cluster nor a disk has a trace of them
    /// outside the trash.
    pub fn clear(&self) -> Result<()> {
        self.0.kubectl("delete pods,pvc,volumesnapshots --all --timeout=120s")?;
        self.until("no volumes", || {
            let left = self.0.kubectl("get pv,localvolumes,localsnapshots,volumesnapshotcontents -o name")?;
            ensure!(left.is_empty(), "{left}");
            self.0.cluster.nodes.iter().try_for_each(|node| {
                let mounts = self.0.cortenctl_on(node, &["mounts"])?;
                let listed = self.0.cortenctl_on(node, &["volumes", "list"])?;
                let has_volume = listed.lines().any(|line| line.contains("DATA") && !line.contains("deleted"));
                ensure!(!mounts.contains("csi") && !has_volume, "{}: {mounts}{listed}", node.name);
                Ok(())
            })
        })
    }

    pub fn explain(&self) {
        for words in ["get pods,pvc,pv,localvolumes,localsnapshots,storagenodes -o wide", "get events"] {
            println!("{}", self.0.kubectl(words).unwrap_or_else(|error| error.to_string()));
        }
        for node in &self.0.cluster.nodes {
            let log = self.0.cortenctl_on(node, &["logs", "local-storage", "--tail", "30"]);
            println!("--- local-storage of {}\n{}", node.name, log.unwrap_or_else(|error| error.to_string()));
        }
    }
}
