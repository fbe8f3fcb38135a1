//! The set of resources that a server serves, with the discovery and OpenAPI documents derived from it.

use std::sync::{Arc, OnceLock};

use serde_json::Value;

use crate::custom::{Custom, Definition, Version, WITH_STATUS, WITHOUT_STATUS};
use crate::discovery::{Aggregated, Catalog};
use crate::openapi::Documents;
use crate::resource::{Resource, Subresource};
use crate::table::{self, SCALE, STATUS};
use crate::version::compare_versions;

/// An immutable set of resources. A change yields a new registry, so cached documents never go stale.
pub struct Registry {
    resources: Arc<[Arc<Resource>]>,
    /// Number of built-in resources, which come first.
    builtin: usize,
    /// The same resources, sorted by [`key`].
    index: Vec<Arc<Resource>>,
    /// Versions of custom resources that clients cannot request.
    unserved: Vec<Arc<Resource>>,
    core_discovery: OnceLock<Aggregated>,
    openapi: Documents,
}

/// Starts with the length of the name, which decides most comparisons.
fn key<'a>(group: &'a str, version: &'a str, plural: &'a str) -> (usize, &'a str, &'a str, &'a str) {
    (plural.len(), plural, group, version)
}

fn key_of(resource: &Resource) -> (usize, &str, &str, &str) {
    key(resource.group(), resource.version(), resource.plural())
}

impl Registry {
    pub fn builtin() -> Self {
        Self::with_beta(|_| false)
    }

    /// Returns the built-in resources, including the beta ones that `is_enabled` selects.
    pub fn with_beta(is_enabled: impl Fn(&Resource) -> bool) -> Self {
        let mut resources = table::builtin();
        resources.extend(table::beta().into_iter().filter(is_enabled).map(Arc::new));
        Self::new(resources.len(), resources.into(), Vec::new(), &Documents::default())
    }

    fn new(builtin: usize, resources: Arc<[Arc<Resource>]>, unserved: Vec<Arc<Resource>>, known: &Documents) -> Self {
        let openapi = known.updated(&resources);
        let mut index = resources.to_vec();
        index.sort_unstable_by(|a, b| key_of(a).cmp(&key_of(b)));
        Self { resources, builtin, index, unserved, core_discovery: OnceLock::new(), openapi }
    }

    /// Returns a registry with these custom resources in place of the current ones. A built-in resource hides those of
    /// its group version, as upstream, and those that would share its keys in the store.
    pub fn with_custom(&self, mut custom: Vec<Arc<Resource>>) -> Self {
        let builtin = &self.resources[..self.builtin];
        let hides = |b: &Resource, r: &Resource| {
            b.group() == r.group() && (b.version() == r.version() || b.plural() == r.plural())
        };
        custom.retain(|resource| !builtin.iter().any(|builtin| hides(builtin, resource)));
        custom.sort_unstable_by(|a, b| {
            let by_version = || compare_versions(a.version(), b.version());
            a.group().cmp(b.group()).then_with(by_version).then_with(|| a.plural().cmp(b.plural()))
        });
        let is_served = |resource: &Arc<Resource>| resource.custom.as_ref().is_none_or(|c| c.version().served);
        let (served, unserved): (Vec<_>, Vec<_>) = custom.into_iter().partition(is_served);
        Self::new(self.builtin, builtin.iter().cloned().chain(served).collect(), unserved, &self.openapi)
    }

    pub fn lookup(&self, group: &str, version: &str, plural: &str) -> Option<&Arc<Resource>> {
        let wanted = key(group, version, plural);
        self.index.binary_search_by(|resource| key_of(resource).cmp(&wanted)).ok().map(|at| &self.index[at])
    }

    /// Tells whether a built-in resource has this name, in any version.
    pub fn is_builtin(&self, group: &str, plural: &str) -> bool {
        self.resources[..self.builtin].iter().any(|resource| resource.group() == group && resource.plural() == plural)
    }

    /// Returns the served custom resources, sorted by group, preference of version and name.
    pub fn custom(&self) -> &[Arc<Resource>] {
        &self.resources[self.builtin..]
    }

    /// Iterates over all versions of a resource's objects: its own, and also those that are not served.
    pub fn equivalents<'a>(&'a self, resource: &Resource) -> impl Iterator<Item = &'a Arc<Resource>> {
        self.resources.iter().chain(&self.unserved).filter(move |other| other.is_equivalent(resource))
    }

    /// Returns all served resources, the built-in ones first.
    pub fn resources(&self) -> &[Arc<Resource>] {
        &self.resources
    }

    /// Returns the aggregated discovery document for `/api`.
    pub fn core_discovery(&self) -> &Aggregated {
        self.core_discovery.get_or_init(|| Catalog::new(&self.resources, &[]).aggregated(true))
    }

    pub fn openapi(&self) -> &Documents {
        &self.openapi
    }
}

/// Describes every version of a definition, served or not.
pub fn custom_resources(definition: &Arc<Definition>) -> Vec<Arc<Resource>> {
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

/// Describes the objects of a definition as they are in the store, whatever their version. It is not for serving.
pub fn unconverted(crd: &Value) -> Resource {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let group = text(&crd["spec"]["group"]);
    let names = &crd["spec"]["names"];
    let plural = text(&names["plural"]);
    Resource {
        namespaced: crd["spec"]["scope"] == "Namespaced",
        verbs: &[],
        storage: format!("{group}/{plural}").into(),
        ..Resource::new(group, "", plural, text(&names["kind"]), &WITHOUT_STATUS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::discovery;
    use crate::strategy::Strategy;

    #[test]
    fn documents_follow_an_added_and_removed_kind() {
        let group = ["example", "com"].join(".");
        let widgets = Resource::new(group, "v1", "widgets", "Widget", &Strategy::BASE);
        let served = |registry: &Registry| {
            [
                registry.lookup("example.com", "v1", "widgets").is_some(),
                discovery::resources(registry.resources(), "example.com", "v1").is_some(),
                Catalog::new(registry.resources(), &[]).group("example.com").is_some(),
                registry.openapi().v3("apis/example.com/v1", false).is_some(),
            ]
        };
        let before = Registry::new(1, table::builtin()[..1].into(), Vec::new(), &Documents::default());
        assert_eq!(served(&before), [false; 4]);
        let added = before.with_custom(vec![Arc::new(widgets)]);
        assert_eq!(served(&added), [true; 4]);
        assert_eq!(served(&added.with_custom(Vec::new())), [false; 4]);
    }
}
