//! The CEL type of a kind, from the OpenAPI v3 document of its group and version.

use apimachinery::tree::{items, map_at, str_at};
use cel::Type;
use serde_json::Value;

/// Returns the type of a kind, if the document describes it.
pub fn of_kind(document: &Value, group: &str, version: &str, kind: &str) -> Option<Type> {
    let definitions = &document["components"]["schemas"];
    let is_it = |gvk: &Value| gvk["group"] == group && gvk["version"] == version && gvk["kind"] == kind;
    let describes = |schema: &&Value| items(schema, &["x-kubernetes-group-version-kind"]).iter().any(is_it);
    let schema = definitions.as_object()?.values().find(describes)?;
    Some(Converter { definitions, open: Vec::new() }.convert(schema, kind))
}

struct Converter<'a> {
    definitions: &'a Value,
    /// The definitions that enclose the current schema.
    open: Vec<&'a str>,
}

/// The deepest nesting of definitions. Built-in kinds stay far below it.
const DEPTH_MAX: usize = 16;

impl<'a> Converter<'a> {
    /// Converts a schema. Objects are named after their `path`, and whatever has no single type is `dyn`.
    fn convert(&mut self, schema: &'a Value, path: &str) -> Type {
        let reference = schema.get("$ref").or_else(|| schema["allOf"][0].get("$ref")).and_then(Value::as_str);
        if let Some(name) = reference.and_then(|reference| reference.rsplit('/').next()) {
            if self.open.contains(&name) || self.open.len() == DEPTH_MAX {
                return Type::Dyn;
            }
            self.open.push(name);
            let converted = self.convert(&self.definitions[name], path);
            self.open.pop();
            return converted;
        }
        match (str_at(schema, &["type"]), str_at(schema, &["format"])) {
            ("boolean", _) => Type::Bool,
            ("integer", _) => Type::Int,
            ("number", _) => Type::Double,
            ("string", "int-or-string") => Type::Dyn,
            ("string", "byte") => Type::Bytes,
            ("string", "duration") => Type::Duration,
            ("string", "date" | "date-time") => Type::Timestamp,
            ("string", _) => Type::String,
            ("array", _) => Type::list(self.convert(&schema["items"], &format!("{path}.@idx"))),
            ("object", _) if schema["additionalProperties"].is_object() => {
                Type::map(Type::String, self.convert(&schema["additionalProperties"], &format!("{path}.@elem")))
            }
            ("object", _) => {
                let properties = map_at(schema, &["properties"]).into_iter().flatten();
                let field =
                    |(name, field): (&'a String, _)| (name.as_str(), self.convert(field, &format!("{path}.{name}")));
                Type::object(path, properties.map(field))
            }
            _ => Type::Dyn,
        }
    }
}
