//! Claims of `local-storage` in the namespace `default`: manifests, `cortenctl volumes`, and what to print on a
//! failure.

use std::process::{Output, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use qemu::DriverName;
use qemu::kubectl::with_deadline;
use serde_json::{Value, json};

use crate::context::{Context, TIMEOUT};

/// The name of [`xfs_class`].
pub const XFS: &str = "xfs";

/// The name of [`directory_class`].
pub const DIRECTORY: &str = "local-directory";

pub fn directory_class() -> Value {
    json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": DIRECTORY},
        "provisioner": "local.corten.dev", "parameters": {"type": "directory"},
        "volumeBindingMode": "WaitForFirstConsumer", "allowVolumeExpansion": true,
    })
}

pub fn xfs_class() -> Value {
    json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": XFS},
        "provisioner": "local.corten.dev", "parameters": {"fsType": "xfs"},
        "volumeBindingMode": "WaitForFirstConsumer", "allowVolumeExpansion": true,
    })
}

/// Without a class, it gets the default one.
pub fn claim(name: &str, class: Option<&str>, size: &str) -> Value {
    let mut spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}});
    if let Some(class) = class {
        spec["storageClassName"] = class.into();
    }
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec})
}

/// Returns a VolumeSnapshot of the default class.
pub fn snapshot(name: &str, claim: &str) -> Value {
    json!({
        "apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot", "metadata": {"name": name},
        "spec": {"source": {"persistentVolumeClaimName": claim}},
    })
}

pub fn create(context: &Context, objects: &[Value]) -> Result<()> {
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
    context.kubectl_with_stdin(&["create", "-f", "-"], &list.to_string()).map(drop).context("kubectl create")
}

/// Waits for what a new cluster makes by itself and claims need.
pub fn wait_for_classes(context: &Context) -> Result<()> {
    let objects = "storageclass/local volumesnapshotclass/local serviceaccount/default";
    wait(context, "the built-in classes", || context.kubectl(&format!("get {objects}")).map(drop))
}

pub fn wait_for_snapshot(context: &Context, name: &str) -> Result<()> {
    let limit = limit(context).as_secs();
    let words = format!("wait volumesnapshot/{name} --for=jsonpath={{.status.readyToUse}}=true --timeout={limit}s");
    context.kubectl(&words).map(drop)
}

/// Returns the LocalVolume behind a claim.
pub fn local_volume(context: &Context, claim: &str) -> Result<Value> {
    let claim = context.get(&format!("pvc {claim}"))?;
    let name = claim["spec"]["volumeName"].as_str().with_context(|| format!("not bound: {claim}"))?;
    let handle = context.kubectl(&format!("get pv {name} -o jsonpath={{.spec.csi.volumeHandle}}"))?;
    context.get(&format!("localvolume {handle}"))
}

/// Runs `cortenctl volumes` with a deadline, since it waits for the cluster without one.
pub fn cortenctl(context: &Context, words: &str) -> Result<String> {
    let mut command = qemu::kubectl::cortenctl(&context.cluster, &context.artifacts.cortenctl());
    command.args(["--yes", "volumes"]).args(words.split(' '));
    let Output { status, stdout, stderr } = with_deadline(&command, limit(context)).stdin(Stdio::null()).output()?;
    let [stdout, stderr] = [stdout, stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    // Its progress tells where it has stopped.
    ensure!(status.success(), "cortenctl volumes {words}: {stdout}{stderr}");
    Ok(stdout)
}

/// The time that one step may take.
pub fn limit(context: &Context) -> Duration {
    if context.cluster.driver == DriverName::Qemu { TIMEOUT } else { Duration::from_secs(90) }
}

pub fn wait(context: &Context, description: &str, check: impl FnMut() -> Result<()>) -> Result<()> {
    context.within(limit(context), description, check).map(drop)
}

/// Prints the objects, Events and logs that tell why a step has failed.
pub fn explain(context: &Context) {
    let show = |title: &str, text: Result<String>| {
        println!("--- {title}\n{}", text.unwrap_or_else(|error| format!("{error:#}")));
    };
    for words in [
        "get nodes,pods,pvc,pv,storageclasses,csistoragecapacities -A -o wide",
        "get volumesnapshots,volumesnapshotcontents",
        "get storagenodes,localvolumes,localsnapshots -o custom-columns=NAME:.metadata.name,SPEC:.spec,STATUS:.status",
        "get events -A",
        "logs -l app=storage --prefix --tail=15 --ignore-errors",
    ] {
        show(words, context.kubectl(&format!("{words} --request-timeout=10s")));
    }
    for node in context.cluster.nodes.iter().filter(|node| context.driver().is_on(&context.cluster, node)) {
        for (service, lines) in [("local-storage", "60"), ("kubelet", "25")] {
            let log = context.cortenctl_on(node, &["logs", service, "--tail", lines]);
            show(&format!("{service} of {}", node.name), log);
        }
    }
}
