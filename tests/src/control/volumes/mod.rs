//! The life of claims and volumes: upstream's controllers and scheduler and ours play `script.txt` at the same time,
//! each on an API server of ours. Both must pass its steps and end with the same claims, volumes and pods.

mod script;

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use apimachinery::{meta, tree};
use client::resource::{NAMESPACES, PERSISTENTVOLUMECLAIMS, PERSISTENTVOLUMES, PODS};
use client::{Client, ListParams};
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::faults::{NODES, POD_START_DELAY, wait_until_stable};
use super::rollouts;
use super::snapshot::{self, Snapshot};
use crate::support::stack::{Component, Stack};
use crate::support::{hollow, packages};
use script::Case;

const CONTROLLERS: &str =
    "--controllers=serviceaccount,persistentvolume-binder,pvc-protection,pv-protection,ephemeral-volume";
/// Upstream's programs limit their requests, and its binder leaves some work to a periodic resync.
const UPSTREAM_SCHEDULER: [&str; 2] = ["--kube-api-qps=500", "--kube-api-burst=500"];
const UPSTREAM_MANAGER: [&str; 3] = ["--kube-api-qps=500", "--kube-api-burst=500", "--pvclaimbinder-sync-period=1s"];

/// Runs and compares both. Skipped with a message if micromamba is missing.
pub async fn run() -> Result<()> {
    let Some(upstream) = packages::programs(packages::KUBERNETES)? else { return Ok(()) };
    let corten = Stack::corten()?;
    let cases = script::cases()?;
    let (ours, upstreams) = tokio::join!(play(&corten, &corten, &cases), play(&corten, &upstream, &cases));
    let upstreams = upstreams.context("upstream's controllers and scheduler")?;
    let ours = ours.context("our controllers and scheduler")?;
    let differ = snapshot::differences(&upstreams, &ours).into_iter();
    let differ: Vec<String> = differ.map(|(object, description)| format!("{object}{description}")).collect();
    ensure!(differ.is_empty(), "our results differ from upstream's:\n{}", differ.join("\n"));
    Ok(())
}

async fn play(api: &Path, components: &Path, cases: &[Case]) -> Result<Snapshot> {
    let mut stack = Stack::start_api(api, &[], &[]).await?;
    components.clone_into(&mut stack.components);
    let client = stack.client()?;
    hollow::register(std::slice::from_ref(&client), NODES).await?;
    for case in cases {
        let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": case.name}});
        client.create(NAMESPACES, None, &namespace).await?;
        case.play(&client, &case.setup).await?;
    }
    let (manager, scheduler): (&[&str], &[&str]) =
        if components == api { (&[], &[]) } else { (&UPSTREAM_MANAGER, &UPSTREAM_SCHEDULER) };
    stack.start_component_with(Component::ControllerManager, &[&[CONTROLLERS], manager].concat())?;
    stack.start_component_with(Component::Scheduler, scheduler)?;
    let hollow = tokio::spawn(hollow::live(stack.client()?, NODES, POD_START_DELAY));
    let result = play_cases(&client, cases).await;
    hollow.abort();
    let logs = || [Component::ControllerManager, Component::Scheduler].map(|c| stack.log_tail(c)).join("\n");
    result.map_err(|error| anyhow::anyhow!("{error:#}\n{}", logs()))
}

async fn play_cases(client: &Client, cases: &[Case]) -> Result<Snapshot> {
    let results = join_all(cases.iter().map(async |case| {
        rollouts::wait_for_service_account(client, case.name).await?;
        case.play(client, &case.steps).await
    }));
    let failed: Vec<String> = results.await.into_iter().filter_map(Result::err).map(|e| format!("{e:#}")).collect();
    ensure!(failed.is_empty(), "{}", failed.join("\n"));
    wait_until_stable(&[], async || outcome(client).await).await
}

/// Lists what controllers and scheduler have decided about each claim, volume and pod.
async fn outcome(client: &Client) -> Result<Snapshot> {
    let mut all = Snapshot::new();
    for resource in [PERSISTENTVOLUMECLAIMS, PERSISTENTVOLUMES, PODS] {
        for object in client.list(resource, None, &ListParams::default()).await?.items {
            let [metadata, spec, status] = ["metadata", "spec", "status"].map(|part| &object[part]);
            let mut decided = match resource.kind {
                "Pod" => json!({"node": spec["nodeName"], "unschedulable": why_unschedulable(&object)}),
                "PersistentVolume" => json!({"phase": status["phase"], "claim": spec["claimRef"]["name"],
                                             "hasClaimUid": spec["claimRef"]["uid"].is_string()}),
                _ => json!({"volumeName": spec["volumeName"], "status": without_unused(status)}),
            };
            decided["annotations"] = metadata["annotations"].clone();
            decided["finalizers"] = metadata["finalizers"].clone();
            all.insert(format!("{} {}", resource.kind, meta::key(&object)), decided);
        }
    }
    Ok(all)
}

/// Leaves out the condition Unused, which is newer than upstream's programs here.
fn without_unused(status: &Value) -> Value {
    let mut status = status.clone();
    let others = tree::items(&status, &["conditions"]).iter().filter(|condition| condition["type"] != "Unused");
    status["conditions"] = others.cloned().collect();
    status
}

/// Returns the first sentence of the reason that a pod has no node. Upstream goes on about devices.
fn why_unschedulable(pod: &Value) -> Option<&str> {
    let condition = meta::condition(pod, "PodScheduled").filter(|_| pod["spec"]["nodeName"].is_null())?;
    condition["message"].as_str()?.split(". ").next()
}
