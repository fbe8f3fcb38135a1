//! Reads the answers of metrics.k8s.io, custom.metrics.k8s.io and external.metrics.k8s.io. Pure.

use apimachinery::quantity::Quantity;
use apimachinery::{meta, tree};
use jiff::Timestamp;
use serde_json::Value;

use super::replicas::{Sample, Samples};
use crate::clock;

/// Formats a request error as client-go does. If the API is not registered, the server sends a plain 404 without a
/// Status.
pub(super) fn request_error(error: &client::Error, resource: &str) -> String {
    match error.status() {
        Some(status) if status.code == 404 && status.reason.is_empty() => {
            format!("the server could not find the requested resource (get {resource})")
        }
        _ => error.to_string(),
    }
}

/// A failed request for a custom metric, in upstream's words.
#[derive(Debug, thiserror::Error)]
pub(super) enum CustomError {
    #[error("no custom metrics API (custom.metrics.k8s.io) registered")]
    NotRegistered,
    #[error("no known available metric versions found")]
    NoVersion,
    #[error("the custom metrics API server returned {0} results when we asked for exactly one")]
    NotOne(usize),
    #[error(transparent)]
    Request(#[from] client::Error),
}

fn milli(value: &Value) -> Option<i128> {
    Quantity::parse(value.as_str()?).ok().map(|quantity| quantity.milli())
}

fn window(text: Option<&str>) -> i64 {
    text.and_then(|text| apimachinery::duration::parse(text).ok()).map_or(60, clock::seconds)
}

/// Extracts each pod's usage of a resource, for one container or summed over all.
pub(super) fn resource_samples(list: &Value, resource: &str, container: Option<&str>, now: Timestamp) -> Samples {
    let read = |pod: &Value| {
        let at = pod["timestamp"].as_str().and_then(clock::parse).unwrap_or(now);
        let containers = tree::items(pod, &["containers"]).iter();
        let chosen = containers.filter(|c| container.is_none_or(|name| c["name"] == name));
        // A pod has no sample, rather than a low one, if a container lacks a value or none is listed.
        let values: Vec<i128> = chosen.map(|each| milli(&each["usage"][resource])).collect::<Option<_>>()?;
        let sum = values.into_iter().reduce(i128::saturating_add)?;
        Some((meta::name(pod).to_owned(), Sample { milli: sum, at, window: window(pod["window"].as_str()) }))
    };
    tree::items(list, &["items"]).iter().filter_map(read).collect()
}

/// Extracts custom metric values by the name of the described object.
pub(super) fn custom_samples(list: &Value, now: Timestamp) -> Samples {
    let read = |item: &Value| {
        let at = item["timestamp"].as_str().and_then(clock::parse).unwrap_or(now);
        let window = tree::int_at(item, &["windowSeconds"]).unwrap_or(60);
        let name = tree::str_at(item, &["describedObject", "name"]).to_owned();
        Some((name, Sample { milli: milli(&item["value"])?, at, window }))
    };
    tree::items(list, &["items"]).iter().filter_map(read).collect()
}

/// Extracts the value of one object's custom metric.
pub(super) fn single_value(list: &Value) -> Result<i128, CustomError> {
    let values: Vec<i128> = tree::items(list, &["items"]).iter().filter_map(|item| milli(&item["value"])).collect();
    if let [value] = values[..] { Ok(value) } else { Err(CustomError::NotOne(values.len())) }
}

/// Sums the values of an external metric in milli-units. Returns `None` if there are none.
pub(super) fn external_sum(list: &Value) -> Option<i128> {
    let items = tree::items(list, &["items"]);
    (!items.is_empty()).then(|| items.iter().filter_map(|item| milli(&item["value"])).sum())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn answers_are_read() {
        let usage = |name: &str, cpu: &str| json!({"name": name, "usage": {"cpu": cpu}});
        let list = json!({"items": [
            {"metadata": {"name": "a"}, "timestamp": "2026-01-01T00:00:00Z", "window": "30s",
             "containers": [usage("x", "100m"), usage("y", "150m")]},
            {"metadata": {"name": "b"}, "containers": [{"name": "x", "usage": {}}]}]});
        let now = Timestamp::UNIX_EPOCH;
        let all = resource_samples(&list, "cpu", None, now);
        assert_eq!((all.len(), all["a"].milli, all["a"].window), (1, 250, 30));
        assert_eq!(resource_samples(&list, "cpu", Some("y"), now)["a"].milli, 150);
        assert!(resource_samples(&list, "cpu", Some("z"), now).is_empty());
        let item = |value: &str| json!({"describedObject": {"name": "p"}, "value": value});
        let custom = json!({"items": [item("1"), item("2")]});
        assert!(matches!(single_value(&custom), Err(CustomError::NotOne(2))));
        assert_eq!(single_value(&json!({"items": [item("400u")]})).unwrap(), 1);
        assert_eq!(custom_samples(&custom, now)["p"].milli, 2000);
        assert_eq!(external_sum(&json!({"items": [{"value": "1"}, {"value": "500m"}]})), Some(1500));
        assert_eq!(external_sum(&json!({"items": []})), None);
    }
}
