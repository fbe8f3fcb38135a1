//! `series`: the typed query of the nodes' history.

use std::collections::BTreeMap;

use api_resources::errors::ApiError;
use apimachinery::duration;
use jiff::Timestamp;
use serde::Serialize;
use telemetry_api::series::{Function, Labels, Query, Range, Series};
use telemetry_api::{exposition, path};

use super::nodes::{self, NotReady};
use super::parameters::{self, invalid, optional};
use super::trust;
use crate::context::Call;
use crate::proxy::telemetry::Budget;
use crate::transport::body::Response;
use crate::transport::query::Query as Parameters;
use crate::transport::respond;

const PARAMETERS: &[&str] = &["name", "label", "start", "end", "step", "function", "sumBy", "node"];
/// A node compares each series with all of them.
const LABELS_MAX: usize = 128;
/// The most instants of a range, as in Prometheus.
const STEPS_MAX: i64 = 11_000;
/// Without `step`, a range has about so many instants, but hardly more than there are scrapes.
const STEPS: i64 = 240;
const SHORTEST_DEFAULT_STEP: i64 = 15_000;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SeriesList<'a> {
    kind: &'static str,
    api_version: String,
    items: Vec<Series>,
    left_out: BTreeMap<&'a str, String>,
}

pub async fn serve(call: &Call) -> Result<Response, ApiError> {
    let a = call.attributes();
    let mut query = parse(&call.query, &a.namespace, Timestamp::now())?;
    let _seat = nodes::seat(call, "series")?;
    query.not_before = trust::horizon(call, a).await?.map(Timestamp::as_millisecond);
    let located = match parameters::repeated(&call.query, "node") {
        named if named.is_empty() => nodes::locate(&call.state, nodes::all(&call.state).await?, NotReady::Skip).await,
        named => nodes::locate(&call.state, named, NotReady::Ask).await,
    };
    let (question, budget) = (&for_nodes(&query), &Budget::default());
    let ask = |node| async move { nodes::client(&call.state).ask(&node, path::SERIES, Some(question), budget).await };
    let mut answers = located.ask(call, ask).await;
    answers.check_refusal()?;
    let foreign_since = |node: &str, namespace: &str, pod: &str| {
        trust::foreign_since(&call.state.storage, node, namespace, pod).map(Timestamp::as_millisecond)
    };
    let items = merge(&query, std::mem::take(&mut answers.found), foreign_since);
    let api_version = format!("{}/{}", a.group, a.version);
    let list = SeriesList { kind: "SeriesList", api_version, items, left_out: answers.reasons() };
    Ok(respond::bytes(200, serde_json::to_vec(&list).map_err(ApiError::internal)?))
}

fn parse(given: &Parameters, namespace: &str, now: Timestamp) -> Result<Query, ApiError> {
    parameters::check_known(given, PARAMETERS)?;
    let name = given.get("name");
    if !is_name(name) {
        return Err(invalid("name", "must be the name of a metric"));
    }
    let mut labels: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for pair in given.all("label") {
        let parts = pair.split_once('=').filter(|(label, value)| is_name(label) && !value.starts_with('~'));
        let (label, value) = parts.ok_or_else(|| invalid("label", "must be NAME=VALUE; there is no != or =~"))?;
        labels.entry(label.into()).or_default().push(value.into());
    }
    if !namespace.is_empty() {
        let own = labels.insert("namespace".into(), vec![namespace.into()]);
        if own.into_iter().flatten().any(|value| value != namespace) {
            return Err(invalid("label", "the namespace must be that of the path"));
        }
    }
    let function = match given.get("function") {
        "" | "value" => Function::Value,
        "rate" => Function::Rate,
        _ => return Err(invalid("function", "must be value or rate")),
    };
    let kept = given.all("sumBy").flat_map(|list| list.split(',')).filter(|label| !label.is_empty());
    let sum_by: Option<Vec<_>> = given.has("sumBy").then(|| kept.map(str::to_owned).collect());
    for (name, count) in [("label", given.all("label").count()), ("sumBy", sum_by.iter().flatten().count())] {
        if count > LABELS_MAX {
            return Err(invalid(name, format_args!("must have at most {LABELS_MAX} entries")));
        }
    }
    Ok(Query { name: name.into(), labels, range: range(given, now)?, function, sum_by, not_before: None })
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && exposition::name(text) == text
}

fn range(given: &Parameters, now: Timestamp) -> Result<Option<Range>, ApiError> {
    let Some(start) = optional(given, "start")?.map(Timestamp::as_millisecond) else {
        let stray = ["end", "step"].into_iter().find(|name| !given.get(name).is_empty());
        return stray.map_or(Ok(None), |name| Err(invalid(name, "needs start")));
    };
    let end = optional(given, "end")?.unwrap_or(now).as_millisecond();
    let step = match given.get("step") {
        "" => ((end - start) / STEPS).max(SHORTEST_DEFAULT_STEP),
        text => duration::parse(text).map_err(|why| invalid("step", why))?.as_millis().try_into().unwrap_or(i64::MAX),
    };
    if end < start {
        return Err(invalid("start", "must not be after end"));
    }
    if step == 0 || (end - start) / step >= STEPS_MAX {
        return Err(invalid("step", format_args!("must be long enough for at most {STEPS_MAX} points")));
    }
    Ok(Some(Range { start, end, step }))
}

/// A sum about certain pods keeps their names, so that [`merge`] can tell whether they are the node's.
fn for_nodes(query: &Query) -> Query {
    let mut question = query.clone();
    if let Some(kept) = &mut question.sum_by
        && (query.labels.contains_key("pod") || kept.iter().any(|label| label == "pod"))
    {
        kept.extend(["namespace", "pod"].map(str::to_owned));
        kept.sort();
        kept.dedup();
    }
    question
}

/// Drops what a node cannot know or was not asked, and adds up over the nodes. `foreign_since` takes a node, a
/// namespace and a pod.
fn merge(
    query: &Query,
    answers: BTreeMap<String, Vec<Series>>,
    foreign_since: impl Fn(&str, &str, &str) -> Option<i64>,
) -> Vec<Series> {
    let mut merged: BTreeMap<Labels, BTreeMap<i64, f64>> = BTreeMap::new();
    for (node, all) in answers {
        for Series { mut labels, points } in all {
            let is_asked =
                |(name, values): (&String, &Vec<String>)| labels.get(name).is_none_or(|v| values.contains(v));
            if !query.labels.iter().all(is_asked) {
                continue;
            }
            let namespace = labels.get("namespace").or_else(|| query.labels.get("namespace")?.first());
            let pod = labels.get("pod").or_else(|| query.labels.get("pod")?.first());
            let end = namespace.zip(pod).and_then(|(namespace, pod)| foreign_since(&node, namespace, pod));
            let believed = query.not_before.unwrap_or(i64::MIN)..end.unwrap_or(i64::MAX);
            labels.insert("node".into(), node.clone());
            labels.retain(|name, _| query.sum_by.as_ref().is_none_or(|kept| kept.contains(name)));
            let sums = merged.entry(labels).or_default();
            for (time, value) in points.into_iter().filter(|(time, _)| believed.contains(time)) {
                // The latest points of different nodes have different times.
                let other = if query.range.is_none() { sums.pop_last() } else { sums.remove_entry(&time) };
                let (other_time, other_value) = other.unwrap_or((time, 0.0));
                sums.insert(time.max(other_time), value + other_value);
            }
        }
    }
    let series = merged.into_iter().map(|(labels, sums)| Series {
        labels,
        points: sums.into_iter().filter(|(_, value)| value.is_finite()).collect(),
    });
    series.filter(|series| !series.points.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn parsed(text: &str) -> Result<Query, ApiError> {
        parse(&Parameters::parse(Some(text)), "n", Timestamp::from_second(86_400).unwrap())
    }

    #[test]
    fn parameters_become_a_query_of_one_namespace() {
        let query =
            parsed("name=up&label=a=b=c&label=a=d&start=1970-01-01T00:00:00Z&function=rate&sumBy=a,pod").unwrap();
        let want = json!({"name": "up", "labels": {"a": ["b=c", "d"], "namespace": ["n"]}, "function": "rate",
            "range": {"start": 0, "end": 86_400_000, "step": 360_000}, "sumBy": ["a", "pod"], "notBefore": null});
        assert_eq!(json!(query), want);
        assert_eq!(for_nodes(&query).sum_by.unwrap(), ["a", "namespace", "pod"]);
        assert_eq!(for_nodes(&parsed("name=up&sumBy=").unwrap()).sum_by, Some(Vec::new()));
    }

    #[test]
    fn errors_name_the_parameter() {
        for (text, want) in [
            ("", "name: "),
            ("name=up{a}", "name: "),
            ("name=up&labels=a", "labels: unknown"),
            ("name=up&label=a", "label: "),
            ("name=up&label=a!=b", "label: "),
            ("name=up&label=a=~b", "label: "),
            (&format!("name=up&sumBy={}", "a,".repeat(LABELS_MAX + 1)), "sumBy: "),
            ("name=up&label=namespace=n&label=namespace=other", "label: "),
            ("name=up&function=sum", "function: "),
            ("name=up&step=1m", "step: needs start"),
            ("name=up&start=yesterday", "start: "),
            ("name=up&start=1971-01-01T00:00:00Z", "start: "),
            ("name=up&start=1970-01-01T00:00:00Z&step=1s", "step: "),
            ("name=up&start=1970-01-01T00:00:00Z&step=0", "step: "),
        ] {
            let error = parsed(text).unwrap_err();
            assert!(error.code() == 400 && error.to_string().starts_with(want), "{text}: {error}");
        }
    }

    #[test]
    fn believed_points_are_added_up() {
        let series = |pod: &str, node: &str, points: Value| {
            let labels = json!({"namespace": "n", "pod": pod, "node": node});
            json!({"labels": labels, "points": points})
        };
        let foreign = json!({"labels": {"namespace": "other"}, "points": [[20, 64.0]]});
        // The pod `a` has been on n1 since 25, and the namespace exists since 10.
        let merged = |text: &str, n1: Value, n2: Value| {
            let answers = json!({"n1": [series("a", "n1", n1), foreign], "n2": [series("a", "n1", n2)]});
            let query = Query { not_before: Some(10), ..parsed(text).unwrap() };
            json!(merge(&query, serde_json::from_value(answers).unwrap(), |node, _, _| (node != "n1").then_some(25)))
        };
        let over_time = |more: &str| {
            let text = format!("name=up&start=1970-01-01T00:00:00Z&{more}");
            merged(&text, json!([[5, 1], [20, 2], [30, 4]]), json!([[20, 8], [30, 16]]))
        };
        let apart = json!([series("a", "n1", json!([[20, 2.0], [30, 4.0]])), series("a", "n2", json!([[20, 8.0]]))]);
        assert_eq!(over_time(""), apart);
        assert_eq!(over_time("sumBy=pod"), json!([{"labels": {"pod": "a"}, "points": [[20, 10.0], [30, 4.0]]}]));
        let latest = merged("name=up&sumBy=", json!([[22, 1]]), json!([[21, 2]]));
        assert_eq!(latest, json!([{"labels": {}, "points": [[22, 3.0]]}]));
    }
}
