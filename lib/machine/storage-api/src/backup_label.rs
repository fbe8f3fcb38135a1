//! Notices that a restore of the store has removed the label that enables the scheduled backups of a claim.
//!
//! Whether a user or a restore removes the label, `spec.scheduledBackups` of the LocalVolume becomes false. But a
//! user's change raises the object's `metadata.generation`, while a restore brings back a lower one.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::{BACKUP_LABEL, ClaimRef, Record, Spec};

/// The part of a volume's record that says that its claim has been labelled for backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupLabel {
    /// The time at which the node first saw the label, in RFC 3339.
    pub since: String,
    /// The lowest `metadata.generation` of the LocalVolume that is known to have scheduled backups.
    pub object_generation: i64,
    /// True from a restore that has removed the label until the claim is labelled again.
    pub is_lost: bool,
}

impl Record {
    /// Returns the new value of [`Record::backup_label`] for a LocalVolume with this spec and `metadata.generation`.
    pub fn next_backup_label(&self, spec: &Spec, object_generation: i64, now: Timestamp) -> Option<BackupLabel> {
        match (self.backup_label.clone(), spec.scheduled_backups) {
            (None, true) => Some(BackupLabel { since: now.to_string(), object_generation, is_lost: false }),
            // The generation starts anew if the object is deleted and recovered.
            (Some(old), true) => {
                let object_generation = object_generation.min(old.object_generation);
                Some(BackupLabel { object_generation, is_lost: false, ..old })
            }
            (Some(old), false) if !spec.released && (old.is_lost || object_generation < old.object_generation) => {
                Some(BackupLabel { is_lost: true, ..old })
            }
            (_, false) => None,
        }
    }

    /// Explains why the scheduled backups have ended, if a restore of the store has ended them. A sealed volume is left
    /// out, because it would not be backed up with the label either.
    pub fn lost_backup_label(&self) -> Option<String> {
        if self.sealed || !self.backup_label.as_ref()?.is_lost {
            return None;
        }
        let ClaimRef { namespace, name, .. } = &self.claim_ref;
        let command = format!("kubectl label pvc {name} -n {namespace} {BACKUP_LABEL}=true --overwrite");
        Some(format!("a restore of the store has removed the PVC's backup label; run `{command}`"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_restore_loses_the_label() {
        // Each step is a generation of the LocalVolume, and whether its backups are scheduled (+), are not (-), or
        // whether it is released (r).
        for (case, steps, is_lost) in [
            ("never labelled", "5- 3-", false),
            ("removed by a user", "3- 5+ 6-", false),
            ("removed by a user before a restore", "5+ 6- 3-", false),
            ("removed by a restore", "5+ 3-", true),
            ("changed otherwise since", "5+ 3- 9-", true),
            ("labelled again", "5+ 3- 4+", false),
            ("labelled again and removed", "5+ 3- 4+ 5-", false),
            ("restored twice", "5+ 3- 4+ 3-", true),
            ("labelled in the snapshot", "5+ 8+ 6+ 7-", false),
            ("a recovered object", "5+ 1+ 2-", false),
            ("the claim is deleted", "5+ 3- 4r", false),
        ] {
            let mut record = Record::default();
            for (generation, state) in steps.split(' ').map(|step| step.split_at(1)) {
                let spec = Spec { scheduled_backups: state == "+", released: state == "r", ..Spec::default() };
                record.backup_label = record.next_backup_label(&spec, generation.parse().unwrap(), Timestamp::MIN);
            }
            assert_eq!(record.lost_backup_label().is_some(), is_lost, "{case}");
        }
    }
}
