//! Fills the claims whose volumes are missing from the new machines. [`super::claims`] decides which those are.

use std::collections::{BTreeMap, HashSet};

use anyhow::{Context as _, anyhow, ensure};
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, stream};
use machine_api::v1::{Volume, VolumeRestoreRequest, VolumesRequest};
use storage_api::{BackupId, Record};

use super::backups::Backups;
use super::claims::{Action, Facts, claim_of};
use super::machines::Machines;
use crate::commands::cluster::session::Session;
use crate::commands::cluster::target::{Role, Target};
use crate::commands::volumes::format_claim;
use crate::machines::Results;
use crate::{labels, progress};

/// The number of volumes that are restored at a time.
const CONCURRENCY: usize = 8;

/// Returns the backup that each claim will get, as far as that is known without the store.
pub(super) fn newest_of_each_claim(backups: &Backups) -> impl Iterator<Item = &BackupId> {
    let own = backups.volumes.iter().filter(|backup| backup.cluster == backups.cluster_id).map(|backup| &backup.id);
    // Of several entries for a claim, the last one stays.
    let by_claim: BTreeMap<String, &BackupId> = own.chain(&backups.requested).map(|id| (claim_of(id), id)).collect();
    by_claim.into_values()
}

/// Restores all missing volumes. Adds a sentence to `warnings` for each claim that is left as it is, but needs care.
pub(super) async fn restore(
    session: &Session<'_>,
    backups: &Backups,
    machines: &Machines,
    warnings: &mut Vec<String>,
) -> anyhow::Result<()> {
    let observing = async || observe(session, machines).await;
    let Observed { bound, on_disks } = session.retry(&machines.targets[0], "checking the volumes", observing).await?;
    let (cluster, requested) = (&backups.cluster_id, &backups.requested);
    let facts = Facts { cluster, backups: &backups.volumes, requested, on_disks: &on_disks };
    let (mut results, mut transfers) = (Vec::new(), Vec::new());
    for volume in &bound {
        let claim = format_claim(volume.claim.as_ref());
        let Some(node) = destination(backups, machines, &volume.node) else {
            let remedy = format!("if that machine is gone, run `cortenctl volumes restore {claim} --to NODE`");
            warnings.push(format!("{claim} is on {}, which was left out; {remedy}", volume.node));
            continue;
        };
        match facts.decide(volume) {
            Action::Keep => {}
            Action::Warn(text) => warnings.push(format!("{claim} {text}")),
            Action::Refuse(reason) => results.push((claim, Err(anyhow!(reason)))),
            Action::Restore(backup) => {
                transfers.push(async move { (claim, fill(session, &machines.targets[0], volume, backup, node).await) });
            }
        }
    }
    results.extend(stream::iter(transfers).buffer_unordered(CONCURRENCY).collect::<Vec<_>>().await);

    let claims: HashSet<String> = bound.iter().map(|volume| format_claim(volume.claim.as_ref())).collect();
    for id in newest_of_each_claim(backups).filter(|id| id.time > backups.snapshot_time() || requested.contains(id)) {
        let claim = claim_of(id);
        if !claims.contains(&claim) {
            let remedy = format!("run `cortenctl volumes restore {claim} --backup {id}`");
            warnings.push(format!("{claim} has a backup, but is not in the snapshot; {remedy}"));
        }
    }
    Results(results).outcome()
}

struct Observed {
    /// The volumes that claims are bound to.
    bound: Vec<Volume>,
    /// See [`Facts::on_disks`].
    on_disks: Vec<(String, Record)>,
}

/// Reads the store and the disks. Fails until the nodes have reported what they lack.
async fn observe(session: &Session<'_>, machines: &Machines) -> anyhow::Result<Observed> {
    let all = session.control_plane().await?.volumes(VolumesRequest {}).await?.into_inner().volumes;
    let (bound, mut unfinished): (Vec<Volume>, Vec<Volume>) = all.into_iter().partition(|volume| volume.bound);
    unfinished.retain(|volume| volume.state == "replacing");
    for Volume { claim, .. } in &unfinished {
        let has_volume = bound.iter().any(|volume| volume.claim == *claim);
        ensure!(has_volume, "{} is being switched to its new volume", format_claim(claim.as_ref()));
    }
    // The disks are read last, so that they have every volume that was bound when the store was read.
    let records = async |target: &Target| {
        let mut client = session.find(target).await?.member.context("it has not joined")?;
        anyhow::Ok(client.volume_records(VolumesRequest {}).await?.into_inner().volumes)
    };
    let mut on_disks = Vec::new();
    for found in try_join_all(machines.targets.iter().map(&records)).await?.into_iter().flatten() {
        if unfinished.iter().all(|volume| volume.name != found.name) {
            let record: Record = serde_json::from_str(&found.record).with_context(|| found.name.clone())?;
            on_disks.push((found.node, record));
        }
    }
    for volume in bound.iter().filter(|volume| machines.target(&volume.node).is_some()) {
        let is_there = on_disks.iter().any(|(node, record)| *node == volume.node && record.id == volume.name);
        let is_unreported = volume.state == "node down" || (volume.state == "bound" && volume.problem.is_empty());
        ensure!(is_there || !is_unreported, "{} has not yet reported that {} is lost", volume.node, volume.name);
    }
    Ok(Observed { bound, on_disks })
}

/// Replaces `volume` by one on `node` with the content of `backup`. `first` is a control plane.
async fn fill(
    session: &Session<'_>,
    first: &Target,
    volume: &Volume,
    backup: &BackupId,
    node: &str,
) -> anyhow::Result<()> {
    let claim = format_claim(volume.claim.as_ref());
    progress::println(&format!("{claim}: restoring the backup of {}", labels::with_age(&backup.time.to_string())));
    let request = VolumeRestoreRequest {
        claim: volume.claim.clone(),
        backup: backup.to_string(),
        node: node.to_owned(),
        storage_class: String::new(),
        replaces: volume.name.clone(),
    };
    // Only the start has a timeout, since a large volume takes hours.
    let start = async || {
        let mut lines = session.control_plane().await?.volume_restore(request.clone()).await?.into_inner();
        anyhow::Ok((lines.message().await?, lines))
    };
    let (mut line, mut lines) = session.retry(first, &format!("restoring {claim}"), start).await?;
    while let Some(current) = line {
        progress::println(&format!("{claim}: {}", current.message));
        line = lines.message().await?;
    }
    Ok(())
}

/// Returns the node that gets the volumes of the node `former`. A drill spreads those of the machines that it leaves
/// out, but keeps the volumes of one node together, because a pod may need several.
fn destination<'a>(backups: &Backups, machines: &'a Machines, former: &str) -> Option<&'a str> {
    if let Some(target) = machines.target(former) {
        return target.hostname.as_deref();
    }
    if !machines.is_drill {
        return None;
    }
    let has_workers = machines.targets.iter().any(|target| target.role == Role::Worker);
    let candidates = machines.targets.iter().filter(|target| target.role == Role::Worker || !has_workers);
    let index = backups.machines.iter().position(|machine| machine.name == former).unwrap_or_default();
    candidates.cycle().nth(index)?.hostname.as_deref()
}
