//! Runs the tables in `vectors`. A row has an operation, values in YAML's flow style, and after ` => ` the whole
//! outcome: `ok`, JSON, or errors and warnings separated by ` ; `, in which `…` stands for any text. An indented line
//! continues the previous one.
//!
//! | row | effect |
//! |---|---|
//! | `schema S`, `root S` | defines a kind whose `spec`, or whole object, has this schema; later rows use it |
//! | `crd P`, `recrd P` | creates or updates a definition with the merge patch `P`; `version P` patches its version |
//! | `decode V`, `read V` | yields the spec as it is written, or as it is read from storage |
//! | `create V`, `update OLD -> V` | validates a spec; `object V` and `status OLD -> V` take whole objects |
//! | `apply LIVE -> V`, `owned V` | yields the spec that server-side apply merges, or the fields that it owns |

use apimachinery::{fields, patch, strict, yaml};
use serde_json::{Value, json};

use super::{Structural, Validation, check};
use crate::apiextensions::CUSTOM_RESOURCE_DEFINITION;
use crate::errors::ApiError;

const TABLES: [(&str, &str); 5] = [
    ("coercion", include_str!("vectors/coercion.txt")),
    ("definitions", include_str!("vectors/definitions.txt")),
    ("rules", include_str!("vectors/rules.txt")),
    ("schemas", include_str!("vectors/schemas.txt")),
    ("values", include_str!("vectors/values.txt")),
];

fn parse(text: &str) -> Value {
    yaml::parse(text.as_bytes()).unwrap_or_else(|error| panic!("{text}: {error}")).0
}

fn widget(spec: &Value) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "a"}, "spec": spec})
}

fn definition(version: &Value, change: &Value) -> Value {
    let first =
        json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    let names = json!({"plural": "widgets", "kind": "Widget"});
    let versions = [patch::merge(first, version).unwrap()];
    let spec = json!({"group": "example.com", "scope": "Namespaced", "names": names, "versions": versions});
    patch::merge(json!({"metadata": {"name": "widgets.example.com"}, "spec": spec}), change).unwrap()
}

/// Returns the errors and warnings for a definition, and the form in which it would be stored.
fn submit(definition: Value, old: Option<&Value>) -> (Vec<String>, Value) {
    let group = "apiextensions.k8s.io";
    let kind = "CustomResourceDefinition";
    let ty = apimachinery::schema::builtin().kind(group, "v1", kind).unwrap();
    let mut new = strict::decode_value(definition, ty).unwrap().object;
    apimachinery::defaults::apply(ty, &mut new);
    (CUSTOM_RESOURCE_DEFINITION.defaults)(&mut new);
    let errors = match old {
        None => CUSTOM_RESOURCE_DEFINITION.validate_create(&new),
        Some(old) => CUSTOM_RESOURCE_DEFINITION.validate_update(None, &new, old),
    };
    let causes = ApiError::invalid(group, kind, "", &errors).0.details.unwrap().causes;
    let mut lines: Vec<String> = causes.iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect();
    lines.extend(check::schema_warnings(&new));
    (lines, new)
}

fn define(structural: &mut Structural, schema: Value) -> Vec<String> {
    let mut new = definition(&json!({}), &json!({}));
    new["spec"]["versions"][0]["schema"]["openAPIV3Schema"] = schema;
    let (lines, stored) = submit(new, None);
    *structural = Structural::new(&stored["spec"]["versions"][0]["schema"]["openAPIV3Schema"]);
    let shorten =
        |line: &String| line.replace("spec.validation.openAPIV3Schema", "$").replace("$.properties[spec]", "@");
    lines.iter().map(shorten).collect()
}

fn decode(structural: &Structural, object: &Value) -> (Value, Vec<String>) {
    match strict::decode(object.to_string().as_bytes(), structural.ty()) {
        Ok(strict::Decoded { mut object, strict_errors }) => {
            structural.coerce(&mut object);
            assert!(!structural.coerce(&mut object), "{object} changes again");
            (object, strict_errors)
        }
        Err(error) => (Value::Null, vec![error.to_string()]),
    }
}

fn apply(structural: &Structural, live: &Value, configuration: &Value) -> Vec<String> {
    let error = structural.type_error(configuration);
    if let Some(error) = error.or_else(|| fields::of(structural.ty(), configuration).err().map(|e| e.to_string())) {
        return vec![error];
    }
    let mut merged = fields::merge(structural.ty(), live, configuration);
    structural.set_defaults(&mut merged);
    [merged["spec"].to_string()].into_iter().chain(lines(structural.validate(&merged, None))).collect()
}

fn lines(Validation { errors, warnings }: Validation) -> Vec<String> {
    errors.iter().map(ToString::to_string).chain(warnings.iter().map(|text| format!("warning {text}"))).collect()
}

fn run(structural: &mut Structural, operation: &str, old: &Value, new: Value) -> Vec<String> {
    let written = |object: &Value| decode(structural, object).0;
    match operation {
        "schema" => define(structural, json!({"type": "object", "properties": {"spec": new}})),
        "root" => define(structural, new),
        "crd" => submit(definition(&json!({}), &new), None).0,
        "version" => submit(definition(&new, &json!({})), None).0,
        "recrd" => {
            let status = json!({"status": {"conditions": [{"type": "Established", "status": "True"}]}});
            let stored = submit(definition(&json!({}), &status), None).1;
            submit(patch::merge(stored.clone(), &new).unwrap(), Some(&stored)).0
        }
        "decode" => {
            let (object, problems) = decode(structural, &widget(&new));
            [object["spec"].to_string()].into_iter().chain(problems).collect()
        }
        "read" => {
            let mut object = widget(&new);
            assert_eq!(structural.coerce(&mut object), object != widget(&new));
            vec![object["spec"].to_string()]
        }
        "create" => lines(structural.validate(&written(&widget(&new)), None)),
        "update" => lines(structural.validate(&written(&widget(&new)), Some(&widget(old)))),
        "object" => lines(structural.validate(&written(&new), None)),
        "status" => lines(structural.validate_status(&written(&new), old)),
        "apply" => apply(structural, &widget(old), &widget(&new)),
        "owned" => vec![fields::of(structural.ty(), &json!({"spec": new})).unwrap().to_value()["f:spec"].to_string()],
        other => panic!("no operation {other}"),
    }
}

fn fits(text: &str, pattern: &str) -> bool {
    let Some((head, rest)) = pattern.split_once('…') else { return text == pattern };
    text.strip_prefix(head)
        .is_some_and(|text| (0..=text.len()).any(|at| text.get(at..).is_some_and(|tail| fits(tail, rest))))
}

#[test]
fn vectors_have_their_outcomes() {
    let mut failures = Vec::new();
    for (name, table) in TABLES {
        let mut structural = Structural::new(&Value::Null);
        for row in table.replace("\n    ", " ").lines().filter(|row| !row.is_empty() && !row.starts_with('#')) {
            let (input, expected) = row.split_once(" => ").unwrap_or((row, "ok"));
            let (operation, values) = input.split_once(' ').unwrap();
            let (old, new) = values.split_once(" -> ").unwrap_or(("{}", values));
            let outcome = run(&mut structural, operation, &parse(old), parse(new));
            let wanted: Vec<&str> = expected.split(" ; ").filter(|line| *line != "ok").collect();
            if outcome.len() != wanted.len() || !outcome.iter().zip(wanted).all(|(line, wanted)| fits(line, wanted)) {
                failures.push(format!("{name}: {row}\n    got {}", outcome.join(" ; ")));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn equal_parts_are_compiled_once() {
    let part = |description: &str| json!({"type": "array", "description": description, "items": {"type": "string"}});
    let structural =
        Structural::new(&json!({"properties": {"a": part("one"), "b": part("other"), "c": {"type": "array"}}}));
    let [a, b, c] = ["a", "b", "c"].map(|name| structural.root.property(name).unwrap());
    assert!(std::ptr::eq(a, b) && !std::ptr::eq(a, c));
}

#[test]
fn rules_stop_at_their_budgets() {
    let outcome = |rows: usize, columns: usize| {
        let rule = json!([{"rule": "self.all(a, self.all(b, a <= b))"}]);
        let row = json!({"type": "array", "items": {"type": "integer"}, "x-kubernetes-validations": rule});
        let structural = Structural::new(&json!({"properties": {"spec": {"type": "array", "items": row}}}));
        lines(structural.validate(&widget(&json!(vec![vec![1; columns]; rows])), None)).join(" ; ")
    };
    let per_call = "spec[0]: Invalid value: \"array\": 'operation cancelled: actual cost limit exceeded': no further \
                    validation rules will be run due to call cost exceeds limit for rule: \
                    self.all(a, self.all(b, a <= b))";
    assert_eq!(outcome(2, 1000), per_call);
    assert!(outcome(40, 300).ends_with("running out of cost budget, no further validation rules will be run"));
}

#[test]
fn errors_are_bounded() {
    let structural = Structural::new(&json!({"properties": {"spec": {"type": "array", "items": {"type": "string"}}}}));
    assert_eq!(structural.validate(&widget(&json!(vec![1; 5000])), None).errors.len(), super::ERRORS_MAX);
    let wordy = json!({"type": "array", "items": {"enum": ["a".repeat(1 << 20)]}});
    let outcome =
        Structural::new(&json!({"properties": {"spec": wordy}})).validate(&widget(&json!(vec![1; 5000])), None);
    assert_eq!(lines(outcome), ["<nil>: Forbidden: too expensive to validate"]);
}

#[test]
fn errors_do_not_repeat_a_long_key() {
    let set = json!({"type": "array", "x-kubernetes-list-type": "set"});
    let structural = Structural::new(&json!({"properties": {"spec": {"additionalProperties": set}}}));
    let errors = structural.validate(&widget(&json!({"k".repeat(5000): [1, 1]})), None).errors;
    assert_eq!(errors[0].field, format!("spec[{}][1]", "k".repeat(1024)));
}

#[test]
fn defaults_stop_when_the_object_is_too_large_to_store() {
    let item = json!({"type": "object", "properties": {"a": {"type": "string", "default": "x".repeat(100_000)}}});
    let schema = json!({"type": "object", "properties": {"spec": {"type": "array", "items": item}}});
    let mut object = widget(&vec![json!({}); 100].into());
    Structural::new(&schema).set_defaults(&mut object);
    assert!(object["spec"][80]["a"].is_string() && object["spec"][99]["a"].is_null());
}
