//! Translates an unbound claim into the spec of a LocalVolume, or explains why it cannot have one. All functions are
//! pure.

use std::sync::Arc;

use api_types::{Meta as _, Object as _};
use storage_api::{
    BackupId, DRIVER, Format, Layout, LocalData, LocalSnapshot, LocalVolume, RESTORE_ANNOTATION, Source, Spec,
};

use super::kinds::{
    Cached, Claim, PersistentVolume, SNAPSHOT_GROUP, STORAGE_PROVISIONER, StorageClass, VolumeSnapshot,
    VolumeSnapshotContent, format_bytes,
};
use super::plan::Plan;
use crate::resources::claim_ref;

/// The path of a claim's requested size, for messages.
pub const SIZE_FIELD: &str = "spec.resources.requests.storage";

/// The reason that a claim gets no volume now. The text becomes an Event of the claim.
#[derive(Debug, PartialEq, Eq)]
pub enum ProvisionError {
    /// Another component has to act first.
    Waiting(String),
    /// The user has to act. The text begins with the field at fault, and ends with the remedy.
    Invalid(String),
}

pub fn invalid<T>(message: impl Into<String>) -> Result<T, ProvisionError> {
    Err(ProvisionError::Invalid(message.into()))
}

/// Returns true once the volume binder has found no existing volume, and has handed the claim to the provisioner.
pub fn is_provisioning_requested(claim: &Claim, class: &StorageClass) -> bool {
    claim.metadata.annotation(STORAGE_PROVISIONER) == Some(class.provisioner.as_str())
}

/// Returns the PersistentVolume of a claim, if each is bound to the other. Checking only the claim is not enough,
/// because a tenant can write any name into `spec.volumeName`.
pub fn bound_volume(plan: &mut Plan<'_>, claim: &Claim) -> Option<Arc<PersistentVolume>> {
    let volume = plan.get::<PersistentVolume>("", &claim.spec.volume_name)?;
    let refers_to_claim = volume.spec.claim_ref.as_ref().is_some_and(|reference| reference.uid == claim.uid());
    if refers_to_claim && claim.status.phase == "Bound" { Some(volume) } else { None }
}

/// Rejects the fields of a claim that neither local nor NFS classes support.
pub fn check_unsupported_fields(claim: &Claim) -> Result<(), ProvisionError> {
    if claim.spec.selector.is_some() {
        return invalid("spec.selector: only chooses among existing volumes; remove it to get a new one");
    }
    if !claim.spec.volume_attributes_class_name.is_empty() {
        return invalid("spec.volumeAttributesClassName: these volumes have no attributes; remove it");
    }
    Ok(())
}

/// Builds the spec of a claim's LocalVolume. The spec names a node only if the claim's data source is on one.
pub fn volume_spec(plan: &mut Plan<'_>, claim: &Claim, class: &StorageClass) -> Result<Spec, ProvisionError> {
    check_unsupported_fields(claim)?;
    // Reject ReadOnlyMany and ReadWriteMany, since only one node can reach a local volume.
    if let Some(mode) = claim.spec.access_modes.iter().find(|mode| mode.ends_with("Many")) {
        let remedy = "use ReadWriteOnce, which pods on one node can share, or a StorageClass for an NFS server";
        return invalid(format!("spec.accessModes: a local volume cannot be {mode}; {remedy}"));
    }
    let layout = Layout::parse(class.parameter_pairs(), claim.is_block());
    let layout = layout.or_else(|error| invalid(format!("StorageClass {}: {error}", class.name())))?;
    let mut spec = Spec { claim_ref: claim_ref(claim), layout, ..Spec::default() };
    let source_bytes = resolve_source(plan, claim, &mut spec)?;
    let size = spec.layout.format.size_for(claim.requested_bytes());
    spec.bytes = size.or_else(|error| invalid(format!("{SIZE_FIELD}: {error}")))?;
    if spec.bytes < source_bytes {
        let minimum = format_bytes(source_bytes);
        return invalid(format!("{SIZE_FIELD}: must be at least {minimum}, the size of the source"));
    }
    let limit = claim.spec.resources.limits.bytes();
    if limit > 0 && limit < spec.bytes {
        let size = format_bytes(spec.bytes);
        return invalid(format!("spec.resources.limits.storage: the volume would have {size}; raise the limit"));
    }
    Ok(spec)
}

/// Records the claim's data source or backup in `spec`. Returns the size of the source, or 0 if that is not known.
fn resolve_source(plan: &mut Plan<'_>, claim: &Claim, spec: &mut Spec) -> Result<u64, ProvisionError> {
    let reference = claim.spec.data_source_ref.as_ref().or(claim.spec.data_source.as_ref());
    let backup = claim.metadata.annotation(RESTORE_ANNOTATION);
    if (reference.is_some() || backup.is_some()) && spec.layout.format == Format::Directory {
        return invalid(
            "spec.storageClassName: a volume of type: directory cannot have a data source; use a StorageClass with \
             type: image",
        );
    }
    let reference = match (reference, backup) {
        (None, None) => return Ok(0),
        (Some(_), Some(_)) => return invalid(format!("spec.dataSource: cannot be combined with {RESTORE_ANNOTATION}")),
        (None, Some(text)) => {
            spec.source = Some(Source::Backup(parse_backup_id(text, claim.namespace())?));
            return Ok(0);
        }
        (Some(reference), None) => reference,
    };
    let (kind, name) = (reference.kind.as_str(), reference.name.as_str());
    if reference.api_group.is_empty() && kind == Claim::RESOURCE.kind {
        let id = local_volume_of_claim(plan, claim.namespace(), name)?;
        spec.source = Some(Source::Volume(id.clone()));
        inherit_from_source::<LocalVolume>(plan, &id, kind, name, spec)
    } else if reference.api_group == SNAPSHOT_GROUP && kind == VolumeSnapshot::RESOURCE.kind {
        let id = local_snapshot_of_snapshot(plan, claim.namespace(), name)?;
        spec.source = Some(Source::Snapshot(id.clone()));
        inherit_from_source::<LocalSnapshot>(plan, &id, kind, name, spec)
    } else {
        Err(ProvisionError::Waiting("Assuming an external populator will provision the volume".to_owned()))
    }
}

/// Gives `spec` the node and the format of the LocalVolume or LocalSnapshot `id`, and returns the size of that source.
/// `kind` and `name` are those in the claim's `dataSource`, for messages.
fn inherit_from_source<T: LocalData + Cached>(
    plan: &mut Plan<'_>,
    id: &str,
    kind: &str,
    name: &str,
    spec: &mut Spec,
) -> Result<u64, ProvisionError> {
    let Some(source) = plan.get::<T>("", id).filter(|source| !source.metadata().is_terminating()) else {
        return invalid(format!("spec.dataSource: the {} {id} of {kind} {name} is gone", T::RESOURCE.kind));
    };
    let format = source.status().format.unwrap_or(source.spec().layout.format);
    if format == Format::Directory {
        return invalid(format!("spec.dataSource: {name} is a directory, which cannot be cloned; copy it in a pod"));
    }
    if format.volume_mode() != spec.layout.format.volume_mode() {
        return invalid(format!("spec.volumeMode: must be {}, as that of {kind} {name}", format.volume_mode()));
    }
    if source.spec().sealed {
        return Err(ProvisionError::Waiting(format!("{kind} {name} is being moved, restored or recovered")));
    }
    spec.node_name.clone_from(&source.spec().node_name);
    spec.layout.format = format;
    Ok(source.status().bytes)
}

/// Parses the restore annotation of a claim in `namespace`. Tenants write that annotation, so a backup of another
/// namespace is rejected.
fn parse_backup_id(text: &str, namespace: &str) -> Result<BackupId, ProvisionError> {
    let field = format!("metadata.annotations[{RESTORE_ANNOTATION}]");
    match text.parse::<BackupId>() {
        Ok(id) if id.namespace == namespace => Ok(id),
        Ok(id) => invalid(format!("{field}: is restored only into its own namespace, {}", id.namespace)),
        Err(error) => invalid(format!("{field}: {error}")),
    }
}

/// Returns the name of the LocalVolume behind the claim that is to be cloned.
fn local_volume_of_claim(plan: &mut Plan<'_>, namespace: &str, name: &str) -> Result<String, ProvisionError> {
    let Some(source) = plan.get::<Claim>(namespace, name).filter(|source| !source.metadata.is_terminating()) else {
        return invalid(format!("spec.dataSource: this namespace has no PersistentVolumeClaim {name}"));
    };
    let Some(volume) = bound_volume(plan, &source) else {
        return Err(ProvisionError::Waiting(format!("Waiting until PVC {name} is bound")));
    };
    match volume.local_volume_name() {
        Some(id) => Ok(id.to_owned()),
        None => belongs_to_another_driver(name),
    }
}

/// Returns the name of the LocalSnapshot behind the VolumeSnapshot that is to be restored.
fn local_snapshot_of_snapshot(plan: &mut Plan<'_>, namespace: &str, name: &str) -> Result<String, ProvisionError> {
    // A snapshot that is being deleted can still be used, because its deletion waits for this claim.
    let Some(snapshot) = plan.get::<VolumeSnapshot>(namespace, name) else {
        return invalid(format!("spec.dataSource: this namespace has no VolumeSnapshot {name}"));
    };
    let content_name = snapshot.status.bound_volume_snapshot_content_name.as_deref().unwrap_or_default();
    let content = plan.get::<VolumeSnapshotContent>("", content_name);
    let Some(content) = content.filter(|content| content.is_bound_to(&snapshot) && content.status.ready_to_use) else {
        return Err(ProvisionError::Waiting(format!("Waiting until VolumeSnapshot {name} is ready")));
    };
    if content.spec.driver != DRIVER {
        return belongs_to_another_driver(name);
    }
    Ok(content.status.snapshot_handle.clone().unwrap_or_default())
}

fn belongs_to_another_driver<T>(name: &str) -> Result<T, ProvisionError> {
    invalid(format!(
        "spec.dataSource: {name} does not belong to the driver {DRIVER}; use a StorageClass of its own driver"
    ))
}
