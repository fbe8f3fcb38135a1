//! Decides how a backup, a restore or a move of a volume is started, and when it is finished. This module does no I/O.
//!
//! A claim that has a volume is restored or moved by creating a new LocalVolume whose `spec.replaces` names the old
//! LocalVolume. `local-storage` fills the new volume from a backup, switches the claim over, and clears
//! `spec.replaces`. A claim without a volume only gets an annotation that names the backup.
//!
//! A volume is *lost* if its node reports that it no longer has the data.

use std::collections::BTreeMap;

use apimachinery::quantity::Quantity;
use apimachinery::tree::{items, str_at};
use component_helpers::storage::{is_default_class, newest_class};
use serde_json::{Value, json};
use storage_api::{
    BackupId, ClaimTemplate, DRIVER, FINALIZER, Format, LocalVolume, RESTORE_ANNOTATION, Reason, SELECTED_NODE, Source,
    Spec,
};
use volume_backup::About;

use super::objects::{Claim, ClaimState, LOCAL_VOLUMES};
use super::{Error, new_claim};

/// The outcome of a restore that has transferred nothing yet.
pub(super) const WAITS_FOR_POD: &str = "the PVC is filled from the backup when a pod uses it";

/// The progress of a replacement that waits for a pod which has not started, and so was not refused beforehand.
pub(super) const STILL_MOUNTED: &str = "a pod still has the present volume mounted; delete the PVC's pods";

/// The parameters of a restore. The node and the StorageClass are optional.
#[derive(Debug)]
pub(crate) struct Restore {
    pub(crate) backup: BackupId,
    pub(crate) node: Option<String>,
    pub(crate) class: Option<String>,
    /// If set, no other volume than the one of this name is replaced, and no claim is created.
    pub(crate) replaces: Option<String>,
    /// The claim as the backup describes it. It is read only if the claim has to be created.
    pub(crate) template: Option<ClaimTemplate>,
}

/// The write with which a restore or a move begins.
#[derive(Debug)]
pub(super) enum Start {
    CreateClaim(Value),
    /// A merge patch for a claim that has no volume yet.
    PatchClaim(Value),
    CreateVolume(Value),
    /// Nothing needs to be written, since the LocalVolume of this name was already requested.
    Resume(String),
}

/// The progress of an operation, with a message for the user.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Waiting(String),
    Done(String),
}

/// Returns the claim's volume, or an error if that volume cannot be backed up now.
pub(super) fn volume_to_back_up(state: &ClaimState) -> Result<&LocalVolume, Error> {
    // A move makes a backup request of its own, which must not be overwritten.
    if let Some(other) = replacement(state, claim(state)?) {
        return Err(Error::UnderWay(other.metadata.name.clone()));
    }
    let volume = state.bound().ok_or(Error::NotLocal)?;
    if volume.format() == Format::Directory {
        return Err(Error::Directory);
    }
    if volume.newer_ownership().is_some() {
        return Err(Error::Outdated(volume.disagreement().unwrap_or_default()));
    }
    // A backup of the bound volume would pass for the newest, although another volume may have newer data.
    let is_rival = |other: &&LocalVolume| {
        other.awaits_claim() && other.spec.claim_ref.to_string() == volume.spec.claim_ref.to_string()
    };
    if let Some(rival) = state.volumes.iter().find(is_rival).filter(|_| volume.spec.sealed) {
        return Err(Error::Outdated(rival.disagreement().unwrap_or_default()));
    }
    if volume.is_lost() || !state.is_ready(&volume.spec.node_name) {
        return Err(Error::Unreachable(volume.spec.node_name.clone()));
    }
    Ok(volume)
}

/// Plans a move of the claim's volume to `node`. Nothing is written if the volume is there or on its way there already.
pub(super) fn move_to(state: &ClaimState, node: &str) -> Result<Start, Error> {
    let current = replacement(state, claim(state)?).or(state.bound());
    if let Some(there) = current.filter(|volume| volume.spec.node_name == node && !volume.is_lost()) {
        return Ok(Start::Resume(there.metadata.name.clone()));
    }
    // A move copies the data through a backup, so the volume must meet the conditions for a backup.
    let old = volume_to_back_up(state)?;
    let min_bytes = 0;
    replace(state, old, node, None, min_bytes)
}

/// Plans a restore into the claim `name`, which need not exist. `about` has the backup's size and format.
pub(super) fn restore(state: &ClaimState, name: &Claim, request: &Restore, about: &About) -> Result<Start, Error> {
    if request.backup.namespace != name.namespace {
        return Err(Error::OtherNamespace(request.backup.namespace.clone()));
    }
    if let Some(node) = request.node.as_ref().filter(|node| !state.is_ready(node)) {
        return Err(Error::NodeNotReady(node.clone()));
    }
    if state.claim.is_none() && request.replaces.is_none() {
        return new_claim::build(state, name, request, about).map(Start::CreateClaim);
    }
    let claim = claim(state)?;
    let class = str_at(claim, &["spec", "storageClassName"]);
    if request.class.as_ref().is_some_and(|wanted| wanted != class) {
        return Err(Error::OtherClass(class.to_owned()));
    }
    if claim["spec"]["volumeMode"].as_str().unwrap_or("Filesystem") != about.format.volume_mode() {
        return Err(Error::OtherMode(about.format.volume_mode()));
    }
    if str_at(claim, &["spec", "volumeName"]).is_empty() {
        return claim_patch(state, claim, request, about).map(Start::PatchClaim);
    }
    let source = Some(Source::Backup(request.backup.clone()));
    // Repeating the request for a restore in progress resumes that restore. Any other request is refused.
    if let Some(other) = replacement(state, claim) {
        let is_same =
            other.spec.source == source && request.node.as_ref().is_none_or(|node| *node == other.spec.node_name);
        let name = other.metadata.name.clone();
        return if is_same { Ok(Start::Resume(name)) } else { Err(Error::UnderWay(name)) };
    }
    let old = state.bound().ok_or(Error::NotLocal)?;
    if request.replaces.as_ref().is_some_and(|expected| *expected != old.metadata.name) {
        return Ok(Start::Resume(old.metadata.name.clone()));
    }
    let node = request.node.as_ref().unwrap_or(&old.spec.node_name);
    if !state.is_ready(node) {
        return Err(Error::NeedsNode(node.clone()));
    }
    replace(state, old, node, source, about.bytes)
}

/// Returns the claim, unless it is missing or being deleted.
pub(super) fn claim(state: &ClaimState) -> Result<&Value, Error> {
    let claim = state.claim.as_ref().ok_or(Error::NoClaim)?;
    if claim["metadata"]["deletionTimestamp"].is_null() { Ok(claim) } else { Err(Error::ClaimDeleted) }
}

/// Finds the new volume of a restore or move in progress. Such a volume either replaces the claim's current volume or
/// refers to the claim's UID. The UID is needed because the claim briefly has no PersistentVolume during the switch.
pub(super) fn replacement<'a>(state: &'a ClaimState, claim: &Value) -> Option<&'a LocalVolume> {
    let bound = state.bound().map(|volume| &volume.metadata.name);
    state.volumes.iter().filter(|volume| !volume.metadata.is_terminating()).find(|volume| {
        let is_for_claim = claim["metadata"]["uid"] == volume.spec.claim_ref.uid.as_str();
        volume.spec.replaces.as_ref().is_some_and(|old| is_for_claim || Some(old) == bound)
    })
}

/// Fails if a running pod prevents the replacement of `old`. A pod is ignored if the volume's data is lost anyway, or
/// if the pod's node is down.
pub(super) fn check_is_unused(state: &ClaimState, old: &LocalVolume) -> Result<(), Error> {
    if old.is_lost() {
        return Ok(());
    }
    if let Some(pod) = state.pods.iter().find(|pod| is_running(pod) && state.is_ready(node_of(pod))) {
        return Err(Error::InUse { pod: str_at(pod, &["metadata", "name"]).to_owned(), node: node_of(pod).to_owned() });
    }
    Ok(())
}

/// Builds the LocalVolume that replaces `old` on `node`. Without a `source`, the new volume is filled from a final
/// backup of `old`.
fn replace(
    state: &ClaimState,
    old: &LocalVolume,
    node: &str,
    source: Option<Source>,
    min_bytes: u64,
) -> Result<Start, Error> {
    if !state.is_ready(node) {
        return Err(Error::NodeNotReady(node.to_owned()));
    }
    check_is_unused(state, old)?;
    let spec = Spec {
        node_name: node.to_owned(),
        claim_ref: old.spec.claim_ref.clone(),
        claim_template: old.spec.claim_template.clone(),
        cluster_uid: old.spec.cluster_uid.clone(),
        layout: old.spec.layout.clone(),
        bytes: old.spec.bytes.max(old.status.bytes).max(min_bytes),
        source,
        replaces: Some(old.metadata.name.clone()),
        replaces_generation: Some(old.latest_generation()),
        ..Spec::default()
    };
    let prefix = str_at(claim(state)?, &["spec", "volumeName"]);
    Ok(Start::CreateVolume(json!({
        "apiVersion": LOCAL_VOLUMES.api_version(),
        "kind": LOCAL_VOLUMES.kind,
        "metadata": {"generateName": format!("{prefix}-"), "finalizers": [FINALIZER]},
        "spec": spec,
    })))
}

/// Builds the patch that makes an unbound claim get its volume from the backup. It fails if a volume with other content
/// has already been provisioned, or if the claim is too small for the backup.
fn claim_patch(state: &ClaimState, claim: &Value, request: &Restore, about: &About) -> Result<Value, Error> {
    // Fails if the claim's class cannot restore a backup.
    restorable_class(state, claim["spec"]["storageClassName"].as_str())?;
    if provisioned(&state.volumes, claim).is_some_and(|volume| !is_restored_from(volume, &request.backup)) {
        return Err(Error::OtherContent);
    }
    let requested = Quantity::parse(str_at(claim, &["spec", "resources", "requests", "storage"]));
    let requested = requested.ok().and_then(|bytes| u64::try_from(bytes.value()).ok()).unwrap_or_default();
    // The volume may be larger than requested, since `size_for` rounds up to whole MiB and to the format's minimum.
    if about.format.size_for(requested).is_ok_and(|bytes| bytes < about.bytes) {
        return Err(Error::TooSmall(quantity(about.bytes)));
    }
    let version = &claim["metadata"]["resourceVersion"];
    Ok(json!({"metadata": {"resourceVersion": version, "annotations": annotations(request)}}))
}

/// Returns `name`, or the name of the default StorageClass if `name` is `None`. Fails unless the class provisions
/// `local-storage` volumes in image files, because any other class would ignore the backup and provide an empty volume.
pub(super) fn restorable_class<'a>(state: &'a ClaimState, name: Option<&'a str>) -> Result<&'a str, Error> {
    let name = name.or(newest_class(state.classes.iter().filter(|class| is_default_class(class)))).unwrap_or_default();
    let has_images = |class: &Value| class["provisioner"] == DRIVER && class["parameters"]["type"] != "directory";
    let can_restore = state.classes.iter().any(|class| class["metadata"]["name"] == name && has_images(class));
    if can_restore { Ok(name) } else { Err(Error::ForeignClass(name.to_owned())) }
}

pub(super) fn annotations(request: &Restore) -> BTreeMap<String, String> {
    let mut annotations = BTreeMap::from([(RESTORE_ANNOTATION.to_owned(), request.backup.to_string())]);
    if let Some(node) = &request.node {
        annotations.insert(SELECTED_NODE.to_owned(), node.clone());
    }
    annotations
}

pub(super) fn quantity(bytes: u64) -> String {
    Quantity::from_bytes(i64::try_from(bytes).unwrap_or(i64::MAX)).to_string()
}

/// Finds the volume that was provisioned for a claim, whether or not the claim is bound yet.
fn provisioned<'a>(volumes: &'a [LocalVolume], claim: &Value) -> Option<&'a LocalVolume> {
    volumes.iter().find(|volume| {
        claim["metadata"]["uid"] == volume.spec.claim_ref.uid.as_str() && !volume.metadata.is_terminating()
    })
}

fn is_restored_from(volume: &LocalVolume, backup: &BackupId) -> bool {
    matches!(&volume.spec.source, Some(Source::Backup(id)) if id == backup)
}

fn node_of(pod: &Value) -> &str {
    str_at(pod, &["spec", "nodeName"])
}

/// Returns true if the pod has mounted its volumes, which the kubelet does before it creates the sandbox.
fn is_running(pod: &Value) -> bool {
    let init_containers = items(pod, &["status", "initContainerStatuses"]);
    let has_sandbox = |it: &Value| it["type"] == "PodReadyToStartContainers" && it["status"] == "True";
    pod["status"]["phase"] == "Running"
        || (pod["status"]["phase"] == "Pending" && items(pod, &["status", "conditions"]).iter().any(has_sandbox))
        || init_containers.iter().any(|container| container["state"]["running"].is_object())
}

/// A pod that is bound to a node that does not have the pod's volume.
pub(super) struct StrandedPod<'a> {
    pub(super) pod: &'a Value,
    /// True if the pod's node is down, so that no kubelet would confirm its deletion.
    pub(super) is_node_gone: bool,
}

/// Lists the pods that can never get the volume, now that it is on `node`.
pub(super) fn stranded<'a>(state: &'a ClaimState, node: &str) -> Vec<StrandedPod<'a>> {
    let is_finished = |pod: &Value| matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"));
    // A pod with an empty node name is not scheduled yet, and can still follow the volume.
    let is_on_other_node = |pod: &Value| !node_of(pod).is_empty() && node_of(pod) != node;
    let elsewhere = state.pods.iter().filter(|pod| is_on_other_node(pod) && !is_finished(pod));
    elsewhere.map(|pod| StrandedPod { pod, is_node_gone: !state.is_ready(node_of(pod)) }).collect()
}

/// Returns the progress of the backup that was requested in `generation` of the volume. If a later request has replaced
/// that request, the backup for the later request completes the operation.
pub(super) fn backup_stage(volume: &LocalVolume, generation: i64) -> Result<Stage, Error> {
    let backup = &volume.status.backup;
    let node = &volume.spec.node_name;
    if volume.is_lost() {
        return Err(Error::Unreachable(node.clone()));
    }
    match (&backup.last, &backup.failure) {
        // The node copies the request into the status once it has made the backup.
        (Some(id), _) if backup.request.is_some() && backup.request == volume.spec.backup_request => {
            Ok(Stage::Done(format!("backed up as {id}; sent {}", disk_layout::format_size(backup.sent_bytes))))
        }
        _ if volume.status.observed_generation < generation => Ok(Stage::Waiting(format!("waiting for {node}"))),
        (_, Some(failure)) => Err(Error::BackupFailed(failure.clone())),
        (_, None) => Ok(Stage::Waiting(format!("backing up on {node}"))),
    }
}

/// Returns the progress of the volume `new` in replacing `old`.
pub(super) fn replacement_stage(new: &LocalVolume, old: Option<&LocalVolume>) -> Result<Stage, Error> {
    let LocalVolume { metadata, spec, status } = new;
    let node = &spec.node_name;
    let failure = old.and_then(|old| old.status.backup.failure.as_ref());
    if metadata.is_terminating() {
        return Err(Error::Aborted(metadata.name.clone()));
    }
    if spec.replaces.is_none() {
        if spec.recovered {
            return Err(Error::Superseded(metadata.name.clone()));
        }
        return Ok(Stage::Done(format!("the PVC has LocalVolume {} on {node}", metadata.name)));
    }
    Ok(match (&status.problem, &spec.source, failure) {
        (Some(problem), ..) if problem.reason == Reason::NoRoom => {
            return Err(Error::NoRoom(format!("{node}: {}", problem.message)));
        }
        (Some(problem), ..) => Stage::Waiting(format!("{node}: {}", problem.message)),
        (None, Some(_), _) if old.is_some_and(|old| old.status.still_mounted) => {
            Stage::Waiting(STILL_MOUNTED.to_owned())
        }
        (None, Some(_), _) => Stage::Waiting(format!("restoring on {node}")),
        // A new volume without a source is a move that still waits for the final backup of `old`.
        (None, None, Some(failure)) => Stage::Waiting(format!("the last backup is failing: {failure}")),
        (None, None, None) => Stage::Waiting("making a last backup, once no pod uses the volume".to_owned()),
    })
}

/// Returns the progress of restoring `backup` into a claim that had no volume, and for which a node was selected.
pub(super) fn claim_stage(claim: &Value, volumes: &[LocalVolume], backup: &BackupId) -> Result<Stage, Error> {
    let is_bound = claim["status"]["phase"] == "Bound";
    let selected = claim["metadata"]["annotations"][SELECTED_NODE].as_str();
    Ok(match (provisioned(volumes, claim), selected) {
        (Some(volume), _) if !is_restored_from(volume, backup) => return Err(Error::OtherContent),
        (None, _) if is_bound => return Err(Error::NotLocal),
        (Some(LocalVolume { metadata, spec, .. }), _) if is_bound => {
            Stage::Done(format!("the PVC has LocalVolume {} on {}", metadata.name, spec.node_name))
        }
        // A provisioner removes the annotation to ask for another node.
        (_, None) => return Err(Error::NodeRefused),
        (None, Some(_)) => Stage::Waiting("waiting for a volume; if this takes long, see the PVC's events".to_owned()),
        (Some(volume), Some(node)) => Stage::Waiting(match &volume.status.problem {
            Some(problem) => format!("{node}: {}", problem.message),
            None => format!("restoring on {node}"),
        }),
    })
}

/// Returns the progress of keeping `backup` from being pruned while a claim waits for its first pod. `source` is the
/// volume that was backed up. Only the node of that volume prunes its backups, so the backup is safe if `source` is
/// gone.
pub(super) fn retention_stage(claim: &Value, source: Option<&LocalVolume>, backup: &BackupId) -> Stage {
    let is_filled = !str_at(claim, &["spec", "volumeName"]).is_empty();
    let may_prune = source.is_some_and(|volume| {
        let spec = &volume.spec;
        let is_active = spec.claim_ref.namespace == backup.namespace && !volume.metadata.is_terminating();
        is_active && !spec.backups_in_use.contains(backup)
    });
    if may_prune && !is_filled {
        Stage::Waiting("waiting until local-storage keeps the backup from being pruned".to_owned())
    } else {
        Stage::Done(WAITS_FOR_POD.to_owned())
    }
}
