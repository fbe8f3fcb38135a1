//! Breaks valid instances, and mends invalid ones by removal.

use apimachinery::tree::{items, str_at};
use fuzzing::Random;
use serde_json::{Value, json};

/// Changes one value at random. Returns a description, which starts with its JSON pointer, and the changed object.
pub fn variant(object: &Value, random: &mut Random) -> (String, Value) {
    let mut pointers = Vec::new();
    collect_pointers(object, "", &mut pointers);
    pointers.retain(|pointer| !["/apiVersion", "/kind", "/metadata"].iter().any(|own| pointer.starts_with(own)));
    let pointer = pointers.get(random.below(pointers.len())).map_or("/absent", String::as_str);
    let mut changed = object.clone();
    if let Some(value) = changed.pointer_mut(pointer) {
        let mut replacements = replacements(value);
        let choice = random.below(replacements.len() + 1);
        if choice < replacements.len() {
            *value = replacements.swap_remove(choice);
            return (format!("{pointer} = {:.60}", value.to_string()), changed);
        }
    }
    remove(&mut changed, pointer);
    (format!("{pointer} removed"), changed)
}

fn replacements(value: &Value) -> Vec<Value> {
    let mut replacements = match value {
        Value::String(_) => vec![json!(""), json!("Not valid!"), json!("other"), json!("a".repeat(300)), json!(7)],
        Value::Number(_) => vec![json!(0), json!(-1), json!(1.5), json!(3_000_000_000_i64), json!("7")],
        Value::Bool(flag) => vec![json!(!flag), json!("true")],
        Value::Array(list) => {
            let repeated = |length| list.iter().cycle().take(length).cloned().collect();
            vec![json!([]), json!([null]), json!({}), repeated(list.len() + 1), repeated(17)]
        }
        Value::Object(_) => {
            let mut larger = value.clone();
            larger["unknown"] = json!(1);
            vec![json!({}), json!([]), json!("text"), larger]
        }
        Value::Null => vec![],
    };
    replacements.push(Value::Null);
    replacements
}

fn collect_pointers(value: &Value, pointer: &str, pointers: &mut Vec<String>) {
    let fields = value.as_object().into_iter().flatten().map(|(key, field)| (key.clone(), field));
    let elements = items(value, &[]).iter().enumerate().map(|(index, item)| (index.to_string(), item));
    for (key, inner) in fields.chain(elements) {
        let pointer = format!("{pointer}/{key}");
        collect_pointers(inner, &pointer, pointers);
        pointers.push(pointer);
    }
}

fn remove(object: &mut Value, pointer: &str) {
    let Some((parent, key)) = pointer.rsplit_once('/') else { return };
    match (object.pointer_mut(parent), key.parse::<usize>()) {
        (Some(Value::Object(fields)), _) => drop(fields.remove(key)),
        (Some(Value::Array(list)), Ok(index)) if index < list.len() => drop(list.remove(index)),
        _ => {}
    }
}

/// Removes the fields that a Status blames, or the parents of missing ones, but no top field. Tells whether there were
/// any.
pub fn remove_refused(object: &mut Value, status: &Value) -> bool {
    let mut pointers = Vec::new();
    for cause in items(status, &["details", "causes"]) {
        let field = match str_at(cause, &["field"]) {
            // Errors of `oneOf` and its kin read `Invalid value: "": "spec.a" must validate …`.
            "<nil>" => str_at(cause, &["message"]).split('"').nth(3).unwrap_or_default(),
            field => field,
        };
        let keys: Vec<&str> = field.split(['.', '[', ']']).filter(|key| !key.is_empty()).collect();
        let mut prefixes = (2..=keys.len()).rev().map(|length| format!("/{}", keys[..length].join("/")));
        pointers.extend(prefixes.find(|pointer| object.pointer(pointer).is_some()));
    }
    pointers.sort();
    pointers.dedup();
    // Later items go first, so that the indices of the others hold.
    pointers.iter().rev().for_each(|pointer| remove(object, pointer));
    !pointers.is_empty()
}
