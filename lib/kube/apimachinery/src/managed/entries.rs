//! Parses and writes metadata.managedFields.

use super::Writer;
use crate::fields::FieldSet;
use serde_json::{Map, Value, json};

/// The operation by which a manager owns its fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    /// Server-side apply, which declares them.
    Apply,
    /// POST, PUT, or a patch of another type.
    Update,
}

impl Operation {
    fn name(self) -> &'static str {
        match self {
            Operation::Apply => "Apply",
            Operation::Update => "Update",
        }
    }
}

/// An entry of managedFields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub manager: String,
    pub operation: Operation,
    /// The API version of the field paths.
    pub api_version: String,
    /// The subresource of the write, or empty.
    pub subresource: String,
    /// The time of the last change in RFC 3339.
    pub time: Option<String>,
    pub fields: FieldSet,
}

/// A field that another manager owns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// Description of the other manager for messages.
    pub manager: String,
    /// The API version of the other manager, unless it applied.
    pub version: String,
    /// Path of the field, such as `.spec.replicas`.
    pub field: String,
}

impl Conflict {
    /// Describes the other manager and its operation.
    pub fn describe_manager(&self) -> String {
        if self.version.is_empty() { self.manager.clone() } else { format!("{} using {}", self.manager, self.version) }
    }
}

impl Entry {
    /// Parses an element of managedFields.
    fn parse(entry: &Value) -> Option<Self> {
        let text = |name: &str| entry[name].as_str().unwrap_or_default().to_string();
        let operation = match entry["operation"].as_str()? {
            "Apply" => Operation::Apply,
            "Update" => Operation::Update,
            _ => return None,
        };
        if !matches!(entry["fieldsType"].as_str(), Some("FieldsV1")) {
            return None;
        }
        Some(Self {
            manager: text("manager"),
            operation,
            api_version: text("apiVersion"),
            subresource: text("subresource"),
            time: entry["time"].as_str().map(str::to_string),
            fields: FieldSet::parse(&entry["fieldsV1"])?,
        })
    }

    fn to_value(&self) -> Value {
        let mut out = Map::new();
        for (name, text) in [
            ("manager", self.manager.as_str()),
            ("operation", self.operation.name()),
            ("apiVersion", &self.api_version),
            ("subresource", &self.subresource),
            ("time", self.time.as_deref().unwrap_or_default()),
        ] {
            if !text.is_empty() {
                out.insert(name.into(), text.into());
            }
        }
        out.insert("fieldsType".into(), json!("FieldsV1"));
        out.insert("fieldsV1".into(), self.fields.to_value());
        Value::Object(out)
    }

    /// Tells whether the entry belongs to this writer. Managers that apply have one entry for all versions.
    pub fn is_same(&self, operation: Operation, writer: &Writer<'_>) -> bool {
        self.operation == operation
            && self.manager == writer.manager
            && self.subresource == writer.subresource
            && (operation == Operation::Apply || self.api_version == writer.api_version)
    }

    /// Describes the manager as in conflict messages.
    pub fn description(&self) -> String {
        let mut text = format!("{:?}", self.manager);
        if !self.subresource.is_empty() {
            text = format!("{text} with subresource {:?}", self.subresource);
        }
        text
    }
}

/// All entries of an object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Managers(pub Vec<Entry>);

impl Managers {
    /// Parses the managedFields of an object. Returns `None` if the format is wrong.
    pub fn of(object: &Value) -> Option<Self> {
        let Some(list) = object["metadata"]["managedFields"].as_array() else { return Some(Self::default()) };
        list.iter().map(Entry::parse).collect::<Option<Vec<_>>>().map(Self)
    }

    /// Serializes the entries in upstream's order: those of server-side apply first, then by time.
    pub fn to_value(&self) -> Value {
        let mut entries: Vec<&Entry> = self.0.iter().collect();
        entries.sort_by(|a, b| {
            let key = |e: &Entry| (e.operation, e.time.clone().unwrap_or_default());
            let name = |e: &Entry| (e.manager.clone(), e.api_version.clone(), e.subresource.clone());
            key(a).cmp(&key(b)).then_with(|| name(a).cmp(&name(b)))
        });
        entries.into_iter().map(Entry::to_value).collect()
    }

    /// Replaces the managedFields of an object.
    pub fn write(&self, object: &mut Value) {
        let metadata = crate::meta::metadata_mut(object);
        if self.0.is_empty() {
            metadata.remove("managedFields");
        } else {
            metadata.insert("managedFields".into(), self.to_value());
        }
    }

    /// Removes entries without fields.
    pub fn drop_empty(&mut self) {
        self.0.retain(|entry| !entry.fields.is_empty());
    }

    /// Removes and returns the entry of a writer.
    pub fn take(&mut self, operation: Operation, writer: &Writer<'_>) -> Option<Entry> {
        let at = self.0.iter().position(|entry| entry.is_same(operation, writer))?;
        Some(self.0.remove(at))
    }
}
