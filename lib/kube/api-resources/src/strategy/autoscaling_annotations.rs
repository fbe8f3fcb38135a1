//! Converts metrics to and from the annotations of autoscaling/v1, which use a flat layout and other field names than
//! v2. One table drives both directions.

use serde_json::{Map, Value};

/// The list that a metric belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum List {
    /// Targets, as in `spec.metrics`.
    Target,
    /// Observed values, as in `status.currentMetrics`.
    Current,
}

impl List {
    /// Returns the replacement for `@` in [`SOURCES`].
    fn word(self) -> &'static str {
        match self {
            Self::Target => "target",
            Self::Current => "current",
        }
    }
}

/// Pairs of v1 field name and v2 JSON pointer.
type Fields = &'static [(&'static str, &'static str)];

/// Metric type, its source field, the quantity that v1 always includes (in spec and in status), and the field mapping.
const SOURCES: [(&str, &str, [&str; 2], Fields); 5] = [
    (
        "Object",
        "object",
        ["targetValue", "currentValue"],
        &[
            ("target", "/describedObject"),
            ("metricName", "/metric/name"),
            ("selector", "/metric/selector"),
            ("@Value", "/@/value"),
            ("averageValue", "/@/averageValue"),
        ],
    ),
    (
        "Pods",
        "pods",
        ["targetAverageValue", "currentAverageValue"],
        &[("metricName", "/metric/name"), ("selector", "/metric/selector"), ("@AverageValue", "/@/averageValue")],
    ),
    (
        "Resource",
        "resource",
        ["", "currentAverageValue"],
        &[("name", "/name"), ("@AverageUtilization", "/@/averageUtilization"), ("@AverageValue", "/@/averageValue")],
    ),
    (
        "ContainerResource",
        "containerResource",
        ["", "currentAverageValue"],
        &[
            ("name", "/name"),
            ("container", "/container"),
            ("@AverageUtilization", "/@/averageUtilization"),
            ("@AverageValue", "/@/averageValue"),
        ],
    ),
    (
        "External",
        "external",
        ["", "currentValue"],
        &[
            ("metricName", "/metric/name"),
            ("metricSelector", "/metric/selector"),
            ("@Value", "/@/value"),
            ("@AverageValue", "/@/averageValue"),
        ],
    ),
];

/// Converts a v2 metric to v1. Unknown types are left unchanged.
pub fn to_v1(metric: &Value, list: List) -> Value {
    let Some((kind, source, displayed, fields)) = SOURCES.iter().find(|s| metric["type"] == s.0) else {
        return metric.clone();
    };
    let mut flat = Map::new();
    for (name, pointer) in *fields {
        let found = metric[source].pointer(&pointer.replace('@', list.word()));
        if let Some(value) = found.filter(|v| !v.is_null()) {
            flat.insert(name.replace('@', list.word()), value.clone());
        }
    }
    let displayed = displayed[usize::from(list == List::Current)];
    if !displayed.is_empty() && !flat.contains_key(displayed) {
        flat.insert(displayed.into(), "0".into());
    }
    serde_json::json!({"type": kind, *source: flat})
}

/// Converts a v1 metric to v2. Unknown types are left unchanged.
pub fn to_v2(metric: &Value, list: List) -> Value {
    let Some((kind, source, _, fields)) = SOURCES.iter().find(|s| metric["type"] == s.0) else {
        return metric.clone();
    };
    let mut nested = Value::Object(Map::new());
    for (name, pointer) in *fields {
        let Some(value) = metric[source].get(name.replace('@', list.word())).filter(|v| !v.is_null()) else { continue };
        let mut place = &mut nested;
        for step in pointer.replace('@', list.word()).split('/').skip(1) {
            place = &mut place[step];
        }
        *place = value.clone();
    }
    if list == List::Target {
        let target = &nested["target"];
        let kind = match (target.get("averageUtilization"), target.get("averageValue")) {
            (Some(_), _) => "Utilization",
            (None, Some(_)) => "AverageValue",
            (None, None) => "Value",
        };
        nested["target"]["type"] = kind.into();
    }
    serde_json::json!({"type": kind, *source: nested})
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn versions_are_equivalent() {
        let cases = [
            (
                List::Target,
                json!({"type": "Resource", "resource": {"name": "memory", "targetAverageUtilization": 60}}),
                json!({"type": "Resource", "resource": {"name": "memory", "target": {"type": "Utilization", "averageUtilization": 60}}}),
            ),
            (
                List::Target,
                json!({"type": "Pods", "pods": {"metricName": "m", "targetAverageValue": "5"}}),
                json!({"type": "Pods", "pods": {"metric": {"name": "m"}, "target": {"type": "AverageValue", "averageValue": "5"}}}),
            ),
            (
                List::Target,
                json!({"type": "Object", "object": {"target": {"kind": "Service", "name": "s"}, "metricName": "m", "targetValue": "7"}}),
                json!({"type": "Object", "object": {"describedObject": {"kind": "Service", "name": "s"}, "metric": {"name": "m"},
                    "target": {"type": "Value", "value": "7"}}}),
            ),
            (
                List::Target,
                json!({"type": "External", "external": {"metricName": "m", "metricSelector": {"matchLabels": {"a": "b"}}, "targetAverageValue": "1"}}),
                json!({"type": "External", "external": {"metric": {"name": "m", "selector": {"matchLabels": {"a": "b"}}},
                    "target": {"type": "AverageValue", "averageValue": "1"}}}),
            ),
            (
                List::Current,
                json!({"type": "ContainerResource", "containerResource": {"name": "cpu", "container": "c", "currentAverageValue": "9m"}}),
                json!({"type": "ContainerResource", "containerResource": {"name": "cpu", "container": "c", "current": {"averageValue": "9m"}}}),
            ),
        ];
        for (list, older, newer) in cases {
            assert_eq!(to_v2(&older, list), newer);
            assert_eq!(to_v1(&newer, list), older);
        }
        let displayed = to_v1(&json!({"type": "External", "external": {"metric": {"name": "m"}}}), List::Current);
        assert_eq!(displayed["external"], json!({"metricName": "m", "currentValue": "0"}));
    }
}
