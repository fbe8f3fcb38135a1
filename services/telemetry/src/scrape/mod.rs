//! Scrapes the metrics pages of this machine's [`components`] and of its annotated [`pods`], and passes the samples to
//! remote write and to the *history*, the node's local metrics database. A *page* is the text of one metrics endpoint.

pub mod components;
pub mod pods;

use std::sync::Arc;
use std::time::Duration;

use daemon::task::blocking;
use jiff::Timestamp;
use telemetry_api::exposition::{self, Sample, SyntaxError};
use telemetry_api::series::Labels;
use tokio::time::{Interval, MissedTickBehavior};
use tsdb::Db;

use crate::pages::FetchError;
use crate::remote_write::RemoteWrite;

/// The scrape interval for series that autoscalers use. A jump in load must show well within their sync period of 15
/// seconds.
const FAST_INTERVAL: Duration = Duration::from_secs(10);
/// The scrape interval for all other series. It is the longest that works with the shortest rate window in Grafana.
const SLOW_INTERVAL: Duration = Duration::from_secs(30);
/// The maximum size in bytes of a pod's series, which is its name and labels together.
const MAX_SERIES_LENGTH: usize = 2048;
/// The maximum number of labels of a pod's series.
const MAX_LABELS: usize = 32;

/// The consumers of scraped samples.
pub struct Sinks {
    pub node: String,
    pub history: Arc<Db>,
    pub remote_write: Arc<RemoteWrite>,
}

/// A page that is scraped.
#[derive(Debug, Clone)]
struct Target {
    /// The labels that are added to all its series.
    labels: Labels,
    keep: Keep,
    /// The maximum number of samples. It is set for the untrusted page of a pod, and also enables the limits on labels.
    sample_limit: Option<usize>,
}

/// Selects the series of a page that the history stores. Remote write always gets the whole page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Keep {
    Nothing,
    /// `up`, and the series whose names begin with one of these prefixes.
    Prefixes(&'static [&'static str]),
    /// Omits the standard metrics of controllers. They have many series, and neither alerts nor the dashboard read
    /// them.
    AllButControllerMetrics,
    All,
}

impl Keep {
    fn includes(self, series: &str) -> bool {
        let starts_with_any = |prefixes: &[&str]| prefixes.iter().any(|prefix| series.starts_with(prefix));
        match self {
            Keep::Nothing => false,
            Keep::Prefixes(prefixes) => series == "up" || starts_with_any(prefixes),
            Keep::AllButControllerMetrics => !starts_with_any(controller::metrics::NAME_PREFIXES),
            Keep::All => true,
        }
    }
}

/// The reason that a scrape was discarded. As in Prometheus, a page is recorded completely or not at all.
#[derive(Debug, thiserror::Error)]
enum ScrapeError {
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error(transparent)]
    Syntax(#[from] SyntaxError),
    #[error("the metrics endpoint has more than {0} series")]
    TooMany(usize),
    #[error("a series has more than {MAX_SERIES_LENGTH} bytes of labels")]
    TooLong,
    #[error("a series has more than {MAX_LABELS} labels, or a duplicate label")]
    Labels,
}

impl Sinks {
    fn labels(&self, job: &str, instance: &str) -> Labels {
        let pairs = [("job", job), ("node", &self.node), ("instance", instance)];
        pairs.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    /// Returns true if remote write has a receiver, and so wants even the series that the history does not keep.
    fn has_remote_write(&self) -> bool {
        self.remote_write.has_receivers()
    }

    /// Records the samples of a page, and the series `up` that says whether the scrape has succeeded. Returns the
    /// number of samples on the page.
    async fn record(self: &Arc<Self>, target: Target, page: Result<String, FetchError>) -> Result<usize, ScrapeError> {
        let sinks = Arc::clone(self);
        blocking(move || {
            let up = |is_up: bool| Sample { series: "up", value: is_up.into(), time: None };
            let fail = |error: ScrapeError| {
                sinks.append(&target, vec![up(false)]);
                error
            };
            let text = page.map_err(|error| fail(error.into()))?;
            let mut samples = parse(&text, target.sample_limit).map_err(fail)?;
            let count = samples.len();
            samples.push(up(true));
            sinks.append(&target, samples);
            Ok(count)
        })
        .await
    }

    /// Marks the series of a target that is gone as stale, by appending a scrape in which they are all missing.
    async fn end(self: &Arc<Self>, target: Target) {
        let sinks = Arc::clone(self);
        blocking(move || sinks.append(&target, Vec::new())).await;
    }

    fn append(&self, target: &Target, mut samples: Vec<Sample<'_>>) {
        let time = Timestamp::now().as_millisecond();
        self.remote_write.append(&target.labels, time, &samples);
        if target.keep != Keep::Nothing {
            samples.retain(|sample| target.keep.includes(sample.series));
            self.history.append(&target.labels, time, &samples);
        }
    }
}

/// Parses a page. A series `up` without labels is dropped, because it would collide with the `up` that
/// [`Sinks::record`] adds.
fn parse(page: &str, limit: Option<usize>) -> Result<Vec<Sample<'_>>, ScrapeError> {
    let mut samples = Vec::new();
    for sample in exposition::samples(page) {
        let sample = sample?;
        if let Some(limit) = limit {
            if samples.len() >= limit {
                return Err(ScrapeError::TooMany(limit));
            }
            if sample.series.len() > MAX_SERIES_LENGTH {
                return Err(ScrapeError::TooLong);
            }
            if !has_valid_labels(sample.series) {
                return Err(ScrapeError::Labels);
            }
        }
        // In Prometheus, a label with an empty value is the same as no label.
        let is_bare_up = sample.name() == "up" && exposition::labels(sample.series).all(|(_, value)| value.is_empty());
        if !is_bare_up {
            samples.push(sample);
        }
    }
    Ok(samples)
}

/// Returns false if a series has too many labels, or the same label twice. Each repetition of a label would be renamed
/// with one more `exported_` prefix, so a short line could take much memory.
fn has_valid_labels(series: &str) -> bool {
    let mut seen = [""; MAX_LABELS];
    for (index, (name, _)) in exposition::labels(series).enumerate() {
        if index == MAX_LABELS || seen[..index].contains(&name) {
            return false;
        }
        seen[index] = name;
    }
    true
}

fn ticks(period: Duration) -> Interval {
    let mut ticks = tokio::time::interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_filter_for_controller_metrics_omits_them_and_keeps_other_series() {
        let mut page = daemon::metrics::Page::default();
        controller::metrics::write(&mut page);
        let page = page.into_text() + "workqueue_depth{name=\"a\"} 0\n";
        for Sample { series, .. } in parse(&page, None).unwrap() {
            assert!(Keep::All.includes(series) && !Keep::AllButControllerMetrics.includes(series), "{series}");
        }
        assert!(Keep::AllButControllerMetrics.includes("corten_store_alarms"));
    }

    #[test]
    fn an_untrusted_page_is_taken_whole_or_not_at_all() {
        let long = format!("a{{b=\"{}\"}} 1", "c".repeat(MAX_SERIES_LENGTH));
        // `want` is the number of accepted samples, or the error.
        for (page, limit, want) in [
            ("a 1\nb 2", Some(2), "2"),
            ("a 1\nb 2\nc 3", Some(2), "the metrics endpoint has more than 2 series"),
            // `up` and `up{}` are dropped, and do not count against the limit.
            ("a 1\nup 1\nup{} 1\nup{of=\"db\"} 1", Some(2), "2"),
            ("a 1\n<html>", None, "line 2 is not a sample in Prometheus's text format"),
            (&long, Some(2), "a series has more than 2048 bytes of labels"),
            (&long, None, "1"),
            ("a{b=\"1\",c=\"1\"} 1", Some(2), "1"),
            ("a{b=\"1\",b=\"1\"} 1", Some(2), "a series has more than 32 labels, or a duplicate label"),
        ] {
            let got = parse(page, limit).map_or_else(|error| error.to_string(), |samples| samples.len().to_string());
            assert_eq!(got, want);
        }
    }
}
