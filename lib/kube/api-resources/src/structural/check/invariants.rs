//! The rules that make a schema structural: every value has one type, which is declared outside of junctors.

use apimachinery::tree::{at, bool_at, has, str_at};
use serde_json::{Value, json};

use super::tree::{each_nested, properties, subschema};
use crate::errors::FieldError;
use crate::structural::path::Path;

const EMBEDDED: &str = "x-kubernetes-embedded-resource";
const INT_OR_STRING: &str = "x-kubernetes-int-or-string";
const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";

/// The keywords that a schema in a junctor must not have, with the word for their absence.
const NOT_NESTED: [(&str, &str); 13] = [
    ("type", "empty"),
    ("additionalProperties", "undefined"),
    ("default", "undefined"),
    ("title", "empty"),
    ("description", "empty"),
    ("nullable", "false"),
    (PRESERVE, "false"),
    (EMBEDDED, "false"),
    (INT_OR_STRING, "false"),
    ("x-kubernetes-list-map-keys", "empty"),
    ("x-kubernetes-list-type", "undefined"),
    ("x-kubernetes-map-type", "undefined"),
    ("x-kubernetes-validations", "empty"),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Level {
    Root,
    Item,
    Field,
}

/// Returns the errors sorted by their text.
pub fn validate(path: &Path<'_>, schema: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    structure(&mut errors, path, schema, Level::Root);
    each_nested(path, schema, &mut |nested_path, nested| {
        complete(&mut errors, (path, Some(schema)), nested_path, nested)
    });
    errors.sort_by_cached_key(ToString::to_string);
    errors
}

fn structure(errors: &mut Vec<FieldError>, path: &Path<'_>, schema: &Value, level: Level) {
    for (name, below) in properties(schema) {
        structure(errors, &Path::Key(&Path::Field(path, "properties"), name), below, Level::Field);
    }
    for (keyword, level) in [("items", Level::Item), ("additionalProperties", Level::Field)] {
        if let Some(below) = subschema(schema, keyword) {
            structure(errors, &Path::Field(path, keyword), below, level);
        }
    }
    ty(errors, path, schema, level);
    for keyword in
        [PRESERVE, EMBEDDED].into_iter().filter(|k| bool_at(schema, &[INT_OR_STRING]) && bool_at(schema, &[k]))
    {
        errors.push(FieldError::invalid(
            path.child(keyword),
            true,
            format!("must be false if {INT_OR_STRING} is true"),
        ));
    }
    if level == Level::Root || bool_at(schema, &[EMBEDDED]) {
        resource(errors, path, schema, level);
    }
    pattern(errors, path, schema);
    each_nested(path, schema, &mut |nested_path, nested| {
        let is_first_of_all = matches!(nested_path, Path::Index(Path::Field(_, "allOf"), 0));
        if !spells_int_or_string(schema, nested_path) {
            validate_nested(errors, nested_path, nested, is_first_of_all);
        }
    });
}

fn ty(errors: &mut Vec<FieldError>, path: &Path<'_>, schema: &Value, level: Level) {
    let ty = str_at(schema, &["type"]);
    if ty == "array" && !has(schema, "items") {
        errors.push(FieldError::required(path.child("items"), "must be specified"));
    }
    if bool_at(schema, &[EMBEDDED]) && ty != "object" {
        errors.push(wrong_keyword(path, "type", ty, &format!("must be object if {EMBEDDED} is true")));
    } else if ty.is_empty() && !bool_at(schema, &[INT_OR_STRING]) && !bool_at(schema, &[PRESERVE]) {
        let place = match level {
            Level::Root => "at the root",
            Level::Item => "for specified array items",
            Level::Field => "for specified object fields",
        };
        errors.push(FieldError::required(path.child("type"), format!("must not be empty {place}")));
    }
    if level == Level::Root && !ty.is_empty() && ty != "object" {
        errors.push(FieldError::invalid(path.child("type"), ty, "must be object at the root"));
    }
}

/// Reports a keyword as required if its value is empty, and as invalid otherwise.
pub fn wrong_keyword(path: &Path<'_>, keyword: &str, value: &str, detail: &str) -> FieldError {
    let field = path.child(keyword);
    if value.is_empty() { FieldError::required(field, detail) } else { FieldError::invalid(field, value, detail) }
}

/// Validates the schema of a whole object or of an embedded resource.
fn resource(errors: &mut Vec<FieldError>, path: &Path<'_>, schema: &Value, level: Level) {
    let embedded = bool_at(schema, &[EMBEDDED]);
    if has(schema, "additionalProperties") {
        let reason = if embedded { format!("if {EMBEDDED} is set") } else { "at the root".into() };
        errors.push(FieldError::forbidden(path.child("additionalProperties"), format!("must not be used {reason}")));
    }
    for (name, expected) in [("apiVersion", "string"), ("kind", "string"), ("metadata", "object")] {
        if let Some(field) = schema["properties"].get(name).filter(|field| field["type"] != expected) {
            let path = path.child(&format!("properties[{name}].type"));
            errors.push(FieldError::invalid(path, str_at(field, &["type"]), format!("must be {expected}")));
        }
    }
    if let Some(metadata) = at(schema, &["properties", "metadata"]).filter(|_| level == Level::Root) {
        let is_harmless =
            |keyword: &String| ["type", "default", "properties", "example", "externalDocs"].contains(&&**keyword);
        if !metadata.as_object().is_none_or(|keywords| keywords.keys().all(is_harmless))
            || properties(metadata).any(|(name, _)| name != "name" && name != "generateName")
        {
            let detail =
                "must not specify anything other than name and generateName, but metadata is implicitly specified";
            errors.push(FieldError::forbidden(path.child("properties[metadata]"), detail));
        }
    }
    if embedded && !bool_at(schema, &[PRESERVE]) && properties(schema).next().is_none() {
        let detail = format!("must not be empty if {EMBEDDED} is true without {PRESERVE}");
        errors.push(FieldError::required(path.child("properties"), detail));
    }
}

fn pattern(errors: &mut Vec<FieldError>, path: &Path<'_>, schema: &Value) {
    let Some(text) = schema["pattern"].as_str() else { return };
    if let Err(error) = cel::Regex::validate(text) {
        let detail = format!("must be a valid regular expression, but isn't: {error}");
        errors.push(FieldError::invalid(path.child("pattern"), text, detail));
    }
}

/// Tells whether a nested schema belongs to the only `anyOf` that may name types.
fn spells_int_or_string(parent: &Value, nested: &Path<'_>) -> bool {
    matches!(nested, Path::Index(Path::Field(_, "anyOf"), _))
        && parent["anyOf"] == json!([{"type": "integer"}, {"type": "string"}])
}

fn validate_nested(errors: &mut Vec<FieldError>, path: &Path<'_>, schema: &Value, may_spell_types: bool) {
    pattern(errors, path, schema);
    each_nested(path, schema, &mut |path, nested| {
        if !may_spell_types || !spells_int_or_string(schema, path) {
            validate_nested(errors, path, nested, false);
        }
    });
    if let Some(items) = subschema(schema, "items") {
        validate_nested(errors, &Path::Field(path, "items"), items, false);
    }
    for (name, below) in properties(schema) {
        let parent = Path::Field(path, "properties");
        let path = Path::Key(&parent, name);
        validate_nested(errors, &path, below, false);
        if name == "metadata" {
            errors.push(FieldError::forbidden(path.text(), "must not be specified in a nested context"));
        }
    }
    for (keyword, absent) in NOT_NESTED.into_iter().filter(|(keyword, _)| has(schema, keyword)) {
        errors.push(FieldError::forbidden(path.child(keyword), format!("must be {absent} to be structural")));
    }
}

/// Requires that what a junctor of the root mentions is also declared outside of it, in `outer`.
fn complete(errors: &mut Vec<FieldError>, outer: (&Path<'_>, Option<&Value>), path: &Path<'_>, nested: &Value) {
    let (outer_path, Some(schema)) = outer else {
        errors.push(FieldError::required(outer.0.text(), format!("because it is defined in {path}")));
        return;
    };
    each_nested(path, nested, &mut |path, nested| complete(errors, outer, path, nested));
    if let Some(items) = subschema(nested, "items") {
        let outer = (&Path::Field(outer_path, "items"), subschema(schema, "items"));
        complete(errors, outer, &Path::Field(path, "items"), items);
    }
    let outer_parent = Path::Field(outer_path, "properties");
    let parent = Path::Field(path, "properties");
    for (name, below) in properties(nested) {
        complete(
            errors,
            (&Path::Key(&outer_parent, name), schema["properties"].get(name)),
            &Path::Key(&parent, name),
            below,
        );
    }
}
