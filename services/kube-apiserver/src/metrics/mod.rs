//! Request metrics with upstream's names. Recording costs tens of nanoseconds per request, because derived series are
//! computed only on scrape.

mod policies;
mod text;
mod webhooks;

pub use text::write;
pub use webhooks::WebhookOutcome;

use crate::request_info::{Attributes, Operation};
use crate::transport::body::Body;
use api_resources::registry::Registry;
use api_resources::resource::{Name, Resource};
use bytes::Bytes;
use client::metrics::HealthChecks;
use daemon::metrics::Histogram;
use http_body_util::BodyExt;
use hyper::body::Frame;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Latency buckets in seconds. Alerting rules refer to individual bounds.
pub const LATENCY_BUCKETS: [f64; 23] = [
    0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 15.0, 20.0, 30.0,
    45.0, 60.0,
];
/// Response size buckets in bytes.
const SIZE_BUCKETS: [f64; 7] = [1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9];
/// Watch event size buckets in bytes.
const EVENT_SIZE_BUCKETS: [f64; 8] = [1024.0, 2048.0, 4096.0, 8192.0, 16384.0, 32768.0, 65536.0, 131_072.0];
/// Admission latency buckets in seconds.
const ADMISSION_BUCKETS: [f64; 6] = [0.005, 0.025, 0.1, 0.5, 1.0, 2.5];
/// Buckets in seconds for the remaining life of client certificates, from half an hour to a year.
const CERTIFICATE_BUCKETS: [f64; 14] = [
    0.0,
    1800.0,
    3600.0,
    7200.0,
    21_600.0,
    43_200.0,
    86_400.0,
    172_800.0,
    345_600.0,
    604_800.0,
    2_592_000.0,
    7_776_000.0,
    15_552_000.0,
    31_104_000.0,
];
/// Usernames that get their own label value, as upstream. All others count as `email_id` or `other`.
const USERS: [&str; 5] = ["admin", "client", "kube_proxy", "kubelet", "system:serviceaccount:kube-system:default"];

pub struct Metrics {
    /// Read-only requests in flight.
    pub reading: AtomicU64,
    /// Mutating requests in flight.
    pub writing: AtomicU64,
    pub policies: policies::PolicyMetrics,
    pub webhooks: webhooks::WebhookMetrics,
    pub health_checks: HealthChecks,
    requests: Mutex<BTreeMap<Labels, Series>>,
    terminated: Mutex<BTreeMap<Labels, u64>>,
    running: Mutex<BTreeMap<Labels, LongRunningGuard>>,
    events: Mutex<BTreeMap<GroupVersionResource, Arc<EventSizes>>>,
    /// One entry for each admission plugin, in the order in which they run.
    admission: Vec<PluginMetrics>,
    /// Authentication attempts, indexed by [`AuthenticationResult`].
    attempts: [AtomicU64; 3],
    /// Authenticated requests of each of the [`USERS`], followed by those of `email_id` and `other`.
    users: [AtomicU64; USERS.len() + 2],
    certificates: Mutex<Histogram>,
}

struct PluginMetrics {
    name: &'static str,
    /// One histogram for each combination of labels. See [`PluginMetrics::index`].
    durations: Mutex<[Histogram; 16]>,
}

impl PluginMetrics {
    /// Numbers the combinations of two phases, four operations and two outcomes.
    fn index(phase: Phase, operation: Operation, rejected: bool) -> usize {
        (phase as usize * 4 + operation as usize) * 2 + usize::from(rejected)
    }
}

type GroupVersionResource = (Name, Name, Name);

/// Sizes of the watch events sent for one resource.
pub type EventSizes = Mutex<Histogram>;

/// Records the sizes of watch events and returns their total in bytes.
pub fn record_events<'a>(sizes: &EventSizes, frames: impl IntoIterator<Item = &'a [Bytes; 3]>) -> usize {
    let mut sizes = sizes.lock();
    let mut total = 0;
    for frame in frames {
        let size: usize = frame.iter().map(Bytes::len).sum();
        sizes.observe(size as f64);
        total += size;
    }
    total
}

/// Result of an authentication attempt.
#[derive(Clone, Copy, Debug)]
pub enum AuthenticationResult {
    /// Authenticated, possibly as the anonymous user.
    Success,
    /// No credentials, and anonymous access is not allowed.
    Failure,
    /// The credentials were rejected.
    Error,
}

#[derive(Clone, Copy, Debug)]
pub enum Phase {
    /// The mutating admission phase.
    Admit,
    /// The validating admission phase.
    Validate,
}

/// Labels of the request metrics.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Labels {
    verb: &'static str,
    group: Name,
    version: Name,
    resource: Name,
    subresource: &'static str,
    scope: &'static str,
    code: u16,
}

/// The histograms of the requests with one set of [`Labels`].
struct Series {
    durations: Histogram,
    /// The durations without the time counted in [`Waits`].
    sli_durations: Histogram,
    sizes: Histogram,
}

impl Default for Series {
    fn default() -> Self {
        Self {
            durations: Histogram::with_bounds(&LATENCY_BUCKETS),
            // Upstream's SLI histogram lacks the two smallest buckets.
            sli_durations: Histogram::with_bounds(&LATENCY_BUCKETS[2..]),
            sizes: Histogram::with_bounds(&SIZE_BUCKETS),
        }
    }
}

impl Labels {
    /// Derives labels from registered resources only, so that clients cannot increase cardinality.
    pub fn of(registry: &Registry, a: &Attributes, apply: bool) -> Self {
        let verb = match a.verb.as_str() {
            "get" => "GET",
            "list" => "LIST",
            "watch" => "WATCH",
            "create" | "post" => "POST",
            "update" | "put" => "PUT",
            "patch" if apply => "APPLY",
            "patch" => "PATCH",
            "delete" => "DELETE",
            "deletecollection" => "DELETECOLLECTION",
            _ => "other",
        };
        let Some(res) = registry.lookup(&a.group, &a.version, &a.resource).filter(|_| a.path.is_none()) else {
            return Self { verb, ..Self::default() };
        };
        Self {
            verb,
            group: res.gvr.group.clone(),
            version: res.gvr.version.clone(),
            resource: res.gvr.resource.clone(),
            subresource: res.subresource(&a.subresource).map_or("", |s| s.name),
            scope: scope(res, a),
            code: 0,
        }
    }

    pub fn is_read_only(&self) -> bool {
        matches!(self.verb, "GET" | "LIST" | "WATCH")
    }

    pub fn is_watch(&self) -> bool {
        self.verb == "WATCH"
    }

    pub fn is_list(&self) -> bool {
        self.verb == "LIST"
    }

    /// Returns true if the client controls the request's duration.
    fn is_long_running(&self) -> bool {
        self.is_watch() || matches!(self.subresource, "attach" | "exec" | "log" | "portforward" | "proxy")
    }

    fn is_sized(&self) -> bool {
        matches!(self.verb, "GET" | "LIST")
    }
}

fn scope(res: &Resource, a: &Attributes) -> &'static str {
    if !a.name.is_empty() || a.verb == "create" {
        "resource"
    } else if res.namespaced && !a.namespace.is_empty() {
        "namespace"
    } else {
        "cluster"
    }
}

impl Metrics {
    /// Takes the names of the admission plugins in the order in which they run.
    pub fn new(plugins: impl IntoIterator<Item = &'static str>) -> Self {
        let plugin_metrics = |name| PluginMetrics {
            name,
            durations: Mutex::new(std::array::from_fn(|_| Histogram::with_bounds(&ADMISSION_BUCKETS))),
        };
        Self {
            reading: AtomicU64::default(),
            writing: AtomicU64::default(),
            policies: policies::PolicyMetrics::default(),
            webhooks: webhooks::WebhookMetrics::default(),
            health_checks: HealthChecks::default(),
            requests: Mutex::default(),
            terminated: Mutex::default(),
            running: Mutex::default(),
            events: Mutex::default(),
            admission: plugins.into_iter().map(plugin_metrics).collect(),
            attempts: Default::default(),
            users: Default::default(),
            certificates: Mutex::new(Histogram::with_bounds(&CERTIFICATE_BUCKETS)),
        }
    }

    /// Returns the in-flight gauge for this kind of request.
    pub fn in_flight(&self, labels: &Labels) -> &AtomicU64 {
        if labels.is_read_only() { &self.reading } else { &self.writing }
    }

    /// Records a completed request. `size` is in bytes, or `None` for a streamed response.
    pub fn record(&self, labels: &Labels, code: u16, elapsed: Duration, waited: Duration, size: Option<u64>) {
        let mut requests = self.requests.lock();
        let series = requests.entry(Labels { code, ..labels.clone() }).or_default();
        series.durations.observe(elapsed.as_secs_f64());
        series.sli_durations.observe(elapsed.saturating_sub(waited).as_secs_f64());
        if let Some(size) = size
            && labels.is_sized()
        {
            series.sizes.observe(size as f64);
        }
    }

    /// Counts a long-running request until the guard is dropped.
    pub fn begin(&self, labels: Labels) -> LongRunningGuard {
        self.running.lock().entry(labels).or_default().clone()
    }

    /// Counts a request that was throttled, timed out or panicked.
    pub fn record_termination(&self, labels: Labels, code: u16) {
        *self.terminated.lock().entry(Labels { code, ..labels }).or_default() += 1;
    }

    /// Returns the histogram of a resource's watch event sizes.
    pub fn events(&self, res: &Resource) -> Arc<EventSizes> {
        self.events
            .lock()
            .entry((res.gvr.group.clone(), res.gvr.version.clone(), res.gvr.resource.clone()))
            .or_insert_with(|| Arc::new(Mutex::new(Histogram::with_bounds(&EVENT_SIZE_BUCKETS))))
            .clone()
    }

    /// Records the latency of the admission plugin at index `plugin`.
    pub fn record_admission(
        &self,
        plugin: usize,
        phase: Phase,
        operation: Operation,
        rejected: bool,
        elapsed: Duration,
    ) {
        if let Some(plugin) = self.admission.get(plugin) {
            plugin.durations.lock()[PluginMetrics::index(phase, operation, rejected)].observe(elapsed.as_secs_f64());
        }
    }

    pub fn record_authentication(&self, attempt: AuthenticationResult) {
        self.attempts[attempt as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub fn record_user(&self, user: &str) {
        let other = if user.contains('@') { USERS.len() } else { USERS.len() + 1 };
        let index = USERS.iter().position(|name| *name == user).unwrap_or(other);
        self.users[index].fetch_add(1, Ordering::Relaxed);
    }

    /// Records a request with a client certificate that expires in `seconds`.
    pub fn record_certificate(&self, seconds: i64) {
        self.certificates.lock().observe(seconds as f64);
    }
}

/// Wraps a streamed response body to record its size when it ends.
pub fn measure_size(metrics: Arc<Metrics>, labels: Labels, code: u16, body: Body) -> Body {
    let mut sent = ResponseSize { metrics, labels: Labels { code, ..labels }, bytes: 0 };
    let counted = body.map_frame(move |frame| {
        sent.count(&frame);
        frame
    });
    counted.boxed_unsync()
}

struct ResponseSize {
    metrics: Arc<Metrics>,
    labels: Labels,
    bytes: usize,
}

impl ResponseSize {
    fn count(&mut self, frame: &Frame<Bytes>) {
        self.bytes += frame.data_ref().map_or(0, Bytes::len);
    }
}

impl Drop for ResponseSize {
    fn drop(&mut self) {
        let mut requests = self.metrics.requests.lock();
        requests.entry(self.labels.clone()).or_default().sizes.observe(self.bytes as f64);
    }
}

/// Counts a long-running request until it is dropped. The gauge's value is the number of clones of the `Arc`.
#[derive(Clone, Default)]
pub struct LongRunningGuard(Arc<()>);

/// The time that a request has waited in a queue of API Priority and Fairness or for admission webhooks. Upstream's SLI
/// metric leaves this time out, because the cluster's administrator configures both.
#[derive(Default)]
pub struct Waits(Mutex<WaitTime>);

#[derive(Default)]
struct WaitTime {
    total: Duration,
    /// The end of the last wait that is included in `total`.
    counted_until: Option<Instant>,
}

impl Waits {
    /// Adds a wait that ends now. Time in which several waits overlap counts once.
    pub fn add(&self, begun: Instant) {
        let mut time = self.0.lock();
        let now = Instant::now();
        let start = time.counted_until.map_or(begun, |until| until.max(begun));
        time.total += now.saturating_duration_since(start);
        time.counted_until = Some(now);
    }

    pub fn total(&self) -> Duration {
        self.0.lock().total
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::REGISTRY;

    #[test]
    fn waits_that_began_together_count_once() {
        let (waits, begun) = (Waits::default(), Instant::now() - Duration::from_secs(10));
        waits.add(begun);
        waits.add(begun);
        assert_eq!(waits.total().as_secs() / 10, 1);
    }

    #[test]
    fn labels_come_from_registered_resources() {
        let a = |verb: &str, resource: &str, name: &str| Attributes {
            verb: verb.into(),
            version: "v1".into(),
            resource: resource.into(),
            namespace: "n".into(),
            name: name.into(),
            ..Attributes::default()
        };
        let got = Labels::of(&REGISTRY, &a("list", "pods", ""), false);
        assert_eq!((got.verb, &*got.resource, got.scope), ("LIST", "pods", "namespace"));
        assert_eq!(Labels::of(&REGISTRY, &a("patch", "pods", "p"), true).verb, "APPLY");
        assert_eq!(
            Labels::of(&REGISTRY, &a("brew", "coffee", "x"), false),
            Labels { verb: "other", ..Labels::default() }
        );
    }
}
