//! Generates objects that differ from a valid one in a single field.

use std::path::Path;

use anyhow::{Context as _, Result};
use serde_json::{Map, Value, json};

/// An object and the path of its mutated field, with `[]` for a list element.
pub struct Case {
    pub path: String,
    pub object: Value,
}

/// A segment of a field path.
#[derive(Clone, Debug)]
enum Step {
    Key(String),
    Item(usize),
}

/// Loads upstream's fixture of a kind, in which every field is set; null if there is none.
pub fn fixture(folder: &Path, typed: &Value) -> Result<Value> {
    let version = typed["apiVersion"].as_str().unwrap_or_default().replace('/', ".");
    let group = if version.contains('.') { "" } else { "core." };
    let file = folder.join(format!("{group}{version}.{}.json", typed["kind"].as_str().unwrap_or_default()));
    match std::fs::read(&file) {
        Ok(text) => serde_json::from_slice(&text).with_context(|| file.display().to_string()),
        Err(_) => Ok(Value::Null),
    }
}

/// Adds each field of the fixture, both unchanged and invalid, and removes each field of the object.
pub fn all(object: &Value, fixture: &Value) -> Vec<Case> {
    let mut cases = Vec::new();
    for (steps, value) in nodes(fixture) {
        if !should_mutate(&steps) {
            continue;
        }
        for value in [value.clone()].into_iter().chain(invalid_value(&value)) {
            let mut object = object.clone();
            put(&mut object, &steps, value);
            cases.push(Case { path: text(&steps), object });
        }
    }
    for (steps, _) in nodes(object) {
        let mut object = object.clone();
        remove(&mut object, &steps);
        cases.push(Case { path: text(&steps), object });
    }
    cases
}

/// The object with each of its fields left out, null and empty, in turn.
pub fn without_each_field(object: &Value) -> Vec<Case> {
    let mut cases = Vec::new();
    for (steps, value) in nodes(object) {
        if matches!(&steps[..], [Step::Key(key)] if key == "apiVersion" || key == "kind") {
            continue;
        }
        let mut without = object.clone();
        remove(&mut without, &steps);
        cases.push(Case { path: text(&steps), object: without });
        for less in [Some(Value::Null), empty(&value)].into_iter().flatten().filter(|less| *less != value) {
            let mut object = object.clone();
            put(&mut object, &steps, less);
            cases.push(Case { path: text(&steps), object });
        }
    }
    cases
}

/// Returns the Go zero value of the same type.
fn empty(value: &Value) -> Option<Value> {
    Some(match value {
        Value::Null => return None,
        Value::Bool(_) => json!(false),
        Value::Number(_) => json!(0),
        Value::String(_) => json!(""),
        Value::Array(_) => json!([]),
        Value::Object(_) => json!({}),
    })
}

/// Returns a string or number that almost no field accepts.
fn invalid_value(value: &Value) -> Option<Value> {
    match value {
        Value::String(_) => Some(json!("Bad Value!")),
        Value::Number(_) => Some(json!(-1)),
        _ => None,
    }
}

/// Selects desired state only, skipping pod templates (validated like pods) and the common metadata.
fn should_mutate(steps: &[Step]) -> bool {
    let keys: Vec<&str> =
        steps.iter().filter_map(|s| if let Step::Key(key) = s { Some(key.as_str()) } else { None }).collect();
    let template = keys.iter().position(|key| *key == "template").is_some_and(|at| keys.len() > at + 2);
    !template && !matches!(keys[0], "apiVersion" | "kind" | "status" | "metadata")
}

/// Lists all nested values with their paths.
fn nodes(value: &Value) -> Vec<(Vec<Step>, Value)> {
    let below = |step: Step, value: &Value| {
        let deeper = nodes(value).into_iter().map(|(mut steps, found)| {
            steps.insert(0, step.clone());
            (steps, found)
        });
        std::iter::once((vec![step.clone()], value.clone())).chain(deeper).collect::<Vec<_>>()
    };
    match value {
        Value::Object(map) => map.iter().flat_map(|(key, value)| below(Step::Key(key.clone()), value)).collect(),
        Value::Array(list) => list.iter().enumerate().flat_map(|(i, item)| below(Step::Item(i), item)).collect(),
        _ => Vec::new(),
    }
}

/// Sets a value, creating its parents.
fn put(at: &mut Value, steps: &[Step], value: Value) {
    let Some((step, rest)) = steps.split_first() else {
        *at = value;
        return;
    };
    let next = match step {
        Step::Key(key) => {
            if !at.is_object() {
                *at = Value::Object(Map::new());
            }
            &mut at[key]
        }
        Step::Item(i) => {
            let mut list = at.as_array().cloned().unwrap_or_default();
            list.resize(list.len().max(i + 1), Value::Null);
            *at = Value::Array(list);
            &mut at[*i]
        }
    };
    put(next, rest, value);
}

fn remove(at: &mut Value, steps: &[Step]) {
    match (steps, at) {
        ([Step::Key(key)], Value::Object(map)) => drop(map.remove(key)),
        ([Step::Item(i)], Value::Array(list)) => drop(list.remove(*i)),
        ([Step::Key(key), rest @ ..], at) => remove(&mut at[key], rest),
        ([Step::Item(i), rest @ ..], at) => remove(&mut at[*i], rest),
        ([], _) => {}
    }
}

fn text(steps: &[Step]) -> String {
    let mut out = String::new();
    for step in steps {
        match step {
            Step::Key(key) if out.is_empty() => out.push_str(key),
            Step::Key(key) => out.extend([".", key]),
            Step::Item(_) => out.push_str("[]"),
        }
    }
    out
}
