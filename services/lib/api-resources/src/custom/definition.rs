//! The facts of a CustomResourceDefinition that serving needs. Schemas stay text until their version is first used.

use std::sync::Arc;

use apimachinery::meta;
use apimachinery::tree::{at, bool_at, int_at, items, str_at};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use super::ConversionWebhook;
use crate::discovery::compare_versions;

/// An established CustomResourceDefinition, with its accepted names.
pub struct Definition {
    /// The definition's own name, `plural.group`.
    pub name: String,
    pub uid: String,
    /// The whole object as JSON, shared with the watch cache. Only its spec and accepted names are kept current.
    pub json: Bytes,
    pub group: String,
    pub plural: String,
    pub singular: String,
    pub kind: String,
    pub list_kind: String,
    pub short_names: Vec<String>,
    pub categories: Vec<String>,
    pub namespaced: bool,
    /// In the order of `spec.versions`.
    pub versions: Vec<Version>,
    pub storage_version: String,
    /// Absent for the conversion strategy None.
    pub(super) webhook: Option<Arc<dyn ConversionWebhook>>,
}

pub struct Version {
    pub name: String,
    pub served: bool,
    /// The warning for every request, if the version is deprecated.
    pub deprecation: Option<String>,
    pub has_status: bool,
    pub scale: Option<ScalePaths>,
    pub columns: Vec<Column>,
    /// Field selector labels, such as `spec.color`.
    pub selectable_fields: Vec<String>,
}

/// The fields that a Scale shows, as paths like `.spec.replicas`.
pub struct ScalePaths {
    pub spec_replicas: String,
    pub status_replicas: String,
    pub label_selector: Option<String>,
}

/// An entry of `additionalPrinterColumns`.
pub struct Column {
    pub name: String,
    pub ty: String,
    pub format: String,
    pub description: String,
    pub priority: i64,
    pub json_path: String,
}

impl Definition {
    /// Reads a valid definition. `json` is the text of `crd`, and `webhook` the client for its `spec.conversion`.
    pub fn new(crd: &Value, json: Bytes, webhook: Option<Arc<dyn ConversionWebhook>>) -> Self {
        let names = &crd["status"]["acceptedNames"];
        let name = |field: &str| names[field].as_str().unwrap_or_default().to_owned();
        let list = |field: &str| items(&names[field], &[]).iter().filter_map(Value::as_str).map(Into::into).collect();
        let versions = items(crd, &["spec", "versions"]);
        let stored = versions.iter().find(|version| bool_at(version, &["storage"]));
        Self {
            name: meta::name(crd).into(),
            uid: meta::uid(crd).into(),
            json,
            group: str_at(crd, &["spec", "group"]).into(),
            plural: name("plural"),
            singular: name("singular"),
            kind: name("kind"),
            list_kind: name("listKind"),
            short_names: list("shortNames"),
            categories: list("categories"),
            namespaced: str_at(crd, &["spec", "scope"]) == "Namespaced",
            versions: versions.iter().map(|version| Version::new(crd, version)).collect(),
            storage_version: stored.map_or("", |version| str_at(version, &["name"])).into(),
            webhook,
        }
    }

    pub(super) fn open_api_schema(&self, index: usize) -> Value {
        #[derive(Deserialize)]
        struct Object<'a> {
            #[serde(borrow)]
            spec: Spec<'a>,
        }
        #[derive(Deserialize)]
        struct Spec<'a> {
            #[serde(borrow)]
            versions: Vec<&'a RawValue>,
        }
        let parse = || {
            let object: Object<'_> = serde_json::from_slice(&self.json).ok()?;
            let mut version: Value = serde_json::from_str(object.spec.versions.get(index)?.get()).ok()?;
            version.pointer_mut("/schema/openAPIV3Schema").map(Value::take)
        };
        parse().unwrap_or_default()
    }
}

impl Version {
    fn new(crd: &Value, version: &Value) -> Self {
        let label = |field: &Value| str_at(field, &["jsonPath"]).trim_start_matches('.').to_owned();
        Self {
            name: str_at(version, &["name"]).into(),
            served: bool_at(version, &["served"]),
            deprecation: bool_at(version, &["deprecated"]).then(|| deprecation_warning(crd, version)),
            has_status: at(version, &["subresources", "status"]).is_some(),
            scale: at(version, &["subresources", "scale"]).map(|scale| ScalePaths {
                spec_replicas: str_at(scale, &["specReplicasPath"]).into(),
                status_replicas: str_at(scale, &["statusReplicasPath"]).into(),
                label_selector: scale["labelSelectorPath"].as_str().filter(|path| !path.is_empty()).map(Into::into),
            }),
            columns: items(version, &["additionalPrinterColumns"]).iter().map(Column::new).collect(),
            selectable_fields: items(version, &["selectableFields"]).iter().map(label).collect(),
        }
    }
}

impl Column {
    fn new(column: &Value) -> Self {
        Self {
            name: str_at(column, &["name"]).into(),
            ty: str_at(column, &["type"]).into(),
            format: str_at(column, &["format"]).into(),
            description: str_at(column, &["description"]).into(),
            priority: int_at(column, &["priority"]).unwrap_or(0),
            json_path: str_at(column, &["jsonPath"]).into(),
        }
    }
}

/// Returns the version's own text, or one that recommends the best served version that ranks above it.
fn deprecation_warning(crd: &Value, version: &Value) -> String {
    if let Some(text) = version["deprecationWarning"].as_str() {
        return text.into();
    }
    let (group, kind) = (str_at(crd, &["spec", "group"]), str_at(crd, &["spec", "names", "kind"]));
    let own = str_at(version, &["name"]);
    let successor = items(crd, &["spec", "versions"])
        .iter()
        .filter(|other| bool_at(other, &["served"]) && !bool_at(other, &["deprecated"]))
        .map(|other| str_at(other, &["name"]))
        .filter(|other| compare_versions(other, own).is_lt())
        .min_by(|a, b| compare_versions(a, b));
    let advice = successor.map(|version| format!("; use {group}/{version} {kind}")).unwrap_or_default();
    format!("{group}/{own} {kind} is deprecated{advice}")
}
