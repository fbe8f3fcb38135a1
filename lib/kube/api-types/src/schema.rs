//! Converts the JSON Schema that `schemars` derives into the structural schema that a CustomResourceDefinition needs.
//!
//! A structural schema gives every field exactly one `type`, and declares no field inside `oneOf` or `anyOf`. See
//! "Specifying a structural schema" in the Kubernetes documentation.

use apimachinery::Map;
use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use serde_json::Value;

const PRESERVE_UNKNOWN_FIELDS: &str = "x-kubernetes-preserve-unknown-fields";

/// Returns the `openAPIV3Schema` of a kind.
pub(crate) fn structural<T: JsonSchema>() -> Value {
    let settings = SchemaSettings::draft07().with(|settings| {
        settings.inline_subschemas = true;
        settings.meta_schema = None;
    });
    let mut schema = settings.into_generator().into_root_schema_for::<T>().to_value();
    convert(&mut schema);
    // The API server adds and validates the metadata by itself.
    if let Some(properties) = schema["properties"].as_object_mut() {
        properties.remove("metadata");
    }
    if let Some(root) = schema.as_object_mut() {
        retain_in_list(root, "required", |name| name != "metadata");
    }
    schema
}

/// Converts the schema of one value, and those of everything that it contains.
fn convert(schema: &mut Value) {
    // The boolean schema `true` allows any value, and so does the empty schema that replaces it.
    if !schema.is_object() {
        *schema = Value::Object(Map::new());
    }
    let Value::Object(schema) = schema else { return };
    remove_null(schema);
    merge_variants(schema);
    tidy_keywords(schema);
    // The API server prunes undeclared fields, so a map of arbitrary values must be marked to keep them.
    if schema.get("additionalProperties") == Some(&Value::Bool(true)) {
        schema.insert(PRESERVE_UNKNOWN_FIELDS.to_owned(), true.into());
    }
    // Remove a boolean `additionalProperties`. If it is `true`, the marker that was added above has the same effect. If
    // it is `false`, it is not needed, because the API server prunes undeclared fields anyway.
    if schema.get("additionalProperties").is_some_and(Value::is_boolean) {
        schema.remove("additionalProperties");
    }
    // A structural schema may omit `type` only for an int-or-string or a value whose unknown fields are preserved.
    if !schema.contains_key("type") && !schema.contains_key("x-kubernetes-int-or-string") {
        schema.insert(PRESERVE_UNKNOWN_FIELDS.to_owned(), true.into());
    }
    for keyword in ["items", "additionalProperties"] {
        if let Some(element) = schema.get_mut(keyword) {
            convert(element);
        }
    }
    if let Some(Value::Object(properties)) = schema.get_mut("properties") {
        for property in properties.values_mut() {
            convert(property);
        }
    }
}

/// Removes the alternative `null` from the schema of an `Option`. In Kubernetes, an optional field is left out.
fn remove_null(schema: &mut Map) {
    if let Some(Value::Array(alternatives)) = schema.remove("anyOf") {
        for alternative in alternatives {
            if let Value::Object(alternative) = alternative
                && alternative.get("type").is_none_or(|kind| kind != "null")
            {
                // The keywords of the field, such as its description, take precedence over those of its type.
                for (keyword, value) in alternative {
                    schema.entry(keyword).or_insert(value);
                }
            }
        }
    }
    if let Some(Value::Array(types)) = schema.get("type")
        && let Some(kind) = types.iter().find(|kind| *kind != "null").cloned()
    {
        schema.insert("type".to_owned(), kind);
    }
    retain_in_list(schema, "enum", |value| !value.is_null());
}

/// Replaces the `oneOf` that lists the variants of an enum. An enum without data becomes a string that is restricted to
/// the names of the variants. An enum with data becomes an object with one property per variant, of which exactly one
/// must be set.
fn merge_variants(schema: &mut Map) {
    let Some(Value::Array(variants)) = schema.remove("oneOf") else { return };
    let mut values = Vec::new();
    let mut properties = Map::new();
    for variant in &variants {
        if let Some(value) = variant.get("const") {
            values.push(value.clone());
        } else if let Some(Value::Array(several)) = variant.get("enum") {
            values.extend(several.iter().cloned());
        } else if let Some(Value::Object(fields)) = variant.get("properties") {
            for (name, field) in fields {
                let mut field = field.clone();
                if let Some(description) = variant.get("description") {
                    field["description"] = description.clone();
                }
                properties.insert(name.clone(), field);
            }
        }
    }
    if properties.is_empty() {
        schema.insert("type".to_owned(), "string".into());
        schema.insert("enum".to_owned(), values.into());
    } else {
        schema.insert("type".to_owned(), "object".into());
        schema.insert("properties".to_owned(), properties.into());
        schema.insert("minProperties".to_owned(), 1.into());
        schema.insert("maxProperties".to_owned(), 1.into());
    }
}

/// Adjusts the keywords that mean something else to the API server than to `schemars`.
fn tidy_keywords(schema: &mut Map) {
    schema.remove("title");
    // `schemars` derives `default` from `#[serde(default)]`. Only a default that is declared explicitly, with the
    // custom keyword `x-default`, should reach the API server.
    schema.remove("default");
    if let Some(default) = schema.remove("x-default") {
        schema.insert("default".to_owned(), default);
    }
    // The API server warns about formats that it does not know. `minimum` already says that a number is unsigned.
    if schema.get("format").and_then(Value::as_str).is_some_and(|format| format.starts_with("uint")) {
        schema.remove("format");
    }
    // A doc comment is wrapped for the source code. Its lines are joined, and only the breaks between paragraphs are
    // kept.
    if let Some(Value::String(description)) = schema.get_mut("description") {
        let paragraphs: Vec<String> = description.split("\n\n").map(|text| text.replace('\n', " ")).collect();
        *description = paragraphs.join("\n\n");
    }
}

/// Filters the list under `keyword`, and removes the keyword if nothing is left.
fn retain_in_list(schema: &mut Map, keyword: &str, keep: impl Fn(&Value) -> bool) {
    let Some(Value::Array(list)) = schema.get_mut(keyword) else { return };
    list.retain(keep);
    if list.is_empty() {
        schema.remove(keyword);
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;
    use serde_json::json;

    use super::*;
    use crate::{IntOrString, ObjectMeta};

    /// A kind whose description
    /// is wrapped.
    #[derive(Deserialize, JsonSchema)]
    #[serde(rename_all = "camelCase")]
    #[expect(dead_code, reason = "only the schema is used")]
    struct Example {
        metadata: ObjectMeta,
        #[schemars(length(max = 5))]
        node_name: String,
        #[serde(default)]
        #[schemars(extend("x-default" = 2))]
        retries: u32,
        #[serde(default)]
        paused: bool,
        /// The field.
        color: Option<Color>,
        size: Option<Size>,
        source: Option<Source>,
        limit: Option<IntOrString>,
        patch: Option<Value>,
        #[serde(default)]
        trees: Vec<Map>,
    }

    /// The type.
    #[derive(Deserialize, JsonSchema)]
    enum Color {
        /// Described.
        Red,
        /// Described too.
        Green,
    }

    #[derive(Deserialize, JsonSchema)]
    enum Size {
        Small,
        Large,
    }

    #[derive(Deserialize, JsonSchema)]
    #[serde(rename_all = "lowercase")]
    #[expect(dead_code, reason = "only the schema is used")]
    enum Source {
        /// A volume.
        Volume(String),
        Snapshot(String),
    }

    // The doc comments of the types above are test input: they become the descriptions.
    #[test]
    fn rust_types_become_a_structural_schema() {
        let expected = json!({
            "description": "A kind whose description is wrapped.",
            "type": "object",
            "required": ["nodeName"],
            "properties": {
                "nodeName": {"type": "string", "maxLength": 5},
                "retries": {"type": "integer", "minimum": 0, "default": 2},
                "paused": {"type": "boolean"},
                "color": {"description": "The field.", "type": "string", "enum": ["Red", "Green"]},
                "size": {"type": "string", "enum": ["Small", "Large"]},
                "source": {
                    "type": "object",
                    "minProperties": 1,
                    "maxProperties": 1,
                    "properties": {
                        "volume": {"description": "A volume.", "type": "string"},
                        "snapshot": {"type": "string"},
                    },
                },
                "limit": {"x-kubernetes-int-or-string": true},
                "patch": {PRESERVE_UNKNOWN_FIELDS: true},
                "trees": {"type": "array", "items": {"type": "object", PRESERVE_UNKNOWN_FIELDS: true}},
            },
        });
        assert_eq!(structural::<Example>(), expected);
    }
}
