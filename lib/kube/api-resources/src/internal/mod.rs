//! Formats values in error messages like upstream's internal types: with Go's field names and order, and including
//! unset fields. Users read and search for these messages.
//!
//! `types.txt` lists the types that appear in messages. Other values are shown in their wire form.

mod diff;

use apimachinery::go_json;
use apimachinery::schema::{Schemas, Shape, TypeRef, builtin};
use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::{Map, Value, json};

use crate::ordered;

const TYPES: &str = include_str!("types.txt");
/// PodSpec fields that the internal type keeps in the security context.
const HOST_NAMESPACE_FIELDS: [&str; 5] = ["hostNetwork", "hostPID", "hostIPC", "shareProcessNamespace", "hostUsers"];

/// Formats the value found at `path` in an object of the kind.
pub fn text(group: &str, kind: &str, path: &str, value: &Value) -> String {
    if !matches!(value, Value::Array(_) | Value::Object(_)) {
        return value.to_string();
    }
    let shape = shape_at(builtin(), group, kind, path).unwrap_or(Shape::Any(None));
    let shape = match shape {
        // An error on a list may show a single element.
        Shape::List(element) if value.is_object() => element.shape(),
        shape => shape,
    };
    go_json::text(&Internal { shape, value })
}

/// Returns a unified diff of two values. `type_name` is the type's name in `types.txt`; `name` is an API type that has
/// all of its fields.
pub fn diff(type_name: &str, name: &str, old: &Value, new: &Value) -> String {
    let Some(ty) = builtin().named(&format!("io.k8s.api.{name}")) else { return String::new() };
    let lines =
        |value| String::from_utf8(ordered::indented(&Struct { type_name, ty, value }, b" ")).unwrap_or_default();
    diff::unified(&lines(old), &lines(new))
}

fn shape_at<'a>(schemas: &'a Schemas, group: &str, kind: &str, path: &str) -> Option<Shape<'a>> {
    // The path of a rule leads through a schema, and may begin with a field that only the internal type has.
    if group == "apiextensions.k8s.io" && (path.ends_with("].rule") || path.ends_with("].messageExpression")) {
        return schemas
            .named("io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.ValidationRule")
            .map(TypeRef::shape);
    }
    let is_meant = |ty: &TypeRef<'a>| ty.gvk().is_some_and(|gvk| &*gvk.kind == kind && &*gvk.group == group);
    let mut shape = schemas.types().find(is_meant)?.shape();
    for step in path.split('.') {
        let (name, index) = step.split_once('[').map_or((step, None), |(name, index)| (name, Some(index)));
        let Shape::Struct(ty) = shape else { return None };
        shape = ty.field(name)?.shape();
        if let (Some(_), Shape::List(element) | Shape::Map(element)) = (index, shape) {
            shape = element.shape();
        }
    }
    Some(shape)
}

struct Internal<'a> {
    shape: Shape<'a>,
    value: &'a Value,
}

impl Serialize for Internal<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match (self.shape, self.value) {
            (Shape::Struct(ty), value @ Value::Object(_)) => {
                Struct { type_name: ty.name().strip_prefix("io.k8s.api.").unwrap_or(ty.name()), ty, value }
                    .serialize(serializer)
            }
            (Shape::List(element), Value::Array(list)) => {
                serializer.collect_seq(list.iter().map(|value| Internal { shape: element.shape(), value }))
            }
            (Shape::Map(element), Value::Object(map)) => {
                serializer.collect_map(map.iter().map(|(key, value)| (key, Internal { shape: element.shape(), value })))
            }
            (_, value) => ordered::Inner(value).serialize(serializer),
        }
    }
}

struct Struct<'a> {
    type_name: &'a str,
    ty: TypeRef<'a>,
    value: &'a Value,
}

impl Serialize for Struct<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let fields = TYPES.lines().find_map(|line| line.strip_prefix(self.type_name)?.strip_prefix(' '));
        let (Some(fields), Some(members)) = (fields, self.value.as_object()) else {
            return ordered::Inner(self.value).serialize(serializer);
        };
        let own;
        let members = if self.type_name == "core.v1.PodSpec" {
            own = with_security_context(members);
            &own
        } else {
            members
        };
        let mut out = serializer.serialize_map(None)?;
        // Templates embed their metadata, so its fields are inlined.
        for (key, value) in ordered::members(members.get("metadata")) {
            out.serialize_entry(key, &ordered::Inner(value))?;
        }
        for (name, member, unset) in fields.split_ascii_whitespace().map(field) {
            let value = members.iter().find(|(key, value)| key.eq_ignore_ascii_case(member) && !value.is_null());
            let known = self.ty.fields().find(|field| field.name().eq_ignore_ascii_case(member));
            let shape = known.map_or(Shape::Any(None), |field| field.shape());
            let value = value.map_or(&unset, |(_, value)| value);
            out.serialize_entry(name, &Internal { shape, value })?;
        }
        out.end()
    }
}

/// Parses an entry of `types.txt` into Go name, JSON name (matched case-insensitively) and zero value.
fn field(word: &str) -> (&str, &str, Value) {
    let (name, member) = word.split_once('=').map_or((word, None), |(name, member)| (name, Some(member)));
    let (name, unset) = match name.split_at(name.len() - 1) {
        (name, "\"") => (name, json!("")),
        (name, "0") => (name, json!(0)),
        (name, "?") => (name, json!(false)),
        (name, "{") => (name, json!({})),
        _ => (name, Value::Null),
    };
    (name, member.unwrap_or(name), unset)
}

fn with_security_context(spec: &Map<String, Value>) -> Map<String, Value> {
    let mut spec = spec.clone();
    let mut context = spec.get("securityContext").and_then(Value::as_object).cloned().unwrap_or_default();
    context.extend(HOST_NAMESPACE_FIELDS.into_iter().filter_map(|key| Some((key.to_owned(), spec.remove(key)?))));
    spec.insert("securityContext".into(), context.into());
    spec
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_type_exists_in_api_schema() {
        for line in TYPES.lines().filter(|line| !line.starts_with('#')) {
            let (name, fields) = line.split_once(' ').expect("fields");
            if name == "core.v1.PersistentVolumeSource" {
                continue;
            }
            let ty = builtin()
                .named(&format!("io.k8s.api.{name}"))
                .or(builtin().named(name))
                .unwrap_or_else(|| panic!("no type {name}"));
            for (_, member, _) in fields.split_ascii_whitespace().map(field) {
                let of_host = name == "core.v1.PodSecurityContext"
                    && HOST_NAMESPACE_FIELDS.iter().any(|known| known.eq_ignore_ascii_case(member));
                let known = ty.fields().any(|field| field.name().eq_ignore_ascii_case(member));
                assert!(known || of_host, "{name} has no {member}");
            }
        }
    }

    #[test]
    fn values_have_the_form_of_their_internal_types() {
        let table = [
            (
                "rbac.authorization.k8s.io",
                "RoleBinding",
                "roleRef",
                json!({"apiGroup": "g", "kind": "Role", "name": "<y>"}),
                r#"{"APIGroup":"g","Kind":"Role","Name":"\u003cy\u003e"}"#,
            ),
            (
                "batch",
                "Job",
                "spec.podFailurePolicy",
                json!({"rules": [{"action": "Ignore", "onPodConditions": [{"type": "a", "status": "True"}]}]}),
                r#"{"Rules":[{"Action":"Ignore","OnExitCodes":null,"OnPodConditions":[{"Type":"a","Status":"True"}]}]}"#,
            ),
            (
                "storage.k8s.io",
                "CSINode",
                "spec.drivers",
                json!({"name": "d", "nodeID": "m"}),
                r#"{"Name":"d","NodeID":"m","TopologyKeys":null,"Allocatable":null}"#,
            ),
            (
                "batch",
                "Job",
                "spec.selector",
                json!({"matchExpressions": [], "matchLabels": {"x": "y"}}),
                r#"{"matchLabels":{"x":"y"},"matchExpressions":[]}"#,
            ),
            ("", "Pod", "spec.nodeName", json!("a\"b"), r#""a\"b""#),
            ("", "Pod", "nothing", json!({"b": 1, "a": ["&"]}), r#"{"a":["\u0026"],"b":1}"#),
        ];
        for (group, kind, path, value, want) in table {
            assert_eq!(text(group, kind, path, &value), want);
        }
    }

    #[test]
    fn pod_diff_shows_changed_fields() {
        let pod =
            |network: bool| json!({"containers": [{"name": "c"}], "dnsPolicy": "Default", "hostNetwork": network});
        let want = concat!(
            "@@ -44,7 +44,7 @@\n  \"AutomountServiceAccountToken\": null,\n  \"NodeName\": \"\",\n  \"SecurityContext\": {\n",
            "-  \"HostNetwork\": false,\n+  \"HostNetwork\": true,\n",
            "   \"HostPID\": false,\n   \"HostIPC\": false,\n   \"ShareProcessNamespace\": null,\n",
        );
        assert_eq!(diff("core.v1.PodSpec", "core.v1.PodSpec", &pod(false), &pod(true)), want);
    }
}
