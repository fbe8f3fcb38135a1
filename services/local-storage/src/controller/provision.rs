//! Gives a claim a LocalVolume on a node, and then a PersistentVolume; the work of external-provisioner. Pure.

use std::time::Duration;

use apimachinery::meta;
use apimachinery::tree::{self, str_at};
use component_helpers::storage::class_of;
use node_services::budget::{self, Factor};
use serde_json::{Value, json};
use storage_api::{
    DRIVER, FINALIZER, Layout, NFS_PROVISIONER, RESTORE_ANNOTATION, Reason, SELECTED_NODE, Source, Spec, Status,
};

use super::plan::{Plan, is_deleted};
use super::request::{self, Refusal, SIZE, format_bytes};
use super::{capacity, nfs, persistent_volumes};
use crate::resources::{
    self, CLAIMS, CLASSES, LOCAL_SNAPSHOTS, LOCAL_VOLUMES, NAMESPACES, NODES, PERSISTENTVOLUMES, STORAGE_NODES,
};

/// The binder sets it once no existing volume will do.
const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
const FAILED: &str = "ProvisioningFailed";
/// The volumes and snapshots that one namespace may have on a node.
const BUDGET: usize = 500;
/// The interval at which a claim looks for room again.
const ROOM_RETRY: Duration = Duration::from_secs(30);

pub fn claim(plan: &mut Plan<'_>, claim: &Value) -> Option<()> {
    let class = plan.get(CLASSES, "", class_of(claim))?;
    let is_due = meta::annotation(claim, PROVISIONER) == class["provisioner"].as_str();
    let outcome = match str_at(&class, &["provisioner"]) {
        DRIVER => local(plan, claim, &class, is_due),
        NFS_PROVISIONER => nfs::provision(plan, claim, &class, is_due),
        _ => return None,
    };
    match outcome.err()? {
        Refusal::Wait(message) => plan.note(claim, "Provisioning", message),
        Refusal::Invalid(message) => plan.warn(claim, FAILED, message),
    }
    None
}

fn local(plan: &mut Plan<'_>, claim: &Value, class: &Value, is_due: bool) -> Result<(), Refusal> {
    let selected = meta::annotation(claim, SELECTED_NODE).unwrap_or_default();
    if !selected.is_empty() {
        let Some(node) = plan.get(NODES, "", selected) else {
            select(plan, claim, None);
            return Ok(());
        };
        if plan.get(LOCAL_VOLUMES, "", &local_name(claim, selected)).is_some() {
            return Ok(());
        }
        // A tenant can write the annotation too.
        if !is_allowed(&node, class) {
            let name = meta::name(class);
            return Err(Refusal::Invalid(format!("StorageClass {name}: allowedTopologies: lacks the node {selected}")));
        }
    }
    let mut spec = request::read(plan, claim, class)?;
    if spec.node_name.is_empty() {
        spec.node_name = if selected.is_empty() { roomiest_node(plan, &spec, class)? } else { selected.to_owned() };
    } else if plan.get(NODES, "", &spec.node_name).is_none() {
        return Err(Refusal::Invalid(format!("spec.dataSource: is on the node {}, which is gone", spec.node_name)));
    }
    if !is_due || (selected.is_empty() && class["volumeBindingMode"] == "WaitForFirstConsumer") {
        return Ok(());
    }
    if spec.node_name != selected {
        // The scheduler knows nothing of sources. It notices this, and follows.
        select(plan, claim, Some(&spec.node_name));
        return Ok(());
    }
    if is_within_budget(plan, claim, selected) {
        let metadata = json!({"name": local_name(claim, selected), "finalizers": [FINALIZER]});
        plan.warn_on_failure(claim, FAILED);
        plan.create(LOCAL_VOLUMES, json!({"metadata": metadata, "spec": spec}));
    }
    Ok(())
}

/// Includes the node, so that a volume on a node that has died does not block the name.
fn local_name(claim: &Value, node: &str) -> String {
    format!("{}-{}", persistent_volumes::name(meta::uid(claim)), &capacity::digest(&[node])[..8])
}

fn select(plan: &mut Plan<'_>, claim: &Value, node: Option<&str>) {
    plan.patch(CLAIMS, claim, json!({"metadata": {"annotations": {SELECTED_NODE: node}}}));
}

fn roomiest_node(plan: &mut Plan<'_>, spec: &Spec, class: &Value) -> Result<String, Refusal> {
    let Layout { disk: name, .. } = &spec.layout;
    let nodes = plan.scan(NODES, None);
    let usable: std::collections::HashSet<&str> =
        nodes.iter().filter(|node| takes_volumes(node, class)).map(|node| meta::name(node)).collect();
    let storage_nodes = plan.scan(STORAGE_NODES, None);
    let disks = storage_nodes.iter().filter(|node| usable.contains(meta::name(node))).filter_map(|node| {
        let disk = resources::node_status(node).disks.into_iter().find(|disk| disk.name == *name)?;
        Some((disk, meta::name(node)))
    });
    let message = match disks.max_by_key(|(disk, node)| (disk.available_bytes, *node)) {
        Some((disk, node)) if spec.layout.largest_on(&disk) >= spec.bytes => return Ok(node.to_owned()),
        Some((disk, node)) => format!(
            "{SIZE}: no node has room for {}; the most is {} on the disk {name} of {node}. Ask for less, delete volumes \
             or snapshots, add a disk, or use a class with sparse: \"true\"",
            format_bytes(spec.bytes),
            format_bytes(disk.available_bytes),
        ),
        None => format!(
            "StorageClass {}: parameters[disk]: no ready node offers the disk {name}; see machine.volumes, the class's \
             allowedTopologies, and kubectl get storagenodes -o yaml",
            meta::name(class),
        ),
    };
    plan.retry_after(ROOM_RETRY);
    Err(Refusal::Invalid(message))
}

fn takes_volumes(node: &Value, class: &Value) -> bool {
    meta::is_condition_true(node, "Ready") && node["spec"]["unschedulable"] != true && is_allowed(node, class)
}

fn is_allowed(node: &Value, class: &Value) -> bool {
    let has = |expression: &Value| {
        let label = meta::label(node, str_at(expression, &["key"]));
        tree::items(expression, &["values"]).iter().any(|value| value.as_str() == label)
    };
    let terms = tree::items(class, &["allowedTopologies"]);
    terms.is_empty() || terms.iter().any(|term| tree::items(term, &["matchLabelExpressions"]).iter().all(has))
}

/// Returns false, and warns `object`, if its namespace has its share of a node's volumes and snapshots.
pub fn is_within_budget(plan: &mut Plan<'_>, object: &Value, node: &str) -> bool {
    let namespace = meta::namespace(object);
    let on_node = [LOCAL_VOLUMES, LOCAL_SNAPSHOTS].map(|resource| plan.scan(resource, Some(("nodeName", node))));
    let is_counted = |spec: &&Value| spec["nodeName"] == node && spec["claimRef"]["namespace"] == namespace;
    let count = on_node.iter().flatten().map(|local| &local["spec"]).filter(is_counted).count();
    let namespace = plan.get(NAMESPACES, "", namespace);
    let is_within = count < Factor::of(namespace.as_ref().and_then(|it| meta::label(it, budget::LABEL))).times(BUDGET);
    if !is_within {
        plan.warn(object, budget::REASON, budget::exceeded("volumes and snapshots"));
        plan.retry_after(ROOM_RETRY);
    }
    is_within
}

/// Decides about a LocalVolume that no PersistentVolume has had yet, so that it holds nothing of value.
pub fn pending(plan: &mut Plan<'_>, local: &Value, spec: &Spec, status: &Status) -> Option<()> {
    let volume = plan.get(PERSISTENTVOLUMES, "", &persistent_volumes::name(&spec.claim_ref.uid));
    if volume.as_ref().is_some_and(|volume| request::handle(volume) == Some(meta::name(local))) {
        return None;
    }
    let backup = if let Some(Source::Backup(id)) = &spec.source { Some(id.to_string()) } else { None };
    let is_waiting = |claim: &Value| {
        meta::uid(claim) == spec.claim_ref.uid
            && request::volume_name(claim).is_empty()
            && meta::annotation(claim, SELECTED_NODE) == Some(&spec.node_name)
            && meta::annotation(claim, RESTORE_ANNOTATION) == backup.as_deref()
    };
    let claim = plan.get(CLAIMS, &spec.claim_ref.namespace, &spec.claim_ref.name);
    let claim = claim.filter(|claim| volume.is_none() && !is_deleted(claim) && is_waiting(claim));
    let class = claim.as_ref().and_then(|claim| plan.get(CLASSES, "", class_of(claim)));
    let Some((claim, class)) = claim.zip(class) else {
        plan.delete(LOCAL_VOLUMES, local);
        return None;
    };
    if let Some(problem) = &status.problem {
        plan.warn(&claim, FAILED, format!("node {}: {}", spec.node_name, problem.message));
        let is_movable = !matches!(spec.source, Some(Source::Volume(_) | Source::Snapshot(_)));
        // The pause keeps a node that is chosen again and again from causing a busy loop.
        let pause = Duration::from_secs(1);
        if problem.reason == Reason::Lost {
            plan.delete(LOCAL_VOLUMES, local);
        } else if problem.reason == Reason::NoRoom
            && is_movable
            && plan.is_older(meta::creation_timestamp(local), pause)
        {
            select(plan, &claim, None);
        }
        return None;
    }
    status.created.as_ref()?;
    let mut volume = persistent_volumes::new(&claim, &class, spec.bytes);
    persistent_volumes::point_at(&mut volume, meta::name(local), &spec.node_name);
    persistent_volumes::create(plan, &claim, volume);
    None
}
