//! The keywords that a CustomResourceDefinition may use, and how Kubernetes' extensions fit together.

use std::collections::HashSet;

use apimachinery::strict::json_kind;
use apimachinery::tree::{bool_at, has, items, str_at};
use serde_json::Value;

use super::invariants::wrong_keyword;
use super::rules::{self, Costs, Position};
use super::tree::{each_nested, mistyped, properties, subschema};
use crate::errors::FieldError;
use crate::structural::node::{Node, RESOURCE_FIELDS, Type};
use crate::structural::path::Path;

const UNSUPPORTED: [&str; 6] = ["id", "additionalItems", "patternProperties", "definitions", "dependencies", "$ref"];
const LIST_TYPE: &str = "x-kubernetes-list-type";
const MAP_KEYS: &str = "x-kubernetes-list-map-keys";
const MAP_TYPE: &str = "x-kubernetes-map-type";
const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";

/// Tells whether a schema has a keyword that no structural schema can express.
pub fn is_unsupported(schema: &Value) -> bool {
    UNSUPPORTED.iter().chain(&["$schema"]).any(|keyword| has(schema, keyword))
        || schema["items"].is_array()
        || schema[PRESERVE] == false
}

/// Validates all keywords. The expressions of rules are only compiled if there are `costs` to add theirs to.
pub fn validate(errors: &mut Vec<FieldError>, path: &Path<'_>, schema: &Value, root: &Node, costs: Option<&mut Costs>) {
    let mut walk = Walk { errors: Vec::new(), expression_errors: Vec::new(), costs };
    let position = Position { cardinality: Some(1), uncorrelatable: None };
    walk.schema(path, schema, Place { node: Some(root), position, in_resource_fields: false, no_defaults: None });
    errors.append(&mut walk.errors);
    errors.append(&mut walk.expression_errors);
}

struct Walk<'a> {
    errors: Vec<FieldError>,
    expression_errors: Vec<FieldError>,
    costs: Option<&'a mut Costs>,
}

/// The context of a schema.
#[derive(Clone, Copy)]
struct Place<'a> {
    /// Absent below `allOf`, `anyOf`, `oneOf` and `not`.
    node: Option<&'a Node>,
    position: Position<'a>,
    /// The schema is inside the type or metadata of a resource.
    in_resource_fields: bool,
    /// The reason why defaults are forbidden here.
    no_defaults: Option<&'a str>,
}

impl Walk<'_> {
    fn schema(&mut self, path: &Path<'_>, schema: &Value, place: Place<'_>) {
        let before = self.errors.len();
        standard(&mut self.errors, path, schema, place);
        self.subschemas(path, schema, place);
        extensions(&mut self.errors, path, schema);
        let Some(node) = place.node.filter(|node| !node.rules.is_empty()) else { return };
        let path = Path::Field(path, "x-kubernetes-validations");
        let list = items(schema, &["x-kubernetes-validations"]);
        for (index, rule) in list.iter().enumerate() {
            rules::validate_fields(&mut self.errors, &Path::Index(&path, index), rule, node);
        }
        // Errors of expressions over a wrong schema would only confuse.
        if let Some(costs) = self.costs.as_deref_mut().filter(|_| self.errors.len() == before) {
            costs.validate_expressions(&mut self.expression_errors, &path, list, node, place.position);
        }
    }

    fn subschemas(&mut self, path: &Path<'_>, schema: &Value, place: Place<'_>) {
        let times = |keyword: &str| {
            let count = schema[keyword].as_i64()?.try_into().unwrap_or(0);
            Some(place.position.cardinality?.saturating_mul(count))
        };
        if let Some(below) = subschema(schema, "additionalProperties") {
            let reason = place.in_resource_fields.then_some("inside additionalProperties applying to object metadata");
            let position = Position { cardinality: times("maxProperties"), ..place.position };
            let node = place.node.and_then(Node::values);
            let place = Place { node, position, no_defaults: reason.or(place.no_defaults), ..place };
            self.schema(&Path::Field(path, "additionalProperties"), below, place);
        }
        for (name, below) in properties(schema) {
            let special = place.node.is_some_and(|node| node.resource) && RESOURCE_FIELDS.contains(&name.as_str());
            let reason = (special && matches!(path, Path::Root(_))).then(|| format!("in top-level {name}"));
            let place = Place {
                node: place.node.and_then(|node| node.property(name)),
                in_resource_fields: place.in_resource_fields || special,
                no_defaults: reason.as_deref().or(place.no_defaults),
                ..place
            };
            self.schema(&Path::Key(&Path::Field(path, "properties"), name), below, place);
        }
        each_nested(path, schema, &mut |path, nested| self.schema(path, nested, Place { node: None, ..place }));
        if let Some(below) = subschema(schema, "items") {
            let uncorrelatable = place.position.uncorrelatable.or((schema[LIST_TYPE] != "map").then_some(path));
            let position = Position { cardinality: times("maxItems"), uncorrelatable };
            let node = place.node.and_then(|node| node.items.as_deref());
            self.schema(&Path::Field(path, "items"), below, Place { node, position, ..place });
        }
    }
}

/// Validates the keywords of OpenAPI itself.
fn standard(errors: &mut Vec<FieldError>, path: &Path<'_>, schema: &Value, place: Place<'_>) {
    for (keyword, value) in mistyped(schema) {
        errors.push(FieldError::type_invalid(
            path.child(keyword),
            value.clone(),
            format!("must not be of type {}", json_kind(value)),
        ));
    }
    let ty = str_at(schema, &["type"]);
    if !ty.is_empty() && Type::parse(ty) == Type::Unspecified {
        errors.push(FieldError::not_supported(path.child("type"), ty, &Type::NAMES.map(|(_, name)| name)));
    }
    let mut forbid = |keyword: &str, detail: &str| errors.push(FieldError::forbidden(path.child(keyword), detail));
    if let Some(reason) = place.no_defaults.filter(|_| has(schema, "default")) {
        forbid("default", &format!("must not be set {reason}"));
    }
    for keyword in UNSUPPORTED.into_iter().filter(|keyword| has(schema, keyword)) {
        forbid(keyword, &format!("{keyword} is not supported"));
    }
    if ty == "null" {
        forbid("type", "type cannot be set to null, use nullable as an alternative");
    }
    if schema["items"].is_array() {
        forbid("items", "items must be a schema object and not an array");
    }
    if place.in_resource_fields && bool_at(schema, &["x-kubernetes-embedded-resource"]) {
        forbid("x-kubernetes-embedded-resource", "must not be used inside of resource meta");
    }
    if bool_at(schema, &["uniqueItems"]) {
        forbid("uniqueItems", "uniqueItems cannot be set to true since the runtime complexity becomes quadratic");
    }
    if has(schema, "additionalProperties") && schema["additionalProperties"] != true && has(schema, "properties") {
        forbid("additionalProperties", "additionalProperties and properties are mutual exclusive");
    }
}

fn extensions(errors: &mut Vec<FieldError>, path: &Path<'_>, schema: &Value) {
    if schema[PRESERVE] == false {
        errors.push(FieldError::invalid(path.child(PRESERVE), false, "must be true or undefined"));
    }
    let ty = str_at(schema, &["type"]);
    let kinds = [(MAP_TYPE, "object", &["atomic", "granular"][..]), (LIST_TYPE, "array", &["atomic", "set", "map"])];
    for (keyword, expected, allowed) in kinds {
        let Some(value) = schema[keyword].as_str() else { continue };
        if ty != expected {
            errors.push(wrong_keyword(path, "type", ty, &format!("must be {expected} if {keyword} is specified")));
        }
        if !allowed.contains(&value) {
            errors.push(FieldError::not_supported(path.child(keyword), value, allowed));
        }
    }
    let list_type = str_at(schema, &[LIST_TYPE]);
    if has(schema, MAP_KEYS) && list_type != "map" {
        errors.push(wrong_keyword(path, LIST_TYPE, list_type, &format!("must be map if {MAP_KEYS} is non-empty")));
    }
    match list_type {
        "set" => set(errors, path, &schema["items"]),
        "map" => map_list(errors, path, schema),
        _ => return,
    }
    if bool_at(schema, &["items", "nullable"]) {
        let detail = format!("cannot be nullable when {LIST_TYPE} is {list_type}");
        errors.push(FieldError::forbidden(path.child("items.nullable"), detail));
    }
}

fn set(errors: &mut Vec<FieldError>, path: &Path<'_>, item: &Value) {
    let keyword = match str_at(item, &["type"]) {
        "array" if has(item, LIST_TYPE) && item[LIST_TYPE] != "atomic" => LIST_TYPE,
        "object" if item[MAP_TYPE] != "atomic" => MAP_TYPE,
        _ => return,
    };
    let detail = format!("must be atomic as item of a list with {LIST_TYPE}=set");
    errors.push(FieldError::invalid(path.child(&format!("items.{keyword}")), item[LIST_TYPE].clone(), detail));
}

fn map_list(errors: &mut Vec<FieldError>, path: &Path<'_>, schema: &Value) {
    let keys = items(schema, &[MAP_KEYS]);
    let item = &schema["items"];
    if keys.is_empty() {
        errors.push(FieldError::required(path.child(MAP_KEYS), format!("must not be empty if {LIST_TYPE} is map")));
    }
    let reason = format!("if parent array's {LIST_TYPE} is map");
    let wrong_items = match item {
        Value::Null => FieldError::required(path.child("items"), format!("must have a schema if {LIST_TYPE} is map")),
        Value::Object(_) if item["type"] == "object" => return map_keys(errors, path, keys, item),
        Value::Object(_) => {
            FieldError::invalid(path.child("items.type"), str_at(item, &["type"]), format!("must be object {reason}"))
        }
        _ => {
            let detail = format!("must only have a single schema if {LIST_TYPE} is map");
            FieldError::invalid(path.child("items"), item.clone(), detail)
        }
    };
    errors.push(wrong_items);
}

fn map_keys(errors: &mut Vec<FieldError>, path: &Path<'_>, keys: &[Value], item: &Value) {
    let names: Vec<&str> = keys.iter().filter_map(Value::as_str).collect();
    let wrong_keys = |detail: &str| FieldError::invalid(path.child(MAP_KEYS), keys.to_vec(), detail);
    if names.iter().any(|name| item["properties"].get(name).is_none()) {
        errors.push(wrong_keys("entries must all be names of item properties"));
    }
    if names.iter().collect::<HashSet<_>>().len() < names.len() {
        errors.push(wrong_keys("must not contain duplicate entries"));
    }
    let required: HashSet<&str> = items(item, &["required"]).iter().filter_map(Value::as_str).collect();
    for name in names {
        let Some(key) = item["properties"].get(name) else { continue };
        let field = |keyword: &str| path.child(&format!("items.properties[{name}].{keyword}"));
        if key["type"] == "array" || key["type"] == "object" {
            let detail = format!("must be a scalar type if parent array's {LIST_TYPE} is map");
            errors.push(FieldError::invalid(field("type"), "object", detail));
        }
        if !required.contains(name) && !has(key, "default") {
            let detail = format!("this property is in {MAP_KEYS}, so it must have a default or be a required property");
            errors.push(FieldError::required(field("default"), detail));
        }
        if bool_at(key, &["nullable"]) {
            let detail = format!("this property is in {MAP_KEYS}, so it cannot be nullable");
            errors.push(FieldError::forbidden(field("nullable"), detail));
        }
    }
}
