//! The tables of custom resources: the name, then the definition's own columns or else the age.

use apimachinery::{go_json, time};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::jsonpath::JsonPath;
use super::{AGE, NAME, cells, definition};
use crate::custom::Column;

/// Returns the column definitions and the rows.
pub(super) fn print(columns: &[Column], objects: &[Value], now: Timestamp) -> (Vec<Value>, Vec<Value>) {
    let age = [Column {
        name: AGE.name.into(),
        ty: "date".into(),
        format: String::new(),
        description: "Age of the object".into(),
        priority: 0,
        json_path: ".metadata.creationTimestamp".into(),
    }];
    let columns = if columns.is_empty() { &age[..] } else { columns };
    // As upstream, the table ends before a column whose path is malformed.
    let columns: Vec<_> = columns.iter().map_while(|c| Some((c, JsonPath::parse(&c.json_path)?))).collect();
    let row = |object: &Value| {
        let own = columns.iter().map(|(c, path)| path.first(object).and_then(|v| cell(&c.ty, v, now)).into());
        json!({"cells": std::iter::once(cells::name(object)).chain(own).collect::<Vec<Value>>(), "object": object})
    };
    let definitions = std::iter::once(definition(&NAME)).chain(columns.iter().map(|(column, _)| describe(column)));
    (definitions.collect(), objects.iter().map(row).collect())
}

fn describe(Column { name, ty, format, description, priority, json_path }: &Column) -> Value {
    let description = match description.as_str() {
        "" => format!("Custom resource definition column (in JSONPath format): {json_path}"),
        own => own.into(),
    };
    json!({"name": name, "type": ty, "format": format, "description": description, "priority": priority})
}

fn cell(ty: &str, value: &Value, now: Timestamp) -> Option<Value> {
    match (ty, value) {
        (_, Value::Null) => None,
        ("string", Value::String(_)) | ("number", Value::Number(_)) | ("boolean", Value::Bool(_)) => {
            Some(value.clone())
        }
        ("string", _) => Some(go_json::text(value).into()),
        ("integer", _) => value.as_i64().or_else(|| value.as_f64().map(|number| number as i64)).map(Value::from),
        ("date", Value::String(text)) if text.is_empty() || time::parse_rfc3339(text).is_ok() => {
            Some(cells::since(text, now).into())
        }
        ("date", Value::String(_)) => Some("<invalid>".into()),
        _ => None,
    }
}
