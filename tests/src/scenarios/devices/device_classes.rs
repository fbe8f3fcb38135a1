//! The administrator's side of devices, on a made sysfs: a class from a patch, its DeviceClass, `cortenctl get devices`
//! and `describe device`, and the switch.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use device_inventory::fixture::{Gpu, Tree};
use qemu::up;
use serde_json::{Value, json};

use crate::context::Context;
use crate::scenarios::operations::inspect::rows;
use crate::support::inspector;
use crate::support::made_machine::MadeMachine;

const GPU: &str = "pci-0000-03-00-0";
const CDI_SPECIFICATION: &str = "/proc/1/root/run/cdi/corten.json";
/// A claim and its pod, beside a slice with a device that lacks a class and one whose class is no name.
const OBJECTS: &str = r#"
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: a-stray}
spec:
  driver: devices.corten.dev
  allNodes: true
  pool: {name: a-stray, generation: 1, resourceSliceCount: 1}
  devices: [{name: a}, {name: b, attributes: {deviceClass: {string: 'a" || "'}}}]
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaim
metadata: {name: gpu}
spec:
  devices:
    requests:
      - name: gpu
        exactly:
          deviceClassName: shared.corten.dev
          selectors: [{cel: {expression: 'device.capacity["devices.corten.dev"].memory.compareTo(quantity("48Gi")) >= 0'}}]
---
apiVersion: v1
kind: Pod
metadata: {name: user}
spec:
  terminationGracePeriodSeconds: 0
  resourceClaims: [{name: gpu, resourceClaimName: gpu}]
  containers: [{name: main, image: 'corten.local/test-web:v1', args: [sleep], resources: {claims: [{name: gpu}]}}]
"#;

pub fn run(context: &Context) -> Result<()> {
    context.on_cluster("e2eclasses", 1.into(), |context| {
        let start = Instant::now();
        let step = |text| up::progress(start, text);
        let tree = Tree::new(&MadeMachine::for_cluster(context)?.first().context("no nodes")?.root)?;
        tree.add_gpu("0000:03:00.0", Gpu::Amd, 0)?;
        tree.add_card("0000:01:00.0", "card0", &["card0v0", "card0v1"])?;
        tree.add_pci("0000:00:1f.0", "8086:2918", 0x06_01_00, None)?;
        up::boot(&context.cluster, &context.artifacts, start)?;
        context.prepare()?;
        step("a patch adds a class");
        configure(context)?;
        step("each class has a DeviceClass, by which a claim gets its device");
        device_classes(context)?;
        claim(context)?;
        step("devices are listed while the service is down, and after it is switched off");
        without_the_service(context)
    })
}

fn patch(context: &Context, devices: &Value) -> Result<String> {
    context.cortenctl(&["patch", "--mode", "no-reboot", "-p", &json!({"machine": {"devices": devices}}).to_string()])
}

/// Runs cortenctl with words that are separated by single spaces, and expects each of `parts`.
fn shows(context: &Context, words: &str, parts: &[&str]) -> Result<String> {
    let text = context.cortenctl(&words.split(' ').collect::<Vec<_>>())?;
    ensure!(parts.iter().all(|part| text.contains(part)), "{words} lacks one of {parts:?}:\n{text}");
    Ok(text)
}

fn pids(context: &Context) -> Result<BTreeMap<String, Value>> {
    let pid = |row: &Value| (row["service"].as_str().unwrap_or_default().to_owned(), row["pid"].clone());
    Ok(rows(context, "services")?.iter().map(pid).filter(|(name, _)| name != "device-manager").collect())
}

fn configure(context: &Context) -> Result<()> {
    for (wrong, reason) in [
        (json!({"classes": [{"name": "a", "selector": "vendr == ''"}]}), "undeclared reference to 'vendr'"),
        (json!({"extraArgs": {"nonsense": "1"}}), "device-manager would not start"),
    ] {
        let error = patch(context, &wrong).err().with_context(|| format!("{wrong} was accepted"))?;
        ensure!(format!("{error:#}").contains(reason), "expected {reason:?}: {error:#}");
    }
    context.eventually("the default class", || shows(context, "get devices", &[" amd-gpu "]).map(drop))?;
    let before = pids(context)?;
    let class = json!({"name": "shared", "selector": "kind == 'gpu'", "replicas": 2});
    patch(context, &json!({"classes": [class]}))?;
    context.eventually("the class", || shows(context, "get devices", &[GPU, " shared ", " sriov "]).map(drop))?;
    ensure!(pids(context)? == before, "other services have restarted: {before:?}");

    let count = |flags: &str| rows(context, &format!("get devices{flags}")).map(|devices| devices.len());
    let counts = [count("")?, count(" --all")?, count(" --kind gpu")?];
    ensure!(counts == [4, 5, 1], "there are {counts:?} devices:\n{}", shows(context, "get devices --all", &[])?);
    shows(context, &format!("describe device {GPU}"), &["corten.dev/shared, 2 replicas", "41 °C", "/dev/kfd"])?;
    shows(context, "describe device 0000:01:00.0", &["pci-0000-01-00-2: number 1, class sriov"])?;
    ensure!(shows(context, "describe device none", &[]).is_err(), "a device that does not exist is described");
    Ok(())
}

fn device_classes(context: &Context) -> Result<()> {
    let both = || context.kubectl("get deviceclass shared.corten.dev sriov.corten.dev").map(drop);
    context.eventually("the DeviceClasses", both)?;
    let edit = json!([{"op": "add", "path": "/spec/selectors/-", "value": {"cel": {"expression": "true"}}}]);
    context.kubectl(&format!("patch deviceclass shared.corten.dev --type=json -p {edit}"))?;
    context.kubectl("delete deviceclass sriov.corten.dev --wait=false")?;
    context.eventually("the deleted DeviceClass", both)?;
    let edited = context.get("deviceclass shared.corten.dev")?;
    ensure!(edited["spec"]["selectors"][1]["cel"]["expression"] == "true", "the edit is gone: {edited}");
    Ok(())
}

fn claim(context: &Context) -> Result<()> {
    context.apply(OBJECTS)?;
    let ready = context.kubectl("wait --for=condition=Ready pod/user --timeout=120s");
    ready.with_context(|| context.kubectl("describe pod user").unwrap_or_default())?;
    shows(context, "get devices --kind gpu", &["ResourceClaim default/gpu"])?;
    context.kubectl("delete pod/user resourceclaim/gpu resourceslice/a-stray --timeout=120s").map(drop)
}

fn without_the_service(context: &Context) -> Result<()> {
    let is_listed_without_class = || {
        let gpus = rows(context, "get devices --kind gpu")?;
        ensure!(matches!(&gpus[..], [gpu] if gpu["name"] == GPU && gpu["deviceClass"].is_null()), "{gpus:?}");
        Ok(())
    };
    context.cortenctl(&["services", "stop", "device-manager"])?;
    context.eventually("the list without the service", is_listed_without_class)?;
    context.cortenctl(&["services", "start", "device-manager"])?;
    inspector::with_inspector(context, || {
        let specification = || inspector::run(context, &["cat", CDI_SPECIFICATION]).map(drop);
        context.eventually("the CDI specification", specification)?;
        patch(context, &json!({"disabled": true}))?;
        context.eventually("the switch", || {
            let services = shows(context, "services", &[])?;
            ensure!(!services.contains("device-manager") && specification().is_err(), "{services}");
            is_listed_without_class()
        })?;
        patch(context, &json!({"disabled": false}))?;
        context.eventually("the class again", || shows(context, "get devices", &[" shared "]).map(drop)).map(drop)
    })
}
