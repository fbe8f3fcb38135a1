//! metrics.k8s.io: the present use of processors and memory by nodes and pods.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api_resources::errors::ApiError;
use apimachinery::quantity::Quantity;
use apimachinery::tree::{items, str_at};
use apimachinery::{duration, meta, time};
use jiff::Timestamp;
use serde_json::{Value, json};
use telemetry_api::usage::{Report, Usage};

use super::nodes::{self, ByNode, NotReady};
use super::trust;
use crate::context::Call;
use crate::endpoints::encode;
use crate::proxy::telemetry::Failure;
use crate::storage::Stored;
use crate::storage::selection::Selection;
use crate::transport::body::Response;

pub const GROUP: &str = "metrics.k8s.io";

pub async fn of_nodes(call: &Call) -> Result<Response, ApiError> {
    let selected = select(call).await?;
    let reports = reports(call, selected.iter().map(|node| node.name.as_str()).collect(), false).await;
    let now = Timestamp::now();
    let metrics = selected.iter().filter_map(|node| {
        let usage = reports.found.get(&node.name)?.node?;
        let mut metrics = envelope(&node.object(), &[usage], now)?;
        metrics["usage"] = amounts(&usage);
        Some(metrics)
    });
    respond(call, "NodeMetrics", metrics.collect())
}

pub async fn of_pods(call: &Call) -> Result<Response, ApiError> {
    let selected = select(call).await?;
    let reports = reports(call, selected.iter().filter_map(|pod| trust::running_on(pod)).collect(), true).await;
    let now = Timestamp::now();
    let mut metrics = Vec::new();
    for pod in selected {
        // Only the pod's own node is heard.
        let report = trust::running_on(&pod).and_then(|node| reports.found.get(node));
        metrics.extend(report.and_then(|report| pod_metrics(&pod.object(), report, now)));
        tokio::task::coop::consume_budget().await;
    }
    respond(call, "PodMetrics", metrics)
}

/// Lists the Nodes or Pods that a request names or selects.
async fn select(call: &Call) -> Result<Vec<Arc<Stored>>, ApiError> {
    call.accepted()?;
    let a = call.attributes();
    let res = call.state.storage.require("", &a.resource)?;
    let mut selection = Selection::parse(res, call.query.get("labelSelector"), call.query.get("fieldSelector"))?;
    if !a.name.is_empty() {
        selection.restrict_to_name(&a.name);
    }
    let mut objects = nodes::cached(&call.state, res, &a.namespace).await;
    objects.retain(|object| selection.matches(object));
    Ok(objects)
}

async fn reports(call: &Call, names: BTreeSet<&str>, with_containers: bool) -> ByNode<Arc<Report>> {
    let client = nodes::client(&call.state);
    let ask = |node| async move {
        let report = client.usage(&node, with_containers).await?;
        let is_stale = report.node.is_some_and(|usage| !trust::is_fresh(usage.time, Timestamp::now()));
        if is_stale { Err(Failure::Stale) } else { Ok(report) }
    };
    let names = names.into_iter().map(str::to_owned).collect();
    nodes::locate(&call.state, names, NotReady::Skip).await.ask(call, ask).await
}

/// Builds the metrics of a pod, if each container and sidecar of its spec runs and has been measured since it started.
/// An autoscaler would take a pod with a container missing as less busy, and a debugger as load.
fn pod_metrics(pod: &Value, report: &Report, now: Timestamp) -> Option<Value> {
    let key = (meta::namespace(pod), meta::name(pod));
    let first = report.containers.partition_point(|one| (one.namespace.as_str(), one.pod.as_str()) < key);
    let measured =
        report.containers[first..].iter().take_while(|one| (one.namespace.as_str(), one.pod.as_str()) == key);
    let sidecars = items(pod, &["spec", "initContainers"]).iter().filter(|init| init["restartPolicy"] == "Always");
    let names: Vec<&str> =
        items(pod, &["spec", "containers"]).iter().chain(sidecars).map(|one| str_at(one, &["name"])).collect();
    let usage_of = |name: &&str| {
        let lists = ["containerStatuses", "initContainerStatuses"].map(|list| items(pod, &["status", list]));
        let status = lists.into_iter().flatten().find(|status| status["name"] == *name)?;
        let started: Timestamp = str_at(status, &["state", "running", "startedAt"]).parse().ok()?;
        let usage = measured.clone().find(|one| one.container == *name)?.usage;
        // Both times are by the node's clock. An older sample is of an earlier pod of this name.
        (usage.time >= started).then_some(usage)
    };
    let usages: Vec<Usage> = names.iter().map(usage_of).collect::<Option<_>>()?;
    let mut metrics = envelope(pod, &usages, now)?;
    metrics["metadata"]["namespace"] = key.0.into();
    metrics["containers"] =
        names.iter().zip(&usages).map(|(name, usage)| json!({"name": name, "usage": amounts(usage)})).collect();
    Some(metrics)
}

/// Builds all but the amounts, unless a measurement is stale.
fn envelope(object: &Value, usages: &[Usage], now: Timestamp) -> Option<Value> {
    let oldest = usages.iter().map(|usage| usage.time).min().filter(|time| trust::is_fresh(*time, now))?;
    let window = Duration::from_millis(usages.iter().map(|usage| usage.window_millis).max()?);
    let mut metadata = json!({"name": meta::name(object), "creationTimestamp": time::rfc3339(now)});
    if let Some(labels) = meta::labels(object) {
        metadata["labels"] = labels.clone().into();
    }
    // Clients would fail to read the whole list for one node's absurd figure.
    (window < Duration::from_secs(3600) && oldest.as_second() < now.as_second() + 86_400)
        .then(|| json!({"metadata": metadata, "timestamp": time::rfc3339(oldest), "window": duration::to_text(window)}))
}

fn amounts(usage: &Usage) -> Value {
    let bytes = |bytes: u64| Quantity::from_bytes(i64::try_from(bytes).unwrap_or(i64::MAX)).to_string();
    let cpu = Quantity::parse(&format!("{}n", usage.nano_cores)).unwrap_or(Quantity::ZERO);
    let mut amounts = json!({"cpu": cpu.to_string(), "memory": bytes(usage.working_set_bytes)});
    if let Some(swap) = usage.swap_bytes {
        amounts["swap"] = bytes(swap).into();
    }
    amounts
}

fn respond(call: &Call, kind: &str, mut metrics: Vec<Value>) -> Result<Response, ApiError> {
    let a = call.attributes();
    if a.verb == "get" && metrics.is_empty() {
        return Err(ApiError::not_found(GROUP, &a.resource, &a.name));
    }
    let api_version = format!("{GROUP}/{}", a.version);
    for one in &mut metrics {
        (one["kind"], one["apiVersion"]) = (kind.into(), api_version.as_str().into());
    }
    let table = || super::table(&["Name", "CPU", "Memory", "Window"], metrics.iter().map(row));
    if let Some(response) = encode::table_if_asked(call, table, &metrics)? {
        return Ok(response);
    }
    if a.verb == "get" {
        return encode::value(call, 200, &metrics[0]);
    }
    let mut list = json!({"kind": format!("{kind}List"), "apiVersion": api_version, "metadata": {}});
    list["items"] = metrics.into();
    encode::value(call, 200, &list)
}

fn row(metrics: &Value) -> Value {
    let total = |resource: &str| {
        let parts = items(metrics, &["containers"]).iter().chain([metrics]);
        let amounts = parts.filter_map(|part| Quantity::parse(part["usage"][resource].as_str()?).ok());
        amounts.fold(Quantity::ZERO, Quantity::add).to_string()
    };
    json!([meta::name(metrics), total("cpu"), total("memory"), metrics["window"]])
}

#[cfg(test)]
mod tests {
    use super::*;
    use telemetry_api::usage::ContainerUsage;

    const STARTED: i64 = 1000;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn pod() -> Value {
        let running = |name| json!({"name": name, "state": {"running": {"startedAt": time::rfc3339(at(STARTED))}}});
        json!({"metadata": {"namespace": "n", "name": "p", "labels": {"a": "b"}},
            "spec": {"containers": [{"name": "main"}], "ephemeralContainers": [{"name": "debugger"}],
                "initContainers": [{"name": "init"}, {"name": "sidecar", "restartPolicy": "Always"}]},
            "status": {"containerStatuses": [running("main")], "initContainerStatuses": [running("sidecar")]}})
    }

    /// Takes the pod, the container and the second of each measurement.
    fn report(measured: &[(&str, &str, i64)]) -> Report {
        let container = |(pod, container, second): &(&str, &str, i64)| ContainerUsage {
            namespace: "n".into(),
            pod: (*pod).into(),
            container: (*container).into(),
            usage: Usage {
                time: at(*second),
                window_millis: 5500,
                nano_cores: 400_000,
                working_set_bytes: 3 << 20,
                swap_bytes: (*container == "main").then_some(4096),
            },
        };
        Report { node: None, containers: measured.iter().map(container).collect() }
    }

    #[test]
    fn a_pod_has_its_containers_and_sidecars_and_no_others() {
        let names = [("o", "main"), ("p", "debugger"), ("p", "init"), ("p", "sidecar"), ("p", "main"), ("q", "main")];
        let metrics = pod_metrics(&pod(), &report(&names.map(|(pod, name)| (pod, name, 1010))), at(1020)).unwrap();
        let want = json!({
            "metadata": {"namespace": "n", "name": "p", "labels": {"a": "b"},
                "creationTimestamp": "1970-01-01T00:17:00Z"},
            "timestamp": "1970-01-01T00:16:50Z", "window": "5.5s",
            "containers": [{"name": "main", "usage": {"cpu": "400u", "memory": "3Mi", "swap": "4Ki"}},
                {"name": "sidecar", "usage": {"cpu": "400u", "memory": "3Mi"}}]});
        assert_eq!(metrics, want);
        assert_eq!(row(&metrics), json!(["p", "800u", "6Mi", "5.5s"]));
    }

    #[test]
    fn partial_stale_and_earlier_samples_leave_the_whole_pod_out() {
        let both = |second| report(&[("p", "main", STARTED + 1), ("p", "sidecar", second)]);
        let mut waiting = pod();
        waiting["status"]["containerStatuses"][0]["state"] = json!({"waiting": {}});
        let mut absurd = both(STARTED);
        absurd.containers[0].usage.window_millis = u64::MAX;
        for (why, pod, report, now, is_shown) in [
            ("whole", pod(), both(STARTED), STARTED + 2, true),
            ("no sidecar", pod(), report(&[("p", "main", STARTED), ("q", "sidecar", STARTED)]), STARTED, false),
            ("an earlier pod", pod(), both(STARTED - 1), STARTED + 2, false),
            ("an hour old", pod(), both(STARTED), STARTED + 3600, false),
            ("not running", waiting, both(STARTED), STARTED + 2, false),
            ("absurd", pod(), absurd, STARTED + 2, false),
        ] {
            assert_eq!(pod_metrics(&pod, &report, at(now)).is_some(), is_shown, "{why}");
        }
    }
}
