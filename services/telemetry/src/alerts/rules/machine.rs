//! The conditions of the alert rules about this machine: its memory, clock, certificates and services, its member of
//! the store (etcd), and the data that `telemetry` has failed to deliver. Names, severities and durations are in the
//! table of the parent module.
//!
//! Each rule returns one finding per problem, or `None` if its data is unavailable, which neither raises nor resolves
//! an alert. `findings_for(samples, labels, describe)` makes a finding of each sample for which `describe` returns a
//! text, and copies the named labels to the finding.

use apimachinery::time::rfc3339;
use jiff::Timestamp;
use telemetry_api::job::{KUBELET, MACHINED, NODE, TELEMETRY};

use crate::alerts::facts::{Facts, Finding, Findings, Sample, findings_for, percent};

/// The number of minutes over which restarts of services, and lost samples and log lines, are counted.
const WINDOW: i64 = 10;

pub fn memory(facts: &Facts) -> Findings {
    findings_for(facts.ratio(NODE, "node_memory_MemAvailable_bytes", "node_memory_MemTotal_bytes"), &[], |free| {
        (free.value < 0.1).then(|| format!("Only {} of the memory is available.", percent(free.value)))
    })
}

pub fn conntrack(facts: &Facts) -> Findings {
    findings_for(facts.ratio(NODE, "node_nf_conntrack_entries", "node_nf_conntrack_entries_limit"), &[], |used| {
        let text =
            || format!("The conntrack table is {} full. At 100 %, new connections are dropped.", percent(used.value));
        (used.value > 0.75).then(text)
    })
}

pub fn unsynchronized(facts: &Facts) -> Findings {
    when_zero(facts, "corten_time_synchronized", "The clock is not synchronized with an NTP server.")
}

/// Finds a clock that is more than 50 ms off its NTP server.
pub fn skew(facts: &Facts) -> Findings {
    findings_for(facts.latest(MACHINED, "corten_time_offset_seconds"), &[], |offset| {
        let seconds = offset.value.abs();
        (seconds > 0.05).then(|| format!("The clock is {seconds:.3} seconds away from its NTP server."))
    })
}

/// Returns a finding if a gauge of machined is 0.
fn when_zero(facts: &Facts, name: &str, description: &str) -> Findings {
    findings_for(facts.latest(MACHINED, name), &[], |state| (state.value == 0.0).then(|| description.to_owned()))
}

/// Reports the certificate that expires first, if it expires within 90 days. `cortenctl health` uses the same
/// threshold. A certificate comes within 90 days of its expiry only if its renewal has been failing for a month.
pub fn certificates(facts: &Facts) -> Findings {
    let all = facts.latest(MACHINED, "corten_certificate_expiration_timestamp_seconds")?;
    let Some(earliest) = all.into_iter().min_by(|a, b| a.value.total_cmp(&b.value)) else { return Some(Vec::new()) };
    findings_for(Some(vec![earliest]), &[], |certificate| expires_within(facts, certificate, "file", 90))
}

/// Describes a certificate if it expires within `days`. The sample's value is its expiry, and `label` holds its name.
pub(super) fn expires_within(facts: &Facts, certificate: &Sample, label: &str, days: i64) -> Option<String> {
    let end = Timestamp::from_second(certificate.value as i64).ok()?;
    let is_near = end.as_second() - facts.now.as_second() < days * 24 * 3600;
    is_near.then(|| format!("The certificate {} expires at {}.", certificate.label(label), rfc3339(end)))
}

pub fn crash_loops(facts: &Facts) -> Findings {
    findings_for(facts.increase(MACHINED, "corten_service_restarts_total", WINDOW), &["service"], |restarts| {
        let (name, count) = (restarts.label("service"), restarts.value);
        (count >= 5.0).then(|| format!("The service {name} has exited {count} times in the last {WINDOW} minutes."))
    })
}

pub fn services_down(facts: &Facts) -> Findings {
    findings_for(facts.latest(MACHINED, "corten_service_running"), &["service"], |state| {
        (state.value == 0.0).then(|| format!("The service {} is not running.", state.label("service")))
    })
}

/// Finds failed scrapes of the services whose metrics other rules need.
pub fn targets_down(facts: &Facts) -> Findings {
    let mut findings = Vec::new();
    for job in [MACHINED, KUBELET] {
        if facts.failed_scrapes(job)? > 0 {
            let description = format!("The metrics of {job} cannot be read, so alerts that need them are not updated.");
            findings.push(Finding::new(&[("job", job), ("service", job)], description));
        }
    }
    Some(findings)
}

/// Finds unhealthy members of the store. All members see the same state, so to avoid duplicates only the healthy member
/// with the lowest name reports them. Without a quorum, the state is unknown.
pub fn members_down(facts: &Facts) -> Findings {
    let has_quorum = no_leader(facts)?.is_empty();
    if !has_quorum {
        return None;
    }
    let members = facts.latest(MACHINED, "corten_store_member_healthy")?;
    let healthy: Vec<_> =
        members.iter().filter(|member| member.value > 0.0).map(|member| member.label("member").to_owned()).collect();
    let is_reporter = healthy.iter().min().is_some_and(|first| first == facts.node);
    let count = format!("{} of {} members are healthy", healthy.len(), members.len());
    if !is_reporter {
        return Some(Vec::new());
    }
    findings_for(Some(members), &["member"], |member| {
        let name = member.label("member");
        (member.value == 0.0).then(|| format!("The store member {name} is down or unreachable; {count}."))
    })
}

pub fn no_leader(facts: &Facts) -> Findings {
    when_zero(facts, "corten_store_has_quorum", "This machine cannot reach a quorum of the store's members.")
}

pub fn store_quota(facts: &Facts) -> Findings {
    findings_for(facts.ratio(MACHINED, "corten_store_size_bytes", "corten_store_quota_bytes"), &[], |used| {
        let text = || format!("The store has used {} of its quota. At 100 %, it rejects writes.", percent(used.value));
        (used.value > 0.8).then(text)
    })
}

pub fn store_alarms(facts: &Facts) -> Findings {
    findings_for(facts.latest(MACHINED, "corten_store_alarms"), &[], |alarms| {
        (alarms.value > 0.0).then(|| "The store has raised an alarm, and rejects new data.".to_owned())
    })
}

pub fn snapshots(facts: &Facts) -> Findings {
    findings_for(facts.latest(MACHINED, "corten_snapshot_failing"), &["destination"], |state| {
        let place = state.label("destination");
        (state.value > 0.0).then(|| format!("The store's snapshots in {place} are overdue or failing."))
    })
}

pub fn api_down(facts: &Facts) -> Findings {
    let is_api_down = facts.observed.is_api_down?;
    if !is_api_down {
        return Some(Vec::new());
    }
    Some(vec![Finding::new(&[], "This control plane node cannot read from any API server.")])
}

pub fn samples_dropped(facts: &Facts) -> Findings {
    let refused = ("prometheus_remote_storage_samples_failed_total", "samples that the receiver rejected");
    let dropped = ("prometheus_remote_storage_samples_dropped_total", "samples that did not fit into the backlog");
    losses(facts, "Remote write", [refused, dropped])
}

pub fn lines_dropped(facts: &Facts) -> Findings {
    let refused = ("telemetry_log_refused_lines_total", "lines that the receiver rejected");
    let dropped = ("telemetry_log_dropped_bytes_total", "bytes that were deleted before they were sent");
    losses(facts, "Log shipping", [refused, dropped])
}

/// Returns one finding if any of the `counters` has grown recently. A counter is given as its metric name and a
/// description of what it counts.
fn losses(facts: &Facts, sender: &str, counters: [(&str, &str); 2]) -> Findings {
    let mut lost = Vec::new();
    for (name, what) in counters {
        let count: f64 = facts.increase(TELEMETRY, name, WINDOW)?.iter().map(|series| series.value).sum();
        if count > 0.0 {
            lost.push(format!("{count} {what}"));
        }
    }
    if lost.is_empty() {
        return Some(Vec::new());
    }
    Some(vec![Finding::new(&[], format!("{sender} has lost {} in the last {WINDOW} minutes.", lost.join(" and ")))])
}

/// Finds alert receivers to which the last delivery has failed.
pub fn undeliverable(facts: &Facts) -> Findings {
    findings_for(facts.latest(TELEMETRY, "telemetry_alert_receiver_failing"), &["receiver"], |state| {
        let receiver = state.label("receiver");
        (state.value > 0.0).then(|| format!("Alerts cannot be delivered to cluster.telemetry.alerts.{receiver}."))
    })
}
