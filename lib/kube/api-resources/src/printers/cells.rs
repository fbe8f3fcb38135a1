//! Cell formatters shared by several kinds.

use apimachinery::{meta, time};
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use crate::strategy::tree::{at, int_at, items, map_at, str_at};

/// Placeholder for an absent value.
pub const NONE: &str = "<none>";
const UNKNOWN: &str = "<unknown>";

pub fn name(object: &Value) -> Value {
    json!(meta::name(object))
}

/// Formats the time since creation.
pub fn age(object: &Value, now: Timestamp) -> Value {
    json!(since(meta::creation_timestamp(object), now))
}

/// Formats the time since an RFC 3339 timestamp, or `<unknown>`.
pub fn since(moment: &str, now: Timestamp) -> String {
    match time::parse_rfc3339(moment) {
        Ok(then) => human_duration(now.as_second() - then.as_second()),
        Err(_) => UNKNOWN.to_owned(),
    }
}

/// Formats a duration with at most two units, less precisely the longer it is.
pub fn human_duration(seconds: i64) -> String {
    let pair = |big: i64, unit: &str, small: i64, sub: &str| {
        if small == 0 { format!("{big}{unit}") } else { format!("{big}{unit}{small}{sub}") }
    };
    let minutes = seconds / 60;
    let hours = seconds / 3600;
    let days = hours / 24;
    match seconds {
        i64::MIN..=-2 => "<invalid>".to_owned(),
        -1..=0 => "0s".to_owned(),
        _ if seconds < 120 => format!("{seconds}s"),
        _ if minutes < 10 => pair(minutes, "m", seconds % 60, "s"),
        _ if minutes < 180 => format!("{minutes}m"),
        _ if hours < 8 => pair(hours, "h", minutes % 60, "m"),
        _ if hours < 48 => format!("{hours}h"),
        _ if hours < 192 => pair(days, "d", hours % 24, "h"),
        _ if days < 730 => format!("{days}d"),
        _ if days < 2920 => pair(days / 365, "y", days % 365, "d"),
        _ => format!("{}y", days / 365),
    }
}

/// A string field, or `<none>`.
pub fn or_none(object: &Value, path: &[&str]) -> Value {
    match str_at(object, path) {
        "" => json!(NONE),
        text => json!(text),
    }
}

/// A number, zero when missing.
pub fn int(object: &Value, path: &[&str]) -> Value {
    json!(int_at(object, path).unwrap_or(0))
}

/// Returns the wide columns Containers and Images for the pod spec at the path `spec`.
pub fn template(object: &Value, spec: &[&str]) -> [Value; 2] {
    let containers = items(at(object, spec).unwrap_or(&Value::Null), &["containers"]);
    let join = |field: &str| json!(containers.iter().map(|c| str_at(c, &[field])).collect::<Vec<_>>().join(","));
    [join("name"), join("image")]
}

/// A map as `a=b,c=d`, or `<none>`.
pub fn pairs(map: Option<&Map<String, Value>>) -> String {
    let list: Vec<String> =
        map.into_iter().flatten().map(|(k, v)| format!("{k}={}", v.as_str().unwrap_or_default())).collect();
    if list.is_empty() { NONE.to_owned() } else { list.join(",") }
}

/// Formats a label selector in `-l` syntax, or `<none>` if it is missing or empty.
pub fn selector(selector: Option<&Value>) -> String {
    let Some(selector) = selector else { return NONE.to_owned() };
    let mut parts: Vec<(String, String)> = Vec::new();
    for (k, v) in map_at(selector, &["matchLabels"]).into_iter().flatten() {
        parts.push((k.clone(), format!("{k}={}", v.as_str().unwrap_or_default())));
    }
    for e in items(selector, &["matchExpressions"]) {
        let key = str_at(e, &["key"]);
        let mut values: Vec<&str> = items(e, &["values"]).iter().filter_map(Value::as_str).collect();
        values.sort_unstable();
        let values = values.join(",");
        let text = match str_at(e, &["operator"]) {
            "In" => format!("{key} in ({values})"),
            "NotIn" => format!("{key} notin ({values})"),
            "Exists" => key.to_owned(),
            _ => format!("!{key}"),
        };
        parts.push((key.to_owned(), text));
    }
    parts.sort();
    let text = parts.into_iter().map(|(_, t)| t).collect::<Vec<_>>().join(",");
    if text.is_empty() { NONE.to_owned() } else { text }
}

/// Joins at most `max` items and counts the rest.
pub fn first_few(list: &[String], max: usize, empty: &str) -> String {
    if list.is_empty() {
        return empty.to_owned();
    }
    let formatted = list[..list.len().min(max)].join(",");
    if list.len() > max { format!("{formatted} + {} more...", list.len() - max) } else { formatted }
}
