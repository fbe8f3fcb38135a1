//! The parts of `cortenctl volumes` that list and pin backups, and that choose the backup for a restore.

use anyhow::bail;
use machine_api::v1::{VolumeBackup, VolumeBackupsRequest, VolumeBackupsResponse, VolumePinRequest};
use storage_api::{BackupId, UNKNOWN_CLUSTER};

use super::volumes::format_claim;
use crate::connect::Client;
use crate::output::{self, Output, Rows, printable};

/// Lists the backups of a claim. An empty `namespace` or `claim` matches all namespaces or claims.
async fn fetch(client: &mut Client, namespace: &str, claim: &str) -> anyhow::Result<VolumeBackupsResponse> {
    let request = VolumeBackupsRequest { namespace: namespace.to_owned(), claim: claim.to_owned() };
    let mut response = client.volume_backups(request).await?.into_inner();
    // A machine with an earlier release does not report which cluster has made a backup.
    for backup in response.backups.iter_mut().filter(|backup| backup.cluster.is_empty()) {
        UNKNOWN_CLUSTER.clone_into(&mut backup.cluster);
    }
    Ok(response)
}

/// Prints the backups of `NAMESPACE`, of `NAMESPACE/PVC`, or of all claims if `of` is empty.
pub(super) async fn list(client: &mut Client, of: &str, output: Output) -> anyhow::Result<()> {
    let (namespace, claim) = of.split_once('/').unwrap_or((of, ""));
    let VolumeBackupsResponse { backups, cluster } = fetch(client, namespace, claim).await?;
    let row = |backup: VolumeBackup| {
        let origin = match backup.cluster.as_str() {
            id if id == UNKNOWN_CLUSTER || cluster.is_empty() => "",
            id if id == cluster => "this cluster",
            _ => "another cluster",
        };
        let pinned = if backup.pinned { "yes" } else { "no" };
        let claim = format_claim(backup.claim.as_ref());
        vec![claim, backup.time, backup.cluster, origin.to_owned(), pinned.to_owned(), backup.id]
    };
    let rows: Rows = backups.into_iter().map(row).collect();
    output::print(output, &["CLAIM", "TIME", "CLUSTER", "ORIGIN", "PINNED", "ID"], &rows)
}

pub(super) async fn pin(client: &mut Client, backup: &BackupId, pinned: bool) -> anyhow::Result<()> {
    client.volume_pin(VolumePinRequest { backup: backup.to_string(), pinned }).await?;
    output::text(&format!("{backup}: {}\n", if pinned { "pinned" } else { "no longer pinned" }))
}

/// Returns the newest backup that a cluster, by default this one, has made of a claim.
pub(super) async fn newest(
    client: &mut Client,
    namespace: &str,
    claim: &str,
    from_cluster: Option<&str>,
) -> anyhow::Result<BackupId> {
    let listed = fetch(client, namespace, claim).await?;
    let Choice { backup, notes } = choose(&listed, &format!("{namespace}/{claim}"), from_cluster)?;
    for note in notes {
        eprintln!("cortenctl: {}", printable(&note));
    }
    Ok(backup)
}

/// Prints a warning if the backup `id` is from another cluster. The user cannot tell that from the ID.
pub(super) async fn warn_of_origin(client: &mut Client, id: &BackupId) {
    // If the bucket cannot be listed, the restore fails too and reports why.
    let Ok(listed) = fetch(client, &id.namespace, &id.claim).await else { return };
    let backup = listed.backups.iter().find(|backup| backup.id == id.to_string());
    if let Some(backup) = backup
        && backup.cluster != listed.cluster
    {
        eprintln!("cortenctl: the backup may not be this cluster's: its cluster is {}", printable(&backup.cluster));
    }
}

#[derive(Debug)]
struct Choice {
    backup: BackupId,
    /// What the user should know before agreeing.
    notes: Vec<String>,
}

/// Chooses among the backups of `claim`, or fails if the user has to decide.
fn choose(listed: &VolumeBackupsResponse, claim: &str, from_cluster: Option<&str>) -> anyhow::Result<Choice> {
    let Some(newest_of_all) = listed.backups.last() else {
        bail!("{claim} has no backup: see cortenctl volumes backups");
    };
    let cluster = from_cluster.unwrap_or(&listed.cluster);
    if cluster.is_empty() {
        bail!(
            "the machine cannot tell which backups are this cluster's: check its health, or choose one with --backup"
        );
    }
    let newest_first: Vec<&VolumeBackup> =
        listed.backups.iter().rev().filter(|backup| backup.cluster == cluster).collect();
    let Some(newest) = newest_first.first() else {
        let mut others: Vec<&str> = listed.backups.iter().map(|backup| backup.cluster.as_str()).collect();
        others.sort_unstable();
        others.dedup();
        bail!("{claim} has no backup from the cluster {cluster}: add --from-cluster {}", others.join(" or "));
    };
    // A cluster that was restored from a snapshot of this cluster's store has the same cluster ID, but creates its own
    // volumes. If the newest backup is not of the claim's current volume, it may come from such a copy.
    if let Some(current) = newest_first.iter().find(|backup| backup.of_bound_volume)
        && !newest.of_bound_volume
    {
        bail!(
            "the newest backup is not of the volume that {claim} has now, and may be from a copy of this cluster: add \
             --backup {} for it, or --backup {} for the newest of the present volume",
            newest.id,
            current.id
        );
    }
    let backup: BackupId = newest.id.parse()?;
    let mut notes = Vec::new();
    if newest_of_all.cluster != cluster {
        notes.push(format!("skipping a newer backup, whose cluster is {}", newest_of_all.cluster));
    }
    // A StatefulSet replaces a deleted claim with an empty one, and the empty volume gets backed up. The newest backup
    // may therefore be empty, so point out the last backup of the previous volume. The search includes backups whose
    // cluster is unknown, since this cluster may have made them with an earlier release.
    let may_be_of_cluster = |other: &&VolumeBackup| other.cluster == cluster || other.cluster == UNKNOWN_CLUSTER;
    for other in listed.backups.iter().rev().filter(may_be_of_cluster) {
        if other.id.parse::<BackupId>()?.volume != backup.volume {
            notes.push(format!(
                "the PVC had another volume before; for that volume's last backup, add --backup {}",
                other.id
            ));
            break;
        }
    }
    Ok(Choice { backup, notes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_of_another_cluster_is_chosen_only_on_request() {
        // Each backup is written as CLUSTER:VOLUME, oldest first. This cluster is `own`, and the claim is bound to the
        // volume `bound`. The last column is a part of the error, or of "chose INDEX [NOTES]". The backup's index is
        // stored as the seconds of its time.
        for (backups, from_cluster, expected) in [
            ("", None, "has no backup: see"),
            ("own:bound own:bound", None, "chose 1 []"),
            ("own:bound drill:x", None, "chose 0 [\"skipping a newer backup, whose cluster is drill\"]"),
            ("own:bound drill:x", Some("drill"), "chose 1 []"),
            ("drill:x unknown:y", None, "add --from-cluster drill or unknown"),
            ("drill:x unknown:y", Some("unknown"), "chose 1 []"),
            ("own:x", Some("typo"), "no backup from the cluster typo"),
            ("own:x own:bound", None, "chose 1 [\"the PVC had another volume"),
            ("unknown:x own:bound", None, "chose 1 [\"the PVC had another volume"),
            ("own:bound own:x", None, "may be from a copy of this cluster"),
        ] {
            let backup = |(index, text): (usize, &str)| {
                let (cluster, volume) = text.split_once(':').unwrap();
                let id = format!("n1/shop/data/{volume}/19700101T00000{index}Z");
                VolumeBackup { id, cluster: cluster.into(), of_bound_volume: volume == "bound", ..Default::default() }
            };
            let all = backups.split_whitespace().enumerate().map(backup).collect();
            let listed = VolumeBackupsResponse { backups: all, cluster: "own".to_owned() };
            let found = match choose(&listed, "shop/data", from_cluster) {
                Ok(Choice { backup, notes }) => format!("chose {} {notes:?}", backup.time.as_second()),
                Err(error) => error.to_string(),
            };
            assert!(found.contains(expected), "{backups}: {found}");
            // Nothing is chosen while the machine does not know its cluster.
            assert!(choose(&VolumeBackupsResponse { cluster: String::new(), ..listed }, "shop/data", None).is_err());
        }
    }
}
