//! The worker gets its system from the cluster. Its first disk is blank, and its second has somebody else's data.

use std::fs::{self, File};
use std::io::Write as _;
use std::time::SystemTime;

use anyhow::{Result, ensure};
use qemu::drivers::Qemu;
use qemu::hardware::serial;
use serde_json::{Value, json};

use super::lab::{Rack, UUID, site_patch};
use crate::context::Context;
use crate::scenarios::config::apply::contains;

const STEP: &str = ".status.provisioning.step";

pub fn discovery(rack: &Rack<'_>) -> Result<()> {
    let context @ Context { cluster, artifacts } = rack.context;
    let pool = json!({"apiVersion": "metal.corten.dev/v1", "kind": "MachinePool", "metadata": {"name": "rack"},
        "spec": {"selector": {"matchLabels": {"rack": "1"}}, "patch": site_patch(rack.worker)}});
    rack.wait("a pool", || context.apply(&pool.to_string()).map(drop))?;
    Qemu::assemble(cluster, rack.worker, artifacts)?;
    for (index, data) in ["", "XFSB"].into_iter().enumerate() {
        let mut disk = File::options().write(true).open(cluster.disk_image(rack.worker, index))?;
        disk.write_all(data.repeat(1024).as_bytes())?;
        disk.set_modified(SystemTime::UNIX_EPOCH)?;
    }
    context.driver().power_on(cluster, rack.worker, artifacts)?;
    rack.wait("the image is loaded", || expect_network_boots(rack, 1))?;
    rack.wait("maintenance mode", || contains(&context.console_of(rack.worker), "target is Maintenance"))?;
    rack.wait("its hardware is shown", || {
        let machine = context.get(&rack.machine())?;
        let inventory = machine["status"]["inventory"].to_string();
        let facts = [&serial(0), "blank", &serial(1), "xfs", &Qemu::mac(rack.worker)];
        facts.iter().try_for_each(|fact| contains(&inventory, fact))?;
        ensure!(machine["spec"]["uuid"] == UUID && machine["status"]["phase"] == "Discovered", "{machine}");
        Ok(())
    })
}

pub fn acceptance(rack: &Rack<'_>) -> Result<()> {
    let (context, machine) = (rack.context, rack.machine());
    rack.connect(rack.worker, &rack.bmc)?;
    // Neither a pool nor a BMC is consent.
    contains(&context.cortenctl_on(rack.worker, &["version", "--insecure"])?, "maintenance")?;
    expect_untouched(rack, 0)?;
    rack.set(&machine, json!({"accepted": true}))?;
    joins(rack)?;
    run_pod(rack, &["write", "/host/mark", "old"], "Succeeded")?;
    rack.expect_orders(0, &[])?;
    expect_network_boots(rack, 1)
}

/// The server is asleep, and its firmware would start the system on its disk.
pub fn erasure(rack: &Rack<'_>) -> Result<()> {
    expect_network_boots(rack, 1)?;
    let earlier = rack.bmc.orders().len();
    // So that it stays awake afterwards.
    rack.set("machinepool/rack", json!({"sleepAfter": "1h"}))?;
    rack.set(&rack.machine(), json!({"erase": serial(0)}))?;
    rack.wait("the image is loaded", || expect_network_boots(rack, 2))?;
    joins(rack)?;
    contains(&run_pod(rack, &["cat", "/host/mark"], "Failed")?, "No such file")?;
    rack.expect_orders(earlier, &["network", "on"])
}

/// The first installation has enrolled the keys, so the firmware now takes only the signed image.
pub fn new_disk(rack: &Rack<'_>) -> Result<()> {
    let context @ Context { cluster, .. } = rack.context;
    let version: Value = serde_json::from_str(&context.cortenctl_on(rack.worker, &["version", "-o", "json"])?)?;
    ensure!(version[0]["secureboot"] == "on", "version says {version}");
    context.driver().power_off(cluster, rack.worker)?;
    fs::remove_file(cluster.disk_image(rack.worker, 0))?;
    context.kubectl(&format!("delete node {}", rack.worker.name))?;
    rack.wait_for(&rack.machine(), ".status.phase", "Available")?;
    rack.set(&rack.machine(), json!({"erase": serial(0)}))?;
    joins(rack)
}

/// At its next power-on, the firmware has the factory's variables again.
pub fn setup_mode(rack: &Rack<'_>) -> Result<()> {
    Ok(fs::remove_file(rack.context.cluster.node_file(rack.worker, "efivars"))?)
}

/// With the ordinary image, it would start with its data, as would a server of another cluster.
pub fn rediscovery(rack: &Rack<'_>) -> Result<()> {
    let (context @ Context { cluster, artifacts }, machine) = (rack.context, rack.machine());
    rack.bmc.ignore_orders(true);
    context.driver().power_off(cluster, rack.worker)?;
    context.kubectl(&format!("delete node/{} {machine}", rack.worker.name))?;
    File::open(cluster.disk_image(rack.worker, 0))?.set_modified(SystemTime::UNIX_EPOCH)?;
    Qemu::power_on_from_network(cluster, rack.worker, artifacts)?;
    rack.wait_for(&machine, STEP, "Discovered")?;
    rack.set(&machine, json!({"accepted": true}))?;
    rack.wait_for(&machine, ".status.provisioning.reason", "DiskHasData")?;
    expect_untouched(rack, 0)?;
    rack.set(&machine, json!({"erase": serial(0)}))?;
    joins(rack)
}

fn joins(rack: &Rack<'_>) -> Result<()> {
    let machine = rack.machine();
    ["Installing", "Provisioned"].iter().try_for_each(|step| rack.wait_for(&machine, STEP, step))?;
    rack.wait_for(&machine, ".status.phase", "Running")?;
    rack.wait_for(&format!("node/{}", rack.worker.name), r#".status.conditions[?(@.type=="Ready")].status"#, "True")?;
    expect_untouched(rack, 1)
}

/// Runs a pod with a folder of the worker's disk until it has ended in `phase`, and returns its log.
fn run_pod(rack: &Rack<'_>, args: &[&str], phase: &str) -> Result<String> {
    let container = json!({"name": "main", "image": "corten.local/test-web:v1", "args": args,
        "securityContext": {"runAsUser": 0}, "volumeMounts": [{"name": "host", "mountPath": "/host"}]});
    let volume = json!({"name": "host", "hostPath": {"path": "/var/rack", "type": "DirectoryOrCreate"}});
    let spec = json!({"nodeSelector": {"kubernetes.io/hostname": rack.worker.name}, "restartPolicy": "Never",
        "containers": [container], "volumes": [volume]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "mark"}, "spec": spec});
    rack.context.apply(&pod.to_string())?;
    rack.wait_for("pod/mark", ".status.phase", phase)?;
    let log = rack.context.kubectl("logs mark")?;
    rack.context.kubectl("delete pod mark").map(|_| log)
}

fn expect_untouched(rack: &Rack<'_>, disk: usize) -> Result<()> {
    let modified = fs::metadata(rack.context.cluster.disk_image(rack.worker, disk))?.modified()?;
    ensure!(modified == SystemTime::UNIX_EPOCH, "{} was written to", serial(disk));
    Ok(())
}

/// Counts how often the firmware says that it starts a program from the network.
fn expect_network_boots(rack: &Rack<'_>, expected: usize) -> Result<()> {
    let console = rack.context.console_of(rack.worker);
    let boots = console.lines().filter(|line| line.contains("BdsDxe: starting") && line.contains("/MAC(")).count();
    ensure!(boots == expected, "{boots} network boots instead of {expected}");
    Ok(())
}
