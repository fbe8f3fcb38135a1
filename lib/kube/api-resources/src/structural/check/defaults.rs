//! Validation of defaults: each must be a valid value of its own schema, without unknown fields.

use serde_json::{Value, json};

use crate::errors::FieldError;
use crate::structural::node::{Node, RESOURCE_FIELDS};
use crate::structural::path::Path;
use crate::structural::rules::Run;
use crate::structural::{coerce, embedded, values};

/// Puts a value at its place in the type or metadata of an otherwise valid resource.
type Surround<'a> = &'a dyn Fn(Value) -> Value;

pub fn validate(path: &Path<'_>, root: &Node) -> Vec<FieldError> {
    let mut run = Run::new(false);
    walk(&mut run, path, root, None);
    run.errors
}

fn walk(run: &mut Run, path: &Path<'_>, node: &Node, surround: Option<Surround<'_>>) {
    if !node.contains.defaults {
        return;
    }
    if let Some(default) = &node.default {
        default_value(run, &path.child("default"), node, default, surround);
    }
    if let Some(items) = &node.items {
        let in_list = surround.map(|surround| move |item: Value| surround(json!([item])));
        walk(run, &Path::Field(path, "items"), items, in_list.as_ref().map(|f| f as Surround<'_>));
    }
    for (name, property) in &node.properties {
        let in_object = |value: Value| match surround {
            Some(surround) => surround(json!({&**name: value})),
            None => {
                let mut resource = json!({"apiVersion": "validation/v1", "kind": "Validation"});
                resource[&**name] = value;
                resource
            }
        };
        let inside = surround.is_some() || (node.resource && RESOURCE_FIELDS.contains(&&**name));
        walk(
            run,
            &Path::Key(&Path::Field(path, "properties"), name),
            property,
            inside.then_some(&in_object as Surround<'_>),
        );
    }
}

fn default_value(run: &mut Run, path: &str, node: &Node, default: &Value, surround: Option<Surround<'_>>) {
    let invalid = |detail: &str| FieldError::invalid(path, default.clone(), detail);
    let mut errors = if let Some(surround) = surround {
        let problems: Vec<String> =
            embedded::resource(&surround(default.clone())).iter().map(ToString::to_string).collect();
        match problems.as_slice() {
            [] => Vec::new(),
            [one] => vec![invalid(&format!("must result in valid metadata: {one}"))],
            several => vec![invalid(&format!("must result in valid metadata: [{}]", several.join(", ")))],
        }
    } else {
        if coerce::has_unknown_fields(node, default, false) {
            run.errors.push(invalid("must not have unknown fields"));
        }
        embedded::validate(node, path, default)
    };
    if errors.is_empty() {
        errors = values::validate(node, path, default, None);
    }
    let before = run.errors.len();
    run.errors.append(&mut errors);
    // A default must pass the rules both when it stays and when it is new.
    for old in [Some(default), None] {
        if run.errors.len() == before {
            run.validate(node, path, default, old);
        }
    }
}
