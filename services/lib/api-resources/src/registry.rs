//! The set of resources that a server serves, with the discovery and OpenAPI documents derived from it.

use std::sync::{Arc, OnceLock};

use crate::discovery::{self, Aggregated};
use crate::openapi::Documents;
use crate::resource::{GroupVersionResource, Resource};
use crate::table;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RegistryError {
    #[error("the resource is already registered")]
    AlreadyRegistered,
    #[error("the resource is not registered")]
    NotRegistered,
    #[error("built-in resources cannot be removed")]
    Builtin,
}

/// An immutable set of resources. Adding or removing one yields a new registry, so cached documents never go stale.
pub struct Registry {
    resources: Arc<[Arc<Resource>]>,
    /// Number of built-in resources, which come first.
    builtin: usize,
    core_discovery: OnceLock<Aggregated>,
    group_discovery: OnceLock<Aggregated>,
    openapi: Documents,
}

impl Registry {
    pub fn builtin() -> Self {
        let resources = table::builtin();
        Self::new(resources.len(), resources.into())
    }

    fn new(builtin: usize, resources: Arc<[Arc<Resource>]>) -> Self {
        let openapi = Documents::new(resources.clone());
        Self { resources, builtin, core_discovery: OnceLock::new(), group_discovery: OnceLock::new(), openapi }
    }

    /// Returns a registry that also serves `resource`. The caller must choose a storage prefix that no other kind uses.
    pub fn with(&self, resource: Resource) -> Result<Self, RegistryError> {
        if self.resources.iter().any(|r| r.gvr == resource.gvr) {
            return Err(RegistryError::AlreadyRegistered);
        }
        Ok(Self::new(self.builtin, self.resources.iter().cloned().chain([Arc::new(resource)]).collect()))
    }

    /// Returns a registry that no longer serves a resource added by [`Self::with`].
    pub fn without(&self, gvr: &GroupVersionResource) -> Result<Self, RegistryError> {
        match self.resources.iter().position(|r| r.gvr == *gvr) {
            None => Err(RegistryError::NotRegistered),
            Some(index) if index < self.builtin => Err(RegistryError::Builtin),
            Some(_) => Ok(Self::new(self.builtin, self.resources.iter().filter(|r| r.gvr != *gvr).cloned().collect())),
        }
    }

    pub fn lookup(&self, group: &str, version: &str, plural: &str) -> Option<&Arc<Resource>> {
        self.resources.iter().find(|r| r.plural() == plural && r.version() == version && r.group() == group)
    }

    /// Returns all resources in registration order.
    pub fn resources(&self) -> &[Arc<Resource>] {
        &self.resources
    }

    /// Returns the aggregated discovery document for /api if `core` is set, otherwise for /apis.
    pub fn aggregated_discovery(&self, core: bool) -> &Aggregated {
        let cached = if core { &self.core_discovery } else { &self.group_discovery };
        cached.get_or_init(|| discovery::aggregated_document(&self.resources, core))
    }

    pub fn openapi(&self) -> &Documents {
        &self.openapi
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::Strategy;

    #[test]
    fn documents_follow_an_added_and_removed_kind() {
        let group = ["example", "com"].join(".");
        let widgets = Resource::new(group, "v1", "widgets", "Widget", &Strategy::BASE);
        let served = |registry: &Registry| {
            [
                registry.lookup("example.com", "v1", "widgets").is_some(),
                discovery::resources(registry.resources(), "example.com", "v1").is_some(),
                String::from_utf8_lossy(&registry.aggregated_discovery(false).bytes).contains("widgets"),
                registry.openapi().v3("apis/example.com/v1").is_some(),
            ]
        };
        let before = Registry::new(1, table::builtin()[..1].into());
        assert_eq!(served(&before), [false; 4]);
        let added = before.with(widgets.clone()).expect("a new resource");
        assert_eq!(served(&added), [true; 4]);
        assert_eq!(added.with(widgets.clone()).err(), Some(RegistryError::AlreadyRegistered));
        let removed = added.without(&widgets.gvr).expect("registered");
        assert_eq!(served(&removed), [false; 4]);
        assert_eq!(removed.without(&widgets.gvr).err(), Some(RegistryError::NotRegistered));
        assert_eq!(removed.without(&removed.resources()[0].gvr).err(), Some(RegistryError::Builtin));
    }
}
