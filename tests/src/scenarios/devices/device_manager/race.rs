//! The scheduler and the kubelet pick the same GPU.
//!
//! The test allocates the claims itself, as a scheduler would that has not yet seen the new slices.

use anyhow::{Context as _, Result, ensure};
use client::resource::PODS;
use client::{DeleteParams, Patch, Resource};
use serde_json::{Value, json};

use super::{CLASS, RESOURCE};
use crate::support::device_lab::{CLAIMS, Lab, Request, pod};

const TEMPLATES: Resource =
    Resource::new("resource.k8s.io", "v1", "resourceclaimtemplates", "ResourceClaimTemplate", true);
/// The name of both the template and the named claim.
const CONTESTED: &str = "contested";
const PLACEHOLDER: &str = "placeholder";

pub fn lost_by_claim(lab: &Lab<'_>) -> Result<()> {
    let device = lab.start("winner", Request::Resource(RESOURCE, 1))?.units().concat();
    lab.add_claim(CONTESTED, CLASS)?;
    let template = json!({"metadata": {"name": CONTESTED}, "spec": {"spec": lab.get(CLAIMS, CONTESTED)?["spec"]}});
    lab.runtime.block_on(lab.client.create(TEMPLATES, Some("default"), &template))?;
    generated(lab, &device)?;
    named(lab, &device)
}

/// The pod of a generated claim fails, and its successor gets another GPU.
fn generated(lab: &Lab<'_>, device: &str) -> Result<()> {
    let mut loser = from_template("loser");
    loser["spec"]["schedulingGates"] = json!([{"name": "corten.local/allocation"}]);
    lab.create(&loser)?;
    let claim = lab.until("the generated claim", || {
        let status = lab.get(PODS, "loser")?["status"].take();
        Ok(status["resourceClaimStatuses"][0]["resourceClaimName"].as_str().context("there is none")?.to_owned())
    })?;
    allocate(lab, &claim, device)?;
    patch(lab, PODS, "loser", None, json!({"spec": {"schedulingGates": null}}))?;
    expect_loss(lab, "loser", device)?;
    lab.until("the failure of the claim's pod", || {
        let status = lab.get(PODS, "loser")?["status"].take();
        ensure!(status["phase"] == "Failed" && status["reason"] == "UnexpectedAdmissionError", "{status}");
        Ok(())
    })?;
    remove_placeholder(lab, &claim)?;
    lab.until("the end of the claim", || {
        let left = lab.list(CLAIMS)?.into_iter().find(|object| object["metadata"]["name"] == claim.as_str());
        ensure!(left.is_none(), "{left:?}");
        Ok(())
    })?;
    lab.until("slices without the winner's GPU", || {
        ensure!(!lab.published(CLASS)?.contains_key(device), "they have it");
        Ok(())
    })?;
    lab.create(&from_template("successor"))?;
    let units = lab.until("pod successor", || lab.inside("successor"))?.units();
    ensure!(units.len() == 1 && units != [device], "the successor has {units:?}, and the winner {device}");
    Ok(())
}

/// The pod of a named claim waits, and gets the GPU after the winner.
fn named(lab: &Lab<'_>, device: &str) -> Result<()> {
    allocate(lab, CONTESTED, device)?;
    lab.create(&pod("waiter", Request::Claim(CONTESTED)))?;
    expect_loss(lab, "waiter", device)?;
    remove_placeholder(lab, CONTESTED)?;
    lab.runtime.block_on(lab.client.delete(PODS, Some("default"), "winner", &DeleteParams::default()))?;
    let units = lab.until("pod waiter", || lab.inside("waiter"))?.units();
    ensure!(units == [device], "the waiter has {units:?}, but the winner had {device}");
    Ok(())
}

fn from_template(name: &str) -> Value {
    let mut manifest = pod(name, Request::Claim(CONTESTED));
    manifest["spec"]["resourceClaims"] = json!([{"name": "own", "resourceClaimTemplateName": CONTESTED}]);
    manifest
}

fn patch(lab: &Lab<'_>, resource: Resource<'_>, name: &str, subresource: Option<&str>, body: Value) -> Result<()> {
    lab.runtime.block_on(lab.client.patch(resource, Some("default"), name, subresource, &Patch::Merge(body)))?;
    Ok(())
}

fn allocate(lab: &Lab<'_>, claim: &str, device: &str) -> Result<()> {
    patch(lab, CLAIMS, claim, None, json!({"metadata": {"finalizers": ["resource.kubernetes.io/delete-protection"]}}))?;
    let pool = &lab.context.node().name;
    let result = json!({"request": "device", "driver": device_api::DRIVER, "pool": pool, "device": device});
    // Without a consumer, the claim would be deallocated before its pod is scheduled.
    let consumer = json!({"resource": "configmaps", "name": PLACEHOLDER, "uid": "1"});
    let status = json!({"allocation": {"devices": {"results": [result]}}, "reservedFor": [consumer]});
    patch(lab, CLAIMS, claim, Some("status"), json!({"status": status}))
}

/// Retries, because the controller may change the consumers at the same time.
fn remove_placeholder(lab: &Lab<'_>, claim: &str) -> Result<()> {
    lab.until("a claim without the placeholder", || {
        let object = lab.get(CLAIMS, claim)?;
        let consumers = object["status"]["reservedFor"].as_array().into_iter().flatten();
        let others: Vec<&Value> = consumers.filter(|consumer| consumer["name"] != PLACEHOLDER).collect();
        let metadata = json!({"resourceVersion": object["metadata"]["resourceVersion"]});
        patch(lab, CLAIMS, claim, Some("status"), json!({"metadata": metadata, "status": {"reservedFor": others}}))
    })
}

/// Earlier attempts may be refused in other words, until device-manager has seen the winner.
fn expect_loss(lab: &Lab<'_>, name: &str, device: &str) -> Result<()> {
    lab.expect_event(name, "FailedPrepareDynamicResources", &["has lost its device", device, "pod default/winner"])
}
