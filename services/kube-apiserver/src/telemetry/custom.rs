//! custom.metrics.k8s.io: the present value of a metric of pods, of volume claims, or of the gateway's routes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_resources::errors::ApiError;
use api_resources::resource::Resource;
use apimachinery::quantity::Quantity;
use apimachinery::selector::LabelSelector;
use apimachinery::time;
use jiff::Timestamp;
use serde_json::{Value, json};
use telemetry_api::series::{Function, Query, Series};
use telemetry_api::{job, path};

use super::nodes::{self, NotReady};
use super::{parameters, trust};
use crate::authz::node::edges;
use crate::context::Call;
use crate::endpoints::encode;
use crate::proxy::telemetry::{Budget, Failure, Node};
use crate::state::State;
use crate::storage::Stored;
use crate::transport::body::Response;

pub const GROUP: &str = "custom.metrics.k8s.io";

const REQUEST_RATES: &[&str] = &["requests-per-second", "requests_per_second"];
const VOLUME_STATS: &[&str] = &[
    "kubelet_volume_stats_available_bytes",
    "kubelet_volume_stats_capacity_bytes",
    "kubelet_volume_stats_inodes",
    "kubelet_volume_stats_inodes_free",
    "kubelet_volume_stats_inodes_used",
    "kubelet_volume_stats_used_bytes",
];

/// The resources that have metrics, as paths name them.
const SUBJECTS: &[(&str, Subject)] = &[
    ("pods", Subject::Pod),
    ("persistentvolumeclaims", Subject::Claim),
    ("ingresses.networking.k8s.io", Subject::Route),
    ("httproutes.gateway.networking.k8s.io", Subject::Route),
    ("grpcroutes.gateway.networking.k8s.io", Subject::Route),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Subject {
    Pod,
    Claim,
    Route,
}

/// For each node to ask, the objects about which it is believed.
type Witnesses = BTreeMap<String, BTreeSet<String>>;
/// A time and a value.
type Point = (Timestamp, f64);

impl Subject {
    /// Returns the job of its series, and their label that names the object.
    fn job_and_label(self) -> (&'static str, &'static str) {
        match self {
            Subject::Pod => (job::PODS, "pod"),
            Subject::Claim => (job::KUBELET, "persistentvolumeclaim"),
            Subject::Route => (job::GATEWAY, "name"),
        }
    }

    fn fixed_metrics(self) -> &'static [&'static str] {
        match self {
            Subject::Pod => &[],
            Subject::Claim => VOLUME_STATS,
            Subject::Route => REQUEST_RATES,
        }
    }

    /// Lists the series that a metric may stand for. Those of pods are named as by prometheus-adapter's default rules.
    fn sources(self, metric: &str) -> Vec<(String, Function)> {
        match self {
            Subject::Pod if !metric.is_empty() => {
                let gauge = (!metric.ends_with("_total")).then(|| (metric.to_owned(), Function::Value));
                let counters = ["_total", "_seconds_total"].map(|end| (format!("{metric}{end}"), Function::Rate));
                gauge.into_iter().chain(counters).collect()
            }
            Subject::Claim if VOLUME_STATS.contains(&metric) => vec![(metric.into(), Function::Value)],
            Subject::Route if REQUEST_RATES.contains(&metric) => {
                vec![("gateway_route_requests_total".into(), Function::Rate)]
            }
            _ => Vec::new(),
        }
    }
}

/// Lists the metrics for discovery. Those of pods are missing, since only the nodes know them.
pub fn fixed_metrics() -> impl Iterator<Item = String> {
    SUBJECTS.iter().flat_map(|(name, subject)| subject.fixed_metrics().iter().map(move |one| format!("{name}/{one}")))
}

/// Serves `namespaces/NAMESPACE/RESOURCE/NAME/METRIC`, where the name `*` stands for a label selector.
pub async fn serve(call: &Call) -> Result<Response, ApiError> {
    let a = call.attributes();
    let metric = if a.resource == "metrics" { &a.name } else { &a.subresource };
    let missing = || ApiError::new(404, "NotFound", format!("{} {:?} has no metric {metric:?}", a.resource, a.name));
    let known = SUBJECTS.iter().find(|(name, _)| *name == a.resource && !a.namespace.is_empty());
    let subject = known.map(|known| known.1).filter(|one| !one.sources(metric).is_empty()).ok_or_else(missing)?;
    let selector = parameters::selector(&call.query, "metricLabelSelector")?;
    let (res, objects) = select(call).await?;
    let _seat = nodes::seat(call, "custom metrics")?;
    let witnesses = witnesses(&call.state, subject, &a.namespace, &objects).await?;
    let mut query = query(subject, res.kind(), &a.namespace, &selector);
    query.not_before = trust::horizon(call, a).await?.map(Timestamp::as_millisecond);
    let budget = Budget::default();
    let ask = |node: Node| {
        let mut query = query.clone();
        let names = witnesses.get(&node.name).into_iter().flatten().cloned().collect();
        query.labels.insert(subject.job_and_label().1.into(), names);
        first_found(&call.state, node, query, subject.sources(metric), &budget)
    };
    let names = witnesses.keys().map(ToString::to_string).collect();
    let answers = nodes::locate(&call.state, names, NotReady::Skip).await.ask(call, ask).await;
    answers.check_refusal()?;
    let points = combine(subject, &witnesses, &answers.found, &selector, Timestamp::now());
    let item = |object: &Arc<Stored>| {
        // An older sample is of an earlier object of this name.
        let point = points.get(object.name.as_str()).filter(|(time, _)| *time >= trust::created(object))?;
        let described =
            json!({"apiVersion": res.api_version(), "kind": res.kind(), "namespace": a.namespace, "name": object.name});
        Some(metric_value(&a.version, described, metric, *point))
    };
    let items: Vec<Value> = objects.iter().filter_map(item).collect();
    // Never an invented 0, on which an autoscaler would scale down: an idle route has a series, whose rate is 0.
    if items.is_empty() {
        return Err(missing());
    }
    let api_version = format!("{GROUP}/{}", a.version);
    encode::value(
        call,
        200,
        &json!({"kind": "MetricValueList", "apiVersion": api_version, "metadata": {}, "items": items}),
    )
}

async fn select(call: &Call) -> Result<(Arc<Resource>, Vec<Arc<Stored>>), ApiError> {
    let a = call.attributes();
    let (plural, group) = a.resource.split_once('.').unwrap_or((&a.resource, ""));
    let not_found = || ApiError::not_found(group, plural, &a.name);
    let res = call.state.storage.registry().lookup(group, "v1", plural).cloned().ok_or_else(not_found)?;
    let selector = parameters::selector(&call.query, "labelSelector")?;
    let mut objects = nodes::cached(&call.state, &res, &a.namespace).await;
    objects.retain(|one| if a.name == "*" { one.labels.are_selected_by(&selector) } else { one.name == a.name });
    if objects.is_empty() && a.name != "*" { Err(not_found()) } else { Ok((res, objects)) }
}

async fn witnesses(
    state: &State,
    subject: Subject,
    namespace: &str,
    objects: &[Arc<Stored>],
) -> Result<Witnesses, ApiError> {
    let mut witnesses = Witnesses::new();
    let mut add = |node: &str, name: &str| {
        witnesses.entry(node.into()).or_default().insert(name.into());
    };
    match subject {
        Subject::Pod => {
            objects.iter().for_each(|pod| trust::running_on(pod).iter().for_each(|node| add(node, &pod.name)))
        }
        Subject::Claim => {
            let names: BTreeSet<&str> = objects.iter().map(|claim| claim.name.as_str()).collect();
            for pod in nodes::cached(state, state.storage.require("", "pods")?, namespace).await {
                let Some(node) = trust::running_on(&pod) else { continue };
                let used = pod.edges.get_or_init(|| edges(&pod.object()));
                let claims = used.iter().filter_map(|edge| edge.strip_prefix("persistentvolumeclaims/"));
                claims.filter(|claim| names.contains(claim)).for_each(|claim| add(node, claim));
            }
        }
        // The gateway may run on any node.
        Subject::Route => {
            nodes::all(state).await?.iter().for_each(|node| objects.iter().for_each(|route| add(node, &route.name)));
        }
    }
    Ok(witnesses)
}

/// The nodes keep the labels that the selector needs, since their query has only a part of its operators.
fn query(subject: Subject, kind: &str, namespace: &str, selector: &LabelSelector) -> Query {
    let (job, label) = subject.job_and_label();
    let kind = (subject == Subject::Route).then_some(("kind", kind));
    let labels = [("job", job), ("namespace", namespace)].into_iter().chain(kind);
    let selected = selector.requirements().unwrap_or_default().iter().map(|requirement| requirement.key());
    Query {
        labels: labels.map(|(name, value)| (name.into(), vec![value.into()])).collect(),
        sum_by: Some(selected.chain([label]).map(str::to_owned).collect()),
        ..Query::default()
    }
}

async fn first_found(
    state: &State,
    node: Node,
    mut query: Query,
    sources: Vec<(String, Function)>,
    budget: &Budget,
) -> Result<Vec<Series>, Failure> {
    for source in sources {
        (query.name, query.function) = source;
        let series: Vec<Series> = nodes::client(state).ask(&node, path::SERIES, Some(&query), budget).await?;
        if !series.is_empty() {
            return Ok(series);
        }
    }
    Ok(Vec::new())
}

/// Makes one point for each object: of two items, an autoscaler would take only the last.
fn combine<'a>(
    subject: Subject,
    witnesses: &Witnesses,
    answers: &'a BTreeMap<String, Vec<Series>>,
    selector: &LabelSelector,
    now: Timestamp,
) -> BTreeMap<&'a str, Point> {
    let mut points: BTreeMap<&str, Point> = BTreeMap::new();
    for (node, series) in answers.iter().flat_map(|(node, all)| all.iter().map(move |series| (node, series))) {
        let label = |name: &str| series.labels.get(name).map(String::as_str);
        let name =
            label(subject.job_and_label().1).filter(|name| witnesses.get(node).is_some_and(|w| w.contains(*name)));
        let last =
            series.points.last().and_then(|(time, value)| Some((Timestamp::from_millisecond(*time).ok()?, *value)));
        let (Some(name), Some((time, value))) = (name, last) else { continue };
        if trust::is_fresh(time, now) && selector.matches_by(label) {
            // Each node that mounts a volume sees all of it.
            let merge = |other: f64| if subject == Subject::Claim { other.max(value) } else { other + value };
            let time = time.min(now);
            points
                .entry(name)
                .and_modify(|point| *point = (point.0.max(time), merge(point.1)))
                .or_insert((time, value));
        }
    }
    points
}

fn metric_value(version: &str, described: Value, metric: &str, (time, value): Point) -> Value {
    let value = Quantity::from_milli((value * 1000.0).round() as i64).to_string();
    let mut item = json!({"describedObject": described, "timestamp": time::rfc3339(time), "value": value});
    match version {
        "v1beta1" => item["metricName"] = metric.into(),
        _ => item["metric"] = json!({"name": metric}),
    }
    item
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_are_named_as_by_prometheus_adapter() {
        use Function::{Rate, Value};
        for (subject, metric, want) in [
            (Subject::Pod, "Jobs", &[("Jobs", Value), ("Jobs_total", Rate), ("Jobs_seconds_total", Rate)][..]),
            (Subject::Pod, "a_total", &[("a_total_total", Rate), ("a_total_seconds_total", Rate)]),
            (Subject::Pod, "", &[]),
            (Subject::Claim, "kubelet_volume_stats_inodes", &[("kubelet_volume_stats_inodes", Value)]),
            (Subject::Claim, "up", &[]),
            (Subject::Route, "requests-per-second", &[("gateway_route_requests_total", Rate)]),
        ] {
            let want: Vec<_> = want.iter().map(|(name, function)| ((*name).to_owned(), *function)).collect();
            assert_eq!(subject.sources(metric), want, "{metric}");
        }
    }

    #[test]
    fn fresh_and_selected_series_of_witnesses_make_one_value() {
        let now = Timestamp::from_second(4000).unwrap();
        // Node, object, the label `q`, age in seconds and value. Only n1 and n2 are believed, and only about `a`.
        type Given = (&'static str, &'static str, &'static str, i64, f64);
        let mixed: &[Given] = &[("n1", "a", "A", 0, 1.0), ("n1", "a", "B", 0, 2.0), ("n2", "a", "A", 9, 4.0)];
        let table: [(Subject, &str, &[Given], Option<f64>); 8] = [
            (Subject::Route, "", mixed, Some(7.0)),
            (Subject::Route, "", &[("n1", "a", "", 0, 0.0)], Some(0.0)),
            (Subject::Claim, "", mixed, Some(4.0)),
            (Subject::Pod, "q=A", mixed, Some(5.0)),
            (Subject::Pod, "q notin (A)", mixed, Some(2.0)),
            (Subject::Pod, "!q", mixed, None),
            (Subject::Pod, "", &[("n1", "a", "", 3600, 1.0)], None),
            (Subject::Pod, "", &[("n3", "a", "", 0, 1.0), ("n1", "b", "", 0, 1.0)], None),
        ];
        let witnesses = Witnesses::from(["n1", "n2"].map(|node| (node.into(), ["a".into()].into())));
        for (subject, selector, given, want) in table {
            let mut answers: BTreeMap<String, Vec<Series>> = BTreeMap::new();
            for (node, name, q, age, value) in given {
                let labels = [(subject.job_and_label().1, *name), ("q", q)].map(|(a, b)| (a.into(), b.into())).into();
                let points = vec![(now.as_millisecond() - age * 1000, *value)];
                answers.entry((*node).into()).or_default().push(Series { labels, points });
            }
            let points = combine(subject, &witnesses, &answers, &LabelSelector::parse(selector).unwrap(), now);
            assert_eq!(points, want.map(|value| ("a", (now, value))).into_iter().collect(), "{selector} {given:?}");
        }
    }

    #[test]
    fn the_versions_name_the_metric_differently() {
        let of = |version| metric_value(version, json!({}), "m", (Timestamp::UNIX_EPOCH, 1.2346));
        assert_eq!((&of("v1beta1")["metricName"], &of("v1beta1")["value"]), (&json!("m"), &json!("1235m")));
        assert_eq!(of("v1beta2")["metric"], json!({"name": "m"}));
    }
}
