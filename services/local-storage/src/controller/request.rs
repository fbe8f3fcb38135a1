//! Reads what a claim asks for, or says why it cannot have it. Pure.

use apimachinery::meta;
use apimachinery::quantity::Quantity;
use apimachinery::tree::{self, str_at};
use component_helpers::resource::quantity;
use serde_json::Value;
use storage_api::{BackupId, ClaimRef, DRIVER, Format, Layout, RESTORE_ANNOTATION, Source, Spec};

use super::plan::{Plan, is_deleted};
use crate::resources::{self, CLAIMS, CONTENTS, LOCAL_SNAPSHOTS, LOCAL_VOLUMES, PERSISTENTVOLUMES, SNAPSHOTS};

pub const SIZE: &str = "spec.resources.requests.storage";

/// The reason that a claim gets no volume now.
#[derive(Debug, PartialEq, Eq)]
pub enum Refusal {
    /// It is somebody else's turn.
    Wait(String),
    /// Begins with the field, and ends with the remedy.
    Invalid(String),
}

fn invalid<T>(message: impl Into<String>) -> Result<T, Refusal> {
    Err(Refusal::Invalid(message.into()))
}

pub fn volume_name(claim: &Value) -> &str {
    str_at(claim, &["spec", "volumeName"])
}

pub fn bytes(value: &Value) -> u64 {
    quantity(value).and_then(|quantity| u64::try_from(quantity.value()).ok()).unwrap_or(0)
}

pub fn format_bytes(bytes: u64) -> String {
    Quantity::from_bytes(i64::try_from(bytes).unwrap_or(i64::MAX)).to_string()
}

pub fn requested_bytes(claim: &Value) -> u64 {
    bytes(&claim["spec"]["resources"]["requests"]["storage"])
}

pub fn claim_ref(object: &Value) -> ClaimRef {
    let [namespace, name, uid] = [meta::namespace, meta::name, meta::uid].map(|field| field(object).to_owned());
    ClaimRef { namespace, name, uid }
}

pub fn parameters(class: &Value) -> impl Iterator<Item = (&str, &str)> {
    let all = tree::map_at(class, &["parameters"]).into_iter().flatten();
    all.map(|(name, value)| (name.as_str(), value.as_str().unwrap_or_default()))
}

/// Returns the name of a PersistentVolume's LocalVolume, if it is ours.
pub fn handle(volume: &Value) -> Option<&str> {
    let csi = &volume["spec"]["csi"];
    csi["volumeHandle"].as_str().filter(|_| csi["driver"] == DRIVER)
}

/// Returns the PersistentVolume of a claim, if each is bound to the other. A tenant may name any volume.
pub fn bound_volume(plan: &mut Plan<'_>, claim: &Value) -> Option<std::sync::Arc<Value>> {
    let volume = plan.get(PERSISTENTVOLUMES, "", volume_name(claim))?;
    (volume["spec"]["claimRef"]["uid"] == meta::uid(claim) && claim["status"]["phase"] == "Bound").then_some(volume)
}

/// Refuses the fields that no class of ours follows.
pub fn check_common(claim: &Value) -> Result<(), Refusal> {
    if claim["spec"]["selector"].is_object() {
        return invalid("spec.selector: only chooses among existing volumes; remove it to get a new one");
    }
    if !str_at(claim, &["spec", "volumeAttributesClassName"]).is_empty() {
        return invalid("spec.volumeAttributesClassName: these volumes have no attributes; remove it");
    }
    Ok(())
}

/// Builds the spec of a claim's LocalVolume. It names a node only if the source is on one.
pub fn read(plan: &mut Plan<'_>, claim: &Value, class: &Value) -> Result<Spec, Refusal> {
    check_common(claim)?;
    let modes = tree::items(claim, &["spec", "accessModes"]).iter();
    if let Some(mode) = modes.filter_map(Value::as_str).find(|mode| mode.ends_with("Many")) {
        let remedy = "use ReadWriteOnce, which pods on one node can share, or a class for an NFS server";
        return invalid(format!("spec.accessModes: a local volume cannot be {mode}; {remedy}"));
    }
    let layout = Layout::parse(parameters(class), claim["spec"]["volumeMode"] == "Block");
    let layout = layout.or_else(|error| invalid(format!("StorageClass {}: {error}", meta::name(class))))?;
    let mut spec = Spec { claim_ref: claim_ref(claim), layout, ..Spec::default() };
    let source_bytes = read_source(plan, claim, &mut spec)?;
    let size = spec.layout.format.size_for(requested_bytes(claim));
    spec.bytes = size.or_else(|error| invalid(format!("{SIZE}: {error}")))?;
    if spec.bytes < source_bytes {
        return invalid(format!("{SIZE}: must be at least {}, the size of the source", format_bytes(source_bytes)));
    }
    if (1..spec.bytes).contains(&bytes(&claim["spec"]["resources"]["limits"]["storage"])) {
        let size = format_bytes(spec.bytes);
        return invalid(format!("spec.resources.limits.storage: the volume would have {size}; raise the limit"));
    }
    Ok(spec)
}

/// Enters the source into `spec`, and returns its size if that is known here.
fn read_source(plan: &mut Plan<'_>, claim: &Value, spec: &mut Spec) -> Result<u64, Refusal> {
    let field = |name: &str| Some(&claim["spec"][name]).filter(|source| source.is_object());
    let reference = field("dataSourceRef").or(field("dataSource"));
    let backup = meta::annotation(claim, RESTORE_ANNOTATION);
    if (reference.is_some() || backup.is_some()) && spec.layout.format == Format::Directory {
        return invalid("spec.storageClassName: a directory cannot start as a copy; use a class of images");
    }
    let reference = match (reference, backup) {
        (None, None) => return Ok(0),
        (Some(_), Some(_)) => return invalid(format!("spec.dataSource: does not go with {RESTORE_ANNOTATION}")),
        (None, Some(text)) => {
            spec.source = Some(Source::Backup(read_backup(text, meta::namespace(claim))?));
            return Ok(0);
        }
        (Some(reference), None) => reference,
    };
    let [group, kind, name] = ["apiGroup", "kind", "name"].map(|field| str_at(reference, &[field]));
    let namespace = meta::namespace(claim);
    let (resource, id, source): (_, _, fn(String) -> Source) = match (group, kind) {
        ("", "PersistentVolumeClaim") => (LOCAL_VOLUMES, claim_source(plan, namespace, name)?, Source::Volume),
        (resources::SNAPSHOT_GROUP, "VolumeSnapshot") => {
            (LOCAL_SNAPSHOTS, snapshot_source(plan, namespace, name)?, Source::Snapshot)
        }
        _ => return Err(Refusal::Wait("Assuming an external populator will provision the volume".to_owned())),
    };
    let found = plan.get(resource, "", &id).filter(|local| !is_deleted(local));
    let Some((other, status)) = found.and_then(|local| resources::spec(&local).zip(resources::status(&local))) else {
        return invalid(format!("spec.dataSource: the {} {id} of {kind} {name} is gone", resource.kind));
    };
    let format = status.format.unwrap_or(other.layout.format);
    if format == Format::Directory {
        return invalid(format!("spec.dataSource: {name} is a directory, which cannot be cloned; copy it in a pod"));
    }
    if format.volume_mode() != spec.layout.format.volume_mode() {
        return invalid(format!("spec.volumeMode: must be {}, as that of {kind} {name}", format.volume_mode()));
    }
    (spec.node_name, spec.layout.format, spec.source) = (other.node_name, format, Some(source(id)));
    Ok(status.bytes)
}

fn read_backup(text: &str, namespace: &str) -> Result<BackupId, Refusal> {
    let field = format!("metadata.annotations[{RESTORE_ANNOTATION}]");
    match text.parse::<BackupId>() {
        Ok(id) if id.namespace == namespace => Ok(id),
        Ok(id) => invalid(format!("{field}: is restored only into its own namespace, {}", id.namespace)),
        Err(error) => invalid(format!("{field}: {error}")),
    }
}

fn claim_source(plan: &mut Plan<'_>, namespace: &str, name: &str) -> Result<String, Refusal> {
    let Some(source) = plan.get(CLAIMS, namespace, name).filter(|source| !is_deleted(source)) else {
        return invalid(format!("spec.dataSource: this namespace has no PersistentVolumeClaim {name}"));
    };
    let volume = bound_volume(plan, &source).ok_or(Refusal::Wait(format!("Waiting until claim {name} is bound")))?;
    handle(&volume).map(str::to_owned).map_or_else(|| of_another_driver(name), Ok)
}

fn snapshot_source(plan: &mut Plan<'_>, namespace: &str, name: &str) -> Result<String, Refusal> {
    // One that is being deleted waits for this claim.
    let Some(snapshot) = plan.get(SNAPSHOTS, namespace, name) else {
        return invalid(format!("spec.dataSource: this namespace has no VolumeSnapshot {name}"));
    };
    let content = plan.get(CONTENTS, "", str_at(&snapshot, &["status", "boundVolumeSnapshotContentName"]));
    let content = content
        .filter(|content| content["spec"]["volumeSnapshotRef"]["uid"] == meta::uid(&snapshot))
        .filter(|content| content["status"]["readyToUse"] == true)
        .ok_or(Refusal::Wait(format!("Waiting until VolumeSnapshot {name} is ready")))?;
    if content["spec"]["driver"] != DRIVER {
        return of_another_driver(name);
    }
    Ok(str_at(&content, &["status", "snapshotHandle"]).to_owned())
}

fn of_another_driver<T>(name: &str) -> Result<T, Refusal> {
    invalid(format!("spec.dataSource: {name} is not of the driver {DRIVER}; use a class of its own driver"))
}
