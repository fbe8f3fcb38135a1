//! Decides what a backup of the configurations holds, what it is named and how long it stays. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use config_backup::{Entry, Machine, PublicKey};
use daemon::Failure;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

/// The number of backups that are kept in addition to those that belong to a snapshot.
const MAX_RECENT: usize = 100;

/// Returns true if a machine may contribute this configuration. A worker must not be able to have itself restored as a
/// control plane. `ca_key` is the field `machine.ca.key` of this machine, which no worker knows.
pub(super) fn is_trusted(config: &Value, is_member: bool, ca_key: &Value) -> bool {
    let machine = &config["machine"];
    machine["type"] == "worker" || is_member || (ca_key.is_string() && machine["ca"]["key"] == *ca_key)
}

/// Returns the entries of the next backup, in the order of their names. A machine that was not `read` keeps its entry.
/// So does an unchanged one, since encrypting it again would make every backup differ from the last.
pub(super) fn entries(
    names: &BTreeSet<String>,
    read: &BTreeMap<String, Machine>,
    previous: &[Entry],
    key: &PublicKey,
) -> Result<Vec<Entry>, Failure> {
    let usable = previous.iter().filter(|entry| entry.is_for(key));
    let previous: BTreeMap<&String, &Entry> = usable.map(|entry| (&entry.name, entry)).collect();
    let mut entries = Vec::new();
    for name in names {
        match (read.get(name), previous.get(name).copied()) {
            (Some(machine), Some(old)) if old.is_current(machine, key) => entries.push(old.clone()),
            (Some(machine), _) => entries.push(Entry::seal(machine, key)?),
            (None, old) => entries.extend(old.cloned()),
        }
    }
    Ok(entries)
}

/// Returns the time in the name of a new backup. It is later than the `last` name in the bucket even if a clock is
/// wrong, so that no object is overwritten, and the newest backup sorts last.
pub(super) fn next_time(last: Option<Timestamp>, now: Timestamp) -> Timestamp {
    let now = Timestamp::from_second(now.as_second()).unwrap_or_default();
    let after_last = last.and_then(|last| last.checked_add(SignedDuration::from_secs(1)).ok());
    after_last.map_or(now, |time| time.max(now))
}

/// Returns the backups to delete. Both lists must be sorted. Objects from before the cluster was `founded` belong to an
/// earlier cluster of the same name, and are neither counted nor deleted.
pub(super) fn expired(backups: &[Timestamp], snapshots: &[Timestamp], founded: Timestamp) -> Vec<Timestamp> {
    let backups = &backups[backups.partition_point(|time| *time < founded)..];
    let snapshots = &snapshots[snapshots.partition_point(|time| *time < founded)..];
    let last_before = |snapshot: &Timestamp| backups[..backups.partition_point(|time| time <= snapshot)].last();
    let mut kept: BTreeSet<&Timestamp> = snapshots.iter().filter_map(last_before).collect();
    let recent = backups.iter().rev().take(MAX_RECENT);
    kept.extend(recent.filter(|time| snapshots.first().is_none_or(|oldest| *time >= oldest)));
    backups.iter().filter(|time| !kept.contains(time)).copied().collect()
}

#[cfg(test)]
mod tests {
    use config_backup::PrivateKey;
    use serde_json::json;

    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn times(seconds: impl IntoIterator<Item = i64>) -> Vec<Timestamp> {
        seconds.into_iter().map(at).collect()
    }

    #[test]
    fn a_worker_cannot_pass_for_a_control_plane() {
        for (kind, its_key, is_member, own_key, expected) in [
            ("worker", None, false, Some("ca"), true),
            ("controlplane", Some("ca"), false, Some("ca"), true),
            ("controlplane", Some("rotated"), true, Some("ca"), true),
            ("controlplane", Some("forged"), false, Some("ca"), false),
            ("controlplane", None, false, None, false),
            ("other", None, false, Some("ca"), false),
        ] {
            let config = json!({"machine": {"type": kind, "ca": {"key": its_key}}});
            assert_eq!(is_trusted(&config, is_member, &json!(own_key)), expected, "{config}");
        }
    }

    #[test]
    fn entries_are_kept_replaced_and_dropped() {
        // A machine is written as its name and its configuration, of one character each.
        let machine = |text: &str| {
            let (name, config) = text.split_at(1);
            Machine { name: name.into(), address: String::new(), version: String::new(), config: config.into() }
        };
        let (old_key, new_key) = (PrivateKey::generate(), PrivateKey::generate());
        let previous = ["a1", "b1"].map(|text| Entry::seal(&machine(text), &old_key.public_key()).unwrap());
        for (case, names, read, key, expected, is_unchanged) in [
            ("nothing has changed", "ab", "a1 b1", &old_key, "a1 b1", true),
            ("b is off", "ab", "a1", &old_key, "a1 b1", true),
            ("c has never answered", "abc", "a1 b1", &old_key, "a1 b1", true),
            ("a has changed while b is off", "ab", "a2", &old_key, "a2 b1", false),
            ("c has joined", "abc", "a1 b1 c1", &old_key, "a1 b1 c1", false),
            ("b was removed", "a", "a1", &old_key, "a1", false),
            ("the key has changed while b is off", "ab", "a1", &new_key, "a1", false),
        ] {
            let names = names.chars().map(String::from).collect();
            let read = read.split(' ').map(machine).map(|machine| (machine.name.clone(), machine)).collect();
            let found = entries(&names, &read, &previous, &key.public_key()).unwrap();
            let opened = found.iter().map(|entry| entry.open(key).unwrap());
            let texts: Vec<String> = opened.map(|machine| machine.name + &machine.config).collect();
            assert_eq!((texts.join(" ").as_str(), found == previous), (expected, is_unchanged), "{case}");
        }
    }

    #[test]
    fn a_name_is_never_used_twice() {
        let now = Timestamp::from_millisecond(100_500).unwrap();
        for (last, expected) in [(None, 100), (Some(99), 100), (Some(100), 101), (Some(500), 501)] {
            assert_eq!(next_time(last.map(at), now), at(expected), "{last:?}");
        }
    }

    #[test]
    fn each_snapshot_keeps_its_backup() {
        for (case, backups, snapshots, founded, expected) in [
            ("no snapshot yet", vec![10, 20], vec![], 0, vec![]),
            ("nothing has changed for long", vec![10, 20], vec![50, 60], 0, vec![10]),
            ("changes since the oldest snapshot", vec![10, 20, 51, 52, 70], vec![50, 60], 0, vec![10]),
            ("a backup in the snapshot's second", vec![10, 50], vec![50], 0, vec![10]),
            ("an earlier cluster", vec![10, 20, 31, 32], vec![25, 50], 30, vec![31]),
            ("founded by a fast clock", vec![10, 20], vec![50], 900, vec![]),
            ("too many", (1..=104).collect(), vec![1, 3], 0, vec![2, 4]),
        ] {
            assert_eq!(expired(&times(backups), &times(snapshots), at(founded)), times(expected), "{case}");
        }
    }
}
