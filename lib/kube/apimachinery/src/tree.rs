//! Readers for nested fields of objects, like upstream's `unstructured.Nested*`.
//!
//! A path is a list of field names or map keys; it cannot index into a list. Readers never fail: a field that is null
//! or has another type counts as absent. Write paths as literals, because `xtask/src/field_paths.rs` checks those
//! against the schema table.

use serde_json::{Map, Value};

/// Returns the value at `path`, unless it is absent or null. The empty path selects `value` itself.
#[inline]
pub fn at<'a>(value: &'a Value, path: &[&str]) -> Option<&'a Value> {
    let mut here = value;
    for key in path {
        here = here.get(*key)?;
    }
    (!here.is_null()).then_some(here)
}

/// Returns the string at `path`, or an empty string.
#[inline]
pub fn str_at<'a>(value: &'a Value, path: &[&str]) -> &'a str {
    at(value, path).and_then(Value::as_str).unwrap_or_default()
}

/// Returns the integer at `path`, if there is one.
#[inline]
pub fn int_at(value: &Value, path: &[&str]) -> Option<i64> {
    at(value, path).and_then(Value::as_i64)
}

/// Returns the boolean at `path`, or false.
#[inline]
pub fn bool_at(value: &Value, path: &[&str]) -> bool {
    at(value, path).and_then(Value::as_bool).unwrap_or_default()
}

/// Returns the list at `path`, or an empty list.
#[inline]
pub fn items<'a>(value: &'a Value, path: &[&str]) -> &'a [Value] {
    at(value, path).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

/// Returns the map at `path`, if there is one.
#[inline]
pub fn map_at<'a>(value: &'a Value, path: &[&str]) -> Option<&'a Map<String, Value>> {
    at(value, path).and_then(Value::as_object)
}

/// Tells whether the field is present and not null.
#[inline]
pub fn has(value: &Value, key: &str) -> bool {
    value.get(key).is_some_and(|field| !field.is_null())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn null_and_mistyped_fields_count_as_absent() {
        let object = json!({"spec": {"name": "a", "size": 2, "on": true, "list": [1], "unset": null}});
        assert_eq!(at(&object, &[]), Some(&object));
        assert_eq!(str_at(&object, &["spec", "name"]), "a");
        assert_eq!(int_at(&object, &["spec", "size"]), Some(2));
        assert!(bool_at(&object, &["spec", "on"]));
        assert_eq!(items(&object, &["spec", "list"]), [1]);
        assert_eq!(at(&object, &["spec", "unset"]), None);
        assert_eq!(at(&object, &["spec", "list", "0"]), None);
        assert_eq!(str_at(&object, &["spec", "size"]), "");
        assert_eq!(map_at(&object, &["spec", "list"]), None);
        assert!(has(&object, "spec") && !has(&object["spec"], "unset"));
    }
}
