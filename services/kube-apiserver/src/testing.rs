//! Fixtures shared by unit tests.

use api_resources::registry::Registry;
use api_resources::resource::Resource;
use std::sync::{Arc, LazyLock};

pub static REGISTRY: LazyLock<Registry> = LazyLock::new(Registry::builtin);

pub fn lookup(group: &str, version: &str, plural: &str) -> Option<&'static Resource> {
    REGISTRY.lookup(group, version, plural).map(Arc::as_ref)
}
