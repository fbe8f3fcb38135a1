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

/// Validates one resource. The paths are relative to it.
pub fn resource(object: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for field in ["apiVersion", "kind"] {
        let Some(value) = object.get(field) else {
            errors.push(FieldError::required(field, ""));
            continue;
        };
        let detail = match value.as_str() {
            None => "must be a string".into(),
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
