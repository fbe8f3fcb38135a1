//! Derives a JSON Schema for editors from the reference table: structure from the paths, types from the examples.

use apimachinery::yaml;
use serde_json::{Value, json};

use super::{Row, SECTIONS};

/// Renders a schema that every valid document satisfies. Since a document may be a patch, fields are required only in
/// list items, and each may be null.
#[must_use]
pub fn json_schema() -> Value {
    let mut schema = json!({
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": "Corten machine configuration",
    });
    for row in SECTIONS.iter().flat_map(|(_, _, rows)| *rows) {
        add(&mut schema, row.path, row, false);
    }
    schema
}

/// Adds a row to the schema of a mapping; `path` is relative to that mapping.
fn add(mapping: &mut Value, path: &str, row: &Row, is_item: bool) {
    mapping["type"] = json!(["object", "null"]);
    mapping["additionalProperties"] = false.into();
    if let Some((name, rest)) = path.split_once('.') {
        let Some(name) = name.strip_suffix("[]") else {
            return add(&mut mapping["properties"][name], rest, row, false);
        };
        let list = &mut mapping["properties"][name];
        list["type"] = json!(["array", "null"]);
        return add(&mut list["items"], rest, row, true);
    }
    if is_item && row.default.is_none() {
        let required = mapping["required"].as_array().into_iter().flatten().cloned();
        mapping["required"] = required.chain([path.into()]).collect();
    }
    let field = &mut mapping["properties"][path];
    let default = row.default.map_or_else(|| "required".to_owned(), |default| format!("default: {default}"));
    field["description"] = format!("{} ({}; {default})", row.about.replace('\n', " "), row.value).into();
    // A test checks that the examples parse.
    let example = yaml::document(row.example).map(|document| document.tree).unwrap_or_default();
    let takes_word = example.is_number() && row.value.starts_with("number or `");
    field["type"] = [type_of(&example), "null"].into_iter().chain(takes_word.then_some("string")).collect();
    if let Some(item) = example.get(0).filter(|_| field["items"].is_null()) {
        field["items"]["type"] = match example.get(1).map(type_of).filter(|other| *other != type_of(item)) {
            Some(other) => json!([type_of(item), other]),
            None => type_of(item).into(),
        };
    }
}

fn type_of(value: &Value) -> &'static str {
    match value {
        Value::Null | Value::Object(_) => "object",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Document;
    use crate::reference::example;
    use crate::tests::documents;

    /// Checks a value against the keywords that the schema uses.
    fn satisfies(schema: &Value, value: &Value) -> bool {
        let kind = Value::from(if value.is_null() { "null" } else { type_of(value) });
        let types = &schema["type"];
        let has_type = types.is_null() || *types == kind || types.as_array().is_some_and(|all| all.contains(&kind));
        let field = |(name, value): (&String, &Value)| match schema["properties"].get(name) {
            Some(schema) => satisfies(schema, value),
            None => schema["additionalProperties"] != false,
        };
        let required = schema["required"].as_array().into_iter().flatten();
        has_type
            && required.filter_map(Value::as_str).all(|name| value.get(name).is_some())
            && value.as_object().into_iter().flatten().all(field)
            && value.as_array().into_iter().flatten().all(|item| satisfies(&schema["items"], item))
    }

    #[test]
    fn schema_accepts_valid_documents_and_rejects_wrong_shapes() {
        let accepts = |text: &str| satisfies(&json_schema(), Document::read("c", text).unwrap().tree());
        let examples = example(SECTIONS.iter().flat_map(|(_, _, rows)| *rows));
        let whole = examples.replace("addressesPerNode: 16", "addressesPerNode: all");
        for text in [&examples, &whole, &documents().controlplane, &documents().worker, "machine: {kubelet: null}"] {
            assert!(accepts(text), "{text}");
        }
        for text in [
            "machine: {tpye: worker}",
            "machine: {certSANs: a}",
            "machine: {network: {interfaces: [{interface: eth0, mtu: big}]}}",
            "cluster: {loadBalancerPools: [{name: lan}]}",
        ] {
            assert!(!accepts(text), "{text}");
        }
    }
}
