//! The metrics of informers and work queues.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use daemon::metrics::{Histogram, Kind, Page};

use crate::{cached_object, workqueue};

/// Writes the number of objects that the process has read from its informers.
pub fn informer_reads(page: &mut Page) {
    let name = "corten_informer_reads_total";
    page.family(name, Kind::Counter, "Objects read from the caches of informers.");
    page.sample(name, &[], cached_object::READS.load(Ordering::Relaxed));
    let name = "corten_informer_decodings_total";
    page.family(name, Kind::Counter, "Those of them that had to be decoded from text.");
    page.sample(name, &[], cached_object::DECODINGS.load(Ordering::Relaxed));
}

/// Writes the `workqueue_*` families for queues by name.
pub fn work_queues(page: &mut Page, queues: &BTreeMap<&str, workqueue::Metrics>) {
    type Number = fn(&workqueue::Metrics) -> f64;
    type Durations = fn(&workqueue::Metrics) -> &Histogram;
    let numbers: [(&str, Kind, &str, Number); 5] = [
        ("adds_total", Kind::Counter, "Keys added to the queue.", |q| q.adds as f64),
        ("depth", Kind::Gauge, "Keys that wait in the queue.", |q| q.depth as f64),
        ("longest_running_processor_seconds", Kind::Gauge, "Elapsed seconds of the oldest sync in progress.", |q| {
            q.longest_running_processor.as_secs_f64()
        }),
        ("retries_total", Kind::Counter, "Keys added after a delay.", |q| q.retries as f64),
        ("unfinished_work_seconds", Kind::Gauge, "Total elapsed seconds of all syncs in progress.", |q| {
            q.unfinished_work.as_secs_f64()
        }),
    ];
    for (name, kind, help, read) in numbers {
        let name = format!("workqueue_{name}");
        page.family(&name, kind, help);
        queues.iter().for_each(|(queue, metrics)| page.sample(&name, &[("name", queue)], read(metrics)));
    }
    let durations: [(&str, &str, Durations); 2] = [
        ("queue_duration_seconds", "Seconds that a key waits in the queue.", |q| &q.queue_duration),
        ("work_duration_seconds", "Seconds spent processing a key.", |q| &q.work_duration),
    ];
    for (name, help, read) in durations {
        let name = format!("workqueue_{name}");
        page.family(&name, Kind::Histogram, help);
        queues.iter().for_each(|(queue, metrics)| page.histogram(&name, &[("name", queue)], read(metrics)));
    }
}
