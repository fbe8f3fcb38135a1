//! The Prometheus text exposition format, version 0.0.4. All processes render their metrics with this module.

use std::borrow::Cow;
use std::fmt::{Display, Write};

use procfs::process::{LimitValue, Process};
use procfs::{CurrentSI as _, KernelStats};

/// The Content-Type of a metrics response.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The name, type and help text of a metric.
///
/// `cargo bless` generates docs/reference/metrics.md from the calls of the three constructors in the source code. Both
/// of their arguments must therefore be whole string literals.
#[derive(Clone, Copy, Debug)]
pub struct Family {
    pub name: &'static str,
    /// The word in the TYPE line.
    kind: &'static str,
    help: &'static str,
}

impl Family {
    /// Declares a value that only increases. Both arguments must be string literals.
    pub const fn counter(name: &'static str, help: &'static str) -> Self {
        Family { name, kind: "counter", help }
    }

    /// Declares a value that can increase and decrease. Both arguments must be string literals.
    pub const fn gauge(name: &'static str, help: &'static str) -> Self {
        Family { name, kind: "gauge", help }
    }

    /// Declares a metric whose samples [`Page::histogram`] writes. Both arguments must be string literals.
    pub const fn histogram(name: &'static str, help: &'static str) -> Self {
        Family { name, kind: "histogram", help }
    }
}

/// A Prometheus histogram with fixed buckets.
#[derive(Clone, Debug, PartialEq)]
pub struct Histogram {
    /// The upper bounds of the buckets, in ascending order.
    bounds: Cow<'static, [f64]>,
    /// The number of observations in each bucket. These counts are not cumulative.
    buckets: Box<[u64]>,
    count: u64,
    sum: f64,
}

impl Histogram {
    /// Creates an empty histogram. The bounds must be ascending.
    pub fn new(bounds: impl IntoIterator<Item = f64>) -> Self {
        Self::empty(bounds.into_iter().collect())
    }

    /// Like [`Self::new`], without copying the bounds. This saves memory in a family with many series.
    pub fn with_bounds(bounds: &'static [f64]) -> Self {
        Self::empty(Cow::Borrowed(bounds))
    }

    /// Creates `buckets` buckets, each bound `factor` times the previous one.
    pub fn exponential(first: f64, factor: f64, buckets: usize) -> Self {
        Histogram::new(std::iter::successors(Some(first), |bound| Some(bound * factor)).take(buckets))
    }

    /// Creates a histogram from values that were counted elsewhere, such as in atomic variables. `buckets` has one
    /// non-cumulative count for each bound, and `count` also includes the observations above the last bound.
    pub fn from_counts(bounds: &'static [f64], buckets: &[u64], count: u64, sum: f64) -> Self {
        Histogram { bounds: Cow::Borrowed(bounds), buckets: buckets.into(), count, sum }
    }

    fn empty(bounds: Cow<'static, [f64]>) -> Self {
        Histogram { buckets: vec![0; bounds.len()].into(), bounds, count: 0, sum: 0.0 }
    }

    pub fn observe(&mut self, value: f64) {
        self.add_to_bucket(value, 1);
        self.count += 1;
        self.sum += value;
    }

    /// Adds the observations of `other`, whose bucket bounds must be a superset of this histogram's bounds.
    pub fn merge(&mut self, other: &Histogram) {
        for (bound, count) in other.bounds.iter().zip(&other.buckets) {
            self.add_to_bucket(*bound, *count);
        }
        self.count += other.count;
        self.sum += other.sum;
    }

    /// Returns the number of observations.
    pub fn count(&self) -> u64 {
        self.count
    }

    fn add_to_bucket(&mut self, value: f64, count: u64) {
        if let Some(index) = self.bounds.iter().position(|bound| value <= *bound) {
            self.buckets[index] += count;
        }
    }
}

/// A builder for the body of a metrics response.
#[derive(Debug, Default)]
pub struct Page(String);

impl Page {
    /// Writes the HELP and TYPE lines of a family, and returns its name. Its samples must follow.
    pub fn family(&mut self, family: Family) -> &'static str {
        let Family { name, kind, help } = family;
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
        name
    }

    /// Adds a sample, escaping the label values.
    pub fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        self.0.push_str(name);
        if !labels.is_empty() {
            self.0.push('{');
            write_labels(&mut self.0, labels);
            self.0.push('}');
        }
        let _ = writeln!(self.0, " {value}");
    }

    /// Adds a family of one sample.
    pub fn single(&mut self, family: Family, value: impl Display) {
        let name = self.family(family);
        self.sample(name, &[], value);
    }

    /// Adds the samples of a histogram to its family.
    pub fn histogram(&mut self, name: &str, labels: &[(&str, &str)], histogram: &Histogram) {
        let mut bucket = format!("{name}_bucket{{");
        write_labels(&mut bucket, labels);
        if !labels.is_empty() {
            bucket.push(',');
        }
        let mut cumulative = 0;
        for (bound, count) in histogram.bounds.iter().zip(&histogram.buckets) {
            cumulative += count;
            let _ = writeln!(self.0, "{bucket}le=\"{}\"}} {cumulative}", format_bound(*bound));
        }
        let _ = writeln!(self.0, "{bucket}le=\"+Inf\"}} {}", histogram.count);
        self.sample(&format!("{name}_sum"), labels, histogram.sum);
        self.sample(&format!("{name}_count"), labels, histogram.count);
    }

    /// Adds the standard `process_*` metrics from /proc, omitting those that cannot be read.
    pub fn process(&mut self) {
        let Ok(process) = Process::myself() else { return };
        if let Ok(stat) = process.stat() {
            let seconds = ticks_to_seconds(stat.utime + stat.stime);
            self.single(
                Family::counter(
                    "process_cpu_seconds_total",
                    "CPU time that the process has used in user and system mode.",
                ),
                seconds,
            );
        }
        if let Ok(LimitValue::Value(limit)) = process.limits().map(|limits| limits.max_open_files.soft_limit) {
            self.single(Family::gauge("process_max_fds", "Limit on the open file descriptors of the process."), limit);
        }
        if let Ok(count) = process.fd_count() {
            self.single(Family::gauge("process_open_fds", "Open file descriptors of the process."), count);
        }
        if let Ok(status) = process.status() {
            if let Some(kib) = status.vmrss {
                self.single(
                    Family::gauge("process_resident_memory_bytes", "Resident memory of the process."),
                    kib * 1024,
                );
            }
            if let Some(kib) = status.vmsize {
                self.single(
                    Family::gauge("process_virtual_memory_bytes", "Virtual memory of the process."),
                    kib * 1024,
                );
            }
        }
        self.process_start_time();
    }

    /// Adds `process_start_time_seconds` alone, which tells a scraper when the counters started from zero.
    pub fn process_start_time(&mut self) {
        // `procfs::boot_time_secs` caches its result, but the boot time moves when the wall clock is stepped.
        let Ok(kernel) = KernelStats::current() else { return };
        let Ok(stat) = Process::myself().and_then(|process| process.stat()) else { return };
        let started = kernel.btime as f64 + ticks_to_seconds(stat.starttime);
        self.single(Family::gauge("process_start_time_seconds", "Unix time at which the process started."), started);
    }

    pub fn into_text(self) -> String {
        self.0
    }
}

/// Formats a bucket bound exactly like the Go client, because queries match the label `le` as a string. Values below
/// 0.0001 and values of a million or more are written with an exponent.
pub fn format_bound(value: f64) -> String {
    let scientific = format!("{value:e}");
    let Some((digits, exponent)) = scientific.split_once('e') else { return scientific };
    match exponent.parse::<i32>() {
        Ok(exponent @ (..-4 | 6..)) if value != 0.0 => {
            format!("{digits}e{}{:02}", if exponent < 0 { '-' } else { '+' }, exponent.abs())
        }
        _ => value.to_string(),
    }
}

/// Appends `name="value"` for each label, separated by commas and with the values escaped.
fn write_labels(out: &mut String, labels: &[(&str, &str)]) {
    for (index, (name, value)) in labels.iter().enumerate() {
        if index > 0 {
            out.push(',');
        }
        out.push_str(name);
        out.push_str("=\"");
        for character in value.chars() {
            match character {
                '\\' => out.push_str("\\\\"),
                '"' => out.push_str("\\\""),
                '\n' => out.push_str("\\n"),
                other => out.push(other),
            }
        }
        out.push('"');
    }
}

fn ticks_to_seconds(ticks: u64) -> f64 {
    ticks as f64 / procfs::ticks_per_second() as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_in_prometheus_format() {
        let mut page = Page::default();
        let name = page.family(Family::counter("a_total", "Things."));
        page.sample(name, &[("x", "1\"\\\n"), ("y", "")], 2);
        page.single(Family::gauge("b", "More."), 0.5);
        let mut sizes = Histogram::exponential(1.0, 10.0, 2);
        for size in [0.5, 1.0, 2.5, 20.0] {
            sizes.observe(size);
        }
        let name = page.family(Family::histogram("c", "Sizes."));
        page.histogram(name, &[("x", "y")], &sizes);
        let expected = [
            "# HELP a_total Things.",
            "# TYPE a_total counter",
            r#"a_total{x="1\"\\\n",y=""} 2"#,
            "# HELP b More.",
            "# TYPE b gauge",
            "b 0.5",
            "# HELP c Sizes.",
            "# TYPE c histogram",
            r#"c_bucket{x="y",le="1"} 2"#,
            r#"c_bucket{x="y",le="10"} 3"#,
            r#"c_bucket{x="y",le="+Inf"} 4"#,
            r#"c_sum{x="y"} 24"#,
            r#"c_count{x="y"} 4"#,
        ];
        assert_eq!(page.into_text().lines().collect::<Vec<_>>(), expected);
    }

    #[test]
    fn bucket_bounds_format_like_go() {
        for (value, text) in [
            (0.0, "0"),
            (1e-8, "1e-08"),
            (1e-8 * 10.0 * 10.0 * 10.0, "9.999999999999999e-06"),
            (0.0001, "0.0001"),
            (0.005, "0.005"),
            (131_072.0, "131072"),
            (1e6, "1e+06"),
            (1_048_576.0, "1.048576e+06"),
            (2.5, "2.5"),
        ] {
            assert_eq!(format_bound(value), text);
        }
    }

    #[test]
    fn histograms_merge_also_into_fewer_buckets() {
        let mut first = Histogram::with_bounds(&[1.0, 2.0]);
        for value in [0.5, 1.0, 5.0] {
            first.observe(value);
        }
        first.merge(&Histogram::from_counts(&[1.0, 2.0], &[0, 1], 1, 1.5));
        assert_eq!(first, Histogram::from_counts(&[1.0, 2.0], &[2, 1], 4, 8.0));
        let mut coarser = Histogram::with_bounds(&[2.0]);
        coarser.merge(&first);
        let mut page = Page::default();
        page.histogram("h", &[], &coarser);
        assert_eq!(page.into_text(), "h_bucket{le=\"2\"} 3\nh_bucket{le=\"+Inf\"} 4\nh_sum 8\nh_count 4\n");
    }

    #[test]
    fn process_metrics_are_read_from_proc() {
        // Linux reports CPU time in ticks of 10 ms.
        assert_eq!(ticks_to_seconds(1234), 12.34);
        let mut page = Page::default();
        page.process();
        let text = page.into_text();
        for name in [
            "process_cpu_seconds_total",
            "process_start_time_seconds",
            "process_open_fds",
            "process_max_fds",
            "process_resident_memory_bytes",
            "process_virtual_memory_bytes",
        ] {
            assert!(text.contains(&format!("\n{name} ")), "{name} in {text}");
        }
    }
}
