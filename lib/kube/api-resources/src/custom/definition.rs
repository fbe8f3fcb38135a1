//! The facts of a CustomResourceDefinition that serving needs. Schemas stay text until their version is first used.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use apimachinery::meta;
use apimachinery::tree::{at, bool_at, int_at, items, str_at};
use bytes::Bytes;
use serde_json::Value;
use serde_json::value::RawValue;

use super::{ConversionWebhook, ScalePaths};
use crate::errors::ApiError;
use crate::structural::Structural;
use crate::version::compare_versions;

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
    terminating: AtomicBool,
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
    schema: OnceLock<Structural>,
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
    /// Reads a valid definition. `json` is its whole text, `crd` its [`Outline`], and `webhook` the client for
    /// its `spec.conversion`.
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
            terminating: AtomicBool::new(false),
        }
    }

    /// Forbids new objects from now on.
    pub fn terminate(&self) {
        self.terminating.store(true, Ordering::Release);
    }

    /// Fails with 403 if the definition is being deleted.
    pub(crate) fn check_creatable(&self, name: &str) -> Result<(), ApiError> {
        if self.terminating.load(Ordering::Acquire) {
            let reason = "create not allowed while custom resource definition is terminating";
            return Err(ApiError::forbidden(&self.group, &self.plural, name, reason));
        }
        Ok(())
    }

    pub(super) fn schema(&self, index: usize) -> &Structural {
        self.versions[index].schema.get_or_init(|| Structural::new(&self.open_api_schema(index)))
    }

    pub(super) fn open_api_schema(&self, index: usize) -> Value {
        let parse = || {
            let spec = members(members(&self.json).get("spec")?.get().as_bytes());
            let versions: Vec<&RawValue> = serde_json::from_str(spec.get("versions")?.get()).ok()?;
            let mut version: Value = serde_json::from_str(versions.get(index)?.get()).ok()?;
            version.pointer_mut("/schema/openAPIV3Schema").map(Value::take)
        };
        parse().unwrap_or_default()
    }
}

/// A CustomResourceDefinition that is parsed except for its schemas, which are nearly all of it.
pub struct Outline {
    pub object: Value,
    /// The text of the spec, with the schemas.
    pub spec: Bytes,
}

impl Outline {
    pub fn parse(json: &Bytes) -> Self {
        let top = members(json);
        let text = top.get("spec").map_or(&[][..], |spec| spec.get().as_bytes());
        let spec = members(text);
        let versions: Option<Vec<&RawValue>> = spec.get("versions").and_then(|v| serde_json::from_str(v.get()).ok());
        let version = |version: &RawValue| parse_except("schema", &members(version.get().as_bytes()));
        let mut object = parse_except("spec", &top);
        object["spec"] = parse_except("versions", &spec);
        object["spec"]["versions"] = versions.into_iter().flatten().map(version).collect();
        Self { object, spec: json.slice_ref(text) }
    }
}

fn members(json: &[u8]) -> BTreeMap<String, &RawValue> {
    serde_json::from_slice(json).unwrap_or_default()
}

fn parse_except(skipped: &str, members: &BTreeMap<String, &RawValue>) -> Value {
    let kept = members.iter().filter(|(name, _)| *name != skipped);
    Value::Object(kept.map(|(name, raw)| (name.clone(), serde_json::from_str(raw.get()).unwrap_or_default())).collect())
}

impl Version {
    fn new(crd: &Value, version: &Value) -> Self {
        let label = |field: &Value| str_at(field, &["jsonPath"]).trim_start_matches('.').to_owned();
        Self {
            name: str_at(version, &["name"]).into(),
            served: bool_at(version, &["served"]),
            deprecation: bool_at(version, &["deprecated"]).then(|| deprecation_warning(crd, version)),
            has_status: at(version, &["subresources", "status"]).is_some(),
            scale: at(version, &["subresources", "scale"]).map(ScalePaths::new),
            columns: items(version, &["additionalPrinterColumns"]).iter().map(Column::new).collect(),
            selectable_fields: items(version, &["selectableFields"]).iter().map(label).collect(),
            schema: OnceLock::new(),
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
    let group = str_at(crd, &["spec", "group"]);
    let kind = str_at(crd, &["spec", "names", "kind"]);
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
