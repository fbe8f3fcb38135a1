//! Installs the objects that a cluster needs for local storage, and removes them again for `--cleanup`.
//!
//! The [`CrdInstaller`] creates and upgrades the CustomResourceDefinitions (CRDs). Those of Corten's own kinds are
//! derived from their Rust types, and those of `snapshot.storage.k8s.io` come from the YAML files in this directory.
//! The CSIDriver and the classes are created if they are missing but never updated, because the administrator may have
//! edited or replaced them.

use api_types::custom_resource::{self, definition_name};
use api_types::{CustomResource as _, Meta as _, Object, Resource};
use client::{Client, DeleteParams, ListParams};
use controller::crd::{CustomResourceDefinition, MANAGED_BY};
use controller::{Api, CrdInstaller, ignore_not_found};
use serde_json::{Value, json};
use storage_api::{DRIVER, GROUP, LocalSnapshot, LocalVolume, StorageNode};

use super::kinds::{
    Cached, CsiDriver, CsiStorageCapacity, Lease, Namespace, StorageClass, VolumeSnapshot, VolumeSnapshotClass,
    VolumeSnapshotContent,
};
use super::plan::Plan;
use super::{NAMESPACE, SnapshotController};
use crate::NAME;

/// The name of the default StorageClass and of the VolumeSnapshotClass.
const CLASS_NAME: &str = "local";
/// Each snapshot resource with the YAML of its CRD's only version. The YAML also lists the resource's `shortNames`.
const SNAPSHOT_RESOURCES: [(Resource, &str); 3] = [
    (VolumeSnapshot::RESOURCE, include_str!("volume_snapshot.yaml")),
    (VolumeSnapshotContent::RESOURCE, include_str!("volume_snapshot_content.yaml")),
    (VolumeSnapshotClass::RESOURCE, include_str!("volume_snapshot_class.yaml")),
];

pub fn crd_installer(client: &Client) -> CrdInstaller {
    CrdInstaller::new(client, NAME, GROUP)
}

/// Returns the CRDs to install.
pub fn definitions(snapshot_controller: SnapshotController) -> Vec<Value> {
    let mut definitions = vec![LocalVolume::definition(), LocalSnapshot::definition(), StorageNode::definition()];
    if snapshot_controller == SnapshotController::Enabled {
        definitions.extend(SNAPSHOT_RESOURCES.iter().filter_map(|(resource, yaml)| parse_definition(*resource, yaml)));
    }
    definitions
}

pub fn snapshot_definition_names() -> Vec<String> {
    SNAPSHOT_RESOURCES.iter().map(|(resource, _)| definition_name(*resource)).collect()
}

/// Builds the CRD of one of [`SNAPSHOT_RESOURCES`]. A test ensures that this succeeds for all of them.
fn parse_definition(resource: Resource<'_>, yaml: &str) -> Option<Value> {
    let (mut version, _) = apimachinery::yaml::parse(yaml.as_bytes()).ok()?;
    let short_names = version.as_object_mut()?.remove("shortNames")?;
    let mut definition = custom_resource::definition(resource, version);
    definition["spec"]["names"]["shortNames"] = short_names;
    // The API server requires this annotation for every group below k8s.io.
    definition["metadata"]["annotations"] = json!({"api-approved.kubernetes.io": "unapproved, defined by Corten"});
    Some(definition)
}

/// Plans the creation of the CSIDriver and the StorageClass, without doing any I/O. The controller only reconciles
/// objects that exist, so this work is attached to the Namespace kube-system, which every cluster has.
pub fn reconcile_namespace(plan: &mut Plan<'_>, namespace: &Namespace) {
    if namespace.name() != NAMESPACE {
        return;
    }
    if plan.get::<CsiDriver>("", DRIVER).is_none() {
        let spec = json!({"attachRequired": false, "storageCapacity": true, "fsGroupPolicy": "File"});
        plan.create::<CsiDriver>(json!({"metadata": own_metadata(DRIVER), "spec": spec}));
    }
    let has_default = plan.list::<StorageClass>().iter().any(|class| class.is_default());
    if let Some(mut class) = missing_class(plan) {
        if !has_default {
            class["metadata"]["annotations"] = json!({StorageClass::IS_DEFAULT: "true"});
        }
        plan.create::<StorageClass>(class);
    }
}

/// Builds the StorageClass of the local driver, unless it exists already.
fn missing_class(plan: &mut Plan<'_>) -> Option<Value> {
    // The name may be taken by a class of another provisioner, which older versions of Corten's guide told
    // administrators to create. In that case, use a prefixed name.
    let is_name_taken = plan.get::<StorageClass>("", CLASS_NAME).is_some_and(|class| class.provisioner != DRIVER);
    let name = if is_name_taken { format!("corten-{CLASS_NAME}") } else { CLASS_NAME.to_owned() };
    if plan.get::<StorageClass>("", &name).is_some() {
        return None;
    }
    Some(json!({
        "metadata": own_metadata(&name),
        "provisioner": DRIVER,
        "volumeBindingMode": "WaitForFirstConsumer",
        "allowVolumeExpansion": true,
    }))
}

/// Plans the writes for one of the snapshot CRDs, without doing any I/O.
///
/// If the snapshot controller is disabled, an unused CRD that this controller installed is deleted, so that the
/// administrator can install their own. As long as the VolumeSnapshotClass CRD stays, the local driver gets a
/// VolumeSnapshotClass, no matter who installed that CRD.
pub fn reconcile_snapshot_definition(plan: &mut Plan<'_>, crd: &CustomResourceDefinition, installer: &CrdInstaller) {
    if !snapshot_definition_names().iter().any(|name| name == crd.name()) {
        return;
    }
    if plan.snapshot_controller == SnapshotController::Disabled
        && installer.manages(&crd.metadata)
        && is_unused::<VolumeSnapshot>(plan)
        && is_unused::<VolumeSnapshotContent>(plan)
        && is_unused::<VolumeSnapshotClass>(plan)
    {
        plan.delete(crd);
        return;
    }
    if crd.name() != definition_name(VolumeSnapshotClass::RESOURCE) {
        return;
    }
    if !plan.list::<VolumeSnapshotClass>().iter().any(|class| class.driver == DRIVER || class.name() == CLASS_NAME) {
        let mut metadata = own_metadata(CLASS_NAME);
        metadata["annotations"] = json!({VolumeSnapshotClass::IS_DEFAULT: "true"});
        plan.create::<VolumeSnapshotClass>(json!({"metadata": metadata, "driver": DRIVER, "deletionPolicy": "Delete"}));
    }
}

/// Returns true if a kind is not defined, or has no objects other than those that this controller has created.
fn is_unused<T: Cached>(plan: &mut Plan<'_>) -> bool {
    // Deleting a CRD deletes all its objects, so the cache alone must not decide that there are none.
    plan.get::<CustomResourceDefinition>("", &definition_name(T::RESOURCE)).is_none()
        || plan.list_confirmed::<T>().iter().all(|object| object.metadata().label(MANAGED_BY) == Some(NAME))
}

/// Builds the metadata of an object that [`clean_up`] removes again.
fn own_metadata(name: &str) -> Value {
    json!({"name": name, "labels": {MANAGED_BY: NAME}})
}

/// Removes the objects that this controller has installed. CRDs are kept while volumes or snapshots still use them.
///
/// # Errors
/// The first request that fails.
pub async fn clean_up(client: &Client) -> Result<(), client::Error> {
    let params = DeleteParams::default();
    let selector = format!("{MANAGED_BY}={NAME}");
    for resource in
        [StorageClass::RESOURCE, VolumeSnapshotClass::RESOURCE, CsiStorageCapacity::RESOURCE, CsiDriver::RESOURCE]
    {
        ignore_not_found(client.delete_collection(resource, Some(NAMESPACE), &selector, &params).await)?;
    }
    ignore_not_found(client.delete(Lease::RESOURCE, Some(NAMESPACE), NAME, &params).await)?;
    // StorageNodes represent no user data, so they alone are no reason to keep the CRDs.
    if !has_objects(client, &[LocalVolume::RESOURCE, LocalSnapshot::RESOURCE]).await? {
        delete_definitions(client, &[LocalVolume::RESOURCE, LocalSnapshot::RESOURCE, StorageNode::RESOURCE]).await?;
    }
    let snapshot_resources = SNAPSHOT_RESOURCES.map(|(resource, _)| resource);
    if !has_objects(client, &snapshot_resources).await? {
        delete_definitions(client, &snapshot_resources).await?;
    }
    Ok(())
}

async fn has_objects(client: &Client, resources: &[Resource<'static>]) -> Result<bool, client::Error> {
    let params = ListParams { limit: 1, ..ListParams::default() };
    for resource in resources {
        if ignore_not_found(client.list(*resource, None, &params).await)?.is_some_and(|list| !list.items.is_empty()) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Deletes the CRDs of these resources, except for those that belong to someone else.
async fn delete_definitions(client: &Client, resources: &[Resource<'static>]) -> Result<(), client::Error> {
    let installer = crd_installer(client);
    let api = Api::<CustomResourceDefinition>::new(client);
    for resource in resources {
        let name = definition_name(*resource);
        if api.get("", &name).await?.is_some_and(|crd| installer.manages(&crd.metadata)) {
            let params = DeleteParams::default();
            ignore_not_found(client.delete(CustomResourceDefinition::RESOURCE, None, &name, &params).await)?;
        }
    }
    Ok(())
}
