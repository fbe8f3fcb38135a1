//! What the rules may look at, and what they find.

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use telemetry_api::series::{Labels, Query, Range, Series};

use super::node::Node;
use crate::pods::Pod;

/// The source of the history, which gives `None` if a query fails.
pub type History<'a> = &'a dyn Fn(&Query) -> Option<Vec<Series>>;

/// A field is `None` while it is not known.
pub struct Facts<'a> {
    pub node: &'a str,
    pub now: Timestamp,
    pub history: History<'a>,
    pub observed: &'a Observed,
}

/// The facts that are no series.
#[derive(Debug, Clone, Default)]
pub struct Observed {
    /// Those of this node.
    pub pods: Option<Vec<Arc<Pod>>>,
    /// Whether this control plane fails to read from the API servers.
    pub is_api_down: Option<bool>,
    pub nodes: Option<Vec<Arc<Node>>>,
    /// The nodes that did not answer when asked for their alerts.
    pub silent_nodes: Option<Vec<String>>,
    pub volumes: Option<Arc<Vec<Volume>>>,
}

/// A LocalVolume.
#[derive(Debug, Clone, Default)]
pub struct Volume {
    pub namespace: String,
    pub claim: String,
    pub node: String,
    pub is_lost: bool,
    pub backup_failure: Option<String>,
    /// If it has scheduled backups: the time of the last one, or else of its creation.
    pub safe_until: Option<Timestamp>,
}

/// One thing for which a rule's condition holds now.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    pub labels: Labels,
    pub description: String,
}

/// `None` if the rule cannot tell, which neither raises nor resolves an alert.
pub type Findings = Option<Vec<Finding>>;

impl Finding {
    pub fn new(labels: &[(&str, &str)], description: impl Into<String>) -> Self {
        let labels = labels.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        Finding { labels, description: description.into() }
    }
}

/// A figure of one series.
#[derive(Debug, Clone)]
pub struct Sample {
    pub labels: Labels,
    pub value: f64,
}

impl Sample {
    pub fn label(&self, name: &str) -> &str {
        self.labels.get(name).map_or("", String::as_str)
    }

    /// Makes a finding with some of the series' labels.
    pub fn finding(&self, labels: &[&str], description: impl Into<String>) -> Finding {
        Finding::new(&labels.iter().map(|name| (*name, self.label(name))).collect::<Vec<_>>(), description)
    }
}

impl Facts<'_> {
    /// Selects by job, since a pod can give its series any name.
    fn query(&self, job: &str, name: &str, range: Option<Range>) -> Option<Vec<Series>> {
        let labels = [("job".to_owned(), vec![job.to_owned()])].into();
        (self.history)(&Query { name: name.to_owned(), labels, range, ..Query::default() })
    }

    /// Returns the present values; `None` unless the job's pages were read, since a missing series then says nothing.
    pub fn latest(&self, job: &str, name: &str) -> Option<Vec<Sample>> {
        let up = self.instant_query(job, "up")?;
        if up.is_empty() || up.iter().any(|page| page.value == 0.0) {
            return None;
        }
        self.instant_query(job, name)
    }

    fn instant_query(&self, job: &str, name: &str) -> Option<Vec<Sample>> {
        let sample = |series: Series| Some(Sample { value: series.points.last()?.1, labels: series.labels });
        Some(self.query(job, name, None)?.into_iter().filter_map(sample).collect())
    }

    /// Returns the scrapes of a job that have failed.
    pub fn failed_scrapes(&self, job: &str) -> Option<usize> {
        let up = self.instant_query(job, "up")?;
        if up.is_empty() {
            return None;
        }
        Some(up.iter().filter(|page| page.value == 0.0).count())
    }

    /// Divides the present values of two families that have the same labels. A whole of zero gives no ratio.
    pub fn ratio(&self, job: &str, part: &str, whole: &str) -> Option<Vec<Sample>> {
        let wholes = self.latest(job, whole)?;
        let divide = |part: Sample| {
            let whole = wholes.iter().find(|whole| whole.labels == part.labels && whole.value > 0.0)?;
            Some(Sample { value: part.value / whole.value, ..part })
        };
        Some(self.latest(job, part)?.into_iter().filter_map(divide).collect())
    }

    /// Returns the values of the last `steps` times `step`.
    pub fn recent(&self, job: &str, name: &str, step: SignedDuration, steps: i64) -> Option<Vec<Series>> {
        let end = self.now.as_millisecond();
        let step = step.as_secs() * 1000;
        self.query(job, name, Some(Range { start: end - steps * step, end, step }))
    }

    /// Returns by how much counters have grown in the last `minutes`.
    pub fn increase(&self, job: &str, name: &str, minutes: i64) -> Option<Vec<Sample>> {
        // The usual case, in which the history need not be read.
        if self.latest(job, name)?.iter().all(|counter| counter.value == 0.0) {
            return Some(Vec::new());
        }
        let sum = |series: Series| Sample { value: counter_increase(&series.points), labels: series.labels };
        Some(self.recent(job, name, SignedDuration::from_secs(30), 2 * minutes)?.into_iter().map(sum).collect())
    }
}

/// Adds up the growth of a counter. A counter that has fallen was reset to zero in between.
fn counter_increase(points: &[(i64, f64)]) -> f64 {
    let mut total = 0.0;
    for ((_, before), (_, after)) in points.iter().zip(points.iter().skip(1)) {
        total += if after < before { *after } else { after - before };
    }
    total
}

/// Returns a finding for each sample for which `describe` returns a description. The finding gets those of the sample's
/// labels that `labels` names.
pub fn each(samples: Option<Vec<Sample>>, labels: &[&str], describe: impl Fn(&Sample) -> Option<String>) -> Findings {
    Some(samples?.iter().filter_map(|sample| Some(sample.finding(labels, describe(sample)?))).collect())
}

pub fn percent(ratio: f64) -> String {
    format!("{:.1} %", ratio * 100.0)
}
