//! Variables in the patches of a cluster file, which let one patch serve machines with different names and addresses.
//!
//! A reference is written `${name}`, and `$${` stands for a literal `${`. References are replaced in the strings of a
//! parsed patch rather than in its text. A value can therefore not change the structure around it, and line numbers
//! stay valid.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::reader::Map;
use crate::values::Invalid;

/// Values by name.
pub type Variables = BTreeMap<String, Value>;

/// The variables that take their values from the fields of the same names.
const BUILT_IN: [&str; 4] = ["clusterName", "version", "hostname", "ipAddress"];

/// Reads the field `variables` of a mapping.
pub(crate) fn read(parent: &Map<'_>) -> Variables {
    let mut variables = Variables::new();
    let Some(section) = parent.optional("variables") else { return variables };
    let map = section.map();
    for (name, field) in map.all() {
        if BUILT_IN.contains(&name) {
            field.reject("is a built-in variable, and cannot be set");
        } else if !is_name(name) {
            field.reject("is not a name for a variable (letters, digits and underscores)");
        }
        variables.insert(name.to_owned(), field.json());
    }
    variables
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

/// Replaces the references in all strings of `value`, which is at `path`. Adds a path and a message to `failures` for
/// each string with a reference that is invalid.
pub(crate) fn expand(value: &mut Value, path: &str, variables: &Variables, failures: &mut Vec<(String, String)>) {
    match value {
        Value::Object(fields) => {
            for (name, field) in fields {
                let below = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
                expand(field, &below, variables, failures);
            }
        }
        Value::Array(items) => {
            for (index, item) in items.iter_mut().enumerate() {
                expand(item, &format!("{path}[{index}]"), variables, failures);
            }
        }
        Value::String(text) => match expand_value(text, variables) {
            Ok(expanded) => *value = expanded,
            Err(phrase) => failures.push((path.to_owned(), phrase.to_string())),
        },
        _ => {}
    }
}

/// A string that is just one reference becomes the variable's value, which may be a number, a list or a mapping.
fn expand_value(text: &str, variables: &Variables) -> Result<Value, Invalid> {
    match text.strip_prefix("${").and_then(|rest| rest.strip_suffix('}')) {
        Some(name) if is_name(name) => lookup(name, variables).cloned(),
        _ => expand_text(text, variables).map(Value::String),
    }
}

pub(crate) fn expand_text(text: &str, variables: &Variables) -> Result<String, Invalid> {
    let mut expanded = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("${") {
        if let Some(literal) = before.strip_suffix('$') {
            expanded.extend([literal, "${"]);
            rest = after;
            continue;
        }
        let Some((name, tail)) = after.split_once('}').filter(|(name, _)| is_name(name)) else {
            return Err("has a `${` that starts no variable (write `$${` to keep it)".into());
        };
        expanded.push_str(before);
        match lookup(name, variables)? {
            Value::String(value) => expanded.push_str(value),
            value @ (Value::Number(_) | Value::Bool(_)) => expanded.push_str(&value.to_string()),
            _ => return Err(format!("has the variable {name} inside a string, but its value is not a string").into()),
        }
        rest = tail;
    }
    expanded.push_str(rest);
    Ok(expanded)
}

fn lookup<'a>(name: &str, variables: &'a Variables) -> Result<&'a Value, Invalid> {
    let unset = || format!("refers to the variable {name}, which is not set (write `$${{` for a literal `${{`)").into();
    variables.get(name).ok_or_else(unset)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn references_are_replaced() {
        let values = [("a", json!("x: ${b}")), ("mtu", json!(9000)), ("list", json!([1]))];
        let variables: Variables = values.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        for (text, expected) in [
            ("$a {a} $", Ok(json!("$a {a} $"))),
            ("${a}", Ok(json!("x: ${b}"))),
            ("${mtu}", Ok(json!(9000))),
            ("${list}", Ok(json!([1]))),
            ("${mtu}/${mtu}", Ok(json!("9000/9000"))),
            ("$${a} $$${a}", Ok(json!("${a} $${a}"))),
            ("${b}", Err("the variable b, which is not set")),
            ("x${list}", Err("its value is not a string")),
            ("${a", Err("starts no variable")),
            ("${a:=1}", Err("starts no variable")),
        ] {
            match (expand_value(text, &variables).map_err(|phrase| phrase.to_string()), expected) {
                (Ok(found), Ok(expected)) => assert_eq!(found, expected, "{text}"),
                (Err(found), Err(part)) => assert!(found.contains(part), "{text}: {found}"),
                (found, _) => panic!("{text}: {found:?}"),
            }
        }
    }
}
