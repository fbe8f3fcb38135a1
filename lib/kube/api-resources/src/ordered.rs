//! Serializes JSON in upstream's field order, for all responses that are not stored objects: errors, discovery, keys
//! and versions. Users read these, and scripts compare them byte for byte.

use apimachinery::go_json;
use serde::Serialize;
use serde::ser::SerializeMap;
use serde_json::ser::PrettyFormatter;
use serde_json::{Serializer, Value};

/// Order of top-level fields.
#[rustfmt::skip]
const OUTER: &[&str] = &[
    "kind", "apiVersion", "metadata", "spec", "status", "message", "reason", "details", "code",
    "columnDefinitions", "rows", "groupVersion", "resources", "groups",
];
/// Order of nested fields. Unlisted fields come last, sorted by name.
#[rustfmt::skip]
const INNER: &[&str] = &[
    // Resources and groups, references to objects, metadata
    "name", "generateName", "singularName", "namespaced", "namespace", "group", "groupVersion", "version", "kind", "uid",
    "resourceVersion", "generation", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds", "labels",
    "annotations", "ownerReferences", "finalizers", "managedFields", "verbs", "shortNames", "categories",
    "storageVersionHash", "versions", "preferredVersion", "serverAddressByClientCIDRs", "clientCIDR", "serverAddress",
    // Selectors
    "matchLabels", "matchExpressions", "key", "operator", "values",
    // Causes of failures
    "causes", "reason", "message", "field", "retryAfterSeconds",
    // JSON Web Keys (RFC 7517) and OpenID discovery
    "issuer", "jwks_uri", "response_types_supported", "subject_types_supported", "id_token_signing_alg_values_supported",
    "use", "kty", "kid", "crv", "alg", "x", "y", "n", "e",
    // The server's version
    "major", "minor", "emulationMajor", "emulationMinor", "minCompatibilityMajor", "minCompatibilityMinor",
    "gitVersion", "gitCommit", "gitTreeState", "buildDate", "goVersion", "compiler", "platform",
];
/// Maps with user-defined keys, which stay sorted by name.
const MAPS: &[&str] = &["labels", "annotations", "matchLabels"];

/// Serializes a response without whitespace.
pub fn compact(value: &Value) -> Vec<u8> {
    let mut text = Vec::new();
    go_json::write(&Outer(value), &mut text);
    text
}

/// Serializes a response with two-space indentation.
pub fn pretty(value: &Value) -> Vec<u8> {
    indented(&Outer(value), b"  ")
}

/// Pretty-prints a value with Go's HTML escaping.
pub fn indented(value: &impl Serialize, indent: &[u8]) -> Vec<u8> {
    let mut text = Vec::new();
    // Serializing JSON values cannot fail.
    let _ = value.serialize(&mut Serializer::with_formatter(&mut text, PrettyFormatter::with_indent(indent)));
    let mut escaped = Vec::with_capacity(text.len());
    for byte in text {
        match byte {
            // These occur only in strings, where Go escapes them.
            b'&' | b'<' | b'>' => escaped.extend_from_slice(format!("\\u{byte:04x}").as_bytes()),
            _ => escaped.push(byte),
        }
    }
    escaped
}

/// Serializes a top-level value in [`OUTER`] order.
struct Outer<'a>(&'a Value);

impl Serialize for Outer<'_> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut members = members(Some(self.0));
        if members.is_empty() {
            return self.0.serialize(serializer);
        }
        members.sort_by_key(|(key, _)| rank(OUTER, key));
        serializer.collect_map(members.into_iter().map(|(key, value)| (key, Inner(value))))
    }
}

/// Serializes a nested value in upstream's order.
pub struct Inner<'a>(pub &'a Value);

impl Serialize for Inner<'_> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Value::Object(_) => {
                let mut out = serializer.serialize_map(None)?;
                for (key, value) in members(Some(self.0)) {
                    if MAPS.contains(&key.as_str()) {
                        out.serialize_entry(key, value)?;
                    } else {
                        out.serialize_entry(key, &Inner(value))?;
                    }
                }
                out.end()
            }
            Value::Array(list) => serializer.collect_seq(list.iter().map(Inner)),
            other => other.serialize(serializer),
        }
    }
}

/// Returns the fields of a nested object in upstream's order; empty for other values.
pub fn members(value: Option<&Value>) -> Vec<(&String, &Value)> {
    let mut members: Vec<_> = value.and_then(Value::as_object).into_iter().flatten().collect();
    members.sort_by_key(|(key, _)| rank(INNER, key));
    members
}

fn rank(list: &[&str], key: &str) -> usize {
    list.iter().position(|known| *known == key).unwrap_or(list.len())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn field_order_matches_upstream() {
        let selector = json!({"spec": {"matchLabels": {"x": "1", "a": "2"}, "kind": "Any"}});
        assert_eq!(compact(&selector), br#"{"spec":{"kind":"Any","matchLabels":{"a":"2","x":"1"}}}"#);
        let version = json!({"minor": "35", "gitVersion": "<v1>", "major": "1", "zone": [], "data": {}});
        let want = "{\n  \"major\": \"1\",\n  \"minor\": \"35\",\n  \"gitVersion\": \"\\u003cv1\\u003e\",\n  \"data\": {},\n  \"zone\": []\n}";
        assert_eq!(String::from_utf8_lossy(&pretty(&version)), want);
    }
}
