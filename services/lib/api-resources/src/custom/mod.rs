//! Custom resources: a CustomResourceDefinition as the [`Resource`]s that the server's generic path serves.
//!
//! Start at [`Definition`], which all versions of a kind share. A [`Custom`] is one version's view of it. `strategy`
//! has the rules for writes, `conversion` the way to and from the store, and [`status`] the life of the definition.

mod conversion;
mod definition;
pub mod review;
mod scale;
pub mod status;
mod strategy;

use std::sync::Arc;

pub use conversion::{ConversionWebhook, Converting};
pub use definition::{Column, Definition, Outline, Version};
pub use scale::ScalePaths;
use serde_json::Value;

use crate::resource::{Resource, Subresource};
use crate::structural::Structural;
use crate::table::{SCALE, STATUS};

/// The definition and the version of a custom resource.
#[derive(Clone)]
pub struct Custom {
    pub definition: Arc<Definition>,
    index: usize,
}

impl Custom {
    pub fn version(&self) -> &Version {
        &self.definition.versions[self.index]
    }

    /// Returns this version's schema, which is compiled on first use.
    pub fn schema(&self) -> &Structural {
        self.definition.schema(self.index)
    }

    /// Parses this version's `openAPIV3Schema` out of the definition's text. Do not keep the tree: it is large.
    pub fn open_api_schema(&self) -> Value {
        self.definition.open_api_schema(self.index)
    }

    /// Iterates over the values of [`Version::selectable_fields`]. A missing field counts as empty.
    pub fn field_values<'a>(&'a self, object: &'a Value) -> impl Iterator<Item = String> {
        self.version().selectable_fields.iter().map(move |label| {
            match label.split('.').fold(object, |value, name| &value[name]) {
                Value::Null => String::new(),
                Value::String(text) => text.clone(),
                other => other.to_string(),
            }
        })
    }
}

/// Describes every version of a definition, served or not.
pub fn resources(definition: &Arc<Definition>) -> Vec<Arc<Resource>> {
    let Definition { group, plural, kind, .. } = &**definition;
    let resource = |(index, version): (usize, &Version)| {
        let subresources: &[Subresource] = match (version.has_status, version.scale.is_some()) {
            (true, true) => &[STATUS, SCALE],
            (true, false) => &[STATUS],
            (false, true) => &[SCALE],
            (false, false) => &[],
        };
        let strategy = if version.has_status { &strategy::WITH_STATUS } else { &strategy::WITHOUT_STATUS };
        Arc::new(Resource {
            singular: definition.singular.clone(),
            namespaced: definition.namespaced,
            short_names: definition.short_names.clone(),
            categories: definition.categories.clone(),
            subresources,
            storage: format!("{group}/{plural}").into(),
            allow_unconditional_update: false,
            custom: Some(Custom { definition: definition.clone(), index }),
            ..Resource::new(group.clone(), version.name.clone(), plural.clone(), kind.clone(), strategy)
        })
    };
    definition.versions.iter().enumerate().map(resource).collect()
}

/// Describes the objects of a definition as they are in the store, whatever their version. It is not for serving.
pub fn unconverted(crd: &Value) -> Resource {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let (group, names) = (text(&crd["spec"]["group"]), &crd["spec"]["names"]);
    let plural = text(&names["plural"]);
    Resource {
        namespaced: crd["spec"]["scope"] == "Namespaced",
        verbs: &[],
        storage: format!("{group}/{plural}").into(),
        ..Resource::new(group, "", plural, text(&names["kind"]), &strategy::WITHOUT_STATUS)
    }
}
