//! Pairs the parts of an object with those of its previous state, for ratcheting and for transition rules.

use std::collections::HashMap;
use std::fmt::Write;

use apimachinery::schema::ListType;
use serde_json::Value;

use super::node::Node;

/// The previous items of a list by their keys. Only the items of a list of type map have an identity.
pub struct OldItems<'a> {
    list: &'a Node,
    items: HashMap<String, &'a Value>,
}

impl<'a> OldItems<'a> {
    pub fn new(list: &'a Node, old: Option<&'a Value>) -> Self {
        let old = old.and_then(Value::as_array).filter(|_| list.list_type == Some(ListType::Map));
        // Of items with the same keys, the first counts.
        Self { list, items: old.into_iter().flatten().rev().map(|item| (keys(list, item), item)).collect() }
    }

    pub fn find(&self, item: &Value) -> Option<&'a Value> {
        if self.items.is_empty() { None } else { self.items.get(&keys(self.list, item)).copied() }
    }
}

/// Returns the identity of an item in a list of type map.
pub fn keys(list: &Node, item: &Value) -> String {
    let mut text = String::new();
    let _ = list.map_keys.iter().try_for_each(|key| write!(text, "{},", item[&**key]));
    text
}

/// Tells whether a value is the same as before, apart from the order in lists of type map. As upstream, an object with
/// a field that has no schema counts as changed, and so does every whole resource because of its metadata.
pub fn unchanged(node: &Node, new: &Value, old: &Value) -> bool {
    match (new, old, &node.items) {
        (Value::Object(new), Value::Object(old), _) => {
            let same = |(name, value): (&String, &Value)| {
                let field = node.property(name).or_else(|| node.values());
                field.zip(old.get(name)).is_some_and(|(field, old)| unchanged(field, value, old))
            };
            new.len() == old.len() && new.iter().all(same)
        }
        (Value::Array(list), Value::Array(before), Some(items)) if node.list_type == Some(ListType::Map) => {
            let old = OldItems::new(node, Some(old));
            list.len() == before.len()
                && list.iter().all(|item| old.find(item).is_some_and(|old| unchanged(items, item, old)))
        }
        _ => new == old,
    }
}
