//! The type check of server-side apply, whose messages are those of structured-merge-diff.

use serde_json::Value;

use super::node::{Node, RESOURCE_FIELDS, Type};
use super::path::Path;

/// Maximum number of reported values.
const ERRORS_MAX: usize = 100;

pub fn error(root: &Node, object: &Value) -> Option<String> {
    let mut errors = Vec::new();
    check(&mut errors, root, &Path::Root(""), object);
    if errors.len() > 1 { Some(format!("errors:\n  {}", errors.join("\n  "))) } else { errors.pop() }
}

fn check(errors: &mut Vec<String>, node: &Node, path: &Path<'_>, value: &Value) {
    if errors.len() >= ERRORS_MAX {
        return;
    }
    let problem = match (node.ty, value) {
        (_, Value::Null) | (Type::Unspecified | Type::IntOrString, _) => return,
        (Type::Object, Value::Object(map)) => {
            for (name, value) in
                map.iter().filter(|(name, _)| !node.resource || !RESOURCE_FIELDS.contains(&name.as_str()))
            {
                node.field(name).into_iter().for_each(|field| check(errors, field, &Path::Field(path, name), value));
            }
            return;
        }
        (Type::Array, Value::Array(list)) => {
            for (index, item) in list.iter().enumerate() {
                node.items.iter().for_each(|items| check(errors, items, &Path::Index(path, index), item));
            }
            return;
        }
        (Type::String, Value::String(_)) | (Type::Boolean, Value::Bool(_)) => return,
        (Type::Integer | Type::Number, Value::Number(_)) => return,
        (Type::Object, _) => format!("expected map, got &{{{}}}", go_value(value)),
        (Type::Array, _) => format!("expected list, got &{{{}}}", go_value(value)),
        (Type::Boolean, _) => format!("expected boolean, got &{{{}}}", go_value(value)),
        (Type::String, _) => format!("expected string, got &value.valueUnstructured{{Value:{}}}", go_syntax(value)),
        (Type::Integer | Type::Number, _) => format!("expected numeric (int or float), got {}", go_type(value)),
    };
    errors.push(format!(".{path}: {problem}"));
}

/// Formats like Go's `%v`.
pub fn go_value(value: &Value) -> String {
    match value {
        Value::Null => "<nil>".into(),
        Value::String(text) => text.clone(),
        Value::Array(list) => format!("[{}]", list.iter().map(go_value).collect::<Vec<_>>().join(" ")),
        Value::Object(map) => {
            let entries: Vec<String> = map.iter().map(|(key, value)| format!("{key}:{}", go_value(value))).collect();
            format!("map[{}]", entries.join(" "))
        }
        other => other.to_string(),
    }
}

/// Formats like Go's `%#v`.
fn go_syntax(value: &Value) -> String {
    let entries: Vec<String> = match value {
        Value::Null => return "interface {}(nil)".into(),
        Value::Array(list) => list.iter().map(go_syntax).collect(),
        Value::Object(map) => map.iter().map(|(key, value)| format!("{key:?}:{}", go_syntax(value))).collect(),
        other => return other.to_string(),
    };
    format!("{}{{{}}}", go_type(value), entries.join(", "))
}

/// Formats like Go's `%T`.
pub fn go_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "<nil>",
        Value::Bool(_) => "bool",
        Value::Number(number) if number.is_i64() => "int64",
        Value::Number(_) => "float64",
        Value::String(_) => "string",
        Value::Array(_) => "[]interface {}",
        Value::Object(_) => "map[string]interface {}",
    }
}
