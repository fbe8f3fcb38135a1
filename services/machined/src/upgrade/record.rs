//! The record of the machine's slots and of its last upgrade. It is stored on the STATE partition.
//!
//! Each of the two *slots* holds a system image. After an upgrade, the first boot of the new slot is a *trial*. If the
//! trial passes, the slot is marked good; otherwise the machine rolls back to the other slot.
//!
//! After a rollback, the older system reads the record that the newer system has written, so fields may only be added.
//! The machine can boot even if the record is missing or damaged.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use daemon::fs::WriteOptions;
use machine_api::v1::UpgradeState;
use release::Release;
use serde::{Deserialize, Serialize};

use crate::disks::slots::Slot;
use crate::host::blocking::STATE_WRITES;
use crate::host::files::{self, FileError};
use crate::machine::Paths;

const PATH: &str = "/var/lib/corten/upgrade.json";

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) slots: BTreeMap<Slot, Image>,
    pub(crate) attempt: Option<Attempt>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Image {
    pub(crate) release: Release,
    /// Empty for the image that the machine was installed with.
    pub(crate) sha256: String,
    /// True if the image has been marked good on this machine, which makes it a valid target for a rollback.
    pub(crate) has_run: bool,
}

/// An upgrade or a rollback. It is recorded when its trial is scheduled.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Attempt {
    pub(crate) slot: Slot,
    pub(crate) version: String,
    /// The ID of the boot in which the trial was scheduled, which is the boot before the trial.
    pub(crate) boot_id: String,
    /// The health checks that failed before the upgrade, and so say nothing about the new system.
    #[serde(rename = "excused")]
    pub(crate) known_failures: Vec<String>,
    /// The most recent reason why the trial could not pass.
    pub(crate) reason: String,
    pub(crate) outcome: Outcome,
    /// A note about the boot loader. It is set after a passed trial if the image's loader differs from the machine's.
    pub(crate) loader: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Outcome {
    /// The trial has not ended yet.
    Open,
    Passed,
    RolledBack,
}

impl Record {
    /// Reads the record as it is on the disk now. Blocks.
    pub(crate) fn load(paths: &Paths) -> Record {
        let Ok(bytes) = std::fs::read(paths.at(PATH)) else { return Record::default() };
        serde_json::from_slice(&bytes)
            .inspect_err(|error| tracing::warn!("ignoring {PATH}: {error}"))
            .unwrap_or_default()
    }

    /// Waits for all updates that have begun, even those whose callers were cancelled, and then reads the record.
    pub(crate) async fn latest(paths: &Paths) -> Record {
        STATE_WRITES.run_with(paths, Record::load).await
    }

    /// Changes the record durably.
    pub(crate) async fn update(
        paths: &Paths,
        change: impl FnOnce(&mut Record) + Send + 'static,
    ) -> Result<(), FileError> {
        STATE_WRITES.run_with(paths, |paths| Record::update_blocking(paths, change)).await
    }

    /// Like [`Record::update`], for callers on a blocking thread.
    #[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
    pub(crate) fn update_blocking(paths: &Paths, change: impl FnOnce(&mut Record)) -> Result<(), FileError> {
        static WRITING: Mutex<()> = Mutex::new(());
        let _guard = WRITING.lock().unwrap_or_else(PoisonError::into_inner);
        let path = paths.at(PATH);
        let before = Record::load(paths);
        let mut record = before.clone();
        change(&mut record);
        if record == before {
            return Ok(());
        }
        let bytes = serde_json::to_vec(&record).map_err(|error| FileError::new(&path, error.into()))?;
        files::replace(&path, &bytes, WriteOptions::PUBLIC.durable())
    }
}

impl Attempt {
    /// Sets the outcome once the trial is over. `running` is the slot that the machine now runs, and `refused` is the
    /// slot that the firmware would not start, if any.
    pub(crate) fn close(&mut self, running: Option<Slot>, refused: Option<Slot>) {
        self.outcome = if running == Some(self.slot) { Outcome::Passed } else { Outcome::RolledBack };
        // The reason is set whatever the outcome is, but it is not shown for a trial that has passed.
        if refused == Some(self.slot) {
            self.reason = "the firmware refused to start it".to_owned();
        } else if self.reason.is_empty() {
            self.reason = "it ended before it could report: its kernel panicked, its init ended or hung, its root \
                           filesystem is damaged, its disk stayed locked, or the power was cut"
                .to_owned();
        }
    }
}

/// Returns the state of the attempt as seen from the current boot `boot_id`, with a description for the user.
pub(super) fn state(attempt: Option<&Attempt>, boot_id: &str, is_on_trial: bool) -> (UpgradeState, String) {
    let Some(attempt) = attempt else {
        return if is_on_trial { (UpgradeState::Trial, "on trial".to_owned()) } else { Default::default() };
    };
    let image = format!("version {} in slot {}", attempt.version, attempt.slot.name());
    let reason = &attempt.reason;
    let loader = attempt.loader.as_ref().map(|phrase| format!("; {phrase}")).unwrap_or_default();
    match attempt.outcome {
        _ if attempt.boot_id == boot_id => (UpgradeState::Rebooting, format!("rebooting into {image}")),
        _ if is_on_trial => (UpgradeState::Trial, format!("{image} is on trial: {reason}")),
        Outcome::Open => (UpgradeState::Trial, format!("the trial of {image} is ending")),
        Outcome::Passed => (UpgradeState::Passed, format!("{image} is marked good{loader}")),
        Outcome::RolledBack => (UpgradeState::RolledBack, format!("rolled back from {image}: {reason}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::Machine;

    fn attempt(reason: &str) -> Attempt {
        let version = "2".to_owned();
        let boot_id = "first".to_owned();
        let reason = reason.to_owned();
        Attempt {
            slot: Slot::B,
            version,
            boot_id,
            known_failures: Vec::new(),
            reason,
            outcome: Outcome::Open,
            loader: None,
        }
    }

    #[test]
    fn the_running_slot_decides_the_outcome() {
        // Each attempt tries slot B. Columns: the reason noted during the trial, the slot that runs afterwards, the
        // slot that the firmware has refused, and the expected state with a part of its description.
        for (reason, running, refused, want, text) in [
            ("node: not Ready", Slot::B, None, UpgradeState::Passed, "version 2 in slot b is marked good"),
            ("node: not Ready", Slot::A, None, UpgradeState::RolledBack, "slot b: node: not Ready"),
            ("", Slot::A, None, UpgradeState::RolledBack, "before it could report"),
            ("", Slot::A, Some(Slot::B), UpgradeState::RolledBack, "the firmware refused"),
        ] {
            let mut attempt = attempt(reason);
            // The first boot schedules the trial, the second is the trial, and the third comes after it. The last
            // argument of `state` is true only during the trial.
            assert_eq!(state(Some(&attempt), "first", false).0, UpgradeState::Rebooting);
            assert_eq!(state(Some(&attempt), "second", true).0, UpgradeState::Trial);
            attempt.close(Some(running), refused);
            let got = state(Some(&attempt), "third", false);
            assert!(got.0 == want && got.1.contains(text), "{got:?}");
        }
    }

    #[test]
    fn an_attempt_may_lack_the_loader_and_have_unknown_fields() {
        let text = r#"{"slot":"B","version":"2","boot_id":"first","excused":[],"reason":"","outcome":"Open","new":1}"#;
        assert_eq!(serde_json::from_str::<Attempt>(text).unwrap(), attempt(""));
    }

    #[test]
    fn the_record_survives_a_restart() {
        let root = tempfile::tempdir().unwrap();
        let machine = Machine::new(root.path().to_owned());
        let image = Image { release: Release::of_source("board"), sha256: "ab".to_owned(), has_run: true };
        let record = Record { slots: [(Slot::A, image)].into(), attempt: Some(attempt("slow")) };
        Record::update_blocking(&machine.paths, |stored| *stored = record.clone()).unwrap();
        assert_eq!(Record::load(&machine.paths), record);
    }
}
