//! The labels of node-feature-discovery.

use std::collections::BTreeMap;
use std::path::Path;

use device_api::Device;

/// Returns the labels that node-feature-discovery would give the Node.
pub fn labels(_root: &Path, _devices: &[Device]) -> BTreeMap<String, String> {
    BTreeMap::new()
}
