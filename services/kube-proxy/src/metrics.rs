//! The state of one family's syncs, and its metrics with upstream's names.

use std::time::{Duration, Instant};

use daemon::metrics::{Histogram, Kind, Page};
use jiff::Timestamp;

use crate::frontends::RouteChange;

/// The proxy is unhealthy if a change stays pending this long: twice upstream's sync period.
pub const SYNC_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncKind {
    Partial,
    Full,
    /// The cluster does not use the family, which has no table.
    Unused,
}

#[derive(Debug)]
pub struct Metrics {
    /// False for a family that is left out of all reports.
    pub is_used: bool,
    /// Time of the last successful sync; initially the start time.
    pub updated: Timestamp,
    /// Time at which a sync was last requested.
    queued: Timestamp,
    /// Time of the oldest change that is not applied yet.
    pub pending: Option<Instant>,
    syncs: Histogram,
    full_syncs: Histogram,
    partial_syncs: Histogram,
    programming: Histogram,
    conntrack_syncs: Histogram,
    sync_failures: u64,
    deleted_flows: u64,
    /// Service ports whose internal or external policy is Local and has no endpoints.
    lacking_local_endpoints: [u64; 2],
}

impl Default for Metrics {
    fn default() -> Self {
        let now = Timestamp::now();
        let seconds = || Histogram::exponential(0.001, 2.0, 15);
        let coarse = (1..60).chain((60..120).step_by(5)).chain((120..=300).step_by(30)).map(f64::from);
        Metrics {
            is_used: false,
            updated: now,
            queued: now,
            pending: None,
            syncs: seconds(),
            full_syncs: seconds(),
            partial_syncs: seconds(),
            programming: Histogram::new([0.25, 0.5].into_iter().chain(coarse)),
            conntrack_syncs: seconds(),
            sync_failures: 0,
            deleted_flows: 0,
            lacking_local_endpoints: [0; 2],
        }
    }
}

impl Metrics {
    pub fn is_healthy(&self) -> bool {
        self.pending.is_none_or(|since| since.elapsed() < SYNC_TIMEOUT)
    }

    /// Records that a sync is needed.
    pub fn queued(&mut self) {
        self.queued = Timestamp::now();
        self.pending.get_or_insert_with(Instant::now);
    }

    pub fn synced(&mut self, kind: SyncKind, took: Duration) {
        (self.updated, self.pending, self.is_used) = (Timestamp::now(), None, kind != SyncKind::Unused);
        match kind {
            SyncKind::Partial => self.partial_syncs.observe(took.as_secs_f64()),
            SyncKind::Full => self.full_syncs.observe(took.as_secs_f64()),
            SyncKind::Unused => return,
        }
        self.syncs.observe(took.as_secs_f64());
    }

    pub fn sync_failed(&mut self) {
        self.is_used = true;
        self.sync_failures += 1;
    }

    /// Records that the change of a pod or Service at this time is in effect.
    pub fn programmed(&mut self, trigger: Timestamp) {
        // The controller's clock may be ahead.
        self.programming.observe(Timestamp::now().duration_since(trigger).as_secs_f64().max(0.0));
    }

    pub fn flows_deleted(&mut self, flows: usize, took: Duration) {
        self.deleted_flows += flows as u64;
        self.conntrack_syncs.observe(took.as_secs_f64());
    }

    pub fn replaced(&mut self, replacements: &[RouteChange]) {
        for RouteChange { old, new, .. } in replacements {
            for (policy, count) in self.lacking_local_endpoints.iter_mut().enumerate() {
                let [old, new] =
                    [old, new].map(|route| route.as_ref().is_some_and(|r| r.lacks_local_endpoints[policy]));
                *count = *count + u64::from(new) - u64::from(old);
            }
        }
    }
}

/// The name of a metric after `kubeproxy_`, its help text and its value.
type Row<T> = (&'static str, &'static str, fn(&Metrics) -> T);
type HistogramRow = (&'static str, &'static str, fn(&Metrics) -> &Histogram);
/// Writes the samples of a metric with this name and label.
type Sample<'a> = &'a dyn Fn(&mut Page, &str, (&str, &str), &Metrics);

const HISTOGRAMS: [HistogramRow; 5] = [
    ("sync_proxy_rules_duration_seconds", "Time to apply service rules.", |m| &m.syncs),
    ("sync_full_proxy_rules_duration_seconds", "Time to write all service rules.", |m| &m.full_syncs),
    ("sync_partial_proxy_rules_duration_seconds", "Time to apply changed service rules.", |m| &m.partial_syncs),
    ("network_programming_duration_seconds", "Time from a change of a pod to its rules.", |m| &m.programming),
    ("conntrack_reconciler_sync_duration_seconds", "Time to delete stale conntrack entries.", |m| &m.conntrack_syncs),
];
const TIMES: [Row<Timestamp>; 2] = [
    ("sync_proxy_rules_last_timestamp_seconds", "Unix time of the last successful sync.", |m| m.updated),
    ("sync_proxy_rules_last_queued_timestamp_seconds", "Unix time at which a sync was last requested.", |m| m.queued),
];
const COUNTERS: [Row<u64>; 2] = [
    ("sync_proxy_rules_nftables_sync_failures_total", "Number of failed nftables syncs.", |m| m.sync_failures),
    ("conntrack_reconciler_deleted_entries_total", "Number of stale conntrack entries deleted.", |m| m.deleted_flows),
];

/// Renders the metrics of each family, labelled with its name.
pub fn render(page: &mut Page, families: &[(&str, &Metrics)]) {
    let mut add = |name: &str, kind, help, sample: Sample<'_>| {
        let name = format!("kubeproxy_{name}");
        page.family(&name, kind, help);
        families.iter().for_each(|(family, metrics)| sample(page, &name, ("ip_family", family), metrics));
    };
    for (name, help, value) in HISTOGRAMS {
        add(name, Kind::Histogram, help, &|page, name, label, metrics| page.histogram(name, &[label], value(metrics)));
    }
    for (name, help, time) in TIMES {
        add(name, Kind::Gauge, help, &|page, name, label, metrics| {
            page.sample(name, &[label], time(metrics).as_duration().as_secs_f64());
        });
    }
    for (name, help, value) in COUNTERS {
        add(name, Kind::Counter, help, &|page, name, label, metrics| page.sample(name, &[label], value(metrics)));
    }
    let help = "Service ports with a Local traffic policy whose endpoints are all on other nodes.";
    add("sync_proxy_rules_no_local_endpoints_total", Kind::Gauge, help, &|page, name, label, metrics| {
        for (policy, count) in ["internal", "external"].into_iter().zip(metrics.lacking_local_endpoints) {
            page.sample(name, &[label, ("traffic_policy", policy)], count);
        }
    });
}
