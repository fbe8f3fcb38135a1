//! Schemas as JSON: their subschemas, and the form in which they are stored.

use std::sync::LazyLock;

use apimachinery::defaults::omit_empty;
use apimachinery::schema::{Shape, TypeRef, builtin};
use apimachinery::tree::{at, items, map_at};
use serde_json::Value;

use crate::structural::path::Path;

/// The keywords with a list of alternatives. The fourth junctor is `not`.
const JUNCTORS: [&str; 3] = ["allOf", "oneOf", "anyOf"];

static SCHEMA_TYPE: LazyLock<Option<TypeRef<'static>>> =
    LazyLock::new(|| builtin().named("io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaProps"));

pub fn properties(schema: &Value) -> impl Iterator<Item = (&String, &Value)> {
    map_at(schema, &["properties"]).into_iter().flatten()
}

/// Returns the value of `items` or `additionalProperties`, if it is a schema.
pub fn subschema<'a>(schema: &'a Value, keyword: &str) -> Option<&'a Value> {
    schema.get(keyword).filter(|value| value.is_object())
}

/// Visits the schemas in the junctors of a schema.
pub fn each_nested(path: &Path<'_>, schema: &Value, visit: &mut dyn FnMut(&Path<'_>, &Value)) {
    if let Some(nested) = at(schema, &["not"]) {
        visit(&Path::Field(path, "not"), nested);
    }
    for junctor in JUNCTORS {
        for (index, nested) in items(schema, &[junctor]).iter().enumerate() {
            visit(&Path::Index(&Path::Field(path, junctor), index), nested);
        }
    }
}

/// Tells whether a predicate holds for a schema or for one inside it.
pub fn any<'a>(schema: &'a Value, predicate: &mut dyn FnMut(&'a Value) -> bool) -> bool {
    predicate(schema)
        || schema.as_object().into_iter().flatten().any(|(keyword, value)| match (keyword.as_str(), value) {
            ("properties", Value::Object(map)) => map.values().any(|below| any(below, predicate)),
            ("items" | "additionalProperties" | "not", Value::Object(_)) => any(value, predicate),
            (junctor, Value::Array(list)) if JUNCTORS.contains(&junctor) => {
                list.iter().any(|below| any(below, predicate))
            }
            _ => false,
        })
}

/// Drops unknown, null and empty keywords below `items` and `additionalProperties`. Decoding leaves those two alone,
/// because they can hold other values than a schema.
pub fn canonicalize(schema: &mut Value) {
    let (Some(ty), Value::Object(keywords)) = (*SCHEMA_TYPE, schema) else { return };
    keywords.retain(|keyword, value| !value.is_null() && ty.field(keyword).is_some());
    for (keyword, value) in keywords {
        match (keyword.as_str(), value) {
            ("properties", Value::Object(map)) => map.values_mut().for_each(canonicalize),
            (junctor, Value::Array(list)) if JUNCTORS.contains(&junctor) => list.iter_mut().for_each(canonicalize),
            ("not", nested) => canonicalize(nested),
            ("items" | "additionalProperties", below) => {
                canonicalize(below);
                omit_empty(ty, below);
            }
            _ => {}
        }
    }
}

/// Returns the keywords whose values have a wrong type, which decoding misses for the same reason.
pub fn mistyped(schema: &Value) -> impl Iterator<Item = (&String, &Value)> {
    schema.as_object().into_iter().flatten().filter(|(keyword, value)| match keyword.as_str() {
        "items" => !value.is_object() && !value.is_array(),
        "additionalProperties" => !value.is_object() && !value.is_boolean(),
        _ => SCHEMA_TYPE.and_then(|ty| ty.field(keyword)).is_some_and(|field| !fits(field.shape(), value)),
    })
}

fn fits(shape: Shape<'_>, value: &Value) -> bool {
    match (shape, value) {
        (Shape::List(element), Value::Array(list)) => list.iter().all(|item| fits(element.shape(), item)),
        (Shape::Map(element), Value::Object(map)) => map.values().all(|item| fits(element.shape(), item)),
        (Shape::Int64, Value::Number(number)) => number.is_i64(),
        (Shape::Struct(_), Value::Object(_)) | (Shape::String, Value::String(_)) | (Shape::Bool, Value::Bool(_)) => {
            true
        }
        (Shape::Double, Value::Number(_)) | (Shape::Any(_), _) | (_, Value::Null) => true,
        _ => false,
    }
}
