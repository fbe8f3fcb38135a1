//! Custom resources: a CustomResourceDefinition as the [`Resource`]s that the server's generic path serves.
//!
//! Start at [`Definition`], which all versions of a kind share. A [`Custom`] is one version's view of it.

mod conversion;
mod definition;

use std::sync::Arc;

pub use conversion::{ConversionWebhook, Converting};
pub use definition::{Column, Definition, ScalePaths, Version};
use serde_json::Value;

use crate::resource::{Resource, Subresource};
use crate::strategy::Strategy;
use crate::table::{SCALE, STATUS};

static WITHOUT_STATUS: Strategy = Strategy { tracks_generation: true, ..Strategy::BASE };
static WITH_STATUS: Strategy = Strategy::SPEC_STATUS;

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

    /// Parses this version's `openAPIV3Schema` out of the definition's text. Do not keep the tree: it is large.
    pub fn open_api_schema(&self) -> Value {
        self.definition.open_api_schema(self.index)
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
        let strategy = if version.has_status { &WITH_STATUS } else { &WITHOUT_STATUS };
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
