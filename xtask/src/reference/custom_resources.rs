//! Generates the reference of Corten's own kinds from their CustomResourceDefinitions.

use api_types::CustomResource as _;
use generated_docs::Page;
use metal_api::{Machine, MachinePool};
use serde_json::Value;
use storage_api::{LocalSnapshot, LocalVolume, StorageNode};

const INTRODUCTION: &str = "\
Corten adds these kinds to the Kubernetes API. `kubectl explain KIND` shows the same descriptions. Machine and
MachinePool belong to [power management](../cluster/power-management.md), and the other kinds to
[persistent volumes](../storage/persistent-volumes.md). Corten also installs the CustomResourceDefinitions of volume
snapshots and of the Gateway API, which their own projects document.";

fn page() -> Page {
    let mut page = Page::new("custom-resources", "Custom resources", "the types of metal-api and storage-api");
    page.paragraph(INTRODUCTION);
    let definitions = [
        Machine::definition(),
        MachinePool::definition(),
        LocalVolume::definition(),
        LocalSnapshot::definition(),
        StorageNode::definition(),
    ];
    for definition in &definitions {
        let spec = &definition["spec"];
        let version = &spec["versions"][0];
        let schema = &version["schema"]["openAPIV3Schema"];
        page.heading(2, text(&spec["names"]["kind"]));
        page.paragraph(text(&schema["description"]));
        page.paragraph(&format!(
            "- API version: `{}/{}`\n- Resource: `{}`\n- Scope: {}",
            text(&spec["group"]),
            text(&version["name"]),
            text(&spec["names"]["plural"]),
            text(&spec["scope"]),
        ));
        let mut rows = Vec::new();
        collect_fields(schema, "", &mut rows);
        page.table(["Field", "Type", "Description"], rows);
    }
    page
}

/// Adds a row for each field below `schema`. `prefix` is empty, or the path of `schema` followed by a dot.
fn collect_fields(schema: &Value, prefix: &str, rows: &mut Vec<[String; 3]>) {
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        if prefix.is_empty() && ["apiVersion", "kind", "metadata"].contains(&name.as_str()) {
            continue;
        }
        let is_required = schema["required"].as_array().is_some_and(|names| names.iter().any(|other| other == name));
        let kind = type_name(field) + if is_required { ", required" } else { "" };
        let mut description = text(&field["description"]).to_owned();
        if let Some(default) = field.get("default") {
            description += &format!(" The default is `{default}`.");
        }
        rows.push([format!("`{prefix}{name}`"), kind, description]);
        collect_fields(field, &format!("{prefix}{name}."), rows);
        collect_fields(&field["items"], &format!("{prefix}{name}[]."), rows);
        collect_fields(&field["additionalProperties"], &format!("{prefix}{name}.*."), rows);
    }
}

fn type_name(schema: &Value) -> String {
    if let Some(values) = schema["enum"].as_array() {
        let names = Vec::from_iter(values.iter().filter_map(Value::as_str));
        return format!("one of `{}`", names.join("`, `"));
    }
    match text(&schema["type"]) {
        "array" => format!("list of {}", type_name(&schema["items"])),
        "object" if schema["additionalProperties"].is_object() => {
            format!("map of {}", type_name(&schema["additionalProperties"]))
        }
        "" if schema["x-kubernetes-int-or-string"] == true => "integer or string".to_owned(),
        "" => "any".to_owned(),
        name => name.to_owned(),
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

#[test]
fn the_reference_is_current() {
    page().assert_current();
}

#[test]
#[ignore = "rewrites docs/reference/custom-resources.md"]
fn bless_reference() {
    page().write().unwrap();
}
