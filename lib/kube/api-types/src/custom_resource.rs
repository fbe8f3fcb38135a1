//! Derives the CustomResourceDefinition (CRD) of one of Corten's own kinds from its Rust type.
//!
//! The schema comes from `#[derive(JsonSchema)]`, and the doc comments become the descriptions that `kubectl explain`
//! shows. The doc comments should therefore name fields as they appear in YAML, and contain no rustdoc links.
//!
//! | in Rust | in the schema |
//! |---|---|
//! | a field that is not an `Option` and has no `#[serde(default)]` | `required` |
//! | `#[schemars(length(max = 64))]`, `range(min = 1)`, `regex(pattern = "…")` | the same constraints |
//! | `#[schemars(extend("x-default" = 2))]` | `default: 2`, which the API server fills in |
//! | `#[schemars(extend("KEYWORD" = …))]` | any other keyword, such as `x-kubernetes-validations` |
//! | an enum without data | a string with `enum` |
//! | an enum whose variants hold data | an object with exactly one property |
//! | `serde_json::Value` or `serde_json::Map` | `x-kubernetes-preserve-unknown-fields` |
//!
//! `#[serde(default)]` deliberately sets no default in the schema, because the API server would then store every empty
//! field.

use schemars::JsonSchema;
use serde_json::{Value, json};

use crate::{Object, Resource, schema};

/// A kind that Corten adds to the Kubernetes API. If the type has a field `status`, the field becomes a subresource.
pub trait CustomResource: Object + JsonSchema {
    /// The columns of `kubectl get`, after the name.
    const PRINTER_COLUMNS: &'static [PrinterColumn];
    /// The JSON paths that field selectors may use, such as `.spec.nodeName`.
    const SELECTABLE_FIELDS: &'static [&'static str] = &[];

    /// Builds the CustomResourceDefinition.
    fn definition() -> Value {
        let schema = schema::structural::<Self>();
        let mut version = json!({});
        if schema["properties"].get("status").is_some() {
            version["subresources"] = json!({"status": {}});
        }
        version["schema"] = json!({"openAPIV3Schema": schema});
        if !Self::PRINTER_COLUMNS.is_empty() {
            version["additionalPrinterColumns"] = Self::PRINTER_COLUMNS.iter().map(|column| column.to_json()).collect();
        }
        if !Self::SELECTABLE_FIELDS.is_empty() {
            version["selectableFields"] =
                Self::SELECTABLE_FIELDS.iter().map(|path| json!({"jsonPath": path})).collect();
        }
        definition(Self::RESOURCE, version)
    }
}

/// Builds a CustomResourceDefinition with a single version. `version` is the entry of `spec.versions`, without `name`,
/// `served` and `storage`.
pub fn definition(resource: Resource<'_>, mut version: Value) -> Value {
    version["name"] = resource.version.into();
    version["served"] = true.into();
    version["storage"] = true.into();
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": definition_name(resource)},
        "spec": {
            "group": resource.group,
            "scope": if resource.namespaced { "Namespaced" } else { "Cluster" },
            "names": {"plural": resource.plural, "kind": resource.kind},
            "versions": [version],
        },
    })
}

/// Returns the name of the CustomResourceDefinition of a resource, such as `machines.metal.corten.dev`.
pub fn definition_name(resource: Resource<'_>) -> String {
    format!("{}.{}", resource.plural, resource.group)
}

/// A column of `kubectl get`.
#[derive(Clone, Copy, Debug)]
pub struct PrinterColumn {
    name: &'static str,
    kind: &'static str,
    json_path: &'static str,
    description: Option<&'static str>,
    is_wide: bool,
}

impl PrinterColumn {
    /// The time since the object was created.
    pub const AGE: Self = Self::new("Age", "date", ".metadata.creationTimestamp");

    const fn new(name: &'static str, kind: &'static str, json_path: &'static str) -> Self {
        PrinterColumn { name, kind, json_path, description: None, is_wide: false }
    }

    pub const fn string(name: &'static str, json_path: &'static str) -> Self {
        Self::new(name, "string", json_path)
    }

    pub const fn integer(name: &'static str, json_path: &'static str) -> Self {
        Self::new(name, "integer", json_path)
    }

    pub const fn boolean(name: &'static str, json_path: &'static str) -> Self {
        Self::new(name, "boolean", json_path)
    }

    pub const fn description(self, description: &'static str) -> Self {
        PrinterColumn { description: Some(description), ..self }
    }

    /// Shows the column only with `-o wide`.
    pub const fn wide(self) -> Self {
        PrinterColumn { is_wide: true, ..self }
    }

    fn to_json(self) -> Value {
        let mut column = json!({"name": self.name, "type": self.kind, "jsonPath": self.json_path});
        if let Some(description) = self.description {
            column["description"] = description.into();
        }
        if self.is_wide {
            // kubectl shows columns with a priority above 0 only with `-o wide`.
            column["priority"] = 1.into();
        }
        column
    }
}
