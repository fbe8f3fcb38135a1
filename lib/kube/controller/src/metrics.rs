//! The standard metrics of controllers, under the names that client-go and controller-runtime use.
//!
//! Controllers, informers and leader electors register by themselves. A service only needs to call [`write`] when it
//! renders its `/metrics` page. A service without metrics of its own can call [`serve`] instead.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use daemon::metrics::{Family, Page};
use parking_lot::Mutex;

use crate::workqueue::Metrics as QueueMetrics;
use crate::{Key, WorkQueue};

/// The name of every metric that [`write`] adds to a page begins with one of these prefixes.
pub const NAME_PREFIXES: &[&str] = &["controller_runtime_", "corten_informer_", "leader_election_", "workqueue_"];

/// The controllers by name. The weak reference expires when its controller stops.
static CONTROLLERS: Mutex<BTreeMap<&'static str, Weak<Counters>>> = Mutex::new(BTreeMap::new());
/// Whether this process holds a Lease, by the name of the Lease.
static LEASES: Mutex<BTreeMap<String, bool>> = Mutex::new(BTreeMap::new());
static READS: AtomicU64 = AtomicU64::new(0);
static DECODINGS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static THREAD_READS: Cell<u64> = const { Cell::new(0) };
}

/// The label `result` of `controller_runtime_reconcile_total`.
#[derive(Clone, Copy)]
pub(crate) enum ReconcileResult {
    Success,
    RequeueAfter,
    Error,
}

struct Counters {
    read_queue: Box<dyn Fn() -> QueueMetrics + Send + Sync>,
    successes: AtomicU64,
    requeues: AtomicU64,
    errors: AtomicU64,
}

/// The metrics of one controller. They are on the page for as long as this value exists.
pub(crate) struct ControllerMetrics(Arc<Counters>);

impl ControllerMetrics {
    pub(crate) fn register<K: Key>(name: &'static str, queue: &WorkQueue<K>) -> Self {
        let queue = queue.clone();
        let counters = Arc::new(Counters {
            read_queue: Box::new(move || queue.metrics()),
            successes: AtomicU64::new(0),
            requeues: AtomicU64::new(0),
            errors: AtomicU64::new(0),
        });
        CONTROLLERS.lock().insert(name, Arc::downgrade(&counters));
        ControllerMetrics(counters)
    }

    pub(crate) fn record(&self, result: ReconcileResult) {
        let counter = match result {
            ReconcileResult::Success => &self.0.successes,
            ReconcileResult::RequeueAfter => &self.0.requeues,
            ReconcileResult::Error => &self.0.errors,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }
}

pub(crate) fn set_leader(lease: &str, is_leader: bool) {
    LEASES.lock().insert(lease.to_owned(), is_leader);
}

/// Counts one object that was read from a cache. The total reveals a controller whose work grows with the cluster.
pub(crate) fn count_read() {
    READS.fetch_add(1, Ordering::Relaxed);
    THREAD_READS.set(THREAD_READS.get() + 1);
}

/// Counts one cached object that was stored as JSON text and had to be decoded.
pub(crate) fn count_decoding() {
    DECODINGS.fetch_add(1, Ordering::Relaxed);
}

/// Returns the number of cached objects that the calling thread has read. Tests use this instead of
/// `corten_informer_reads_total`, which also counts the reads of other tests in the process.
pub fn reads_on_this_thread() -> u64 {
    THREAD_READS.get()
}

/// Adds the metrics of this process's controllers, work queues, informers and leader elections to a page.
pub fn write(page: &mut Page) {
    let mut controllers = Vec::new();
    for (name, counters) in CONTROLLERS.lock().iter() {
        if let Some(counters) = counters.upgrade() {
            controllers.push((*name, counters));
        }
    }
    if !controllers.is_empty() {
        let queues: Vec<_> = controllers.iter().map(|(name, counters)| (*name, (counters.read_queue)())).collect();
        write_work_queues(page, &queues);
        write_reconciliations(page, &controllers);
    }
    write_leases(page);
    let family = Family::counter("corten_informer_reads_total", "Objects read from informer caches.");
    page.single(family, READS.load(Ordering::Relaxed));
    let family = Family::counter(
        "corten_informer_decodings_total",
        "Objects that had to be decoded from JSON when read from an informer cache.",
    );
    page.single(family, DECODINGS.load(Ordering::Relaxed));
}

/// Serves the metrics of [`write`] and those of the process at `/metrics`, in plain HTTP, until the future is dropped.
/// If the address is in use, it logs a warning and keeps trying.
pub async fn serve(address: SocketAddr) {
    let render = || {
        let mut page = Page::default();
        write(&mut page);
        client::metrics::finish(page)
    };
    daemon::http::serve_metrics(address, render).await;
}

/// A counter or gauge of a work queue, and the function that reads its value.
type QueueFamily = (Family, fn(&QueueMetrics) -> f64);

const QUEUE_FAMILIES: [QueueFamily; 5] = [
    (Family::counter("workqueue_adds_total", "Items added to the work queue."), |queue| queue.adds as f64),
    (Family::gauge("workqueue_depth", "Items waiting in the work queue."), |queue| queue.depth as f64),
    (
        Family::gauge(
            "workqueue_longest_running_processor_seconds",
            "Time that the oldest reconciliation in progress has taken so far.",
        ),
        |queue| queue.longest_running_processor.as_secs_f64(),
    ),
    (Family::counter("workqueue_retries_total", "Items added to the work queue after a delay."), |queue| {
        queue.retries as f64
    }),
    (
        Family::gauge(
            "workqueue_unfinished_work_seconds",
            "Total time that all reconciliations in progress have taken so far.",
        ),
        |queue| queue.unfinished_work.as_secs_f64(),
    ),
];

fn write_work_queues(page: &mut Page, queues: &[(&str, QueueMetrics)]) {
    for (family, value) in QUEUE_FAMILIES {
        let name = page.family(family);
        for (queue, metrics) in queues {
            page.sample(name, &[("name", queue)], value(metrics));
        }
    }

    let name = page
        .family(Family::histogram("workqueue_queue_duration_seconds", "Time that an item waits in the work queue."));
    for (queue, metrics) in queues {
        page.histogram(name, &[("name", queue)], &metrics.queue_duration);
    }
    let name = page.family(Family::histogram(
        "workqueue_work_duration_seconds",
        "Time spent processing an item of the work queue.",
    ));
    for (queue, metrics) in queues {
        page.histogram(name, &[("name", queue)], &metrics.work_duration);
    }
}

fn write_reconciliations(page: &mut Page, controllers: &[(&str, Arc<Counters>)]) {
    let name = page
        .family(Family::counter("controller_runtime_reconcile_total", "Reconciliations, by controller and result."));
    for (controller, counters) in controllers {
        let results =
            [("error", &counters.errors), ("requeue_after", &counters.requeues), ("success", &counters.successes)];
        for (result, count) in results {
            page.sample(name, &[("controller", controller), ("result", result)], count.load(Ordering::Relaxed));
        }
    }
    let name = page
        .family(Family::counter("controller_runtime_reconcile_errors_total", "Failed reconciliations, by controller."));
    for (controller, counters) in controllers {
        page.sample(name, &[("controller", controller)], counters.errors.load(Ordering::Relaxed));
    }
}

fn write_leases(page: &mut Page) {
    let leases = LEASES.lock();
    if leases.is_empty() {
        return;
    }
    let name = page.family(Family::gauge(
        "leader_election_master_status",
        "1 if this process holds the leader election Lease, otherwise 0.",
    ));
    for (lease, is_leader) in leases.iter() {
        page.sample(name, &[("name", lease)], u8::from(*is_leader));
    }
}
