//! Prints the results of the load test: the CPU time and memory of each control plane process in each phase, and the
//! latencies compared with upstream's SLOs (`sig-scalability/slos` in kubernetes/community).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use ::tests::support::stack::{Stack, cpu_seconds};
use anyhow::{Context as _, Result, ensure};
use client::resource::EVENTS;
use client::{Client, ListParams};

use super::node::Fleet;

/// The histogram on which the SLOs are defined. It excludes the time in the queues of API Priority and Fairness.
const SLI: &str = "apiserver_request_sli_duration_seconds_bucket{";
/// The histogram of the full request duration, as clients see it.
const DURATION: &str = "apiserver_request_duration_seconds_bucket{";
/// Limits of the 99th percentile, in seconds.
pub const CALL_SLO: f64 = 1.0;
const LIST_SLO: f64 = 30.0;
const STARTUP_SLO: f64 = 5.0;

/// The CPU time and peak memory of a process over all phases so far.
#[derive(Default)]
struct Costs {
    processor_seconds: f64,
    /// The CPU seconds that the running process had used at the end of the previous phase.
    seen_seconds: f64,
    /// The highest anonymous memory usage at the end of any phase, in MiB.
    peak_mib: u64,
}

pub struct Report {
    /// The simulated nodes.
    fleet: Arc<Fleet>,
    /// The start of the current phase.
    since: Instant,
    processes: BTreeMap<&'static str, Costs>,
    /// The CPU seconds that this process, which simulates the nodes, had used at the end of the previous phase.
    own_seconds: f64,
    /// The API server's metrics at the last reset of the latencies. Their counts are subtracted from later ones.
    baseline: String,
}

impl Report {
    /// Begins the first phase. The CPU time that the control plane has used to start up is excluded from the report.
    pub fn new(stack: &Stack, fleet: &Arc<Fleet>) -> Report {
        let started = |(name, seen_seconds)| (name, Costs { seen_seconds, ..Costs::default() });
        let processes = stack.cpu_usage().into_iter().map(started).collect();
        Report { fleet: Arc::clone(fleet), since: Instant::now(), processes, own_seconds: 0.0, baseline: String::new() }
    }

    /// Ends a phase and prints it.
    pub fn phase(&mut self, name: &str, stack: &Stack) {
        let seconds = std::mem::replace(&mut self.since, Instant::now()).elapsed().as_secs_f64();
        let megabytes = self.fleet.received_bytes.swap(0, Ordering::Relaxed) / 1_000_000;
        let lists = self.fleet.lists.swap(0, Ordering::Relaxed);
        let pods = self.fleet.running.load(Ordering::Relaxed);
        println!("{name}: {seconds:.1} s, {pods} pods; the nodes got {megabytes} MB and made {lists} lists");
        for ((name, used), (_, [_resident, mib])) in stack.cpu_usage().into_iter().zip(stack.memory_in_detail()) {
            let costs = self.processes.entry(name).or_default();
            let seconds = used - costs.seen_seconds;
            costs.seen_seconds = used;
            costs.processor_seconds += seconds;
            costs.peak_mib = costs.peak_mib.max(mib);
            println!("  {name:<24} {seconds:>8.1} s of processor {mib:>6} MiB anonymous");
        }
        let own = cpu_seconds("/proc/self");
        println!("  {:<24} {:>8.1} s of processor", "(the nodes)", own - self.own_seconds);
        self.own_seconds = own;
        for (code, (count, message)) in std::mem::take(&mut *self.fleet.failures.lock()) {
            println!("  {count} requests of nodes failed with status {code}, such as: {message}");
        }
    }

    /// Records that the processes whose names begin with `prefix` are restarted, so that their CPU time starts at zero.
    pub fn restart(&mut self, prefix: &str) {
        self.since = Instant::now();
        for (name, costs) in &mut self.processes {
            if name.starts_with(prefix) {
                costs.seen_seconds = 0.0;
            }
        }
    }

    /// Excludes all earlier requests from the reported latencies, since the SLOs do not apply during an outage.
    pub async fn reset_latencies(&mut self, admin: &Client) -> Result<()> {
        self.baseline = admin.get_text("/metrics").await?;
        self.fleet.startups.lock().clear();
        Ok(())
    }

    /// Prints the latencies since the start, or since they were reset.
    pub async fn latencies(&self, admin: &Client) -> Result<()> {
        let metrics = admin.get_text("/metrics").await?;
        let slowest = |histogram, of_lists: bool| {
            let series = percentiles(&metrics, &self.baseline, histogram).into_iter();
            let selected = series.filter(|(labels, _)| labels.contains("verb=\"LIST\"") == of_lists);
            selected.max_by(|(_, left), (_, right)| left.total_cmp(right))
        };
        let slowest_call = |histogram| slowest(histogram, false);
        let slowest_list = |histogram| slowest(histogram, true);
        let call = slowest_call(SLI).with_context(|| format!("the API server's metrics have no {SLI}"))?;
        // As in upstream's test, startups appear up to 1 s too long, because creationTimestamp has whole seconds.
        let mut startups = std::mem::take(&mut *self.fleet.startups.lock());
        startups.sort_by(f64::total_cmp);
        // Each row has a title, the slowest series with its latency, and the SLO if there is one.
        let latencies = [
            ("an API call", Some(call), Some(CALL_SLO)),
            ("an API call including its time in the queue", slowest_call(DURATION), None),
            ("a list", slowest_list(SLI), Some(LIST_SLO)),
            ("a pod's start", startups.get(startups.len() * 99 / 100).map(|seconds| ("", *seconds)), Some(STARTUP_SLO)),
        ];
        for (what, found, slo) in latencies {
            let Some((series, seconds)) = found else { continue };
            let limit = slo.map(|slo| format!(" ({})", compare_with_slo(seconds, slo))).unwrap_or_default();
            println!("  {what} takes up to {seconds:.2} s at the 99th percentile{limit} {series}");
        }
        Ok(())
    }

    /// Prints the totals of all phases. Fails if any node was marked NotReady.
    pub async fn finish(self, admin: &Client) -> Result<()> {
        println!("all phases, with the most memory at the end of one:");
        for (name, Costs { processor_seconds, peak_mib, .. }) in &self.processes {
            println!("  {name:<24} {processor_seconds:>8.1} s of processor {peak_mib:>6} MiB anonymous");
        }
        // Events about Nodes are in the default namespace. Listing all namespaces would scan about a million Events.
        let params = ListParams { field_selector: "reason=NodeNotReady".to_owned(), ..ListParams::default() };
        let lost = admin.list(EVENTS, Some("default"), &params).await?.items.len();
        ensure!(lost == 0, "nodes were marked NotReady during the test ({lost} NodeNotReady Events)");
        Ok(())
    }
}

/// Says whether a latency meets its SLO. Both are in seconds.
pub fn compare_with_slo(latency: f64, slo: f64) -> String {
    let verdict = if latency <= slo { "met" } else { "MISSED" };
    format!("SLO of {slo} s {verdict}")
}

/// Returns the upper bound of the bucket that contains the 99th percentile, for each series except watches and
/// non-resource requests. Requests that were already counted in `baseline` are subtracted.
fn percentiles<'a>(metrics: &'a str, baseline: &str, histogram: &str) -> Vec<(&'a str, f64)> {
    let before: BTreeMap<_, _> = buckets(baseline, histogram).collect();
    let mut by_series: BTreeMap<&str, Vec<(f64, f64)>> = BTreeMap::new();
    for (bucket @ (series, bound), count) in buckets(metrics, histogram) {
        let count = count - before.get(&bucket).unwrap_or(&0.0);
        let series_buckets = by_series.entry(series).or_default();
        if let Ok(bound) = bound.parse() {
            series_buckets.push((bound, count));
        }
    }
    let percentile = |(series, buckets): (_, Vec<(f64, f64)>)| {
        // The counts are cumulative, so the last bucket counts all requests.
        let (_, all) = buckets.last()?;
        buckets.iter().find(|(_, count)| *count >= 0.99 * all).map(|(bound, _)| (series, *bound))
    };
    by_series.into_iter().filter_map(percentile).collect()
}

/// Returns `((series, upper bound), count)` for each bucket of a histogram. A series is identified by its labels.
/// Watches and requests without a resource are left out.
fn buckets<'a>(metrics: &'a str, histogram: &str) -> impl Iterator<Item = ((&'a str, &'a str), f64)> {
    let lines =
        metrics.lines().filter(|line| !line.contains("verb=\"WATCH\"") && !line.contains("resource=\"\",scope"));
    lines.filter_map(move |line| {
        let (bucket, count) = line.strip_prefix(histogram)?.split_once("\"} ")?;
        Some((bucket.split_once(",le=\"")?, count.parse().ok()?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_percentile_is_the_bound_of_its_bucket() {
        // `counts` are the cumulative counts of the buckets up to 0.05 s, up to 1 s and up to infinity.
        let series = |verb: &str, counts: [u32; 3]| {
            let line = |(bound, count)| format!("{SLI}verb=\"{verb}\",le=\"{bound}\"}} {count}\n");
            ["0.05", "1", "+Inf"].into_iter().zip(counts).map(line).collect::<String>()
        };
        let metrics = [series("GET", [98, 99, 100]), series("LIST", [1, 1, 2]), series("WATCH", [0, 0, 1])].concat();
        assert_eq!(percentiles(&metrics, "", SLI), [("verb=\"GET\"", 1.0), ("verb=\"LIST\"", f64::INFINITY)]);
        // Subtracting this baseline removes the two slow GET requests.
        assert_eq!(percentiles(&metrics, &series("GET", [0, 1, 2]), SLI)[0].1, 0.05);
    }
}
