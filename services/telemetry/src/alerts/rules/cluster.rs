//! The conditions of the alert rules that only the leader evaluates: about Nodes, CAs, budgets and volumes.
//!
//! These rules do not run on each node, because a node either cannot report the condition about itself, or would report
//! the same as all other nodes. Names, severities and durations are in the table of the parent module.
//!
//! A *finding* is one subject, such as a Node, for which a condition holds. A rule returns `None` if its data is not
//! available.

use std::collections::HashMap;

use apimachinery::time::rfc3339;
use jiff::SignedDuration;
use node_services::budget::STORE_PERCENT_FOR_EVENTS;
use telemetry_api::job::{API_SERVER, MACHINED};

use super::machine::expires_within;
use crate::alerts::facts::{Facts, Finding, Findings, LabeledClaim, Volume, findings_for, percent};
use crate::alerts::node::Node;

/// Returns a finding for each Node for which `describe` returns the rest of the sentence "Node NAME …".
fn each_node(facts: &Facts, describe: impl Fn(&Node) -> Option<String>) -> Findings {
    let nodes = facts.observed.nodes.as_ref()?;
    let mut findings = Vec::new();
    for node in nodes {
        let Some(problem) = describe(node.as_ref()) else { continue };
        let name = &node.metadata.name;
        findings.push(Finding::new(&[("node", name)], format!("Node {name} {problem}.")));
    }
    Some(findings)
}

pub fn not_ready(facts: &Facts) -> Findings {
    each_node(facts, |node| match node.readiness() {
        "True" => None,
        "False" => Some("is not ready".to_owned()),
        _ => Some("has stopped reporting".to_owned()),
    })
}

pub fn pressure(facts: &Facts) -> Findings {
    each_node(facts, |node| {
        let all = ["DiskPressure", "MemoryPressure", "PIDPressure"].into_iter();
        let found: Vec<_> = all.filter(|condition| node.has_condition(condition)).collect();
        (!found.is_empty()).then(|| format!("has {}", found.join(" and ")))
    })
}

/// Finds ready nodes whose `telemetry` does not respond. A node that is not ready has an alert already.
pub fn silent(facts: &Facts) -> Findings {
    let unresponsive = facts.observed.unresponsive_nodes.as_ref()?;
    each_node(facts, |node| {
        let is_silent = node.has_condition("Ready") && unresponsive.contains(&node.metadata.name);
        is_silent.then(|| "is Ready, but its telemetry service does not answer, so its alerts are unknown".to_owned())
    })
}

/// Finds CAs that expire within a year. The warning comes early because a rotation involves every client.
pub fn authorities(facts: &Facts) -> Findings {
    let all = facts.latest(MACHINED, "corten_authority_expiration_timestamp_seconds");
    findings_for(all, &["field"], |authority| expires_within(facts, authority, "field", 365))
}

/// Finds the budgets of which a namespace uses more than 80 %. From there on, the API server also warns its clients.
pub fn namespace_budgets(facts: &Facts) -> Findings {
    findings_for(facts.latest(API_SERVER, "corten_namespace_budget_usage_ratio"), &["namespace", "budget"], |used| {
        let (namespace, things, part) = (used.label("namespace"), used.label("budget"), percent(used.value));
        let text = || format!("Namespace {namespace} uses {part} of its budget for {things}.");
        (used.value > 0.8).then(text)
    })
}

/// Finds a store that is about to reject Events, which happens long before it reaches its quota.
pub fn space_for_events(facts: &Facts) -> Findings {
    let threshold = (STORE_PERCENT_FOR_EVENTS - 10) as f64 / 100.0;
    findings_for(facts.ratio(MACHINED, "corten_store_size_bytes", "corten_store_quota_bytes"), &[], |used| {
        let part = percent(used.value);
        let text =
            || format!("The store has used {part} of its quota, and rejects Events at {STORE_PERCENT_FOR_EVENTS} %.");
        (used.value > threshold).then(text)
    })
}

/// Returns a finding for each volume for which `describe` returns the rest of the sentence "The volume of …".
fn each_volume(facts: &Facts, describe: impl Fn(&Volume) -> Option<String>) -> Findings {
    let volumes = facts.observed.volumes.as_ref()?;
    let mut findings = Vec::new();
    for volume in volumes.iter() {
        let Some(problem) = describe(volume) else { continue };
        let Volume { namespace, claim, node, .. } = volume;
        let description = format!("The volume of PVC {namespace}/{claim} on node {node} {problem}.");
        findings.push(Finding::new(&[("namespace", namespace), ("persistentvolumeclaim", claim)], description));
    }
    Some(findings)
}

pub fn lost_volumes(facts: &Facts) -> Findings {
    let nodes = facts.observed.nodes.as_ref()?;
    each_volume(facts, |volume| {
        if volume.is_lost {
            return Some("is missing: it was moved or deleted, or its disk was reset".to_owned());
        }
        let node_exists = nodes.iter().any(|node| node.metadata.name == volume.node);
        (!node_exists).then(|| "is lost: that node has left the cluster".to_owned())
    })
}

pub fn failing_backups(facts: &Facts) -> Findings {
    each_volume(facts, |volume| volume.backup_failure.as_ref().map(|failure| format!("cannot be backed up: {failure}")))
}

/// Finds volumes whose last backup is too old. machined reports a cutoff time, and a volume is overdue if its last
/// backup, or its creation if it has no backup, is before that time.
pub fn overdue_backups(facts: &Facts) -> Findings {
    let due = facts.latest(MACHINED, "corten_volume_backups_due_timestamp_seconds")?;
    each_volume(facts, |volume| {
        if volume.backup_failure.is_some() || volume.is_lost {
            // `failing_backups` or `lost_volumes` already reports this volume.
            return None;
        }
        let since = volume.last_backup_or_creation?;
        let cutoff = due.first()?.value;
        let is_overdue = (since.as_second() as f64) < cutoff;
        is_overdue.then(|| format!("has not been backed up since {}", rfc3339(since)))
    })
}

/// Finds the claims whose label asks for backups, but for which no backup is attempted. This rule iterates over claims
/// instead of LocalVolumes, so it also covers a claim that has no LocalVolume.
pub fn unscheduled_backups(facts: &Facts) -> Findings {
    // machined reports this metric only if the cluster has a backup schedule.
    let has_schedule = !facts.latest(MACHINED, "corten_volume_backups_due_timestamp_seconds")?.is_empty();
    // The volumes that have scheduled backups, by their claim. Only those volumes have `last_backup_or_creation`.
    let mut scheduled = HashMap::new();
    for volume in facts.observed.volumes.as_ref()?.iter().filter(|volume| volume.last_backup_or_creation.is_some()) {
        scheduled.insert((&volume.namespace, &volume.claim), volume);
    }
    let is_in_future = |time| facts.now.duration_until(time) > SignedDuration::from_hours(1);
    let mut findings = Vec::new();
    for LabeledClaim { namespace, name, value } in facts.observed.labeled_claims.as_ref()?.iter() {
        let reason = match (value.as_str(), scheduled.get(&(namespace, name))) {
            ("false", _) => continue,
            ("true", None) => "it has no local volume with scheduled backups",
            // `failing_backups` or `lost_volumes` already reports this volume.
            ("true", Some(volume)) if volume.backup_failure.is_some() || volume.is_lost => continue,
            ("true", Some(_)) if !has_schedule => "cluster.storage.backups is not set, or its schedule never runs",
            ("true", Some(volume)) if volume.last_backup_or_creation.is_some_and(is_in_future) => {
                "its last backup is dated in the future, so no new backup is due"
            }
            ("true", Some(_)) => continue,
            _ => "its label storage.corten.dev/backup is neither true nor false",
        };
        let description = format!("PVC {namespace}/{name} is not backed up: {reason}.");
        findings.push(Finding::new(&[("namespace", namespace), ("persistentvolumeclaim", name)], description));
    }
    Some(findings)
}
