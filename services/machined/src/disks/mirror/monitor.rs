//! The task that follows the running mirrors. It takes failed disks out of the arrays, keeps the record of the current
//! halves, and publishes the state of each disk for the health check, the metrics and the alert.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use daemon::fs::WriteOptions;
use daemon::task::BlockingQueue;
use telemetry_api::alerts::FAILED_MIRROR_DISKS;
use tokio::sync::Notify;

use super::state::Members;
use super::{Mirror, MirrorError, esp, record};
use crate::disks::{Disk, Error, inventory};
use crate::host::files;
use crate::machine::{Machine, MirrorDisk, MirrorStatus, Paths};

/// md sends no uevent when a member fails, so sysfs is polled while the machine has a mirror.
const INTERVAL: Duration = Duration::from_secs(1);
/// The interval for retrying a record that could not be written.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The delay before the EFI system partitions are compared, which reads every image and would slow down the boot.
const ESP_DELAY: Duration = Duration::from_secs(60);
/// A directory with a file for each mirror, which has the serial numbers of its last two disks, one per line. A disk
/// that has failed can no longer be asked for its own.
const SERIALS: &str = "/var/lib/corten/mirror-disks";
/// Stands for the serial number of a disk that the machine has never seen.
const UNKNOWN: &str = "unknown";

/// The monitor has a queue of its own, because it must not wait behind the download of an image.
static QUEUE: BlockingQueue = BlockingQueue::new();
static MIRROR_STARTED: Notify = Notify::const_new();

/// The members of each mirror at the time of its last update, by the name of its volume.
type Known = BTreeMap<Option<String>, (Members, Instant)>;

/// Tells the monitor that the mirror of a volume has been started.
pub(super) fn wake() {
    MIRROR_STARTED.notify_one();
}

pub(crate) async fn run(machine: Arc<Machine>) {
    let system_changed = Notify::new();
    tokio::join!(follow_arrays(&machine, &system_changed), follow_esps(&machine, &system_changed));
}

async fn follow_arrays(machine: &Arc<Machine>, system_changed: &Notify) {
    let mut known = Known::new();
    loop {
        let system_members = |known: &Known| known.get(&None).map(|(members, _)| members.clone());
        let before = system_members(&known);
        known = QUEUE.run_with(machine, move |machine| poll(machine, known)).await;
        if system_members(&known) != before {
            system_changed.notify_one();
        }
        if known.is_empty() {
            MIRROR_STARTED.notified().await;
        } else {
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

async fn follow_esps(machine: &Arc<Machine>, system_changed: &Notify) {
    loop {
        system_changed.notified().await;
        tokio::time::sleep(ESP_DELAY).await;
        if let Err(error) = esp::change(machine, |_| Ok(())).await {
            tracing::warn!("{error}");
        }
    }
}

/// Looks at every running mirror once, and updates those that have changed since `known`.
fn poll(machine: &Machine, mut known: Known) -> Known {
    let paths = &machine.paths;
    let before = machine.mirrors.borrow().clone();
    let mut current = Known::new();
    let mut statuses = BTreeMap::new();
    for mirror in Mirror::running(paths) {
        for member in mirror.members(paths).to_remove() {
            // The next round tries again.
            if let Err(error) = member.remove() {
                tracing::debug!("{error}");
            }
        }
        let members = mirror.members(paths);
        let mut status = before.get(&mirror.volume).cloned().unwrap_or_default();
        let updated_at = match known.remove(&mirror.volume) {
            Some((old, time)) if old == members && (status.error.is_none() || time.elapsed() < RETRY_INTERVAL) => time,
            _ => {
                let outcome = update(machine, &mirror, &members, &mut status.disks);
                status.error = outcome.err().map(|error| error.to_string());
                Instant::now()
            }
        };
        status.progress = mirror.progress(paths);
        statuses.insert(mirror.volume.clone(), status);
        current.insert(mirror.volume, (members, updated_at));
    }
    if statuses != before {
        let disks = statuses.values().flat_map(|status| &status.disks);
        let failed = lines(disks.filter(|(_, state)| *state == MirrorDisk::Failed));
        if let Err(error) = files::replace(&paths.at(FAILED_MIRROR_DISKS), failed.as_bytes(), WriteOptions::PUBLIC) {
            tracing::warn!("{error}");
        }
        machine.mirrors.send_replace(statuses);
    }
    current
}

/// Writes the record, and brings the `states` of the disks up to date even if that fails.
fn update(
    machine: &Machine,
    mirror: &Mirror,
    members: &Members,
    states: &mut Vec<(String, MirrorDisk)>,
) -> Result<(), Error> {
    let paths = &machine.paths;
    let devices = members.disks();
    // Only working disks are read, because a read from a failed one can hang.
    let disks = inventory::scan_some(paths, |block| devices.contains(&block.device.as_str()))?;
    let recorded = write_record(paths, mirror, members, &disks);
    let state =
        |disk: &Disk| (name(&disk.serial, &disk.wwid, &disk.block.device), members.state_of(&disk.block.device));
    let present: Vec<_> = disks.iter().map(state).collect();
    let file = serials_file(paths, mirror);
    let remembered = fs::read_to_string(&file).unwrap_or_default();
    let before = std::mem::replace(states, with_missing(present, &remembered));
    for (serial, state) in states.iter().filter(|entry| !before.contains(entry)) {
        let message = MirrorStatus::describe(serial, *state);
        match state {
            MirrorDisk::Failed => machine.console_warn(&format!("mirror: {message}")),
            _ if before.is_empty() => {}
            _ => machine.console_info(&format!("mirror: {message}")),
        }
    }
    recorded.and(remember(&file, &remembered, &lines(states.iter())))
}

fn serials_file(paths: &Paths, mirror: &Mirror) -> PathBuf {
    // The name of a volume has no capital letters.
    paths.at(SERIALS).join(mirror.volume.as_deref().unwrap_or("SYSTEM"))
}

fn lines<'a>(states: impl Iterator<Item = &'a (String, MirrorDisk)>) -> String {
    states.flat_map(|(serial, _)| [serial.as_str(), "\n"]).collect()
}

#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
fn remember(file: &Path, old: &str, new: &str) -> Result<(), Error> {
    if old == new {
        return Ok(());
    }
    Ok(files::replace(file, new.as_bytes(), WriteOptions::PUBLIC.durable())?)
}

fn write_record(paths: &Paths, mirror: &Mirror, members: &Members, disks: &[Disk]) -> Result<(), Error> {
    let mut guids: Vec<Vec<String>> = Vec::new();
    for (index, (kind, _)) in mirror.arrays.iter().enumerate() {
        let in_sync = disks.iter().filter(|disk| members.is_in_sync(index, &disk.block.device));
        guids.push(in_sync.filter_map(|disk| Some(disk.any_table()?.find(*kind)?.guid.to_string())).collect());
    }
    match disks.iter().find_map(|disk| disk.any_table()?.mirror_id()) {
        // If the last disk has failed too, the record must go on naming it.
        Some(id) if guids.iter().all(|list| !list.is_empty()) => {
            record::write(paths, mirror.volume.as_deref(), id, &guids)
        }
        _ => Err(MirrorError::Incomplete(crate::disks::plan::listed(disks)).into()),
    }
}

/// Returns the serial number, or the next best name of a disk that has none. A device's path must not pass for a serial
/// number, because the replacement often gets the same path.
fn name(serial: &str, wwid: &str, device: &str) -> String {
    match (serial, wwid) {
        ("", "") => format!("{UNKNOWN} (last seen as {device})"),
        ("", wwid) => format!("{UNKNOWN} (WWID {wwid})"),
        (serial, _) => serial.to_owned(),
    }
}

/// Completes the list of the mirror's two disks with those that it had before, which have failed.
fn with_missing(mut disks: Vec<(String, MirrorDisk)>, remembered: &str) -> Vec<(String, MirrorDisk)> {
    for serial in remembered.lines() {
        if disks.len() < 2 && disks.iter().all(|(other, _)| other != serial) {
            disks.push((serial.to_owned(), MirrorDisk::Failed));
        }
    }
    if disks.len() < 2 {
        disks.push((UNKNOWN.to_owned(), MirrorDisk::Failed));
    }
    disks.sort_by(|one, other| one.0.cmp(&other.0));
    disks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_serial_number_is_presented_as_one() {
        for (serial, wwid, expected) in
            [("S4", "naa.5", "S4"), ("", "naa.5", "unknown (WWID naa.5)"), ("", "", "unknown (last seen as /dev/sda)")]
        {
            assert_eq!(name(serial, wwid, "/dev/sda"), expected);
        }
    }

    #[test]
    fn a_disk_that_is_gone_is_named_by_its_remembered_serial_number() {
        // Each row has the disks in the arrays, the remembered disks, and the failed ones.
        for (present, remembered, expected) in [
            ("a b", "", ""),
            ("b", "a\nb\n", "a\n"),
            ("b c", "a\nb\n", ""),
            ("b", "", "unknown\n"),
            ("", "a\nb\n", "a\nb\n"),
        ] {
            let disks = present.split_whitespace().map(|serial| (serial.to_owned(), MirrorDisk::InSync)).collect();
            let states = with_missing(disks, remembered);
            assert_eq!(lines(states.iter().filter(|(_, state)| *state == MirrorDisk::Failed)), expected, "{present}");
        }
    }
}
