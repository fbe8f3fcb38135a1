//! The controller against Redfish: a whole cycle of `spec.power`, a start for an installation, and its definitions.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use nix::sys::signal::Signal;
use qemu::{Node, Size, up};
use serde_json::{Value, json};

use super::repair::{is_tainted, set, signal, wait_for};
use crate::context::{Context, condition};
use crate::support::bmc::{Bmc, PASSWORD, USERNAME};

const UUID: &str = "b81f04d6-3a7c-4e29-9c50-6f2d8e1a47b3";
const TIMEOUT: Duration = Duration::from_secs(180);

pub fn run(context: &Context) -> Result<()> {
    context.on_cluster("e2eredfish", Size { control_planes: 1, workers: 1 }, |context| {
        let manager = json!({"extraArgs": {"node-monitor-grace-period": "20s"}});
        context.patch_configs(&json!({"cluster": {"machines": {"enabled": true}, "controllerManager": manager}}))?;
        up::boot(&context.cluster, &context.artifacts, Instant::now())?;
        story(context).inspect_err(|_| {
            let log = context.cortenctl_on(context.node(), &["logs", "metal-controller-manager"]);
            [context.kubectl("get machines -o yaml"), log].into_iter().flatten().for_each(|text| println!("{text}"));
        })
    })
}

fn story(context: &Context) -> Result<()> {
    let [_, worker] = &context.cluster.nodes[..] else { bail!("not two machines") };
    let bmc = connect(context, worker)?;
    let ordered = |expected: &str| {
        context.within(TIMEOUT, expected, || {
            ensure!(bmc.orders().join(" ") == expected, "{:?}", bmc.orders());
            Ok(())
        })
    };

    println!("  off and on by spec.power");
    set(context, worker, json!({"power": "Off"}))?;
    ordered("shutdown")?;
    // A node in namespaces has no power button.
    context.cortenctl_on(worker, &["shutdown"])?;
    reaches(context, worker, "Asleep", "Fenced")?;
    context.eventually("the taint", || is_tainted(context, worker)?.then_some(()).context("none"))?;
    set(context, worker, json!({"power": "Auto"}))?;
    reaches(context, worker, "Running", "Succeeded")?;
    context.eventually("its removal", || (!is_tainted(context, worker)?).then_some(()).context("tainted"))?;
    ordered("shutdown off on")?;

    println!("  started with a boot override, as if machined awaited it");
    context.driver().power_off(&context.cluster, worker)?;
    context.kubectl(&format!("delete node {}", worker.name))?;
    let booting = json!({"status": {"provisioning": {"step": "Booting"}}});
    context.kubectl(&format!("patch machine {} --subresource=status --type=merge -p {booting}", worker.name))?;
    ordered("shutdown off on network on")?;
    wait_for(context, worker, "Ready", "NodeReady")?;
    let status = &machine(context, worker)?["status"];
    ensure!(status["provisioning"]["step"] == "Booting", "another writer's field is lost: {status}");
    definitions(context)
}

/// Pins the certificate that the condition shows.
fn connect(context: &Context, node: &Node) -> Result<Bmc> {
    let mut spec = Value::Null;
    context.eventually("an accepted Machine with a MAC address", || {
        spec = machine(context, node)?["spec"].take();
        ensure!(spec["accepted"] == true && spec["macs"][0].is_string(), "{spec}");
        Ok(())
    })?;
    let bmc = Bmc::start_redfish(context, node, UUID, spec["macs"][0].as_str().unwrap_or_default())?;
    let keys = format!("--from-literal=username={USERNAME} --from-literal=password={PASSWORD}");
    context.kubectl(&format!("create secret generic bmc -n corten-machines {keys}"))?;
    set(context, node, json!({"bmc": {"url": bmc.url, "secretRef": {"name": "bmc"}}}))?;
    wait_for(context, node, "PowerControl", "UnknownCertificate")?;
    let machine = machine(context, node)?;
    let seen = condition(&machine, "PowerControl").and_then(|it| it["message"].as_str()?.rsplit(' ').next());
    set(context, node, json!({"bmc": {"fingerprint": seen}}))?;
    wait_for(context, node, "PowerControl", "Verified")?;
    Ok(bmc)
}

fn definitions(context: &Context) -> Result<()> {
    println!("  an older release's definition is updated, and a later one's is kept");
    for (kind, release) in [("machines", "999.0.0"), ("machinepools", "0.0.1")] {
        let patch = json!([
            {"op": "add", "path": "/metadata/annotations", "value": {"metal.corten.dev/release": release}},
            {"op": "add", "path": "/spec/versions/0/additionalPrinterColumns/0/name", "value": "Foreign"},
        ]);
        context.kubectl(&format!("patch crd {kind}.metal.corten.dev --type=json -p {patch}"))?;
    }
    signal(context, context.node(), "metal-", Signal::SIGKILL)?;
    let is_kept =
        |kind| context.get(&format!("crd {kind}.metal.corten.dev")).map(|it| it.to_string().contains("Foreign"));
    // The controller comes to this one last.
    context.within(TIMEOUT, "the update", || (!is_kept("machinepools")?).then_some(()).context("unchanged"))?;
    ensure!(is_kept("machines")?, "a later release's definition was replaced");
    Ok(())
}

fn machine(context: &Context, node: &Node) -> Result<Value> {
    context.get(&format!("machine {}", node.name))
}

fn reaches(context: &Context, node: &Node, phase: &str, step: &str) -> Result<Duration> {
    context.within(TIMEOUT, phase, || {
        let status = &machine(context, node)?["status"];
        ensure!(status["phase"] == phase && status["lastOperation"]["step"] == step, "{status}");
        Ok(())
    })
}
