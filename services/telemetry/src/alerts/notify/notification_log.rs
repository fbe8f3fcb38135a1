//! The notification log: the current alerts, and for each alert the time at which each webhook was last notified.
//!
//! Like Alertmanager's log of the same name, it decides which messages are due, so that a webhook hears of each change
//! once. It is stored as JSON, and thus survives restarts and changes of the leader. This module does no I/O. Times are
//! in Unix seconds.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use telemetry_api::alerts::Alert;

/// The maximum number of entries. It is chosen so that the log fits into the 1 MiB of a ConfigMap, even if each entry
/// has an alert of [`MAX_ALERT_BYTES`].
const MAX_ENTRIES: usize = 400;
/// An alert whose JSON is larger than this is not recorded.
const MAX_ALERT_BYTES: usize = 1800;
/// A webhook is reminded of a firing alert after this time, which is Alertmanager's default `repeat_interval`.
const REPEAT_INTERVAL: i64 = 4 * 3600;
/// How long a resolved alert is still sent to Alertmanagers. An Alertmanager that is unreachable for this whole time
/// lets the alert expire instead.
const RESOLVED_RETENTION: i64 = 5 * 60;
/// How long a resolved alert is kept for a webhook that has not accepted the message yet.
const UNDELIVERED_RETENTION: i64 = 24 * 3600;
const FNV_OFFSET_BASIS: u64 = 0xCBF2_9CE4_8422_2325;
const FNV_PRIME: u64 = 0x100_0000_01B3;

/// The firing and recently resolved alerts, by fingerprint.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotificationLog(BTreeMap<String, Entry>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub alert: Alert,
    /// When the alert was resolved, or `None` while it fires.
    pub resolved: Option<i64>,
    /// The webhooks whose last message said that the alert fires, with the time of that message.
    #[serde(rename = "told")]
    notified_at: BTreeMap<String, i64>,
}

/// The content of one message to a webhook: the alerts that have the same name.
pub struct Group<'a> {
    pub name: &'a str,
    /// The entries by fingerprint.
    pub entries: BTreeMap<&'a str, &'a Entry>,
}

/// The result of [`NotificationLog::update`].
#[derive(Debug, Default)]
pub struct Update {
    /// The alerts that have begun to fire or have been resolved.
    pub changes: Vec<Entry>,
    /// The number of firing alerts that were not recorded, because they are too large or the log is full.
    pub left_out: usize,
}

/// Hashes strings with FNV-1a. Unlike the standard library's hash, it is the same in every release.
pub fn fingerprint<'a>(parts: impl IntoIterator<Item = &'a String>) -> String {
    // 0xFF separates the parts, since it never occurs in UTF-8.
    let bytes = parts.into_iter().flat_map(|part| part.bytes().chain([0xFF]));
    let hash = bytes.fold(FNV_OFFSET_BASIS, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME));
    format!("{hash:016x}")
}

fn key(alert: &Alert) -> String {
    fingerprint([&alert.name].into_iter().chain(alert.labels.iter().flat_map(|(name, value)| [name, value])))
}

impl NotificationLog {
    pub fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.0.values()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn retain(&mut self, keep: impl Fn(&Alert) -> bool) {
        self.0.retain(|_, entry| keep(&entry.alert));
    }

    /// Adds the entries of `other` that this log does not have.
    pub fn insert_missing(&mut self, other: NotificationLog) {
        for (key, entry) in other.0 {
            self.0.entry(key).or_insert(entry);
        }
    }

    /// Returns true if the logs differ in their alerts or notifications. Descriptions are ignored, since the measured
    /// values in them change all the time.
    pub fn differs_from(&self, other: &NotificationLog) -> bool {
        if self.0.len() != other.0.len() {
            return true;
        }
        self.0.iter().any(|(key, ours)| match other.0.get(key) {
            Some(theirs) => theirs.resolved != ours.resolved || theirs.notified_at != ours.notified_at,
            None => true,
        })
    }

    /// Records the alerts that are `firing`. Any other alert in the log is resolved, unless `is_unknown` says that
    /// its state is unknown, for example because its node does not respond.
    pub fn update(&mut self, mut firing: Vec<Alert>, is_unknown: impl Fn(&Alert) -> bool, now: i64) -> Update {
        let mut update = Update::default();
        let keys: BTreeSet<String> = firing.iter().map(key).collect();
        for (key, entry) in &mut self.0 {
            if entry.resolved.is_none() && !keys.contains(key) && !is_unknown(&entry.alert) {
                entry.resolved = Some(now);
                update.changes.push(entry.clone());
            }
        }
        self.0.retain(|_, entry| {
            // A webhook stays in `notified_at` until it has accepted the message that the alert is resolved.
            let retention = if entry.notified_at.is_empty() { RESOLVED_RETENTION } else { UNDELIVERED_RETENTION };
            // Use the absolute difference, so that entries also expire after the clock has been set back.
            entry.resolved.is_none_or(|time| (now - time).abs() < retention)
        });
        // The most severe alerts come first, and so get any free space.
        firing.sort_by_key(|alert| alert.severity);
        for alert in firing {
            let key = key(&alert);
            let is_small = serde_json::to_vec(&alert).is_ok_and(|json| json.len() <= MAX_ALERT_BYTES);
            let is_admitted = is_small && (self.0.contains_key(&key) || self.make_space(&alert));
            if !is_admitted {
                update.left_out += 1;
                continue;
            }
            let old = self.0.remove(&key);
            let was_firing = old.as_ref().is_some_and(|old| old.resolved.is_none());
            let entry =
                Entry { alert, resolved: None, notified_at: old.map(|old| old.notified_at).unwrap_or_default() };
            if !was_firing {
                update.changes.push(entry.clone());
            }
            self.0.insert(key, entry);
        }
        update
    }

    /// Ensures that there is space for a new alert, by evicting another if necessary. Returns false if that is
    /// impossible.
    ///
    /// Alerts with a namespace and alerts without one each get half of the log, so that the alerts of tenants cannot
    /// displace the alerts about machines.
    fn make_space(&mut self, alert: &Alert) -> bool {
        let namespace = alert.labels.get("namespace");
        let same_half: Vec<(&String, &Entry)> = self
            .0
            .iter()
            .filter(|(_, entry)| entry.alert.labels.contains_key("namespace") == namespace.is_some())
            .collect();
        if same_half.len() < MAX_ENTRIES / 2 {
            return true;
        }
        let Some(key) = choose_eviction(&same_half, namespace).cloned() else { return false };
        self.0.remove(&key);
        true
    }

    /// Returns the messages that are due for a webhook. There is one for each alert name that has a new or resolved
    /// alert, or whose reminder is due. As in Alertmanager, a message also lists the other firing alerts of that name.
    pub fn due_groups(&self, webhook: &str, now: i64) -> Vec<Group<'_>> {
        let mut groups = BTreeMap::<&str, BTreeMap<&str, &Entry>>::new();
        for (key, entry) in &self.0 {
            // A resolved alert is sent only to a webhook that was told that the alert fires.
            if entry.resolved.is_none() || entry.notified_at.contains_key(webhook) {
                groups.entry(&entry.alert.name).or_default().insert(key, entry);
            }
        }
        let is_due = |entry: &Entry| {
            entry.resolved.is_some()
                || entry.notified_at.get(webhook).is_none_or(|time| (now - time).abs() >= REPEAT_INTERVAL)
        };
        groups.retain(|_, entries| entries.values().any(|entry| is_due(entry)));
        groups.into_iter().map(|(name, entries)| Group { name, entries }).collect()
    }

    /// Records that a webhook has accepted the message for one alert name.
    pub fn mark_delivered(&mut self, webhook: &str, name: &str, now: i64) {
        for entry in self.0.values_mut().filter(|entry| entry.alert.name == name) {
            if entry.resolved.is_some() {
                entry.notified_at.remove(webhook);
            } else {
                entry.notified_at.insert(webhook.to_owned(), now);
            }
        }
    }
}

/// Returns the key of the entry to evict for a new alert of `namespace`.
///
/// The entry that was resolved first is preferred. If none is resolved, the newest alert of the namespace with the most
/// alerts is chosen, but only if that namespace has at least two more alerts than `namespace`. With a difference
/// of one, two namespaces would evict each other's alerts forever.
fn choose_eviction<'a>(entries: &[(&'a String, &'a Entry)], namespace: Option<&String>) -> Option<&'a String> {
    let resolved = entries.iter().filter(|(_, entry)| entry.resolved.is_some());
    if let Some(&(key, _)) = resolved.min_by_key(|(_, entry)| entry.resolved) {
        return Some(key);
    }
    let mut by_namespace = BTreeMap::<_, Vec<_>>::new();
    for (key, entry) in entries {
        by_namespace.entry(entry.alert.labels.get("namespace")).or_default().push((entry.alert.since, *key));
    }
    let own_count = by_namespace.get(&namespace).map_or(0, Vec::len);
    let largest = by_namespace.values().max_by_key(|alerts| alerts.len())?;
    if largest.len() <= own_count + 1 {
        return None;
    }
    let (_, newest) = largest.iter().max_by_key(|(since, _)| *since)?;
    Some(*newest)
}

#[cfg(test)]
pub mod tests {
    use jiff::Timestamp;
    use telemetry_api::alerts::Severity;

    use super::*;

    /// Builds an alert from a one-letter name followed by a node: `A1` is the alert `A` of node `1`.
    pub fn alert(text: &str) -> Alert {
        let (name, node) = text.split_at(1);
        Alert {
            name: name.into(),
            severity: Severity::Warning,
            labels: [("node".into(), node.into())].into(),
            description: "It is full.".into(),
            remedy: "Empty it.".into(),
            since: Timestamp::from_second(60).unwrap(),
        }
    }

    /// Lists entries as `A1+` if the alert `A1` fires, or as `A1-` if it is resolved.
    fn show<'a>(entries: impl Iterator<Item = &'a Entry>) -> String {
        let sign = |entry: &Entry| if entry.resolved.is_some() { '-' } else { '+' };
        let mut all: Vec<_> =
            entries.map(|e| format!("{}{}{}", e.alert.name, e.alert.labels["node"], sign(e))).collect();
        all.sort();
        all.join(" ")
    }

    #[test]
    fn a_webhook_hears_of_each_change_once() {
        let mut notification_log = NotificationLog::default();
        // Columns: the minute, the firing alerts, a node that does not respond, whether the webhook is up, the expected
        // changes, and the expected messages, which are separated by `|`.
        for (minute, firing, silent, is_up, events, messages) in [
            (0, "A1 B1", "", true, "A1+ B1+", "A1+ | B1+"),
            (1, "A1 B1", "", true, "", ""),
            (2, "A1 A2 B1", "", false, "A2+", "A1+ A2+"),
            (3, "A1 A2 B1", "", true, "", "A1+ A2+"),
            // Node 1 does not respond, so its alerts are not resolved yet.
            (4, "A2", "1", true, "", ""),
            (5, "A2 B1", "", true, "A1-", "A1- A2+"),
            (6, "A2 B1", "", true, "", ""),
            // The reminder for B1 is due after four hours.
            (240, "A2 B1", "", true, "", "B1+"),
            // B1 is resolved and fires again while the webhook is down, so the webhook needs no message.
            (241, "A2", "", false, "B1-", "B1-"),
            (242, "A2 B1", "", true, "B1+", ""),
            // The webhook is down when both alerts are resolved, so the messages stay due until it is back.
            (243, "", "", false, "A2- B1-", "A2- | B1-"),
            (600, "", "", true, "", "A2- | B1-"),
            (601, "", "", true, "", ""),
        ] {
            // Store and load the log, as happens when the leader changes.
            notification_log = serde_json::from_str(&serde_json::to_string(&notification_log).unwrap()).unwrap();
            let firing = firing.split_whitespace().map(alert).collect();
            let update = notification_log.update(firing, |alert| alert.labels["node"] == silent, minute * 60);
            assert_eq!(show(update.changes.iter()), events, "minute {minute}");
            let due_groups = notification_log.due_groups("hook", minute * 60);
            let due_groups: Vec<_> = due_groups.iter().map(|group| show(group.entries.values().copied())).collect();
            assert_eq!(due_groups.join(" | "), messages, "minute {minute}");
            if is_up {
                for message in &due_groups {
                    notification_log.mark_delivered("hook", &message[..1], minute * 60);
                }
            }
        }
        assert_eq!(notification_log, NotificationLog::default());
    }

    #[test]
    fn the_stored_form_keeps_its_field_names() {
        let stored =
            serde_json::json!({key(&alert("A1")): {"alert": alert("A1"), "resolved": null, "told": {"hook": 7}}});
        let notification_log: NotificationLog = serde_json::from_value(stored.clone()).unwrap();
        assert!(notification_log.due_groups("hook", 8).is_empty());
        assert_eq!(serde_json::to_value(&notification_log).unwrap(), stored);
    }

    #[test]
    fn a_new_description_is_not_worth_a_write() {
        let mut notification_log = NotificationLog::default();
        notification_log.update(vec![alert("A1")], |_| false, 0);
        let saved = notification_log.clone();
        notification_log.update(vec![Alert { description: "Fuller.".into(), ..alert("A1") }], |_| false, 1);
        assert!(!notification_log.differs_from(&saved));
        notification_log.mark_delivered("hook", "A", 1);
        assert!(notification_log.differs_from(&saved));
    }

    #[test]
    fn tenants_leave_room_for_machines_and_all_fits_a_config_map() {
        // 200 bytes are left for the other fields, so that the alert is just within the size limit.
        let large = |text: String| Alert { description: "x".repeat(MAX_ALERT_BYTES - 200), ..alert(&text) };
        let of_tenant = |mut alert: Alert| {
            alert.labels.insert("namespace".into(), "shop".into());
            alert
        };
        let mut firing: Vec<_> = (0..600).map(|index| of_tenant(large(format!("A{index}")))).collect();
        firing.extend((0..200).map(|index| large(format!("B{index}"))));
        firing.insert(0, Alert { remedy: "x".repeat(MAX_ALERT_BYTES), ..alert("C1") });
        let mut notification_log = NotificationLog::default();
        // Each half holds 200 alerts, so 400 of the tenant's are left out. C1 is left out because it is too large.
        assert_eq!(notification_log.update(firing, |_| false, 0).left_out, 401);
        assert_eq!(notification_log.entries().filter(|entry| entry.alert.name == "B").count(), 200);
        assert!(serde_json::to_vec(&notification_log).unwrap().len() < 1 << 20);
        // Resolved alerts are evicted for new ones.
        assert_eq!(notification_log.update(vec![of_tenant(alert("D1"))], |_| false, 1).left_out, 0);
    }

    #[test]
    fn a_namespace_with_many_alerts_gives_way_to_others_and_the_result_is_stable() {
        let of = |namespace: &'static str, count| {
            (0..count).map(move |index| {
                let mut alert = alert(&format!("A{index}"));
                alert.labels.insert("namespace".into(), namespace.into());
                alert
            })
        };
        let mut notification_log = NotificationLog::default();
        notification_log.update(of("loud", 500).collect(), |_| false, 0);
        let all: Vec<_> = of("loud", 500).chain(of("quiet", 3)).chain(of("busy", 300)).collect();
        notification_log.update(all.clone(), |_| false, 1);
        let count =
            |name: &str| notification_log.entries().filter(|entry| entry.alert.labels["namespace"] == name).count();
        // `quiet` keeps all its alerts, and the other two divide the rest of the 200 entries evenly.
        assert_eq!(["loud", "quiet", "busy"].map(count), [99, 3, 98]);
        // The result is stable: nothing changes, and 603 of the 803 alerts stay out.
        let update = notification_log.update(all, |_| false, 2);
        assert_eq!((update.changes.len(), update.left_out), (0, 603));
    }
}
