//! The state of one family's syncs, and its metrics with upstream's names.

use std::time::{Duration, Instant};

use daemon::metrics::{Family, Histogram, Page};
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

/// A metric, and the function that reads its value.
type Row<T> = (Family, fn(&Metrics) -> T);
type HistogramRow = (Family, fn(&Metrics) -> &Histogram);
/// Writes the samples of a metric with this name and label.
type Sample<'a> = &'a dyn Fn(&mut Page, &str, (&str, &str), &Metrics);

const HISTOGRAMS: [HistogramRow; 5] = [
    (
        Family::histogram(
            "kubeproxy_sync_proxy_rules_duration_seconds",
            "Time to apply the rules for Services, by IP family.",
        ),
        |m| &m.syncs,
    ),
    (
        Family::histogram(
            "kubeproxy_sync_full_proxy_rules_duration_seconds",
            "Time to rewrite the rules of all Services.",
        ),
        |m| &m.full_syncs,
    ),
    (
        Family::histogram(
            "kubeproxy_sync_partial_proxy_rules_duration_seconds",
            "Time to apply only the rules that have changed.",
        ),
        |m| &m.partial_syncs,
    ),
    (
        Family::histogram(
            "kubeproxy_network_programming_duration_seconds",
            "Time from a change of a pod or Service until its rules are in effect.",
        ),
        |m| &m.programming,
    ),
    (
        Family::histogram(
            "kubeproxy_conntrack_reconciler_sync_duration_seconds",
            "Time to delete stale conntrack entries.",
        ),
        |m| &m.conntrack_syncs,
    ),
];
const TIMES: [Row<Timestamp>; 2] = [
    (
        Family::gauge("kubeproxy_sync_proxy_rules_last_timestamp_seconds", "Unix time of the last successful sync."),
        |m| m.updated,
    ),
    (
        Family::gauge(
            "kubeproxy_sync_proxy_rules_last_queued_timestamp_seconds",
            "Unix time at which a sync was last requested.",
        ),
        |m| m.queued,
    ),
];
const COUNTERS: [Row<u64>; 2] = [
    (
        Family::counter(
            "kubeproxy_sync_proxy_rules_nftables_sync_failures_total",
            "Failed attempts to apply the nftables rules.",
        ),
        |m| m.sync_failures,
    ),
    (
        Family::counter(
            "kubeproxy_conntrack_reconciler_deleted_entries_total",
            "Stale conntrack entries that were deleted.",
        ),
        |m| m.deleted_flows,
    ),
];
/// All changes of Services, and the pending ones.
pub const SERVICE_CHANGES: [Family; 2] = [
    Family::counter("kubeproxy_sync_proxy_rules_service_changes_total", "Changes of Services that affect the rules."),
    Family::gauge(
        "kubeproxy_sync_proxy_rules_service_changes_pending",
        "Changes of Services that are not applied yet.",
    ),
];
/// All changes of EndpointSlices, and the pending ones.
pub const ENDPOINT_CHANGES: [Family; 2] = [
    Family::counter(
        "kubeproxy_sync_proxy_rules_endpoint_changes_total",
        "Changes of EndpointSlices that affect the rules.",
    ),
    Family::gauge(
        "kubeproxy_sync_proxy_rules_endpoint_changes_pending",
        "Changes of EndpointSlices that are not applied yet.",
    ),
];
/// The health endpoints, each with the counter of its responses.
pub const PROBES: [(&str, Family); 2] = [
    ("healthz", Family::counter("kubeproxy_proxy_healthz_total", "Responses to /healthz, by status code.")),
    ("livez", Family::counter("kubeproxy_proxy_livez_total", "Responses to /livez, by status code.")),
];

/// Renders the metrics of each IP family, labelled with its name.
pub fn render(page: &mut Page, families: &[(&str, &Metrics)]) {
    let mut add = |metric: Family, sample: Sample<'_>| {
        let name = page.family(metric);
        families.iter().for_each(|(family, metrics)| sample(page, name, ("ip_family", family), metrics));
    };
    for (metric, value) in HISTOGRAMS {
        add(metric, &|page, name, label, metrics| page.histogram(name, &[label], value(metrics)));
    }
    for (metric, time) in TIMES {
        add(metric, &|page, name, label, metrics| {
            page.sample(name, &[label], time(metrics).as_duration().as_secs_f64());
        });
    }
    for (metric, value) in COUNTERS {
        add(metric, &|page, name, label, metrics| page.sample(name, &[label], value(metrics)));
    }
    let metric = Family::gauge(
        "kubeproxy_sync_proxy_rules_no_local_endpoints_total",
        "Service ports with a Local traffic policy whose endpoints are all on other nodes.",
    );
    add(metric, &|page, name, label, metrics| {
        for (policy, count) in ["internal", "external"].into_iter().zip(metrics.lacking_local_endpoints) {
            page.sample(name, &[label, ("traffic_policy", policy)], count);
        }
    });
}
