//! `alerts`: those that fire on any node.

use std::collections::{BTreeMap, HashSet};

use api_resources::errors::ApiError;
use apimachinery::time;
use jiff::Timestamp;
use serde_json::{Value, json};
use telemetry_api::alerts::Alert;
use telemetry_api::path;

use super::nodes::{self, NotReady};
use super::{parameters, trust};
use crate::context::Call;
use crate::endpoints::encode;
use crate::proxy::telemetry::Budget;
use crate::transport::body::Response;

pub async fn serve(call: &Call) -> Result<Response, ApiError> {
    let a = call.attributes();
    parameters::check_known(&call.query, &["labelSelector"])?;
    let selector = parameters::selector(&call.query, "labelSelector")?;
    let _seat = nodes::seat(call, "alerts")?;
    let horizon = trust::horizon(call, a).await?;
    let not_ready = if a.namespace.is_empty() { NotReady::Ask } else { NotReady::Skip };
    let budget = &Budget::default();
    let ask = |node| async move { nodes::client(&call.state).ask(&node, path::ALERTS, None::<&()>, budget).await };
    let located = nodes::locate(&call.state, nodes::all(&call.state).await?, not_ready).await;
    let mut answers = located.ask(call, ask).await;
    let is_foreign = |node: &str, namespace: &str, pod: &str| {
        trust::foreign_since(&call.state.storage, node, namespace, pod).is_some()
    };
    let mut alerts = merge(std::mem::take(&mut answers.found), &a.namespace, horizon, is_foreign);
    alerts.retain(|alert| {
        let labels = labels(alert);
        selector.matches_by(|name| labels[name].as_str())
    });
    let api_version = format!("{}/{}", a.group, a.version);
    let items: Vec<Value> = alerts.iter().map(|alert| object(alert, &api_version)).collect();
    let table = || super::table(&["Name", "Severity", "Since", "Description", "Remedy"], alerts.iter().map(row));
    if let Some(response) = encode::table_if_asked(call, table, &items)? {
        return Ok(response);
    }
    let list = json!({"kind": "AlertList", "apiVersion": api_version, "metadata": {}, "items": items,
        "leftOut": answers.reasons()});
    encode::value(call, 200, &list)
}

/// Lists each alert once, the gravest first. `is_foreign` takes a node, a namespace and a pod.
fn merge(
    answers: BTreeMap<String, Vec<Alert>>,
    namespace: &str,
    horizon: Option<Timestamp>,
    is_foreign: impl Fn(&str, &str, &str) -> bool,
) -> Vec<Alert> {
    let is_shown = |node: &str, alert: &Alert| {
        let label = |name: &str| alert.labels.get(name).map_or("", String::as_str);
        (namespace.is_empty() || label("namespace") == namespace)
            && horizon.is_none_or(|horizon| alert.since >= horizon)
            && !is_foreign(node, label("namespace"), label("pod"))
    };
    let mut alerts = Vec::new();
    for (node, all) in answers {
        alerts.extend(all.into_iter().filter(|alert| is_shown(&node, alert)));
    }
    alerts.sort_by(|a, b| (a.severity, &a.name, &a.labels, a.since).cmp(&(b.severity, &b.name, &b.labels, b.since)));
    let mut seen = HashSet::new();
    alerts.retain(|alert| seen.insert((alert.name.clone(), alert.labels.clone())));
    alerts
}

/// Returns the labels that Alertmanager would show.
fn labels(alert: &Alert) -> Value {
    let mut labels = json!(alert.labels);
    (labels["alertname"], labels["severity"]) = (json!(alert.name), json!(alert.severity));
    labels
}

/// Adds what kubectl needs to print an alert.
fn object(alert: &Alert, api_version: &str) -> Value {
    let mut object = json!(alert);
    (object["kind"], object["apiVersion"]) = ("Alert".into(), api_version.into());
    object["metadata"] = json!({"name": alert.name, "labels": labels(alert)});
    if let Some(namespace) = alert.labels.get("namespace") {
        object["metadata"]["namespace"] = namespace.as_str().into();
    }
    object
}

fn row(alert: &Alert) -> Value {
    json!([alert.name, alert.severity, time::rfc3339(alert.since), alert.description, alert.remedy])
}

#[cfg(test)]
mod tests {
    use super::*;
    use telemetry_api::alerts::Severity;

    #[test]
    fn a_tenant_sees_the_alerts_of_its_own_time_and_namespace() {
        let alert = |name: &str, severity, namespace: &str, pod: &str, since| Alert {
            name: name.into(),
            severity,
            labels: [("namespace".into(), namespace.into()), ("pod".into(), pod.into())].into(),
            description: String::new(),
            remedy: String::new(),
            since: Timestamp::from_second(since).unwrap(),
        };
        let both = alert("Both", Severity::Warning, "n", "", 20);
        let n1 = vec![both.clone(), alert("Early", Severity::Warning, "n", "", 5)];
        let n2 = vec![
            both,
            alert("Forged", Severity::Critical, "n", "p", 20),
            alert("Other", Severity::Critical, "o", "", 20),
        ];
        let answers = BTreeMap::from([("n1".to_owned(), n1), ("n2".to_owned(), n2)]);
        for (namespace, horizon, want) in
            [("", None, "Other Both Early"), ("n", Timestamp::from_second(10).ok(), "Both")]
        {
            let alerts = merge(answers.clone(), namespace, horizon, |_, _, pod| pod == "p");
            assert_eq!(alerts.iter().map(|alert| alert.name.as_str()).collect::<Vec<_>>().join(" "), want);
        }
    }
}
