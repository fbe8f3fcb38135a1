//! A pod that takes all the space that it can leaves the store its room.
//!
//! With a full data disk, writes fail with a clear message, reads continue, also after a restart of the
//! store, and no acknowledged write is lost.

use std::time::Duration;

use anyhow::{Result, ensure};

use crate::context::Context;
use crate::scenarios::faults::kills;
use crate::scenarios::operations::health;
use crate::scenarios::pods::workload;
use crate::support::inspector;

/// Long enough to see what a full disk does on an emulated machine.
const FULL_SECONDS: u32 = 45;
/// etcd's error message for a rejected write.
const REFUSAL: &str = "database space exceeded";

/// Root without privileges. Its priority keeps the kubelet from making room by evicting it.
const FILLER: &str = "
apiVersion: v1
kind: Pod
metadata: {name: filler, namespace: kube-system}
spec:
  priorityClassName: system-node-critical
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: corten.local/test-web:v1
    args: [sleep]
    securityContext: {runAsUser: 0}
    volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, emptyDir: {}}]
";

pub fn run(context: &Context) -> Result<()> {
    inspector::with_inspector(context, || {
        workload::bring_up(context)?;
        context.apply(FILLER)?;
        context.kubectl("wait --for=condition=Ready pod/filler -n kube-system --timeout=300s")?;
        context.kubectl(&format!("exec filler -n kube-system -- /test-web node fill /data {}", FULL_SECONDS + 5))?;
        context.kubectl("create configmap before-full --from-literal=key=value")?;
        inspector::fill(context, FULL_SECONDS)?;
        let refused = context.kubectl_fails("create configmap while-full --from-literal=key=value")?;
        ensure!(refused.contains(REFUSAL), "a write on a full disk is answered by: {refused}");
        ensure!(refused.trim().lines().count() <= 2, "more than one line: {refused}");
        context.kubectl("get configmap before-full")?;
        health::expect(context, "disk-space", "Failed", "the data disk is full")?;
        store_starts(context)?;
        workload::reachable(context)?;
        context.eventually("a write once there is room", || {
            context.kubectl("create configmap after-full --from-literal=key=value").map(drop)
        })?;
        let kept = context.get("configmap before-full")?;
        ensure!(kept["data"]["key"] == "value", "what was there before: {kept}");
        ensure!(context.kubectl("get configmap while-full").is_err(), "a rejected write was persisted");
        context.kubectl("delete pod filler -n kube-system --timeout=120s")?;
        context.kubectl("delete configmap before-full after-full")?;
        context.kubectl(&format!("wait --for=condition=Ready node/{} --timeout=300s", context.node().name))?;
        workload::take_down(context)
    })
}

/// The limit ends before the disk has room again.
fn store_starts(context: &Context) -> Result<()> {
    let before = kills::line(context, "store")?;
    context.cortenctl(&["services", "restart", "store"])?;
    let started = context.within(Duration::from_secs(25), "a read from the restarted store", || {
        let now = kills::line(context, "store")?;
        ensure!(now.contains("Running") && now != before, "{now}");
        context.kubectl("get configmap before-full --request-timeout=10s").map(drop)
    });
    started.map(drop)
}
