//! Validation of CustomResourceDefinition versions. Schemas must be structural: every field declares its type.

use serde_json::Value;

use super::tree::{at, bool_at, has, items, map_at, str_at};
use super::validation::{one_of, required};
use crate::errors::FieldError;

/// Valid types of additional printer columns.
const COLUMN_TYPES: [&str; 5] = ["boolean", "date", "integer", "number", "string"];

/// Validates one version. For a `single` version, upstream reports errors directly under `spec`.
pub fn validate_version(errors: &mut Vec<FieldError>, path: &str, single: bool, v: &Value) {
    if let Some(warning) = at(v, &["deprecationWarning"]).and_then(Value::as_str) {
        let path = format!("{path}.deprecationWarning");
        if !bool_at(v, &["deprecated"]) {
            errors.push(FieldError::invalid(path.clone(), warning, "can only be set for deprecated versions"));
        }
        if warning.is_empty() {
            errors.push(FieldError::invalid(path, warning, "must not be an empty string"));
        }
    }
    let path = if single { "spec" } else { path };
    if let Some(s) = at(v, &["schema", "openAPIV3Schema"]) {
        let place = if single { "validation" } else { "schema" };
        validate_schema(errors, &format!("{path}.{place}.openAPIV3Schema"), s, "at the root");
    }
    if let Some(scale) = at(v, &["subresources", "scale"]) {
        for field in ["specReplicasPath", "statusReplicasPath"] {
            required(errors, &format!("{path}.subresources.scale.{field}"), str_at(scale, &[field]));
        }
    }
    for (i, field) in items(v, &["selectableFields"]).iter().enumerate() {
        required(errors, &format!("{path}.selectableFields[{i}].jsonPath"), str_at(field, &["jsonPath"]));
    }
    for (i, column) in items(v, &["additionalPrinterColumns"]).iter().enumerate() {
        let path = format!("{path}.additionalPrinterColumns[{i}]");
        for field in ["name", "type", "jsonPath"] {
            required(errors, &format!("{path}.{field}"), str_at(column, &[field]));
        }
        let kind = str_at(column, &["type"]);
        if !kind.is_empty() {
            one_of(errors, &format!("{path}.type"), kind, &COLUMN_TYPES);
        }
    }
}

/// Validates a schema recursively. `place` describes its position in error messages.
fn validate_schema(errors: &mut Vec<FieldError>, path: &str, s: &Value, place: &str) {
    let kind = str_at(s, &["type"]);
    let root = place == "at the root";
    let open =
        bool_at(s, &["x-kubernetes-int-or-string"]) || (!root && bool_at(s, &["x-kubernetes-preserve-unknown-fields"]));
    if kind.is_empty() && !open {
        errors.push(FieldError::required(format!("{path}.type"), format!("must not be empty {place}")));
    } else if root && !kind.is_empty() && kind != "object" {
        errors.push(FieldError::invalid(format!("{path}.type"), kind, "must be object at the root"));
    }
    if kind == "array" && !has(s, "items") {
        errors.push(FieldError::required(format!("{path}.items"), "must be specified"));
    }
    if let Some(list) = at(s, &["x-kubernetes-list-type"]).and_then(Value::as_str) {
        one_of(errors, &format!("{path}.x-kubernetes-list-type"), list, &["atomic", "map", "set"]);
    }
    for (name, below) in map_at(s, &["properties"]).into_iter().flatten() {
        validate_schema(errors, &format!("{path}.properties[{name}]"), below, "for specified object fields");
    }
    if let Some(below) = at(s, &["items"]).filter(|items| items.is_object()) {
        validate_schema(errors, &format!("{path}.items"), below, "for specified array items");
    }
    if let Some(below) = at(s, &["additionalProperties"]).filter(|schema| schema.is_object()) {
        validate_schema(errors, &format!("{path}.additionalProperties"), below, "for specified object fields");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn schemas_say_the_type_of_every_field() {
        let errors_of = |schema: Value| {
            let mut errors = Vec::new();
            validate_version(&mut errors, "spec.versions[0]", true, &json!({"schema": {"openAPIV3Schema": schema}}));
            errors.iter().map(|e| e.to_string().replace("spec.validation.openAPIV3Schema", "")).collect::<Vec<_>>()
        };
        let open = json!({"x-kubernetes-preserve-unknown-fields": true});
        let either = json!({"x-kubernetes-int-or-string": true});
        assert_eq!(errors_of(json!({"type": "object", "properties": {"a": open, "b": either}})), [""; 0]);
        assert_eq!(errors_of(open), [".type: Required value: must not be empty at the root"]);
        assert_eq!(
            errors_of(json!({"type": "object", "properties": {"a": {"type": "array"}, "b": {}}})),
            [
                ".properties[a].items: Required value: must be specified",
                ".properties[b].type: Required value: must not be empty for specified object fields"
            ]
        );
    }
}
