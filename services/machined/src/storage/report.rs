//! Builds the rows that `cortenctl volumes` shows, one for each LocalVolume of the cluster.

use std::collections::BTreeSet;

use apimachinery::meta;
use client::resource::{NODES, PERSISTENTVOLUMES};
use client::{Client, ListParams};
use machine_api::v1::{Volume, VolumeClaim};
use serde_json::Value;
use storage_api::{BackupStatus, ClaimRef, LocalVolume, Source};

use super::Error;
use super::objects::{LOCAL_VOLUMES, handle, is_ready, list_volumes};
use super::operations::with_timeout;

pub(crate) async fn list(api: &Client) -> Result<Vec<Volume>, Error> {
    let all_objects = ListParams::default();
    let volumes = with_timeout(list_volumes(api)).await?;
    let nodes = with_timeout(api.list(NODES, None, &all_objects)).await?.items;
    let persistent_volumes = with_timeout(api.list(PERSISTENTVOLUMES, None, &all_objects)).await?.items;
    let row = |volume: &LocalVolume| Volume {
        name: volume.metadata.name.clone(),
        node: volume.spec.node_name.clone(),
        disk: volume.spec.layout.disk.clone(),
        format: volume.format().to_string(),
        // The status has no size until the node has created the volume.
        size_bytes: if volume.status.bytes > 0 { volume.status.bytes } else { volume.spec.bytes },
        state: state(volume, &volumes, &nodes, &persistent_volumes).to_owned(),
        bound: phase(volume, &persistent_volumes) == Some("Bound"),
        problem: problem(volume).unwrap_or_default(),
        ..partial_row(&volume.spec.claim_ref, volume.spec.source.as_ref(), &volume.status.backup)
    };
    Ok(volumes.iter().map(row).collect())
}

fn problem(volume: &LocalVolume) -> Option<String> {
    volume.disagreement().or_else(|| volume.status.problem.as_ref().map(|problem| problem.message.clone()))
}

/// Describes how the cluster's objects disagree with `on_disks`, which lists the volumes found on the disks of `node`.
pub(crate) async fn disagreements(api: &Client, node: &str, on_disks: &[Volume]) -> Result<Vec<String>, Error> {
    let params = ListParams { field_selector: format!("spec.nodeName={node}"), ..ListParams::default() };
    let items = match api.list(LOCAL_VOLUMES, None, &params).await {
        Err(error) if error.is_not_found() => Vec::new(),
        list => list?.items,
    };
    Ok(compare(&items, on_disks))
}

/// The pure part of [`disagreements`]. `objects` are the LocalVolumes of the node.
pub(super) fn compare(objects: &[Value], on_disks: &[Volume]) -> Vec<String> {
    let mut found = Vec::new();
    for object in objects {
        match client::nulls::from_value::<LocalVolume>(object) {
            Ok(volume) => found.extend(volume.disagreement().or_else(|| describe_missing_disk(&volume, on_disks))),
            Err(error) => found.push(format!(
                "LocalVolume {} cannot be read, and no volume is erased until you correct it: {error}",
                meta::name(object)
            )),
        }
    }
    for Volume { name, claim, .. } in on_disks {
        let Some(VolumeClaim { namespace, name: claim }) = claim else { continue };
        if claim.is_empty() {
            continue;
        }
        if objects.iter().all(|object| meta::name(object) != name) {
            found.push(format!(
                "the volume {name} has no LocalVolume on this node, which is normal for some seconds after a restore \
                 of the store; if its disk has moved here, run `cortenctl volumes bind {namespace}/{claim} --volume \
                 {name}`"
            ));
        }
    }
    found
}

/// Describes a claim's volume that its node cannot reach, because its disk is not mounted or no longer configured.
fn describe_missing_disk(volume: &LocalVolume, on_disks: &[Volume]) -> Option<String> {
    let problem = volume.status.problem.as_ref()?;
    let is_missing = volume.status.created.is_some() && on_disks.iter().all(|found| found.name != volume.metadata.name);
    (is_missing && is_in_service(volume)).then(|| describe_unreachable(volume, &problem.message))
}

/// Describes the volumes whose Node is gone. No machine's own comparison covers them.
pub(crate) async fn volumes_without_node(api: &Client) -> Result<Vec<String>, Error> {
    let volumes = match api.list(LOCAL_VOLUMES, None, &ListParams::default()).await {
        Err(error) if error.is_not_found() => Vec::new(),
        list => list?.items,
    };
    if volumes.is_empty() {
        return Ok(Vec::new());
    }
    Ok(compare_with_nodes(&volumes, &api.list(NODES, None, &ListParams::default()).await?.items))
}

/// The pure part of [`volumes_without_node`]. It skips a LocalVolume that cannot be read, which that volume's own node
/// reports.
pub(super) fn compare_with_nodes(objects: &[Value], nodes: &[Value]) -> Vec<String> {
    let volumes: Vec<LocalVolume> =
        objects.iter().filter_map(|object| client::nulls::from_value(object).ok()).collect();
    let nodes: BTreeSet<&str> = nodes.iter().map(meta::name).collect();
    let describe = |volume: &LocalVolume| {
        let cause = format!("its node {} has left the cluster", volume.spec.node_name);
        volume.disagreement().unwrap_or_else(|| describe_unreachable(volume, &cause))
    };
    let is_stranded = |volume: &&LocalVolume| is_in_service(volume) && !nodes.contains(volume.spec.node_name.as_str());
    volumes.iter().filter(is_stranded).map(describe).collect()
}

/// Returns false for a volume that has been deleted, retained without a claim, or set aside.
fn is_in_service(volume: &LocalVolume) -> bool {
    !volume.metadata.is_terminating() && !volume.spec.released
}

fn describe_unreachable(volume: &LocalVolume, cause: &str) -> String {
    let claim = &volume.spec.claim_ref;
    let remedy = format!("bring it back, run `cortenctl volumes restore {claim} --to NODE`, or delete the PVC");
    format!("the volume of {claim} is unreachable: {cause}; {remedy}")
}

/// Fills in the fields of a row that are the same for a LocalVolume and for a volume's record on the disk.
pub(super) fn partial_row(claim: &ClaimRef, source: Option<&Source>, backup: &BackupStatus) -> Volume {
    Volume {
        claim: Some(VolumeClaim { namespace: claim.namespace.clone(), name: claim.name.clone() }),
        last_backup_time: backup.last_or_source(source).map(|id| id.time.to_string()).unwrap_or_default(),
        backup_failure: backup.failure.clone().unwrap_or_default(),
        ..Volume::default()
    }
}

/// Returns the phase of the volume's PersistentVolume. A retained volume that was bound again has two, and the bound
/// one counts.
fn phase<'a>(volume: &LocalVolume, persistent: &'a [Value]) -> Option<&'a str> {
    let own = persistent.iter().filter(|object| handle(object) == Some(volume.metadata.name.as_str()));
    own.filter_map(|object| object["status"]["phase"].as_str()).max_by_key(|phase| *phase == "Bound")
}

/// Sums up the state of a volume in a word or two, from its Node, its PersistentVolume and any replacement.
pub(super) fn state(volume: &LocalVolume, all: &[LocalVolume], nodes: &[Value], persistent: &[Value]) -> &'static str {
    let name = volume.metadata.name.as_str();
    let node = nodes.iter().find(|node| node["metadata"]["name"] == volume.spec.node_name.as_str());
    let phase = phase(volume, persistent);
    match node {
        None => "node gone",
        Some(node) if !is_ready(node) => "node down",
        _ if volume.metadata.is_terminating() || volume.spec.erase => "deleting",
        _ if volume.is_lost() => "lost",
        _ if volume.spec.replaces.is_some() => "replacing",
        _ if all.iter().any(|other| other.spec.replaces.as_deref() == Some(name)) => "being replaced",
        _ if volume.newer_ownership().is_some() => "outdated",
        _ if volume.awaits_claim() => "recovered",
        _ if phase == Some("Bound") => "bound",
        _ if phase == Some("Pending") || volume.spec.persistent_volume_name.is_none() => "creating",
        _ => "released",
    }
}
