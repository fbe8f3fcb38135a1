//! A privileged pod for inspecting a node and injecting faults. Scenarios access a node through `kubectl exec` into
//! this pod, so that they work with both drivers.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use qemu::Node;
use qemu::wait::Deadline;
use serde_json::json;

use crate::context::Context;

const MANIFEST: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: inspector, namespace: kube-system}
spec:
  hostPID: true
  hostNetwork: true
  # The node's /var/run links to /run, which the image lacks, and crun cannot create a mount point behind that link.
  automountServiceAccountToken: false
  terminationGracePeriodSeconds: 0
  tolerations: [{operator: Exists}]
  containers:
  - name: inspector
    image: corten.local/test-web:v1
    args: [sleep]
    securityContext: {privileged: true, runAsUser: 0}
    volumeMounts: [{name: var, mountPath: /var}]
  volumes: [{name: var, hostPath: {path: /var}}]
"#;

/// Runs `look` with the pod in place, and removes it.
pub fn with_inspector(context: &Context, inspect: impl FnOnce() -> Result<()>) -> Result<()> {
    context.apply(MANIFEST)?;
    context.kubectl("wait --for=condition=Ready pod/inspector -n kube-system --timeout=300s")?;
    inspect()?;
    context.kubectl("delete pod/inspector -n kube-system --timeout=120s").map(drop)
}

/// Lists the node's processes, interfaces, mounts, cgroups and nftables rules.
pub fn content(context: &Context) -> Result<BTreeSet<String>> {
    Ok(inspect(context, "content")?.lines().map(str::to_owned).collect())
}

/// Waits until the node holds nothing that it did not hold `before`.
///
/// containerd's garbage collector (gc/scheduler) misses a deletion that arrives during a collection and handles it with
/// the next one. This function therefore triggers a few more deletions.
pub fn wait_for_cleanup(context: &Context, before: &BTreeSet<String>) -> Result<()> {
    let check = || {
        let now = content(context)?;
        let left: Vec<&String> = now.difference(before).collect();
        ensure!(left.is_empty(), "left behind: {left:?}");
        Ok(())
    };
    for _ in 0..5 {
        if Deadline::after(Duration::from_secs(30)).until("the state before", || Ok(check().ok())).is_ok() {
            return Ok(());
        }
        context.kubectl("run next --image=corten.local/test-web:v1 --restart=Never -- exit 0")?;
        context.kubectl("wait --for=jsonpath={.status.phase}=Succeeded pod/next --timeout=120s")?;
        context.kubectl("delete pod/next --timeout=60s")?;
    }
    context.eventually("the state before", check).map(drop)
}

/// Kills the node's processes of this name (cut after 15 bytes, as proc(5) does).
pub fn kill(context: &Context, name: &str) -> Result<()> {
    let name: String = name.chars().take(15).collect();
    inspect(context, &format!("kill {name}")).map(drop)
}

/// Kills the kubelet, the runtime or one shim of a pod with a variable `CHURN` after this many milliseconds.
pub fn strike(context: &Context, victim: &str, delay_ms: usize, which: usize) -> Result<String> {
    inspect(context, &format!("strike {victim} {delay_ms} {which}"))
}

/// Fills the data disk completely for `seconds`.
pub fn fill(context: &Context, seconds: u32) -> Result<()> {
    // On XFS, only a few directories reach the reserve.
    inspect(context, &format!("fill /var/lib/containerd {seconds}")).map(drop)
}

/// Gives the node swap.
pub fn swap(context: &Context, mib: u32) -> Result<()> {
    inspect(context, &format!("swap /var/swap {mib}")).map(drop)
}

/// Runs the test program on the node: files of the machine are below `/proc/1/root`.
pub fn run(context: &Context, words: &[&str]) -> Result<String> {
    context.kubectl_args(&[&["exec", "-n", "kube-system", "inspector", "--", "/test-web"][..], words].concat())
}

fn inspect(context: &Context, words: &str) -> Result<String> {
    run(context, &[&["node"][..], &words.split(' ').collect::<Vec<_>>()].concat())
}

/// A path of the node, with the type of its volume and its mount propagation.
pub type HostPath = (&'static str, &'static str, &'static str);

/// Starts an inspector on each node of a scenario's own cluster. It has `paths` at `/host/0`, `/host/1` and so on.
pub fn on_every_node(context: &Context, paths: &[HostPath]) -> Result<()> {
    let mut volumes = Vec::new();
    let mut mounts = Vec::new();
    for (index, (path, kind, propagation)) in paths.iter().enumerate() {
        let name = format!("host-{index}");
        volumes.push(json!({"name": name, "hostPath": {"path": path, "type": kind}}));
        mounts.push(json!({"name": name, "mountPath": format!("/host/{index}"), "mountPropagation": propagation}));
    }
    let container = json!({"name": "main", "image": "corten.local/test-web:v1", "args": ["sleep"],
        "securityContext": {"privileged": true, "runAsUser": 0}, "volumeMounts": mounts});
    let pod = json!({"hostNetwork": true, "hostPID": true, "tolerations": [{"operator": "Exists"}],
        "dnsPolicy": "ClusterFirstWithHostNet", "containers": [container], "volumes": volumes});
    let labels = json!({"app": "inspectors"});
    let daemon_set = json!({
        "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "inspectors", "namespace": "kube-system"},
        "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}},
    });
    context.apply(&daemon_set.to_string())?;
    let started = context.kubectl("rollout status daemonset/inspectors -n kube-system --timeout=120s");
    started.map(drop).with_context(|| context.kubectl("get events -n kube-system").unwrap_or_default())
}

/// One node's inspector from [`on_every_node`].
pub struct Host<'a> {
    context: &'a Context,
    /// Its name in the namespace `kube-system`.
    pub pod: String,
}

impl<'a> Host<'a> {
    pub fn of(context: &'a Context, node: &Node) -> Result<Self> {
        let selectors = format!("-l app=inspectors --field-selector spec.nodeName={}", node.name);
        let pod = context.kubectl(&format!("get pods -n kube-system {selectors} -o name"))?.trim().to_owned();
        Ok(Self { context, pod })
    }

    /// Runs the test program on the node.
    pub fn run(&self, words: &[&str]) -> Result<String> {
        self.context.kubectl_args(&[&["exec", "-n", "kube-system", &self.pod, "--", "/test-web"][..], words].concat())
    }
}
