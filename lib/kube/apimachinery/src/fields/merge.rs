//! Merges a configuration into an object for server-side apply.

use super::slot::{List, Slot, Structure, field_slot};
use crate::Map;
use crate::schema::TypeRef;
use serde_json::Value;
use std::collections::{HashMap, HashSet};

/// Returns the object with the configuration merged into it. Values of the configuration win, everything else stays.
pub fn merge(ty: TypeRef<'_>, live: &Value, config: &Value) -> Value {
    over(Slot::root(ty), live, config)
}

/// Returns the paths of the lists, maps and structs in a configuration that a merge would replace as a whole.
pub fn atomics(ty: TypeRef<'_>, config: &Value) -> Vec<String> {
    let mut found = Vec::new();
    find_atomics(Slot::root(ty), config, String::new(), &mut found);
    found
}

fn find_atomics(slot: Slot<'_>, value: &Value, path: String, found: &mut Vec<String>) {
    match (slot.structure(value), value) {
        (Structure::Struct(ty), Value::Object(fields)) => {
            for (name, value) in fields.iter().filter(|(name, _)| ty.field(name).is_some()) {
                find_atomics(field_slot(ty, name).0, value, format!("{path}.{name}"), found);
            }
        }
        (Structure::List(list), Value::Array(items)) => {
            for (index, item) in items.iter().enumerate() {
                find_atomics(list.element, item, format!("{path}[{index}]"), found);
            }
        }
        (Structure::Leaf, Value::Object(_) | Value::Array(_)) => found.push(path),
        _ => {}
    }
}

fn over(slot: Slot<'_>, live: &Value, config: &Value) -> Value {
    match (slot.structure(if config.is_null() { live } else { config }), live, config) {
        // A null says nothing about members that have owners of their own.
        (Structure::Struct(_) | Structure::Map(_), Value::Object(map), Value::Null) if !map.is_empty() => live.clone(),
        (Structure::List(_), Value::Array(items), Value::Null) if !items.is_empty() => live.clone(),
        (Structure::Struct(ty), Value::Object(live), Value::Object(config)) => {
            maps(live, config, |name| field_slot(ty, name).0)
        }
        (Structure::Map(element), Value::Object(live), Value::Object(config)) => maps(live, config, |_| element),
        (Structure::List(list), Value::Array(live), Value::Array(config)) => lists(list, live, config),
        _ => config.clone(),
    }
}

fn maps<'a>(live: &Map, config: &Map, slot: impl Fn(&str) -> Slot<'a>) -> Value {
    let mut out = live.clone();
    for (key, value) in config {
        let merged = match live.get(key) {
            Some(live) => over(slot(key), live, value),
            None => value.clone(),
        };
        out.insert(key.clone(), merged);
    }
    Value::Object(out)
}

/// Merges associative lists. Live elements and configured elements both keep their order; if the two orders contradict
/// each other, the configuration's wins. Elements that are only in the live list come as early as possible.
fn lists(list: List<'_>, live: &[Value], config: &[Value]) -> Value {
    let live = list.steps(live);
    let config = list.steps(config);
    let mut found: HashMap<&str, &Value> = HashMap::new();
    for (step, item) in &live {
        found.entry(step).or_insert(item);
    }
    let named: HashSet<&str> = config.iter().map(|(step, _)| step.as_str()).collect();
    let mut out = Vec::with_capacity(live.len() + config.len());
    let mut rest = live.iter().peekable();
    // The configured elements that are live too, from the current one on.
    let mut shared = config.iter().map(|(step, _)| step).filter(|step| found.contains_key(step.as_str())).peekable();
    for (step, item) in &config {
        let next = shared.peek().copied();
        shared.next_if_eq(&step);
        while let Some((own, value)) = rest.next_if(|(own, _)| Some(own) != next) {
            if !named.contains(own.as_str()) {
                out.push((*value).clone());
            }
        }
        rest.next_if(|(own, _)| own == step);
        out.push(found.get(step.as_str()).map_or_else(|| (*item).clone(), |live| over(list.element, live, item)));
    }
    out.extend(rest.filter(|(own, _)| !named.contains(own.as_str())).map(|(_, value)| (*value).clone()));
    Value::Array(out)
}
