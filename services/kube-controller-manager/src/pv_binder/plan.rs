//! Matches claims with volumes and computes the resulting writes. Pure.
//!
//! A binding takes four writes: the volume's claimRef, the volume's phase, the claim's volumeName and the claim's
//! phase. The controller can crash after any of them, so each sync resumes at the first missing one.

use std::sync::Arc;

use apimachinery::quantity::Quantity;
use apimachinery::selector::LabelSelector;
use apimachinery::{meta, tree};
use component_helpers::storage::{BIND_COMPLETED, class_of, has_class, is_default_class, newest_class};
use serde_json::{Value, json};

use crate::object;

const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// Annotation of a volume that a resizer has grown, while its file system still has this size.
const PRE_RESIZE_CAPACITY: &str = "volume.alpha.kubernetes.io/pre-resize-capacity";
const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
const PROVISIONER_BETA: &str = "volume.beta.kubernetes.io/storage-provisioner";
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// A write to the API.
#[derive(Debug, PartialEq)]
pub(super) enum Step {
    Claim(Value),
    ClaimStatus(Value),
    Volume(Value),
    VolumeStatus(Value),
    /// Enqueue the claim with this key.
    EnqueueClaim(String),
    /// Type, reason and message of an event about the claim.
    ClaimEvent(&'static str, &'static str, String),
    /// Type, reason and message of an event about the volume.
    VolumeEvent(&'static str, &'static str, String),
}

fn phase(object: &Value) -> &str {
    tree::str_at(object, &["status", "phase"])
}

fn with_status(object: &Value, change: impl FnOnce(&mut Value)) -> Option<Value> {
    let mut new = object.clone();
    if !new["status"].is_object() {
        new["status"] = json!({});
    }
    change(&mut new["status"]);
    (new["status"] != object["status"]).then_some(new)
}

/// Sets a volume's phase, and drops the message about the previous one.
fn with_phase(volume: &Value, new: &str) -> Option<Value> {
    let changed = with_status(volume, |status| {
        status["phase"] = new.into();
        drop_fields(status, &["message"]);
    });
    changed.filter(|_| phase(volume) != new)
}

/// Sets the phase of a claim that has no volume, and drops what its status says about one.
fn without_volume(claim: &Value, phase: &str) -> Option<Step> {
    let changed = with_status(claim, |status| {
        status["phase"] = phase.into();
        drop_fields(status, &["accessModes", "capacity", "currentVolumeAttributesClassName"]);
    });
    changed.map(Step::ClaimStatus)
}

fn drop_fields(object: &mut Value, fields: &[&str]) {
    if let Some(object) = object.as_object_mut() {
        object.retain(|field, _| !fields.contains(&field.as_str()));
    }
}

/// The cluster state needed to bind a claim.
pub(super) struct Observed<'a> {
    pub(super) volumes: &'a [Arc<Value>],
    /// The claim's StorageClass, if it exists.
    pub(super) class: Option<&'a Value>,
    /// The name of the default StorageClass.
    pub(super) default_class: Option<&'a str>,
}

/// Returns the newest StorageClass that is annotated as the default.
pub(super) fn default_class(classes: &[Arc<Value>]) -> Option<&str> {
    newest_class(classes.iter().map(Arc::as_ref).filter(|class| is_default_class(class)))
}

pub(super) fn volume_name(claim: &Value) -> &str {
    tree::str_at(claim, &["spec", "volumeName"])
}

/// Tells whether the volume's claim is known to be gone.
pub(super) fn is_released(volume: &Value) -> bool {
    matches!(phase(volume), "Released" | "Failed")
}

pub(super) fn delays_binding(class: Option<&Value>) -> bool {
    class.is_some_and(|class| class["volumeBindingMode"] == "WaitForFirstConsumer")
}

/// Plans one sync of a claim.
pub(super) fn claim(claim: &Value, observed: &Observed<'_>) -> Vec<Step> {
    if meta::annotation(claim, BIND_COMPLETED).is_some() {
        return bound_claim(claim, observed);
    }
    let named = volume_name(claim);
    if !named.is_empty() {
        return prebound_claim(claim, named, observed);
    }
    let waits = delays_binding(observed.class);
    let held = observed.volumes.iter().find(|v| is_bound_to(v, claim) && check_usable(v, claim).is_ok());
    // With delayed binding, only the scheduler or a provisioner chooses the volume, even after a node is selected.
    if let Some(volume) = held.or_else(|| if waits { None } else { smallest(claim, observed) }) {
        return bind(claim, volume);
    }
    // Assign the default class retroactively if the class is unset. An empty string explicitly requests no class.
    if let Some(class) = observed.default_class.filter(|_| !has_class(claim)) {
        let mut new = claim.clone();
        new["spec"]["storageClassName"] = class.into();
        return vec![Step::Claim(new)];
    }
    let mut steps: Vec<Step> = without_volume(claim, "Pending").into_iter().collect();
    steps.extend(why_pending(claim, observed, waits));
    steps
}

fn why_pending(claim: &Value, observed: &Observed<'_>, waits: bool) -> Vec<Step> {
    let event = |reason, message: &str| vec![Step::ClaimEvent("Normal", reason, message.to_owned())];
    if waits && meta::annotation(claim, SELECTED_NODE).is_none() {
        return event("WaitForFirstConsumer", "waiting for first consumer to be created before binding");
    }
    let name = class_of(claim);
    if name.is_empty() {
        return event("FailedBinding", "no persistent volumes available for this claim and no storage class is set");
    }
    let failed = |message: String| vec![Step::ClaimEvent("Warning", "ProvisioningFailed", message)];
    let provisioner = match observed.class.map(|class| tree::str_at(class, &["provisioner"])) {
        None => return failed(format!("storageclass.storage.k8s.io {name:?} not found")),
        Some(NO_PROVISIONER) => return failed(format!("no volume plugin matched name: {NO_PROVISIONER}")),
        Some(provisioner) => provisioner,
    };
    let mut steps = Vec::new();
    if meta::annotation(claim, PROVISIONER) != Some(provisioner) {
        let mut new = claim.clone();
        meta::set_annotation(&mut new, PROVISIONER, provisioner);
        meta::set_annotation(&mut new, PROVISIONER_BETA, provisioner);
        steps.push(Step::Claim(new));
    }
    let message = format!(
        "Waiting for a volume to be created either by the external provisioner '{provisioner}' or manually by the system \
         administrator. If volume creation is delayed, please verify that the provisioner is running and correctly registered."
    );
    steps.extend(event("ExternalProvisioning", &message));
    steps
}

fn prebound_claim(claim: &Value, named: &str, observed: &Observed<'_>) -> Vec<Step> {
    let pending = || without_volume(claim, "Pending").into_iter().collect::<Vec<_>>();
    let Some(volume) = observed.volumes.iter().find(|v| meta::name(v) == named) else { return pending() };
    let free = volume["spec"]["claimRef"].is_null();
    if free && let Err(reason) = check_satisfies(volume, claim) {
        let mut steps = pending();
        let message = format!("Cannot bind to requested volume {named:?}: {reason}");
        steps.push(Step::ClaimEvent("Warning", "VolumeMismatch", message));
        return steps;
    }
    if free || is_bound_to(volume, claim) {
        return bind(claim, volume);
    }
    let mut steps = pending();
    let message = format!("volume {named:?} already bound to a different claim.");
    steps.push(Step::ClaimEvent("Warning", "FailedBinding", message));
    steps
}

fn bound_claim(claim: &Value, observed: &Observed<'_>) -> Vec<Step> {
    let lost = |reason, message: &str| {
        let lost = without_volume(claim, "Lost");
        let event = lost.is_some().then(|| Step::ClaimEvent("Warning", reason, message.to_owned()));
        lost.into_iter().chain(event).collect()
    };
    let named = volume_name(claim);
    let Some(volume) = observed.volumes.iter().find(|v| meta::name(v) == named) else {
        return lost("ClaimLost", "Bound claim has lost its PersistentVolume. Data on the volume is lost!");
    };
    if volume["spec"]["claimRef"].is_null() || is_bound_to(volume, claim) {
        return bind(claim, volume);
    }
    lost("ClaimMisbound", "Two claims are bound to the same volume, this one is bound incorrectly")
}

/// Tells whether the volume is bound to this claim by UID or pre-bound by name.
fn is_bound_to(volume: &Value, claim: &Value) -> bool {
    let held = &volume["spec"]["claimRef"];
    let uid = tree::str_at(held, &["uid"]);
    held["name"] == meta::name(claim)
        && held["namespace"] == meta::namespace(claim)
        && (uid.is_empty() || uid == meta::uid(claim))
}

fn capacity(volume: &Value) -> Quantity {
    Quantity::parse(tree::str_at(volume, &["spec", "capacity", "storage"])).unwrap_or(Quantity::ZERO)
}

fn requested_storage(claim: &Value) -> Quantity {
    Quantity::parse(tree::str_at(claim, &["spec", "resources", "requests", "storage"])).unwrap_or(Quantity::ZERO)
}

fn mode(object: &Value) -> &str {
    object["spec"]["volumeMode"].as_str().unwrap_or("Filesystem")
}

/// The reason that a volume does not satisfy a claim, in upstream's words.
#[derive(Debug, thiserror::Error)]
enum Mismatch {
    #[error("the volume is marked for deletion {0:?}")]
    Deleted(String),
    #[error("requested PV is too small")]
    Capacity,
    #[error("storageClassName does not match")]
    Class,
    #[error("volumeAttributesClassName does not match")]
    AttributesClass,
    #[error("incompatible volumeMode")]
    VolumeMode,
    #[error("incompatible accessMode")]
    AccessMode,
}

/// Checks what even a volume that is reserved for the claim must satisfy.
fn check_usable(volume: &Value, claim: &Value) -> Result<(), Mismatch> {
    let requested = tree::items(claim, &["spec", "accessModes"]);
    let offered = tree::items(volume, &["spec", "accessModes"]);
    let attributes = |object| tree::str_at(object, &["spec", "volumeAttributesClassName"]);
    if meta::deletion_timestamp(volume).is_some() {
        Err(Mismatch::Deleted(meta::name(volume).to_owned()))
    } else if capacity(volume) < requested_storage(claim) {
        Err(Mismatch::Capacity)
    } else if attributes(volume) != attributes(claim) {
        Err(Mismatch::AttributesClass)
    } else if mode(volume) != mode(claim) {
        Err(Mismatch::VolumeMode)
    } else if !requested.iter().all(|mode| offered.contains(mode)) {
        Err(Mismatch::AccessMode)
    } else {
        Ok(())
    }
}

/// Checks a volume that is not reserved for the claim, which must also have its class.
fn check_satisfies(volume: &Value, claim: &Value) -> Result<(), Mismatch> {
    check_usable(volume, claim)?;
    if class_of(volume) == class_of(claim) { Ok(()) } else { Err(Mismatch::Class) }
}

/// Finds the smallest available volume that satisfies the claim, among those with the fewest access modes.
fn smallest<'a>(claim: &Value, observed: &Observed<'a>) -> Option<&'a Arc<Value>> {
    let selector = match &claim["spec"]["selector"] {
        Value::Null => LabelSelector::everything(),
        selector => LabelSelector::from_object(selector).ok()?,
    };
    let free = observed.volumes.iter().filter(|v| v["spec"]["claimRef"].is_null() && phase(v) == "Available");
    let candidates = free.filter(|v| check_satisfies(v, claim).is_ok() && selector.matches(meta::labels(v)));
    candidates.min_by_key(|&v| (tree::items(v, &["spec", "accessModes"]).len(), capacity(v), meta::name(v)))
}

/// Returns the first missing write of a binding, plus those that do not depend on it.
fn bind(claim: &Value, volume: &Value) -> Vec<Step> {
    let held = &volume["spec"]["claimRef"];
    if held["uid"] != meta::uid(claim) {
        let mut new = volume.clone();
        if held.is_null() {
            meta::set_annotation(&mut new, BOUND_BY_CONTROLLER, "yes");
        }
        new["spec"]["claimRef"] = json!({
            "kind": "PersistentVolumeClaim", "apiVersion": "v1", "namespace": meta::namespace(claim),
            "name": meta::name(claim), "uid": meta::uid(claim), "resourceVersion": meta::resource_version(claim),
        });
        return vec![Step::Volume(new)];
    }
    let mut steps: Vec<Step> = with_phase(volume, "Bound").map(Step::VolumeStatus).into_iter().collect();
    let name = meta::name(volume);
    let completed = meta::annotation(claim, BIND_COMPLETED).is_some();
    if volume_name(claim) != name || !completed {
        let mut new = claim.clone();
        if volume_name(claim).is_empty() {
            meta::set_annotation(&mut new, BOUND_BY_CONTROLLER, "yes");
        }
        meta::set_annotation(&mut new, BIND_COMPLETED, "yes");
        new["spec"]["volumeName"] = name.into();
        steps.push(Step::Claim(new));
        return steps;
    }
    let bound = with_status(claim, |status| {
        status["phase"] = "Bound".into();
        status["accessModes"] = volume["spec"]["accessModes"].clone();
        // Later changes of capacity and attributes belong to the resizer.
        if phase(claim) != "Bound" {
            status["capacity"] = volume["spec"]["capacity"].clone();
            let before = meta::annotation(volume, PRE_RESIZE_CAPACITY);
            if let Some(before) = before.filter(|text| Quantity::parse(text).is_ok()) {
                status["capacity"]["storage"] = before.into();
            }
        }
        if let ("Pending", Some(class)) = (phase(claim), tree::at(volume, &["spec", "volumeAttributesClassName"])) {
            status["currentVolumeAttributesClassName"] = class.clone();
        }
    });
    steps.extend(bound.map(Step::ClaimStatus));
    steps
}

/// Plans one sync of a volume. `holder` is the claim with the name in the volume's claimRef.
pub(super) fn volume(volume: &Value, holder: Option<&Value>) -> Vec<Step> {
    let to = |phase: &str| with_phase(volume, phase).map(Step::VolumeStatus).into_iter().collect::<Vec<_>>();
    let held = &volume["spec"]["claimRef"];
    if held.is_null() {
        return to("Available");
    }
    let key = format!("{}/{}", tree::str_at(held, &["namespace"]), tree::str_at(held, &["name"]));
    let uid = tree::str_at(held, &["uid"]);
    if uid.is_empty() {
        let mut steps = to("Available");
        steps.push(Step::EnqueueClaim(key));
        return steps;
    }
    match holder.filter(|claim| meta::uid(claim) == uid) {
        None => released(volume),
        Some(claim) if volume_name(claim) == meta::name(volume) => to("Bound"),
        Some(claim) if volume_name(claim).is_empty() => vec![Step::EnqueueClaim(key)],
        // The claim has taken another volume. Nobody else should get one that was made for it, so it is deleted.
        Some(_) if meta::annotation(volume, PROVISIONED_BY).is_some() && reclaim_policy(volume) == "Delete" => {
            released(volume)
        }
        Some(_) => {
            let mut new = volume.clone();
            if meta::annotation(volume, BOUND_BY_CONTROLLER).is_some() {
                if let Some(spec) = new["spec"].as_object_mut() {
                    spec.remove("claimRef");
                }
                object::remove_annotation(&mut new, BOUND_BY_CONTROLLER);
            } else if let Some(held) = new["spec"]["claimRef"].as_object_mut() {
                held.remove("uid");
            }
            vec![Step::Volume(new)]
        }
    }
}

fn reclaim_policy(volume: &Value) -> &str {
    tree::str_at(volume, &["spec", "persistentVolumeReclaimPolicy"])
}

/// Applies the reclaim policy after the claim is deleted. Deleting the volume is left to the external provisioner.
fn released(volume: &Value) -> Vec<Step> {
    let external = meta::annotation(volume, PROVISIONED_BY).is_some() || volume["spec"]["csi"].is_object();
    let policy = reclaim_policy(volume);
    if policy == "Retain" || policy.is_empty() || external {
        let released = with_phase(volume, "Released").filter(|_| !is_released(volume));
        return released.map(Step::VolumeStatus).into_iter().collect();
    }
    let message = match policy {
        "Delete" => "error getting deleter volume plugin for volume: no volume plugin matched",
        _ => "no recyclable volume plugin matched",
    };
    let failed = with_status(volume, |status| {
        status["phase"] = "Failed".into();
        status["message"] = message.into();
    });
    let reason = if policy == "Delete" { "VolumeFailedDelete" } else { "VolumeFailedRecycle" };
    let event = failed.is_some().then(|| Step::VolumeEvent("Warning", reason, message.to_owned()));
    failed.map(Step::VolumeStatus).into_iter().chain(event).collect()
}
