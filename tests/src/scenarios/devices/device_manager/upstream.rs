//! The same pods under our kubelet and under upstream's: device-manager must hear the same calls from both.

use anyhow::{Result, ensure};
use client::resource::PODS;
use device_inventory::fixture::Tree;
use qemu::Artifacts;
use serde_json::json;

use super::{CLASS, GPUS, RESOURCE, add_gpu, add_gpus, clear, index_of};
use crate::context::Context;
use crate::scenarios::pods::{local_storage, streams};
use crate::support::device_lab::{Inside, Lab, Request, pod, with_lab};
use crate::support::packages;

const CALLS: &str = "device_manager::calls: ";

/// Does something, and returns what came of it.
type Step = fn(&Lab<'_>) -> Result<String>;

const STEPS: &[(&str, Step)] = &[
    ("registration", registered),
    ("a claim", |lab| lab.add_claim("shared", CLASS).and_then(|()| claimant(lab, "claimant"))),
    ("a second pod of the claim", |lab| claimant(lab, "companion")),
    ("two GPUs", |lab| lab.start("pair", Request::Resource(RESOURCE, 2)).map(|inside| summary(&inside))),
    ("a restart of the kubelet", restart),
    ("a GPU that goes and returns", removal),
    ("the last GPU", |lab| lab.start("last", Request::Resource(RESOURCE, 1)).map(|inside| summary(&inside))),
    ("the end of all pods", |lab| clear(lab).map(|()| String::new())),
    // Not before the restart: upstream's kubelet then rejects a running pod whose init containers had devices, unless
    // the plugin happens to register first (kubernetes/kubernetes#138446).
    ("init containers and two GPUs", with_init_containers),
    ("the end of that pod", |lab| clear(lab).map(|()| String::new())),
];

pub fn run(context: &Context) -> Result<()> {
    let Some(programs) = packages::programs(packages::KUBERNETES)? else { return Ok(()) };
    let mut artifacts = context.artifacts.clone();
    artifacts.replaced = packages::kubelet_files(&programs)?;
    let (their_version, theirs) = converse(artifacts)?;
    let (our_version, ours) = converse(context.artifacts.clone())?;
    ensure!(their_version != our_version, "both kubelets are {our_version}");
    let theirs = theirs.join("\n");
    let ours = ours.join("\n");
    ensure!(theirs == ours, "the conversations differ.\n--- {their_version}\n{theirs}\n--- {our_version}\n{ours}");
    let count = ours.matches("call=").count();
    ensure!(
        ours.contains("call=Allocate") && ours.contains("call=NodeUnprepareResources"),
        "calls are missing: {ours}"
    );
    println!("  {count} calls are the same from {their_version} and from {our_version}");
    Ok(())
}

/// Returns the kubelet's version, and for each step its outcome and its calls.
fn converse(artifacts: Artifacts) -> Result<(String, Vec<String>)> {
    let equip = |context: &Context, tree: &Tree| {
        // Upstream's kubelet reports a change of its devices only with the next status.
        let settings = json!({"nodeStatusUpdateFrequency": "1s"});
        context.patch_configs(&json!({"machine": {"kubelet": {"extraConfig": settings}}}))?;
        Ok(add_gpus(tree)?)
    };
    with_lab("e2ekubelet", artifacts, equip, |lab| {
        let mut transcript = Vec::new();
        let mut heard = 0;
        for (name, step) in STEPS {
            transcript.push(format!("{name}: {}", step(lab)?));
            let mut calls = calls(lab)?.split_off(heard);
            heard += calls.len();
            // The device plugin and the DRA driver talk to the kubelet independently.
            calls.sort_by_key(|call| call.contains("resource="));
            transcript.extend(calls.iter().map(|call| format!("  {call}")));
        }
        // The other built-in plugin, while this kubelet runs.
        local_storage::with_any_kubelet(lab.context)?;
        if lab.node()?["status"]["declaredFeatures"].is_null() {
            streams::translated(lab.context)?;
        }
        Ok((lab.node()?["status"]["nodeInfo"]["kubeletVersion"].to_string(), transcript))
    })
}

fn calls(lab: &Lab<'_>) -> Result<Vec<String>> {
    let log = lab.context.cortenctl(&["logs", "device-manager"])?;
    Ok(log.lines().filter_map(|line| Some(line.split_once(CALLS)?.1.to_owned())).collect())
}

fn summary(inside: &Inside) -> String {
    format!("{:?} {:?} {:?}", inside.units(), inside.nodes, inside.variables.get("PCIDEVICE_AMD_COM_GPU"))
}

/// Waits until plugin and driver have each registered so many times.
pub fn expect_registrations(lab: &Lab<'_>, times: usize) -> Result<()> {
    lab.until("the registrations", || {
        let calls = calls(lab)?;
        let count = |name| calls.iter().filter(|call| call.contains(name)).count();
        ensure!(count("ListAndWatch") >= times && count("NotifyRegistrationStatus") >= times, "{calls:?}");
        Ok(())
    })
}

fn registered(lab: &Lab<'_>) -> Result<String> {
    expect_registrations(lab, 1)?;
    lab.expect_offer(CLASS, RESOURCE, GPUS.len())?;
    Ok(lab.node()?["status"]["capacity"][RESOURCE].to_string())
}

fn claimant(lab: &Lab<'_>, name: &str) -> Result<String> {
    let inside = lab.start(name, Request::Claim("shared"))?;
    lab.expect_allocatable(RESOURCE, 3)?;
    Ok(summary(&inside))
}

/// Each container takes over the GPU of the first, and the main one gets another.
fn with_init_containers(lab: &Lab<'_>) -> Result<String> {
    let mut manifest = pod("heir", Request::Resource(RESOURCE, 2));
    let init = |name: &str| {
        let mut container = pod(name, Request::Resource(RESOURCE, 1))["spec"]["containers"][0].take();
        (container["name"], container["args"]) = (json!(name), json!(["exit", "0"]));
        container
    };
    manifest["spec"]["initContainers"] = json!([init("first"), init("second")]);
    lab.create(&manifest)?;
    Ok(summary(&lab.until("pod heir", || lab.inside("heir"))?))
}

fn restart(lab: &Lab<'_>) -> Result<String> {
    lab.kill("kubelet")?;
    expect_registrations(lab, 2)?;
    // Only a kubelet that has taken its pods back serves their logs.
    let inside = lab.until("pod pair", || lab.inside("pair"))?;
    lab.expect_allocatable(RESOURCE, 3)?;
    let states =
        lab.list(PODS)?.into_iter().map(|mut pod| pod["status"]["containerStatuses"][0]["restartCount"].take());
    Ok(format!("{}, restarts {}", summary(&inside), serde_json::Value::from_iter(states)))
}

fn removal(lab: &Lab<'_>) -> Result<String> {
    let index = index_of(&lab.inside("pair")?.units()[..1])?;
    lab.change(|tree| tree.remove(GPUS[index].1))?;
    lab.expect_allocatable(RESOURCE, 2)?;
    let capacity = lab.node()?["status"]["capacity"][RESOURCE].take();
    lab.change(|tree| add_gpu(tree, index))?;
    lab.expect_allocatable(RESOURCE, 3)?;
    Ok(format!("capacity {capacity}, pod {}", lab.get(PODS, "pair")?["status"]["phase"]))
}
