//! The cluster switches the worker off and on: to repair it, and to follow the load.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use qemu::drivers::Qemu;
use qemu::drivers::namespace::BRIDGE_ADDRESS;
use serde_json::json;

use super::lab::Rack;

const DATABASE: &str = r#"
apiVersion: v1
kind: PersistentVolume
metadata: {name: db}
spec:
  capacity: {storage: 16Mi}
  accessModes: [ReadWriteOnce]
  mountOptions: [nfsvers=4.1]
  nfs: {server: HOST, path: /share}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      containers:
      - {name: db, image: "corten.local/test-web:v1", args: [sleep], volumeMounts: [{name: data, mountPath: /data}]}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {storageClassName: "", accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}
"#;

/// Each pod asks for more than half of a machine's memory.
const LOAD: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: load}
spec:
  replicas: 2
  selector: {matchLabels: {app: load}}
  template:
    metadata: {labels: {app: load}}
    spec:
      containers: [{name: load, image: "corten.local/test-web:v1", resources: {requests: {memory: 2Gi}}}]
"#;

pub fn database(rack: &Rack<'_>) -> Result<()> {
    let context = rack.context;
    context.kubectl(&format!("cordon {}", context.node().name))?;
    context.apply(&DATABASE.replace("HOST", &BRIDGE_ADDRESS.to_string()))?;
    rack.wait_for("pod/db-0", ".spec.nodeName", &rack.worker.name)?;
    context.kubectl(&format!("uncordon {}", context.node().name))?;
    rack.wait_for("pod/db-0", ".status.phase", "Running")?;
    context.kubectl("exec db-0 -- /test-web write /data/row committed")?;
    ensure!(fs::read(context.cluster.folder.join("nfs/share/row"))? == b"committed", "the server has another row");
    Ok(())
}

/// A frozen machine might go on at any moment, so its pod must have no successor for as long as it has power.
pub fn repair(rack: &Rack<'_>) -> Result<()> {
    let (context, machine) = (rack.context, rack.machine());
    let uid = || context.kubectl("get pod db-0 -o jsonpath={.metadata.uid}");
    let first = uid()?;
    rack.set("machinepool/rack", json!({"repair": {"after": "10s", "maxUnhealthy": 1}}))?;
    rack.bmc.ignore_orders(true);
    Qemu::freeze(&context.cluster, rack.worker)?;
    rack.wait("an order, which the BMC takes and ignores", || rack.bmc.orders().first().map(drop).context("none"))?;
    let deleted = context.kubectl("wait pod/db-0 --for=delete --timeout=30s");
    ensure!(deleted.is_err() && uid()? == first, "the pod was replaced while its machine had power");
    let taints = context.kubectl("get nodes -o jsonpath={..taints}")?;
    ensure!(!taints.contains("out-of-service"), "fenced while it had power: {taints}");
    rack.bmc.ignore_orders(false);
    rack.wait("the power is cut", || expect_power(rack, false))?;
    rack.wait_for("pod/db-0", ".spec.nodeName", &context.node().name)?;
    rack.wait_for("pod/db-0", ".status.phase", "Running")?;
    let row = context.kubectl("exec db-0 -- /test-web cat /data/row")?;
    ensure!(row == "committed", "the successor reads {row:?}");
    rack.wait_for(&machine, ".status.lastOperation.step", "Succeeded")?;
    let processes = context.resident_memory(rack.worker)?;
    ensure!(processes.iter().all(|(name, _)| name != "test-web"), "the old pod has come back: {processes:?}");
    rack.expect_orders(0, &["off", "on"])
}

pub fn idleness(rack: &Rack<'_>) -> Result<()> {
    rack.set("machinepool/rack", json!({"sleepAfter": "20s"}))?;
    sleeps(rack)
}

pub fn load(rack: &Rack<'_>) -> Result<()> {
    rack.context.apply(LOAD)?;
    rack.wait("the power is on", || expect_power(rack, true))?;
    rack.wait_for("deployment/load", ".status.readyReplicas", "2")?;
    rack.wait_for(&rack.machine(), ".status.phase", "Running")?;
    rack.context.kubectl("delete deployment load")?;
    sleeps(rack)
}

/// The control plane has been in the worker's pool all along.
pub fn quorum(rack: &Rack<'_>) -> Result<()> {
    let machine = format!("machine/{}", rack.context.node().name);
    rack.set(&machine, json!({"power": "Off"}))?;
    rack.wait_for(&machine, r#".status.conditions[?(@.type=="Blocked")].reason"#, "Quorum")?;
    let orders = rack.control_plane_bmc.orders();
    ensure!(orders.is_empty(), "its BMC was told {orders:?}");
    Ok(())
}

fn sleeps(rack: &Rack<'_>) -> Result<()> {
    rack.wait_for(&rack.machine(), ".status.phase", "Asleep")?;
    expect_power(rack, false)?;
    // It is told through its Node, so the last power cut is still that of the repair.
    rack.expect_orders(0, &["off", "on"])?;
    rack.wait("its Node is gone", || {
        let nodes = rack.context.kubectl("get nodes -o name")?;
        ensure!(!nodes.contains(&rack.worker.name), "{nodes}");
        Ok(())
    })
}

fn expect_power(rack: &Rack<'_>, is_on: bool) -> Result<()> {
    ensure!(rack.context.driver().is_on(&rack.context.cluster, rack.worker) == is_on, "the power has not changed");
    Ok(())
}
