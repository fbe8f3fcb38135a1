//! Validation of values against the keywords of their schema.

use serde_json::Value;

use super::node::Node;
use super::path::Path;
use crate::errors::FieldError;

pub fn validate(errors: &mut Vec<FieldError>, node: &Node, path: &Path<'_>, new: &Value, old: Option<&Value>) {
    let Some(map) = new.as_object().filter(|_| Some(new) != old) else { return };
    for (key, value) in map {
        if let Some(child) = node.field(key) {
            validate(errors, child, &Path::Field(path, key), value, old.and_then(|old| old.get(key)));
        }
    }
    for name in node.required.iter().filter(|name| !map.contains_key(&***name)) {
        errors.push(FieldError::required(Path::Field(path, name).to_string(), ""));
    }
}
