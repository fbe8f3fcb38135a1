//! Request paths and response parsing for metrics.k8s.io, custom.metrics.k8s.io and external.metrics.k8s.io. Pure.

use apimachinery::quantity::Quantity;
use apimachinery::{meta, tree};
use client::query_string;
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

/// Formats an error of the custom metrics API as upstream does.
pub(super) fn custom_metrics_error(error: &client::Error) -> String {
    let reason = match error.status() {
        Some(status) if status.code == 404 && status.reason.is_empty() => {
            "no custom metrics API (custom.metrics.k8s.io) registered".to_owned()
        }
        _ => error.to_string(),
    };
    format!("unable to fetch metrics from custom metrics API: {reason}")
}

/// Builds the path for the resource metrics of the selected pods.
pub(super) fn resource_path(namespace: &str, selector: &str) -> String {
    format!("/apis/metrics.k8s.io/v1beta1/namespaces/{namespace}/pods{}", query_string(&[("labelSelector", selector)]))
}

/// Builds the path for a custom metric of the selected pods.
pub(super) fn pods_path(namespace: &str, selector: &str, metric: &str, metric_selector: &str) -> String {
    let query = query_string(&[("labelSelector", selector), ("metricLabelSelector", metric_selector)]);
    format!("/apis/custom.metrics.k8s.io/v1beta2/namespaces/{namespace}/pods/*/{metric}{query}")
}

/// Builds the path for a custom metric of one object.
pub(super) fn object_path(namespace: &str, resource: &str, name: &str, metric: &str, metric_selector: &str) -> String {
    let query = query_string(&[("metricLabelSelector", metric_selector)]);
    format!("/apis/custom.metrics.k8s.io/v1beta2/namespaces/{namespace}/{resource}/{name}/{metric}{query}")
}

pub(super) fn external_path(namespace: &str, metric: &str, selector: &str) -> String {
    let query = query_string(&[("labelSelector", selector)]);
    format!("/apis/external.metrics.k8s.io/v1beta1/namespaces/{namespace}/{metric}{query}")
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
        let mut sum = 0;
        let containers = tree::items(pod, &["containers"]).iter();
        for each in containers.filter(|c| container.is_none_or(|name| c["name"] == name)) {
            // Skip the pod if any container lacks a value.
            sum += milli(&each["usage"][resource])?;
        }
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
    fn metric_paths_and_responses() {
        assert_eq!(
            resource_path("n", "a in (b)"),
            "/apis/metrics.k8s.io/v1beta1/namespaces/n/pods?labelSelector=a%20in%20%28b%29"
        );
        assert_eq!(external_path("n", "queue", ""), "/apis/external.metrics.k8s.io/v1beta1/namespaces/n/queue");
        let usage = |name: &str, cpu: &str| json!({"name": name, "usage": {"cpu": cpu}});
        let list = json!({"items": [
            {"metadata": {"name": "a"}, "timestamp": "2026-01-01T00:00:00Z", "window": "30s",
             "containers": [usage("x", "100m"), usage("y", "150m")]},
            {"metadata": {"name": "b"}, "containers": [{"name": "x", "usage": {}}]}]});
        let now = Timestamp::UNIX_EPOCH;
        let all = resource_samples(&list, "cpu", None, now);
        assert_eq!((all.len(), all["a"].milli, all["a"].window), (1, 250, 30));
        assert_eq!(resource_samples(&list, "cpu", Some("y"), now)["a"].milli, 150);
        let custom = json!({"items": [{"describedObject": {"name": "p"}, "value": "2"}]});
        assert_eq!(custom_samples(&custom, now)["p"].milli, 2000);
        assert_eq!(external_sum(&json!({"items": [{"value": "1"}, {"value": "500m"}]})), Some(1500));
        assert_eq!(external_sum(&json!({"items": []})), None);
    }
}
