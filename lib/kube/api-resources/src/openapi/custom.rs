//! The published form of a custom resource's schema. OpenAPI 3.0 gets it almost as written. OpenAPI 2.0 gets only what
//! kubectl's client-side validation understands, so that it never refuses an object that the server accepts.

use super::dialect::Dialect;
use crate::custom::Custom;
use apimachinery::tree::{bool_at, items};
use serde_json::{Map, Value, json};

const PRESERVE_UNKNOWN_FIELDS: &str = "x-kubernetes-preserve-unknown-fields";
const CONVENTIONS: &str =
    "More info: https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md";
/// Keywords that a structural schema does not keep.
const UNPUBLISHED: [&str; 4] = ["example", "externalDocs", "id", "$schema"];
/// Keywords that are not published in OpenAPI 2.0.
const ONLY_V3: [&str; 6] = ["allOf", "anyOf", "oneOf", "not", "nullable", "default"];

/// Returns a name such as `com.example.v1.Widget`.
pub(super) fn name(group: &str, version: &str, kind: &str) -> String {
    group.rsplit('.').chain([version, kind]).collect::<Vec<_>>().join(".")
}

/// Builds the named definitions of the kind and of its list. `object` and `list` hold the properties `apiVersion`,
/// `kind` and `metadata` for each.
pub(super) fn definitions(custom: &Custom, dialect: Dialect, object: &Value, list: Value) -> [(String, Value); 2] {
    let definition = &custom.definition;
    let version = custom.version();
    let group = &definition.group;
    let kind = &definition.kind;
    let list_kind = &definition.list_kind;
    let mut list = json!({
        "type": "object", "description": format!("{list_kind} is a list of {kind}"), "required": ["items"],
        "properties": list,
    });
    list["properties"]["metadata"]["description"] = format!("Standard list metadata. {CONVENTIONS}#types-kinds").into();
    list["properties"]["items"] = json!({
        "type": "array", "items": dialect.reference(&name(group, &version.name, kind)),
        "description": format!("List of {}. {CONVENTIONS}", definition.plural),
    });
    [(kind, root(custom.open_api_schema(), dialect, object)), (list_kind, list)].map(|(kind, mut schema)| {
        schema["x-kubernetes-group-version-kind"] = json!([{"group": group, "version": version.name, "kind": kind}]);
        if !version.selectable_fields.is_empty() {
            let fields = version.selectable_fields.iter().map(|path| json!({"fieldPath": path}));
            schema["x-kubernetes-selectable-fields"] = fields.collect();
        }
        (name(group, &version.name, kind), schema)
    })
}

fn root(mut schema: Value, dialect: Dialect, header: &Value) -> Value {
    // kubectl refuses all other fields as soon as one is listed.
    if !schema.is_object() || (dialect == Dialect::V2 && bool_at(&schema, &[PRESERVE_UNKNOWN_FIELDS])) {
        return json!({"type": "object"});
    }
    publish(&mut schema, dialect, header);
    add_header(&mut schema, header);
    schema
}

fn add_header(schema: &mut Value, header: &Value) {
    let properties = apimachinery::meta::child_mut(schema, "properties");
    properties.extend(header.as_object().cloned().unwrap_or_default());
}

/// Converts a schema and those below it. Their depth is limited by the JSON parser.
fn publish(schema: &mut Value, dialect: Dialect, header: &Value) {
    let is_open = dialect == Dialect::V2 && bool_at(schema, &[PRESERVE_UNKNOWN_FIELDS]);
    let Some(node) = schema.as_object_mut() else { return };
    node.retain(|keyword, _| !UNPUBLISHED.contains(&keyword.as_str()));
    match dialect {
        Dialect::V2 => simplify(node),
        Dialect::V3 => unfold_int_or_string(node),
    }
    for (keyword, below) in node {
        match (keyword.as_str(), below) {
            ("properties", Value::Object(all)) => all.values_mut().for_each(|one| publish(one, dialect, header)),
            ("items" | "additionalProperties", one) => publish(one, dialect, header),
            _ => {}
        }
    }
    if bool_at(schema, &["x-kubernetes-embedded-resource"]) && !is_open {
        embed(schema, header);
    }
}

fn embed(schema: &mut Value, header: &Value) {
    add_header(schema, header);
    let mut required = items(schema, &["required"]).to_vec();
    for (field, text, anchor) in [
        ("kind", "is a string value representing the type of this object. In CamelCase", "types-kinds"),
        ("apiVersion", "defines the versioned schema of this representation of an object", "resources"),
    ] {
        schema["properties"][field]["description"] = format!("{field} {text}. {CONVENTIONS}#{anchor}").into();
        if !required.iter().any(|name| name == field) {
            required.push(field.into());
        }
    }
    schema["required"] = required.into();
}

/// Drops from one node what OpenAPI 2.0 cannot say, and whatever would be too strict without it.
fn simplify(node: &mut Map<String, Value>) {
    let is_nullable = |schema: &Value| schema["nullable"] == true;
    let is_set = |keyword: &str| node.get(keyword).is_some_and(|flag| flag == true);
    if is_set("nullable") || is_set(PRESERVE_UNKNOWN_FIELDS) {
        let is_container = node.get("type").is_some_and(|ty| ty == "object" || ty == "array");
        if is_set("nullable") || is_container {
            node.remove("type");
        }
        node.remove("items");
        node.remove("properties");
    }
    node.retain(|keyword, _| !ONLY_V3.contains(&keyword.as_str()));
    // kubectl takes a null for a missing field.
    if let Some(Value::Array(mut required)) = node.remove("required") {
        let properties = node.get("properties").unwrap_or(&Value::Null);
        required.retain(|name| !name.as_str().is_some_and(|name| is_nullable(&properties[name])));
        if !required.is_empty() && !node.get("additionalProperties").is_some_and(is_nullable) {
            node.insert("required".into(), required.into());
        }
    }
}

/// Spells out `x-kubernetes-int-or-string` for clients that do not know it, unless the author has.
fn unfold_int_or_string(node: &mut Map<String, Value>) {
    if node.get("x-kubernetes-int-or-string").is_none_or(|flag| flag != true) {
        return;
    }
    let either = json!([{"type": "integer"}, {"type": "string"}]);
    let all = node.get("allOf").and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
    if node.get("anyOf") == Some(&either) || all.first().is_some_and(|first| first["anyOf"] == either) {
        return;
    }
    if node.contains_key("anyOf") {
        let all = std::iter::once(json!({"anyOf": either})).chain(all.iter().cloned()).collect();
        node.insert("allOf".into(), all);
    } else {
        node.insert("anyOf".into(), either);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schemas_are_converted_for_each_dialect() {
        let either = json!([{"type": "integer"}, {"type": "string"}]);
        let text = json!({"type": "string"});
        let nullable = json!({"type": "string", "nullable": true});
        let flexible = "x-kubernetes-int-or-string";
        // The schema as written, then in 2.0, then in 3.0 if that differs from the first.
        let table = [
            (json!({"type": "string", "default": "a", "not": {"enum": ["b"]}}), text.clone(), None),
            (json!({"type": "string", "example": "a"}), text.clone(), Some(text.clone())),
            (json!({"type": "array", "nullable": true, "items": text}), json!({}), None),
            (
                json!({"type": "object", PRESERVE_UNKNOWN_FIELDS: true, "properties": {"a": text}}),
                json!({PRESERVE_UNKNOWN_FIELDS: true}),
                None,
            ),
            (
                json!({"required": ["a", "default"], "properties": {"a": nullable, "default": text}}),
                json!({"required": ["default"], "properties": {"a": {}, "default": text}}),
                None,
            ),
            (json!({"required": ["a"], "additionalProperties": nullable}), json!({"additionalProperties": {}}), None),
            (json!({flexible: true}), json!({flexible: true}), Some(json!({flexible: true, "anyOf": either}))),
            (
                json!({flexible: true, "anyOf": [{}]}),
                json!({flexible: true}),
                Some(json!({flexible: true, "anyOf": [{}], "allOf": [{"anyOf": either}]})),
            ),
        ];
        for (written, v2, v3) in table {
            for (dialect, want) in [(Dialect::V2, v2), (Dialect::V3, v3.unwrap_or(written.clone()))] {
                let mut published = written.clone();
                publish(&mut published, dialect, &json!({}));
                assert_eq!(published, want, "{dialect:?} of {written}");
            }
        }
    }

    #[test]
    fn objects_get_their_header_unless_that_would_close_them() {
        let header = json!({"apiVersion": {}, "kind": {}, "metadata": {"$ref": "m"}});
        let open = json!({"type": "object", PRESERVE_UNKNOWN_FIELDS: true});
        assert_eq!(root(open.clone(), Dialect::V2, &header), json!({"type": "object"}));
        assert_eq!(root(open, Dialect::V3, &header)["properties"], header);
        let outer = json!({"properties": {"a": {"x-kubernetes-embedded-resource": true, "required": ["kind"]}}});
        let inner = &root(outer, Dialect::V2, &header)["properties"]["a"];
        assert_eq!(inner["required"], json!(["kind", "apiVersion"]));
        assert_eq!(inner["properties"]["metadata"], header["metadata"]);
    }
}
