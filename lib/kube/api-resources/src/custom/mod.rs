//! Custom resources: what a CustomResourceDefinition adds to a resource on the server's generic path.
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
pub(crate) use strategy::{WITH_STATUS, WITHOUT_STATUS};

use crate::structural::Structural;

/// The definition and the version of a custom resource.
#[derive(Clone)]
pub struct Custom {
    pub definition: Arc<Definition>,
    pub(crate) index: usize,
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
