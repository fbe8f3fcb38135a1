//! Uniqueness in lists of type set and map.

use std::collections::HashMap;

use apimachinery::schema::ListType;
use serde_json::Value;

use super::ERRORS_MAX;
use super::correlation::keys;
use super::node::Node;
use super::path::Path;
use crate::errors::FieldError;

/// Reports the second occurrence of every item that has several.
pub fn duplicates(root: &Node, object: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    root.walk(&Path::Root(""), object, |contains| contains.associative_lists, &mut |node, path, value| {
        if let (Some(list_type), Some(list), true) = (node.list_type, value.as_array(), errors.len() < ERRORS_MAX) {
            check(&mut errors, node, path, list, list_type == ListType::Map);
        }
    });
    errors
}

fn check(errors: &mut Vec<FieldError>, node: &Node, path: &Path<'_>, list: &[Value], keyed: bool) {
    if let Some(index) = list.iter().position(|item| keyed && !item.is_object() && !item.is_null()) {
        let detail = "must be an object for an array of list-type map";
        errors.push(FieldError::invalid(Path::Index(path, index).text(), list[index].clone(), detail));
        return;
    }
    if list.len() < 2 {
        return;
    }
    let mut seen: HashMap<String, usize> = HashMap::with_capacity(list.len());
    for (index, item) in list.iter().enumerate() {
        let count = seen.entry(if keyed { keys(node, item) } else { item.to_string() }).or_default();
        *count += 1;
        if *count == 2 && errors.len() < ERRORS_MAX {
            let present = node.map_keys.iter().filter_map(|key| Some((key.to_string(), item.get(&**key)?.clone())));
            let shown = if keyed { Value::Object(present.collect()) } else { item.clone() };
            errors.push(FieldError::duplicate(Path::Index(path, index).text(), shown));
        }
    }
}
