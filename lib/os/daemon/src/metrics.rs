//! The Prometheus text exposition format, version 0.0.4. All processes render their metrics with this module.

use std::fmt::{Display, Write};

/// The Content-Type of a metrics response.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";
/// Clock ticks per second in `/proc/self/stat` (`USER_HZ`, a fixed part of the Linux ABI).
const TICKS: f64 = 100.0;

/// The type of a metric family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Counter,
    Gauge,
    Histogram,
}

/// A Prometheus histogram with fixed buckets.
#[derive(Clone, Debug, PartialEq)]
pub struct Histogram {
    /// Ascending upper bounds with their non-cumulative counts.
    buckets: Vec<(f64, u64)>,
    count: u64,
    sum: f64,
}

impl Histogram {
    /// Creates an empty histogram. The bounds must be ascending.
    pub fn new(bounds: impl IntoIterator<Item = f64>) -> Self {
        Histogram { buckets: bounds.into_iter().map(|bound| (bound, 0)).collect(), count: 0, sum: 0.0 }
    }

    /// Creates `buckets` buckets, each bound `factor` times the previous one.
    pub fn exponential(first: f64, factor: f64, buckets: usize) -> Self {
        Histogram::new(std::iter::successors(Some(first), |bound| Some(bound * factor)).take(buckets))
    }

    pub fn observe(&mut self, value: f64) {
        if let Some((_, count)) = self.buckets.iter_mut().find(|(bound, _)| value <= *bound) {
            *count += 1;
        }
        self.count += 1;
        self.sum += value;
    }

    /// Returns the number of observations.
    pub fn count(&self) -> u64 {
        self.count
    }
}

/// A builder for the body of a metrics response.
#[derive(Debug, Default)]
pub struct Page(String);

impl Page {
    /// Writes the HELP and TYPE lines of a family. Its samples must follow.
    pub fn family(&mut self, name: &str, kind: Kind, help: &str) {
        let kind = match kind {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram => "histogram",
        };
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    /// Adds a sample, escaping the label values.
    pub fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        self.0.push_str(name);
        for (at, (label, text)) in labels.iter().enumerate() {
            let escaped = text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            let _ = write!(self.0, "{}{label}=\"{escaped}\"", if at == 0 { '{' } else { ',' });
        }
        let end = if labels.is_empty() { "" } else { "}" };
        let _ = writeln!(self.0, "{end} {value}");
    }

    /// Adds a family of one sample.
    pub fn single(&mut self, name: &str, kind: Kind, help: &str, value: impl Display) {
        self.family(name, kind, help);
        self.sample(name, &[], value);
    }

    /// Adds the samples of a histogram to its family.
    pub fn histogram(&mut self, name: &str, labels: &[(&str, &str)], histogram: &Histogram) {
        let bucket = format!("{name}_bucket");
        let mut below = 0;
        for (bound, count) in &histogram.buckets {
            below += count;
            self.sample(&bucket, &[labels, &[("le", &number(*bound))]].concat(), below);
        }
        self.sample(&bucket, &[labels, &[("le", "+Inf")]].concat(), histogram.count);
        self.sample(&format!("{name}_sum"), labels, histogram.sum);
        self.sample(&format!("{name}_count"), labels, histogram.count);
    }

    /// Adds the standard `process_*` metrics from /proc, omitting those that cannot be read.
    pub fn process(&mut self) {
        let stat = read("/proc/self/stat");
        let status = read("/proc/self/status");
        let limits = read("/proc/self/limits");
        let kib = |key: &str| Some(field(&status, key)?.strip_suffix(" kB")?.trim().parse::<f64>().ok()? * 1024.0);
        let files = std::fs::read_dir("/proc/self/fd").ok().map(|files| files.count() as f64);
        let most = field(&limits, "Max open files").and_then(|text| text.split_whitespace().next()?.parse().ok());
        let cpu = ticks(&stat, 14).zip(ticks(&stat, 15)).map(|(user, system)| user + system);
        for (name, kind, help, value) in [
            ("process_cpu_seconds_total", Kind::Counter, "CPU time in user and system mode.", cpu),
            ("process_max_fds", Kind::Gauge, "Limit on open file descriptors.", most),
            ("process_open_fds", Kind::Gauge, "Open file descriptors.", files),
            ("process_resident_memory_bytes", Kind::Gauge, "Resident memory.", kib("VmRSS:")),
            ("process_virtual_memory_bytes", Kind::Gauge, "Virtual memory.", kib("VmSize:")),
        ] {
            if let Some(value) = value {
                self.single(name, kind, help, value);
            }
        }
        self.process_start_time();
    }

    /// Adds `process_start_time_seconds` alone, which tells a scraper since when the page's counters count.
    pub fn process_start_time(&mut self) {
        let booted = field(&read("/proc/stat"), "btime").and_then(|text| text.parse::<f64>().ok());
        if let Some((booted, since)) = booted.zip(ticks(&read("/proc/self/stat"), 22)) {
            let help = "Unix time at which the process started.";
            self.single("process_start_time_seconds", Kind::Gauge, help, booted + since);
        }
    }

    pub fn into_text(self) -> String {
        self.0
    }
}

/// Formats a bucket bound like the Go client, since queries match `le` as a string: with an exponent below 0.0001 and
/// from a million up.
pub fn number(value: f64) -> String {
    let scientific = format!("{value:e}");
    let Some((digits, exponent)) = scientific.split_once('e') else { return scientific };
    match exponent.parse::<i32>() {
        Ok(exponent @ (..-4 | 6..)) if value != 0.0 => {
            format!("{digits}e{}{:02}", if exponent < 0 { '-' } else { '+' }, exponent.abs())
        }
        _ => value.to_string(),
    }
}

fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// Returns the rest of the first line that starts with `key`.
fn field<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(key)).map(str::trim)
}

/// Reads a field, numbered as in `proc_pid_stat(5)`, in seconds. Field 2, the name, may contain any character.
fn ticks(stat: &str, number: usize) -> Option<f64> {
    let (_, rest) = stat.rsplit_once(')')?;
    Some(rest.split_whitespace().nth(number - 3)?.parse::<f64>().ok()? / TICKS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_in_prometheus_format() {
        let mut page = Page::default();
        page.family("a_total", Kind::Counter, "Things.");
        page.sample("a_total", &[("x", "1\"\\\n"), ("y", "")], 2);
        page.single("b", Kind::Gauge, "More.", 0.5);
        let mut sizes = Histogram::exponential(1.0, 10.0, 2);
        [0.5, 1.0, 2.5, 20.0].into_iter().for_each(|size| sizes.observe(size));
        page.family("c", Kind::Histogram, "Sizes.");
        page.histogram("c", &[("x", "y")], &sizes);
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
            assert_eq!(number(value), text);
        }
    }

    #[test]
    fn fields_of_stat_are_counted_after_the_name() {
        let stat = "7 (a ) b) S 1 7 7 0 -1 4194304 100 0 0 0 250 50 0 0 20 0 1 0 1234 1000 10";
        assert_eq!((ticks(stat, 14), ticks(stat, 15), ticks(stat, 22)), (Some(2.5), Some(0.5), Some(12.34)));
        let mut page = Page::default();
        page.process();
        let text = page.into_text();
        for name in ["process_cpu_seconds_total", "process_start_time_seconds", "process_open_fds", "process_max_fds"] {
            assert!(text.contains(&format!("\n{name} ")), "{name} in {text}");
        }
    }
}
