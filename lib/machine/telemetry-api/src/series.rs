//! Queries of a node's history, which is its local store of recent metrics.
//!
//! Durations are in milliseconds, and points in time are in milliseconds since the Unix epoch.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A series' labels, without its name.
pub type Labels = BTreeMap<String, String>;

/// Selects series by name and labels. It takes the place of a PromQL expression.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Query {
    /// The name of the metric.
    pub name: String,
    /// The labels that a series must have. Each label must have one of the listed values.
    pub labels: BTreeMap<String, Vec<String>>,
    /// The times at which to evaluate. Without a range, the query returns the latest point of each series that was in
    /// its target's last scrape.
    pub range: Option<Range>,
    pub function: Function,
    /// Adds up the series that have the same values for these labels, and drops their other labels.
    pub sum_by: Option<Vec<String>>,
    /// Ignores samples before this time. This hides the samples of a deleted namespace from a new namespace of the same
    /// name.
    pub not_before: Option<i64>,
}

/// The instants `start`, `start + step` and so on, up to `end`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    pub start: i64,
    pub end: i64,
    pub step: i64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Function {
    /// The last sample up to an instant.
    #[default]
    Value,
    /// A counter's increase per second over the last step. If the counter's last two samples are more than a step
    /// apart, the increase is measured between those samples.
    Rate,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Series {
    pub labels: Labels,
    /// Pairs of a time and a finite value, in chronological order.
    pub points: Vec<(i64, f64)>,
}
