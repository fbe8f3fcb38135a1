//! Checks of Rust types and CustomResourceDefinitions against the API server's schemas.

mod probe;

use api_resources::registry::Registry;
use api_resources::structural::Structural;
use api_types::Object;
use apimachinery::schema::{self, Shape, TypeRef};
use apimachinery::tree;
use client::resource::CUSTOMRESOURCEDEFINITIONS;
use serde_json::Value;

/// Asserts that a built-in kind has every field that `T` reads. This catches a misspelt field name, which serde would
/// silently treat as an absent field.
///
/// The fields of a struct that uses `#[serde(flatten)]` cannot be seen, and are not checked.
#[track_caller]
pub fn assert_fields_exist<T: Object>() {
    let resource = T::RESOURCE;
    let kind = schema::builtin().kind(resource.group, resource.version, resource.kind);
    assert_fields_exist_in::<T>(kind.expect("the kind is built in"));
}

/// Like [`assert_fields_exist`], for a kind that `definition` describes.
#[track_caller]
pub fn assert_fields_are_defined<T: Object>(definition: &Value) {
    assert_fields_exist_in::<T>(Structural::new(schema_of(definition)).ty());
}

#[track_caller]
fn assert_fields_exist_in<T: Object>(kind: TypeRef<'_>) {
    let mut unknown = Vec::new();
    find_unknown_fields::<T>(&mut Vec::new(), kind.shape(), &mut unknown);
    assert!(unknown.is_empty(), "{} has no fields {unknown:?}", T::RESOURCE.kind);
}

/// Checks the struct that is nested in `T` at `path` against `shape`, the schema for that path, and recurses into its
/// fields. Adds the path of each field that the schema lacks to `unknown`.
fn find_unknown_fields<T: Object>(path: &mut Vec<&'static str>, mut shape: Shape<'_>, unknown: &mut Vec<String>) {
    while let Shape::List(element) | Shape::Map(element) = shape {
        shape = element.shape();
    }
    // These shapes do not list their fields, so there is nothing to compare with.
    if matches!(shape, Shape::Any(_) | Shape::Object(_)) {
        return;
    }
    for name in probe::fields_at::<T>(path) {
        path.push(name);
        let field = if let Shape::Struct(parent) = shape { parent.field(name) } else { None };
        match field {
            Some(field) => find_unknown_fields::<T>(path, field.shape(), unknown),
            None => unknown.push(path.join(".")),
        }
        path.pop();
    }
}

/// Asserts that the API server accepts a CustomResourceDefinition, and that `kubectl explain` describes every field.
#[track_caller]
pub fn assert_valid_definition(definition: &Value) {
    let crds = CUSTOMRESOURCEDEFINITIONS;
    let registry = Registry::builtin();
    let resource = registry.lookup(crds.group, crds.version, crds.plural).expect("the resource is built in");
    let mut definition = definition.clone();
    resource.set_defaults(&mut definition);
    // The API server fills in `storedVersions` before it validates a new definition.
    definition["status"]["storedVersions"] = vec![definition["spec"]["versions"][0]["name"].clone()].into();
    let mut problems: Vec<String> =
        resource.strategy.validate_create(&definition).iter().map(ToString::to_string).collect();
    for_each_field("", schema_of(&definition), &mut |path, field| {
        let description = tree::str_at(field, &["description"]);
        if description.is_empty() || description.contains("[`") {
            problems.push(format!("{path}: needs a description without rustdoc links"));
        }
    });
    assert!(problems.is_empty(), "{problems:#?}");
}

/// Lists the differences between the first versions of two CustomResourceDefinitions, other than in descriptions. A
/// test compares the list with the intended changes, such as `schema.openAPIV3Schema.properties.x: null -> …`.
pub fn differences(old: &Value, new: &Value) -> Vec<String> {
    let mut found = Vec::new();
    compare("", &old["spec"]["versions"][0], &new["spec"]["versions"][0], &mut found);
    found
}

fn compare(path: &str, old: &Value, new: &Value, found: &mut Vec<String>) {
    if let (Value::Object(old_fields), Value::Object(new_fields)) = (old, new) {
        let added = new_fields.keys().filter(|name| !old_fields.contains_key(*name));
        for name in old_fields.keys().chain(added) {
            // Skip the schema keyword `description`, whose value is a string. A property that happens to be named
            // `description` has an object as its value, and must be compared.
            let is_description = name == "description" && (old[name].is_string() || new[name].is_string());
            if !is_description {
                compare(&format!("{path}.{name}"), &old[name], &new[name], found);
            }
        }
    } else if old != new {
        found.push(format!("{}: {old} -> {new}", path.trim_start_matches('.')));
    }
}

fn schema_of(definition: &Value) -> &Value {
    &definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
}

/// Calls `visit` with the path and the schema of every property below `schema`.
fn for_each_field(path: &str, schema: &Value, visit: &mut dyn FnMut(&str, &Value)) {
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        let path = format!("{path}.{name}");
        visit(&path, field);
        for_each_field(&path, field, visit);
    }
    for keyword in ["items", "additionalProperties"] {
        if let Some(element) = schema.get(keyword) {
            for_each_field(path, element, visit);
        }
    }
}
