//! Pruning and defaulting in place. Every function returns whether it changed something.

use apimachinery::schema::{TypeRef, builtin};
use apimachinery::{Map, strict};
use serde_json::Value;
use std::sync::LazyLock;

use super::node::{Node, RESOURCE_FIELDS};

/// The bytes of defaults after which an object gets no more, since each item of a list multiplies them. The store
/// refuses an object long before that.
const DEFAULTS_MAX: usize = 8 << 20;

/// The schema of the items of a list that is not expected.
static UNSPECIFIED: LazyLock<Node> = LazyLock::new(Node::default);

/// Prunes a whole custom resource, whose own metadata has been decoded before.
pub fn prune_resource(root: &Node, object: &mut Value) -> bool {
    let Value::Object(map) = object else { return false };
    let metadata = map.get_mut("metadata").is_some_and(omit_empty);
    prune_fields(root, map, root.preserve_unknown_fields) | metadata
}

/// Removes unknown fields, and nulls that are neither allowed nor replaced by a default. The items of a list that
/// preserves unknown fields inherit that, which `preserve` tells.
fn prune(node: &Node, value: &mut Value, preserve: bool) -> bool {
    let preserve = preserve || node.preserve_unknown_fields;
    match value {
        Value::Object(map) => {
            let metadata = node.embedded_resource && map.get_mut("metadata").is_some_and(coerce_metadata);
            prune_fields(node, map, preserve) | metadata
        }
        Value::Array(list) => {
            let items = node.items.as_deref().unwrap_or(&UNSPECIFIED);
            list.iter_mut().fold(false, |changed, item| prune(items, item, preserve) | changed)
        }
        _ => false,
    }
}

fn prune_fields(node: &Node, map: &mut Map, preserve: bool) -> bool {
    let before = map.len();
    let mut changed = false;
    map.retain(|name, value| match node.field(name) {
        Some(field) if value.is_null() => field.nullable || field.default.is_some(),
        _ if node.resource && RESOURCE_FIELDS.contains(&name.as_str()) => true,
        Some(field) => {
            changed |= prune(field, value, false);
            true
        }
        None => preserve,
    });
    changed || map.len() != before
}

/// Tells whether pruning would find an unknown field.
pub fn has_unknown_fields(node: &Node, value: &Value, preserve: bool) -> bool {
    let preserve = preserve || node.preserve_unknown_fields;
    match value {
        Value::Object(map) => map.iter().any(|(name, value)| match node.field(name) {
            _ if node.resource && RESOURCE_FIELDS.contains(&name.as_str()) => false,
            Some(field) => has_unknown_fields(field, value, false),
            None => !preserve,
        }),
        Value::Array(list) => {
            list.iter().any(|item| has_unknown_fields(node.items.as_deref().unwrap_or(&UNSPECIFIED), item, preserve))
        }
        _ => false,
    }
}

pub fn object_meta() -> Option<TypeRef<'static>> {
    builtin().named("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta")
}

/// Brings the metadata of an embedded resource into the form of ObjectMeta. If it has another, validation says so.
fn coerce_metadata(metadata: &mut Value) -> bool {
    let decoded = object_meta().and_then(|ty| strict::decode_value(metadata.clone(), ty).ok());
    let Some(mut new) = decoded.map(|decoded| decoded.object) else { return false };
    omit_empty(&mut new);
    std::mem::replace(metadata, new) != *metadata
}

fn omit_empty(metadata: &mut Value) -> bool {
    let Value::Object(map) = metadata else { return false };
    let before = map.len();
    map.retain(|name, value| match value {
        Value::Null => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(list) => !list.is_empty(),
        Value::Object(map) => !map.is_empty(),
        other => name != "generation" || *other != 0,
    });
    map.len() != before
}

/// Fills in absent fields and replaces nulls that are not allowed, also inside the defaults themselves.
pub fn set_defaults(node: &Node, value: &mut Value) -> bool {
    fill(node, value, &mut 0)
}

/// `added` counts the bytes of the defaults that have been set.
fn fill(node: &Node, value: &mut Value, added: &mut usize) -> bool {
    if !node.contains.defaults || *added > DEFAULTS_MAX {
        return false;
    }
    let mut changed = false;
    if let Some(default) = node.default.as_deref().filter(|_| value.is_null() && !node.nullable) {
        (*value, changed) = (default.clone(), true);
        *added += size(default);
    }
    match (value, &node.items) {
        (Value::Object(map), _) => {
            for (name, property) in &node.properties {
                if let Some(default) = property.default.as_deref().filter(|_| !map.contains_key(&**name)) {
                    map.insert(name.to_string(), default.clone());
                    *added += name.len() + size(default);
                    changed = true;
                }
            }
            for (name, value) in map {
                changed |= node.field(name).is_some_and(|field| fill(field, value, added));
            }
        }
        (Value::Array(list), Some(items)) => list.iter_mut().for_each(|item| changed |= fill(items, item, added)),
        _ => {}
    }
    changed
}

/// Estimates the length of a value as JSON, with the comma after it.
fn size(value: &Value) -> usize {
    2 + match value {
        Value::String(text) => text.len(),
        Value::Array(list) => list.iter().map(size).sum::<usize>(),
        Value::Object(map) => map.iter().map(|(name, field)| 3 + name.len() + size(field)).sum::<usize>(),
        _ => 0,
    }
}
