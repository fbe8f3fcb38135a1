//! The definitions, the driver and the classes of a cluster. Each is made if it is missing, and never changed: the
//! administrator may have edited or replaced it.

use apimachinery::meta;
use client::{Client, DeleteParams, ListParams, Resource};
use component_helpers::storage::is_default_class;
use serde_json::{Value, json};
use storage_api::{DRIVER, GROUP, Kind};

use super::plan::Plan;
use super::snapshots::IS_DEFAULT;
use super::{MANAGED_BY, NAMESPACE};
use crate::NAME;
use crate::resources::{
    CAPACITIES, CLASSES, CONTENTS, DEFINITIONS, DRIVERS, LEASES, LOCAL_SNAPSHOTS, LOCAL_VOLUMES, SNAPSHOT_CLASSES,
    SNAPSHOT_GROUP, SNAPSHOTS, STORAGE_NODES,
};

pub const DEFINED: [&str; 6] = [
    "localvolumes.storage.corten.dev",
    "localsnapshots.storage.corten.dev",
    "storagenodes.storage.corten.dev",
    "volumesnapshots.snapshot.storage.k8s.io",
    "volumesnapshotcontents.snapshot.storage.k8s.io",
    "volumesnapshotclasses.snapshot.storage.k8s.io",
];
/// The resource of each definition in [`DEFINED`], and its version without the name.
const VERSIONS: [(Resource, &str); 6] = [
    (LOCAL_VOLUMES, include_str!("local_volume.yaml")),
    (LOCAL_SNAPSHOTS, include_str!("local_volume.yaml")),
    (STORAGE_NODES, include_str!("storage_node.yaml")),
    (SNAPSHOTS, include_str!("volume_snapshot.yaml")),
    (CONTENTS, include_str!("volume_snapshot_content.yaml")),
    (SNAPSHOT_CLASSES, include_str!("volume_snapshot_class.yaml")),
];
const SNAPSHOT_RESOURCES: [Resource; 3] = [SNAPSHOTS, CONTENTS, SNAPSHOT_CLASSES];

/// Hangs on the Namespace kube-system, which every cluster has. Pure.
pub fn cluster(plan: &mut Plan<'_>, namespace: &Value) -> Option<()> {
    (meta::name(namespace) == NAMESPACE).then_some(())?;
    for (name, (resource, version)) in DEFINED.into_iter().zip(VERSIONS) {
        if (resource.group == GROUP || plan.binds_snapshots) && plan.get(DEFINITIONS, "", name).is_none() {
            plan.create(DEFINITIONS, definition(name, resource, version)?);
        }
    }
    if plan.get(DRIVERS, "", DRIVER).is_none() {
        let spec = json!({"attachRequired": false, "storageCapacity": true, "fsGroupPolicy": "File"});
        plan.create(DRIVERS, json!({"metadata": metadata(DRIVER, None), "spec": spec}));
    }
    let classes = plan.list(CLASSES);
    let default =
        Some("storageclass.kubernetes.io/is-default-class").filter(|_| !classes.iter().any(|it| is_default_class(it)));
    for (name, default, parameters) in
        [("local", default, json!({})), ("local-directory", None, json!({"type": "directory"}))]
    {
        // Clusters that had no class were told to make one of that name.
        let is_foreign = plan.get(CLASSES, "", name).is_some_and(|class| class["provisioner"] != DRIVER);
        let name = if is_foreign { format!("corten-{name}") } else { name.to_owned() };
        if plan.get(CLASSES, "", &name).is_none() {
            let class = json!({
                "metadata": metadata(&name, default),
                "provisioner": DRIVER,
                "parameters": parameters,
                "volumeBindingMode": "WaitForFirstConsumer",
                "allowVolumeExpansion": true,
            });
            plan.create(CLASSES, class);
        }
    }
    None
}

/// Gives the driver a class of snapshots, whoever has defined those. Without the snapshot controller, it makes way for
/// the administrator's definitions instead, if ours are unused. Pure.
pub fn snapshot_class(plan: &mut Plan<'_>, definition: &Value) -> Option<()> {
    meta::name(definition).ends_with(SNAPSHOT_GROUP).then_some(())?;
    if !plan.binds_snapshots && is_untouched(definition) {
        // One whose definition has gone before holds nothing.
        let mut is_unused = |resource: Resource<'static>| {
            plan.get(DEFINITIONS, "", &format!("{}.{SNAPSHOT_GROUP}", resource.plural)).is_none()
                || plan.list(resource).iter().all(|object| is_ours(object))
        };
        if SNAPSHOT_RESOURCES.into_iter().all(&mut is_unused) {
            return plan.delete(DEFINITIONS, definition).then_some(());
        }
    }
    meta::name(definition).starts_with(SNAPSHOT_CLASSES.plural).then_some(())?;
    let classes = plan.list(SNAPSHOT_CLASSES);
    if !classes.iter().any(|class| class["driver"] == DRIVER || meta::name(class) == "local") {
        let class =
            json!({"metadata": metadata("local", Some(IS_DEFAULT)), "driver": DRIVER, "deletionPolicy": "Delete"});
        plan.create(SNAPSHOT_CLASSES, class);
    }
    None
}

/// `default` is the annotation that marks a class as the default.
fn metadata(name: &str, default: Option<&str>) -> Value {
    json!({"name": name, "labels": {MANAGED_BY: NAME}, "annotations": Value::from_iter(default.map(|key| (key, "true")))})
}

fn is_ours(object: &Value) -> bool {
    meta::label(object, MANAGED_BY) == Some(NAME)
}

/// Applying another definition over ours keeps the label, but begins a new generation.
fn is_untouched(definition: &Value) -> bool {
    is_ours(definition) && meta::generation(definition) == 1
}

fn definition(name: &str, resource: Resource<'_>, version: &str) -> Option<Value> {
    let (mut version, _) = apimachinery::yaml::parse(version.as_bytes()).ok()?;
    let short_names = version.as_object_mut()?.remove("shortNames");
    for (field, value) in [("name", json!(resource.version)), ("served", json!(true)), ("storage", json!(true))] {
        version[field] = value;
    }
    let mut metadata = metadata(name, None);
    if resource.group == SNAPSHOT_GROUP {
        // The API server wants this of every group below k8s.io.
        metadata["annotations"]["api-approved.kubernetes.io"] = "unapproved, defined by Corten".into();
    }
    let spec = json!({
        "group": resource.group,
        "scope": if resource.namespaced { "Namespaced" } else { "Cluster" },
        "names": {"plural": resource.plural, "kind": resource.kind, "shortNames": short_names},
        "versions": [version],
    });
    Some(json!({"metadata": metadata, "spec": spec}))
}

/// Removes what the controller has made for itself, except the definitions that still describe data.
///
/// # Errors
/// The first request that fails.
pub async fn clean_up(client: &Client) -> Result<(), client::Error> {
    let found = |result: Result<Value, client::Error>| match result {
        Err(error) if error.is_not_found() => Ok(None),
        other => other.map(Some),
    };
    let params = DeleteParams::default();
    for resource in [CLASSES, SNAPSHOT_CLASSES, CAPACITIES, DRIVERS] {
        found(client.delete_collection(resource, Some(NAMESPACE), &format!("{MANAGED_BY}={NAME}"), &params).await)?;
    }
    found(client.delete(LEASES, Some(NAMESPACE), NAME, &params).await)?;
    let mut used_groups = Vec::new();
    for resource in Kind::ALL.map(crate::resources::local).into_iter().chain(SNAPSHOT_RESOURCES) {
        match client.list(resource, None, &ListParams { limit: 1, ..ListParams::default() }).await {
            Err(error) if error.is_not_found() => {}
            list => used_groups.extend(list?.items.first().map(|_| resource.group)),
        }
    }
    for (name, (resource, _)) in DEFINED.into_iter().zip(VERSIONS) {
        let definition = found(client.get(DEFINITIONS, None, name).await)?;
        if !used_groups.contains(&resource.group) && definition.is_some_and(|definition| is_untouched(&definition)) {
            found(client.delete(DEFINITIONS, None, name, &params).await)?;
        }
    }
    Ok(())
}
