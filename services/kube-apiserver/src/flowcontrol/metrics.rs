//! Counters of priority and fairness, under upstream's names.

use super::FlowControl;
use super::queues::RejectReason;
use daemon::metrics::{Family, Histogram, Page};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

/// Queueing time buckets in seconds.
const BUCKETS: [f64; 13] = [0.0, 0.005, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 15.0, 30.0];

/// Request counters of one FlowSchema. `waits` holds the executed requests first, then the rejected ones.
#[derive(Default)]
pub struct Counts {
    dispatched: AtomicU64,
    rejected: [AtomicU64; RejectReason::ALL.len()],
    executing: AtomicI64,
    seats: AtomicI64,
    queued: AtomicI64,
    waits: [Waits; 2],
}

/// The counters behind a histogram of queueing times. They are atomic, so that recording a wait takes no lock.
#[derive(Default)]
struct Waits {
    buckets: [AtomicU64; BUCKETS.len()],
    count: AtomicU64,
    micros: AtomicU64,
}

impl Counts {
    pub(super) fn dispatched(&self, seats: u32) {
        self.dispatched.fetch_add(1, Ordering::Relaxed);
        self.executing.fetch_add(1, Ordering::Relaxed);
        self.seats.fetch_add(i64::from(seats), Ordering::Relaxed);
    }

    pub(super) fn finished(&self, seats: u32) {
        self.executing.fetch_sub(1, Ordering::Relaxed);
        self.seats.fetch_sub(i64::from(seats), Ordering::Relaxed);
    }

    pub(super) fn rejected(&self, reason: RejectReason) {
        self.rejected[reason as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn dispatches(&self) -> u64 {
        self.dispatched.load(Ordering::Relaxed)
    }

    pub(super) fn rejections(&self, reason: RejectReason) -> u64 {
        self.rejected[reason as usize].load(Ordering::Relaxed)
    }

    pub(super) fn queued(&self, change: i64) {
        self.queued.fetch_add(change, Ordering::Relaxed);
    }

    pub(super) fn waited(&self, time: Duration, ran: bool) {
        let waits = &self.waits[usize::from(!ran)];
        let seconds = time.as_secs_f64();
        if let Some(bucket) = BUCKETS.iter().position(|bound| seconds <= *bound) {
            waits.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        }
        waits.count.fetch_add(1, Ordering::Relaxed);
        waits.micros.fetch_add(u64::try_from(time.as_micros()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }
}

/// One gauge of a schema, and the function that reads its value.
type ClassGauge = (Family, fn(&Counts) -> i64);

const CLASS_GAUGES: [ClassGauge; 3] = [
    (
        Family::gauge(
            "apiserver_flowcontrol_current_executing_requests",
            "Requests that are executing, by FlowSchema and priority level.",
        ),
        |c| c.executing.load(Ordering::Relaxed),
    ),
    (
        Family::gauge(
            "apiserver_flowcontrol_current_executing_seats",
            "Seats (units of concurrency) that executing requests occupy.",
        ),
        |c| c.seats.load(Ordering::Relaxed),
    ),
    (
        Family::gauge(
            "apiserver_flowcontrol_current_inqueue_requests",
            "Requests waiting in a queue, by FlowSchema and priority level.",
        ),
        |c| c.queued.load(Ordering::Relaxed),
    ),
];

/// Writes the metrics of all priority levels and FlowSchemas.
pub fn write(page: &mut Page, control: &FlowControl) {
    levels(page, control);
    let configuration = control.configuration.load();
    let mut classes: Vec<([(&str, &str); 2], &Counts)> = Vec::new();
    for class in &configuration.classes {
        classes.push(([("flow_schema", &class.schema.name), ("priority_level", &class.level.name)], &class.counts));
    }
    for (family, read) in CLASS_GAUGES {
        let name = page.family(family);
        for (labels, counts) in &classes {
            page.sample(name, labels, read(counts));
        }
    }
    let name = page.family(Family::counter(
        "apiserver_flowcontrol_dispatched_requests_total",
        "Requests allowed to execute, by FlowSchema and priority level.",
    ));
    for (labels, counts) in &classes {
        page.sample(name, labels, counts.dispatches());
    }
    let name = page.family(Family::counter(
        "apiserver_flowcontrol_rejected_requests_total",
        "Rejected requests, by FlowSchema, priority level and reason.",
    ));
    for &([schema, level], counts) in &classes {
        for reason in RejectReason::ALL {
            let count = counts.rejections(reason);
            if count > 0 {
                page.sample(name, &[schema, level, ("reason", reason.name())], count);
            }
        }
    }
    let name = page.family(Family::histogram(
        "apiserver_flowcontrol_request_wait_duration_seconds",
        "Time that requests wait in a queue, by FlowSchema and priority level.",
    ));
    for &([schema, level], counts) in &classes {
        let [executed, rejected] = &counts.waits;
        let never_queued = counts.dispatches().saturating_sub(executed.count.load(Ordering::Relaxed));
        for (execute, histogram) in [("true", executed.histogram(never_queued)), ("false", rejected.histogram(0))] {
            if histogram.count() > 0 {
                page.histogram(name, &[("execute", execute), schema, level], &histogram);
            }
        }
    }
}

impl Waits {
    /// Takes a snapshot. Requests that never queued are added to the first bucket only here, off the hot path.
    fn histogram(&self, never_queued: u64) -> Histogram {
        let count = self.count.load(Ordering::Relaxed) + never_queued;
        let mut buckets = self.buckets.each_ref().map(|bucket| bucket.load(Ordering::Relaxed));
        buckets[0] += never_queued;
        Histogram::from_counts(&BUCKETS, &buckets, count, self.micros.load(Ordering::Relaxed) as f64 / 1e6)
    }
}

/// One gauge of a level, and the function that reads its value.
type Gauge = (Family, fn(&super::ConfiguredLevel) -> f64);

const GAUGES: [Gauge; 7] = [
    (
        Family::gauge(
            "apiserver_flowcontrol_nominal_limit_seats",
            "Seats that the priority level gets from its concurrency shares.",
        ),
        |p| f64::from(p.bounds.nominal),
    ),
    (
        Family::gauge(
            "apiserver_flowcontrol_lower_limit_seats",
            "Seats that the priority level never lends to others.",
        ),
        |p| f64::from(p.bounds.min),
    ),
    (
        Family::gauge(
            "apiserver_flowcontrol_upper_limit_seats",
            "Most seats that the priority level can reach by borrowing.",
        ),
        |p| f64::from(p.bounds.max),
    ),
    (Family::gauge("apiserver_flowcontrol_current_limit_seats", "Seats that the priority level currently has."), |p| {
        if p.share.exempt { f64::from(p.bounds.max) } else { f64::from(p.level.state.lock().limit()) }
    }),
    (
        Family::gauge(
            "apiserver_flowcontrol_demand_seats_high_watermark",
            "The priority level's highest demand for seats in the last adjustment period.",
        ),
        |p| p.level.demand.lock().high,
    ),
    (
        Family::gauge(
            "apiserver_flowcontrol_demand_seats_smoothed",
            "The priority level's demand for seats, smoothed over adjustment periods.",
        ),
        |p| p.level.demand.lock().smooth,
    ),
    (Family::gauge("apiserver_flowcontrol_target_seats", "Seats that the priority level asks for."), |p| {
        let demand = *p.level.demand.lock();
        demand.smooth.max(f64::from(p.bounds.min)).max(demand.high.min(f64::from(p.bounds.nominal)))
    }),
];

fn levels(page: &mut Page, control: &FlowControl) {
    let configuration = control.configuration.load();
    for (family, read) in GAUGES {
        let name = page.family(family);
        for (level, configured) in &configuration.levels {
            page.sample(name, &[("priority_level", level)], read(configured));
        }
    }
    let family = Family::gauge(
        "apiserver_flowcontrol_seat_fair_frac",
        "Factor by which the targets of the priority levels are scaled to share all seats.",
    );
    page.single(family, *control.fair.lock());
}
