//! Evaluates queries. An instant query reads the latest values in memory, and is implemented here. A range query reads
//! the rows in the blocks, and is implemented in [`scan`] and [`steps`].

mod scan;
mod steps;

use std::collections::BTreeMap;

use telemetry_api::exposition::labels_with_target;
use telemetry_api::series::{Function, Labels, Query, Series};

pub use self::scan::Scan;
use crate::head::{Head, LOOKBACK};
use crate::target::LastTwo;

/// The exclusive upper bound on times, in milliseconds. It keeps sums of a few times from overflowing.
pub const END_OF_TIME: i64 = 1 << 53;
/// The limit on the steps of a range query, which is the same as in Prometheus.
const MAX_STEPS: i64 = 11_000;
const MAX_SERIES: usize = 5_000;
const MAX_POINTS: usize = 250_000;

#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    #[error("name: the name of a series is required")]
    Name,
    #[error("start and end must be after 1970, and start must not be later than end")]
    Span,
    #[error("step must be positive, and divide the time from start to end into at most {MAX_STEPS} steps")]
    Step,
    #[error("more than {MAX_SERIES} series match; select fewer by their labels")]
    TooManySeries,
    #[error("the series that match have more than {MAX_POINTS} points; select fewer, or take a longer step")]
    TooManyPoints,
    #[error("the history cannot be read: {0}")]
    Read(#[from] std::io::Error),
}

/// Returns false if no series of this target can match. A target is a scraped metrics page. The labels of its series
/// cannot override the target's labels.
pub fn wants_target(query: &Query, target: &Labels) -> bool {
    query.labels.iter().all(|(name, values)| target.get(name).is_none_or(|value| values.contains(value)))
}

/// Returns all labels of a series if they match the query. `own` is the text of the series' labels on the scraped page.
/// As in Prometheus, the empty value matches a missing label.
fn select(query: &Query, target: &Labels, own: &str) -> Option<Labels> {
    let all = labels_with_target(own, target);
    let has = |name, value: &String| all.get(name).map_or("", String::as_str) == value;
    let is_match = query.labels.iter().all(|(name, values)| values.iter().any(|value| has(name, value)));
    if is_match { Some(all) } else { None }
}

/// Returns the labels of the result series that this series contributes to, according to `sum_by`.
fn group(query: &Query, mut labels: Labels) -> Labels {
    if let Some(kept) = &query.sum_by {
        labels.retain(|name, _| kept.contains(name));
    }
    labels
}

/// Returns how much a counter has grown. A counter that has fallen was reset to zero in between.
fn increase(before: f64, now: f64) -> f64 {
    if now < before { now } else { now - before }
}

/// The latest values of the series in one target that have the queried metric name. They are copied while the database
/// is locked, and their labels are parsed only after the lock is released.
pub struct Latest {
    target: Labels,
    time: i64,
    /// The label text and the value of each series.
    values: Vec<(String, f64)>,
}

/// Copies the latest points of all series with the query's name from the targets that can match.
pub fn latest(head: &Head, query: &Query, now: i64) -> Vec<Latest> {
    let oldest = query.not_before.unwrap_or(0);
    let mut found = Vec::new();
    for (labels, target) in head.targets.iter().filter(|(labels, _)| wants_target(query, labels)) {
        let Some(name) = target.table.symbol(&query.name) else { continue };
        let LastTwo { previous: previous_time, last: time } = target.times;
        // `LOOKBACK` is how long a sample counts as current. A rate also needs an earlier scrape within that time.
        let is_stale = time < oldest || now.saturating_sub(time) >= LOOKBACK;
        let has_rate = previous_time >= oldest && (1..=LOOKBACK).contains(&(time - previous_time));
        if is_stale || (query.function == Function::Rate && !has_rate) {
            continue;
        }
        let mut values = Vec::new();
        for (key, sampled) in target.table.keys.iter().zip(&target.values).filter(|(key, _)| key.name == name) {
            // Times are in milliseconds, and rates are per second.
            let value = match query.function {
                Function::Value => sampled.last,
                Function::Rate => increase(sampled.previous, sampled.last) * 1000.0 / (time - previous_time) as f64,
            };
            if value.is_finite() {
                values.push((target.table.symbols.get(key.labels).to_owned(), value));
            }
        }
        found.push(Latest { target: labels.clone(), time, values });
    }
    found
}

/// Filters the result of [`latest`] by the query's labels, and applies `sum_by`.
pub fn answer_latest(query: &Query, latest: &[Latest]) -> Result<Vec<Series>, QueryError> {
    // Maps the labels of each result series to its newest time and its value.
    let mut sums = BTreeMap::new();
    for Latest { target, time, values } in latest {
        for (own_labels, value) in values {
            let Some(labels) = select(query, target, own_labels) else { continue };
            let (newest, sum) = sums.entry(group(query, labels)).or_insert((*time, 0.0));
            *newest = (*newest).max(*time);
            *sum = if query.sum_by.is_some() { *sum + value } else { *value };
            if sums.len() > MAX_SERIES {
                return Err(QueryError::TooManySeries);
            }
        }
    }
    let finite = sums.into_iter().filter(|(_, (_, sum))| sum.is_finite());
    Ok(finite.map(|(labels, point)| Series { labels, points: vec![point] }).collect())
}
