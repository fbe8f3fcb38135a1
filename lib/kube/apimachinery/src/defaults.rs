//! Defaults and unset fields. Upstream's objects are Go structs, in which some fields cannot be absent, and some do not
//! distinguish absent from empty. [`apply`] converts a client's object to the shortest form, [`complete`] converts that
//! to the form that is stored and served.

use crate::schema::{Field, Shape, TypeRef, Unset};
use serde_json::{Map, Value, json};
use std::sync::LazyLock;

/// Removes fields that equal an unset field, and fills in declared defaults. A default never creates its parent object.
pub fn apply(ty: TypeRef<'_>, object: &mut Value) {
    let Value::Object(map) = object else { return };
    retain_set(ty, map, apply);
    for field in ty.fields() {
        if let Some(default) = field.default()
            && !map.contains_key(field.name())
        {
            map.insert(field.name().to_string(), default.clone());
        }
    }
}

/// Removes fields that equal an unset field, like Go's `omitempty`.
pub fn omit_empty(ty: TypeRef<'_>, object: &mut Value) {
    if let Value::Object(map) = object {
        retain_set(ty, map, omit_empty);
    }
}

/// Keeps the fields that differ from an unset field after `act` has visited the structs below them.
fn retain_set(ty: TypeRef<'_>, map: &mut Map<String, Value>, act: fn(TypeRef<'_>, &mut Value)) {
    map.retain(|name, value| {
        let Some(field) = ty.field(name) else { return true };
        below(field.shape(), value, act);
        let pointer = match field.unset() {
            Unset::Absent => true,
            Unset::Omitted | Unset::Empty => false,
            Unset::Null => !matches!(field.shape(), Shape::List(_) | Shape::Map(_)),
        };
        pointer || !is_empty(field.shape(), value)
    });
}

/// Adds the fields that are serialized even if they are not set. Those that upstream serializes as null are omitted,
/// which is equivalent for clients.
pub fn complete(ty: TypeRef<'_>, object: &mut Value) {
    let Value::Object(map) = object else { return };
    for field in ty.fields() {
        if let Some(empty) = unset(field).filter(|empty| !empty.is_null())
            && !map.contains_key(field.name())
        {
            map.insert(field.name().to_string(), empty.clone());
        }
    }
    for (name, value) in map {
        if let Some(field) = ty.field(name) {
            below(field.shape(), value, complete);
        }
    }
}

/// Returns the value with which an unset field is serialized, if it is.
pub fn unset(field: Field<'_>) -> Option<&'static Value> {
    static VALUES: LazyLock<[Value; 5]> = LazyLock::new(|| [json!({}), json!(""), json!("0"), json!(0), json!(false)]);
    let [object, text, quantity, number, no] = &*VALUES;
    match (field.unset(), field.shape()) {
        (Unset::Absent | Unset::Omitted, _) => None,
        (Unset::Null, _) => Some(&Value::Null),
        (Unset::Empty, Shape::String | Shape::Bytes | Shape::Time | Shape::MicroTime) => Some(text),
        (Unset::Empty, Shape::Quantity) => Some(quantity),
        (Unset::Empty, Shape::Int32 | Shape::Int64 | Shape::Double | Shape::IntOrString) => Some(number),
        (Unset::Empty, Shape::Bool) => Some(no),
        (Unset::Empty, _) => Some(object),
    }
}

/// Calls `act` on every struct below a value.
fn below(shape: Shape<'_>, value: &mut Value, act: fn(TypeRef<'_>, &mut Value)) {
    match (shape, value) {
        (Shape::Struct(ty), value) => act(ty, value),
        (Shape::List(element), Value::Array(list)) => {
            list.iter_mut().for_each(|value| below(element.shape(), value, act));
        }
        (Shape::Map(element), Value::Object(map)) => {
            map.values_mut().for_each(|value| below(element.shape(), value, act));
        }
        _ => {}
    }
}

fn is_empty(shape: Shape<'_>, value: &Value) -> bool {
    match (shape, value) {
        (_, Value::Null) => true,
        // An empty string is not the zero value of an int-or-string, and every value of free JSON is significant.
        (Shape::IntOrString, Value::String(_)) | (Shape::Any(_) | Shape::Object(_), _) => false,
        (Shape::Quantity, Value::String(text)) => text == "0",
        (_, Value::String(text)) => text.is_empty(),
        (_, Value::Bool(yes)) => !yes,
        (_, Value::Number(number)) => number.as_f64() == Some(0.0),
        (_, Value::Array(list)) => list.is_empty(),
        (_, Value::Object(map)) => map.is_empty(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::builtin;
    use serde_json::json;

    #[test]
    fn defaults_only_absent_fields() {
        let cases = [
            (
                json!({"spec": {"containers": [{"ports": [{"containerPort": 1}, {"containerPort": 2, "protocol": "UDP"}, {"protocol": ""}]}]}}),
                json!({"spec": {"containers": [{"ports": [
                    {"containerPort": 1, "protocol": "TCP"}, {"containerPort": 2, "protocol": "UDP"}, {"protocol": "TCP"}]}]}}),
            ),
            (
                json!({"spec": {"nodeName": "", "runtimeClassName": "", "volumes": []}}),
                json!({"spec": {"runtimeClassName": ""}}),
            ),
            (
                json!({"spec": {"volumes": [{"iscsi": {}}]}}),
                json!({"spec": {"volumes": [{"iscsi": {"iscsiInterface": "default"}}]}}),
            ),
        ];
        for (mut object, want) in cases {
            apply(builtin().of("v1", "Pod").unwrap(), &mut object);
            assert_eq!(object, want);
        }
    }
    #[test]
    fn unset_fields_serialize_like_upstream() {
        let mut pod = json!({"metadata": {}, "spec": {"containers": [{"name": "c", "env": [{"valueFrom": {"resourceFieldRef": {}}}]}]}});
        complete(builtin().of("v1", "Pod").unwrap(), &mut pod);
        let container = json!({"name": "c", "resources": {}, "env": [{"name": "", "valueFrom": {"resourceFieldRef": {"resource": "", "divisor": "0"}}}]});
        assert_eq!(pod, json!({"metadata": {}, "spec": {"containers": [container]}, "status": {}}));
        let mut slice = json!({"endpoints": [{}]});
        complete(builtin().of("discovery.k8s.io/v1", "EndpointSlice").unwrap(), &mut slice);
        assert_eq!(slice, json!({"metadata": {}, "addressType": "", "endpoints": [{"conditions": {}}]}));
    }
}
