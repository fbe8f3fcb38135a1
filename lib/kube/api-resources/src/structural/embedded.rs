//! Validation of the type and metadata of embedded resources (`x-kubernetes-embedded-resource`).

use apimachinery::tree::str_at;
use apimachinery::{names, strict};
use serde_json::Value;

use super::ERRORS_MAX;
use super::coerce::object_meta;
use super::node::Node;
use super::path::Path;
use crate::errors::FieldError;
use crate::strategy::validation::{non_negative, optional_format, validate_metadata};

const TYPE_FIELDS: [&str; 2] = ["apiVersion", "kind"];
const NOT_A_STRING: &str = "must be a string";

/// Validates the resources in the value at `prefix`.
pub fn validate(node: &Node, prefix: &str, value: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    node.walk(&Path::Root(prefix), value, |contains| contains.embedded_resources, &mut |node, path, value| {
        if node.embedded_resource && value.is_object() && errors.len() < ERRORS_MAX {
            errors.extend(
                resource(value).into_iter().map(|error| FieldError { field: path.child(&error.field), ..error }),
            );
        }
    });
    errors
}

/// Finds the first `apiVersion` or `kind` that is not a string.
pub fn mistyped(root: &Node, object: &Value) -> Option<FieldError> {
    let mut error = None;
    root.walk(&Path::Root(""), object, |contains| contains.embedded_resources, &mut |node, path, value| {
        for field in TYPE_FIELDS.into_iter().filter(|_| node.embedded_resource) {
            if let Some(wrong) = value.get(field).filter(|found| !found.is_string()) {
                error.get_or_insert_with(|| FieldError::invalid(path.child(field), wrong.clone(), NOT_A_STRING));
            }
        }
    });
    error
}

/// Validates one resource. The paths are relative to it.
pub fn resource(object: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for field in TYPE_FIELDS {
        let Some(value) = object.get(field) else {
            errors.push(FieldError::required(field, ""));
            continue;
        };
        let detail = match value.as_str() {
            None => NOT_A_STRING.into(),
            Some("") => "must not be empty".into(),
            Some(kind) if field == "kind" => match names::dns1035_label(&kind.to_lowercase()).join(",") {
                problems if problems.is_empty() => continue,
                problems => format!("may have mixed case, but should otherwise match: {problems}"),
            },
            Some(version) if version.matches('/').count() > 1 => format!("unexpected GroupVersion string: {version}"),
            Some(_) => continue,
        };
        errors.push(FieldError::invalid(field, value.clone(), detail));
    }
    let Some((metadata, ty)) = object.get("metadata").zip(object_meta()) else { return errors };
    if let Err(error) = strict::decode_value(metadata.clone(), ty) {
        errors.push(FieldError::invalid("metadata", metadata.clone(), error.to_string()));
        return errors;
    }
    optional_format(&mut errors, "metadata.namespace", str_at(metadata, &["namespace"]), names::dns1123_label);
    non_negative(&mut errors, "metadata.generation", metadata.get("generation"));
    // A template needs no name.
    let applies = |error: &FieldError| error.field != "metadata.name" || error.value.is_some();
    errors.extend(validate_metadata(object, names::path_segment).into_iter().filter(applies));
    errors
}
