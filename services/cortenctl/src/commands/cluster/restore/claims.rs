//! Decides what a restore does with each claim, from the store, the disks and the bucket. This module does no I/O.

use machine_api::v1::Volume;
use storage_api::catalog::Backup;
use storage_api::{BackupId, Record, Source};

use crate::commands::volumes::format_claim;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action<'a> {
    Keep,
    Restore(&'a BackupId),
    /// The restore is complete without this claim, but the user must know.
    Warn(String),
    /// The user has to decide, or to repair something.
    Refuse(String),
}

/// What is known about all claims.
pub(super) struct Facts<'a> {
    /// The ID of the lost cluster.
    pub(super) cluster: &'a str,
    /// The backups in the bucket, oldest first.
    pub(super) backups: &'a [Backup],
    /// The values of `--backup`.
    pub(super) requested: &'a [BackupId],
    /// The volumes on the disks of the restored machines, each with its node, except those that are still being filled.
    pub(super) on_disks: &'a [(String, Record)],
}

/// Returns the claim of a backup, as `NAMESPACE/NAME`.
pub(super) fn claim_of(id: &BackupId) -> String {
    format!("{}/{}", id.namespace, id.claim)
}

impl<'a> Facts<'a> {
    /// Returns the record of a volume, if it is on the disks of its node.
    fn record(&self, volume: &Volume) -> Option<&'a Record> {
        let found = self.on_disks.iter().find(|(node, record)| *node == volume.node && record.id == volume.name);
        found.map(|(_, record)| record)
    }

    /// Decides about the claim that is bound to `volume`.
    pub(super) fn decide(&self, volume: &Volume) -> Action<'a> {
        let claim = format_claim(volume.claim.as_ref());
        let requested = self.requested.iter().rfind(|id| claim_of(id) == claim);
        // A backup of an earlier release names no cluster, but the name of its volume has a UID.
        let own =
            self.backups.iter().filter(|backup| backup.cluster == self.cluster || backup.id.volume == volume.name);
        let own: Vec<&BackupId> = own.map(|backup| &backup.id).filter(|id| claim_of(id) == claim).collect();
        if let Some(record) = self.record(volume) {
            return check_present(&claim, record, requested, &own);
        }
        if volume.state == "bound" {
            return Action::Refuse(format!("{} cannot provide its volume: {}", volume.node, volume.problem));
        }
        if let Some(backup) = requested {
            return Action::Restore(backup);
        }
        let serves_claim = |record: &Record| {
            let is_current = record.replaced_by.is_none() && !record.released;
            is_current && format!("{}/{}", record.claim_ref.namespace, record.claim_ref.name) == claim
        };
        if let Some((node, Record { id, .. })) = self.on_disks.iter().find(|(_, record)| serves_claim(record)) {
            return Action::Refuse(format!(
                "it has a volume on {node} that may be newer than its backups: run `cortenctl volumes bind {claim} \
                 --volume {id}`, or choose a backup with --backup"
            ));
        }
        match (own.last(), own.iter().rfind(|id| id.volume == volume.name)) {
            (None, _) => Action::Warn("has no backup, so its data is lost; delete the PVC to start it empty".into()),
            // The claim may have been moved since the snapshot, but it may also have been recreated empty.
            (Some(newest), Some(of_volume)) if of_volume != newest => Action::Refuse(format!(
                "its newest backup is of a different volume than the one in the snapshot: add --backup {newest} for \
                 that one, or --backup {of_volume} for the newest of the snapshot's volume"
            )),
            (Some(newest), _) => Action::Restore(newest),
        }
    }
}

/// Checks a claim that has its volume. That volume may be a new and empty one, if the claim was still unbound in the
/// snapshot, or if an operator has created the claim again.
fn check_present<'a>(claim: &str, record: &Record, requested: Option<&BackupId>, own: &[&BackupId]) -> Action<'a> {
    let source = if let Some(Source::Backup(id)) = &record.source { Some(id) } else { None };
    let instead = |id: &BackupId| format!("`cortenctl volumes restore {claim} --backup {id}` replaces its content");
    if let Some(id) = requested.filter(|id| Some(*id) != source) {
        return Action::Refuse(format!("it has a volume already, so --backup has no effect; {}", instead(id)));
    }
    match own.last() {
        Some(newest) if source.is_none() && newest.volume != record.id => {
            Action::Warn(format!("has a volume that is not made from its backups; {}", instead(newest)))
        }
        _ => Action::Keep,
    }
}

#[cfg(test)]
mod tests {
    use machine_api::v1::VolumeClaim;
    use serde_json::json;

    use super::*;

    fn id(claim: &str, volume: &str, second: usize) -> BackupId {
        format!("n1/shop/{claim}/{volume}/19700101T00000{second}Z").parse().unwrap()
    }

    /// Decides about the claim `data` of the cluster `own`, which is bound to the volume `bound` on `n1`. Each backup
    /// is written as CLUSTER:CLAIM:VOLUME, oldest first, and has its index as its time.
    fn decide(state: &str, backups: &str, on_disks: &[(&str, serde_json::Value)], requested: &[BackupId]) -> String {
        let backup = |(index, text): (usize, &str)| {
            let [cluster, claim, volume] = text.split(':').collect::<Vec<_>>()[..] else { panic!("{text}") };
            Backup { id: id(claim, volume, index), cluster: cluster.to_owned(), is_pinned: false }
        };
        let backups: Vec<Backup> = backups.split_whitespace().enumerate().map(backup).collect();
        let record = |(node, fields): &(&str, serde_json::Value)| {
            let mut record: Record = serde_json::from_value(fields.clone()).unwrap();
            (record.claim_ref.namespace, record.claim_ref.name) = ("shop".to_owned(), "data".to_owned());
            ((*node).to_owned(), record)
        };
        let on_disks: Vec<_> = on_disks.iter().map(record).collect();
        let claim = Some(VolumeClaim { namespace: "shop".into(), name: "data".into() });
        let volume =
            Volume { name: "bound".into(), node: "n1".into(), state: state.into(), claim, ..Volume::default() };
        match (Facts { cluster: "own", backups: &backups, requested, on_disks: &on_disks }).decide(&volume) {
            Action::Restore(backup) => format!("Restore {}", backup.time.as_second()),
            other => format!("{other:?}"),
        }
    }

    #[test]
    fn a_claim_gets_its_own_newest_backup_or_the_user_decides() {
        for (backups, expected) in [
            ("", "has no backup"),
            ("own:other:x drill:data:y", "has no backup"),
            ("own:data:bound own:data:bound own:other:x", "Restore 1"),
            ("own:data:bound drill:data:y", "Restore 0"),
            ("unknown:data:bound unknown:data:y", "Restore 0"),
            ("own:data:earlier", "Restore 0"),
            ("own:data:earlier own:data:bound", "Restore 1"),
            ("own:data:bound own:data:later", "add --backup n1/shop/data/later/19700101T000001Z"),
        ] {
            let found = decide("lost", backups, &[], &[]);
            assert!(found.contains(expected), "{backups}: {found}");
        }
        assert_eq!(decide("lost", "own:data:bound own:data:later", &[], &[id("data", "later", 1)]), "Restore 1");
    }

    #[test]
    fn the_disks_outrank_the_backups() {
        let source = json!(Source::Backup(id("data", "old", 0)));
        for (state, backups, on_disk, expected) in [
            ("bound", "own:data:bound", Some(("n1", json!({"id": "bound"}))), "Keep"),
            ("bound", "own:data:old", Some(("n1", json!({"id": "bound", "source": source}))), "Keep"),
            ("bound", "own:data:old", Some(("n1", json!({"id": "bound"}))), "not made from its backups"),
            ("bound", "own:data:bound", None, "cannot provide"),
            ("lost", "own:data:bound", Some(("n2", json!({"id": "moved"}))), "volumes bind shop/data --volume moved"),
            ("lost", "own:data:bound", Some(("n2", json!({"id": "bound"}))), "volumes bind shop/data --volume bound"),
            ("lost", "own:data:bound", Some(("n2", json!({"id": "old", "replacedBy": "bound"}))), "Restore 0"),
        ] {
            let found = decide(state, backups, on_disk.as_slice(), &[]);
            assert!(found.contains(expected), "{state} {backups} {on_disk:?}: {found}");
        }
        let restored = [("n1", json!({"id": "bound", "source": source}))];
        assert_eq!(decide("bound", "own:data:old", &restored, &[id("data", "old", 0)]), "Keep");
        assert!(decide("bound", "own:data:old", &restored, &[id("data", "old", 1)]).contains("has no effect"));
    }
}
