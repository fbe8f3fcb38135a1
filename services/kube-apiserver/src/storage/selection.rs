//! Label and field selectors of lists and watches, evaluated on [`Stored`] without parsing its JSON.

use super::codec::Stored;
use api_resources::errors::ApiError;
use api_resources::resource::Resource;
use apimachinery::selector::{FieldSelector, LabelSelector};
use serde_json::json;

/// A pair of selectors; the default matches everything.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    labels: Option<LabelSelector>,
    fields: FieldSelector,
    /// Names of the fields of a custom resource's objects.
    custom_fields: Vec<String>,
    name: Option<String>,
}

impl Selection {
    /// Parses both selectors; 400 for a field that the kind does not support.
    pub fn parse(res: &Resource, labels: &str, fields: &str) -> Result<Self, ApiError> {
        let labels = if labels.trim().is_empty() {
            None
        } else {
            Some(LabelSelector::parse(labels).map_err(|e| ApiError::bad_request(e.to_string()))?)
        };
        let fields = FieldSelector::parse(fields).map_err(|e| ApiError::bad_request(e.to_string()))?;
        let known = (res.strategy.selectable_fields)(&json!({"metadata": {}}));
        let custom = res.custom.as_ref().filter(|_| !fields.is_empty());
        let custom_fields = custom.map(|custom| custom.version().selectable_fields.clone()).unwrap_or_default();
        let plain = known.is_empty() && custom.is_none();
        for requirement in fields.requirements() {
            let name = requirement.field.as_str();
            let general = name == "metadata.name" || (name == "metadata.namespace" && (res.namespaced || plain));
            if !general && !known.iter().any(|(k, _)| *k == name) && !custom_fields.iter().any(|k| k == name) {
                return Err(ApiError::bad_request(unknown_field(res, name, plain)));
            }
        }
        Ok(Self { labels, fields, custom_fields, name: None })
    }

    fn field<'a>(&self, object: &'a Stored, name: &str) -> Option<&'a str> {
        let found = match name {
            "metadata.name" => return Some(&object.name),
            "metadata.namespace" => return Some(&object.namespace),
            _ if self.custom_fields.is_empty() => object.fields.iter().find(|(k, _)| *k == name),
            _ => object.fields.get(self.custom_fields.iter().position(|k| k == name)?),
        };
        found.map(|(_, value)| value.as_str())
    }

    pub fn is_everything(&self) -> bool {
        self.labels.is_none() && self.fields.is_empty() && self.name.is_none()
    }

    pub fn matches(&self, object: &Stored) -> bool {
        self.name.as_ref().is_none_or(|n| *n == object.name)
            && self.fields.matches(|name| self.field(object, name))
            && self.labels.as_ref().is_none_or(|selector| object.labels.are_selected_by(selector))
    }

    /// The single name the selection allows, if it is limited to one.
    pub fn single_name(&self) -> Option<&str> {
        self.name.as_deref().or_else(|| self.fields.exact("metadata.name"))
    }

    /// The single value the selection allows for a field, if it is limited to one.
    pub fn exact(&self, field: &str) -> Option<&str> {
        self.fields.exact(field)
    }

    /// Additionally requires this object name.
    pub fn restrict_to_name(&mut self, name: &str) {
        self.name = Some(name.to_string());
    }
}

/// Returns upstream's message, which varies by kind.
fn unknown_field(res: &Resource, name: &str, plain: bool) -> String {
    match res.kind() {
        _ if plain => {
            format!(r#"{name:?} is not a known field selector: only "metadata.name", "metadata.namespace""#)
        }
        "Job" if res.custom.is_none() => format!("field label {name:?} not supported for Job"),
        "ResourceSlice" if res.custom.is_none() => {
            format!("field label not supported for {}, Kind=ResourceSlice: {name}", res.api_version())
        }
        _ => format!("field label not supported: {name}"),
    }
}
