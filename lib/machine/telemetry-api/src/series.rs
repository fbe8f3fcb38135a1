//! The typed query of a node's history. Times are in milliseconds, and instants count from the Unix epoch.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A series' labels, without its name.
pub type Labels = BTreeMap<String, String>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Query {
    pub name: String,
    /// Labels that a series must have, each with one of the values.
    pub labels: BTreeMap<String, Vec<String>>,
    /// Without one, each series gives its latest point, unless its target no longer has it.
    pub range: Option<Range>,
    pub function: Function,
    /// Adds up the series that agree in these labels, and drops their other labels.
    pub sum_by: Option<Vec<String>>,
    /// Samples before this instant do not count. It hides those of an earlier namespace of the same name.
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
    /// A counter's increase per second over the step, or between its last two samples if those are further apart.
    Rate,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Series {
    pub labels: Labels,
    /// Instants with finite values, in order.
    pub points: Vec<(i64, f64)>,
}
