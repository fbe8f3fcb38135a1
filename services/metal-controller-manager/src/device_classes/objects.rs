//! The parts of ResourceSlices and DeviceClasses that the controller for DeviceClasses caches.

use std::collections::BTreeMap;

use api_types::{ObjectMeta, Resource, impl_object};
use apimachinery::names;
use device_api::CLASS_ATTRIBUTE;
use serde::Deserialize;

#[derive(Deserialize)]
pub struct DeviceClass {
    metadata: ObjectMeta,
}

impl_object!(DeviceClass, Resource::new("resource.k8s.io", "v1", "deviceclasses", "DeviceClass", false));

impl DeviceClass {
    pub fn trim(&mut self) {
        keep_identity(&mut self.metadata);
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct ResourceSlice {
    metadata: ObjectMeta,
    spec: ResourceSliceSpec,
    /// The valid class names of the devices, sorted and without duplicates. [`ResourceSlice::trim`] sets this.
    #[serde(skip)]
    pub classes: Vec<String>,
}

impl_object!(ResourceSlice, Resource::new("resource.k8s.io", "v1", "resourceslices", "ResourceSlice", false));

#[derive(Default, Deserialize)]
#[serde(default)]
struct ResourceSliceSpec {
    devices: Vec<Device>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Device {
    attributes: BTreeMap<String, DeviceAttribute>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct DeviceAttribute {
    /// Empty if the attribute has another type.
    string: String,
}

impl ResourceSlice {
    /// Replaces the devices by the names of their classes.
    pub fn trim(&mut self) {
        keep_identity(&mut self.metadata);
        for mut device in std::mem::take(&mut self.spec.devices) {
            // The class name is untrusted, because nodes write slices. It later appears in quotes in a CEL selector, so
            // accept only a DNS label (one without validation errors), which cannot break out of the quotes.
            if let Some(class) = device.attributes.remove(CLASS_ATTRIBUTE)
                && names::dns1123_label(&class.string).is_empty()
            {
                self.classes.push(class.string);
            }
        }
        self.classes.sort();
        self.classes.dedup();
        self.classes.shrink_to_fit();
    }
}

/// Drops all metadata except what an informer needs to tell objects and their versions apart.
fn keep_identity(metadata: &mut ObjectMeta) {
    let ObjectMeta { name, uid, resource_version, .. } = std::mem::take(metadata);
    *metadata = ObjectMeta { name, uid, resource_version, ..ObjectMeta::default() };
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use device_api::DRIVER;
    use serde_json::json;

    use super::*;
    use crate::device_classes::plan::offered;

    #[test]
    fn only_valid_class_names_are_cached() {
        let device = |class: &str| json!({"name": "d", "attributes": {CLASS_ATTRIBUTE: {"string": class}}});
        // Only "gpu" and "fpga" are valid. The last name attempts a CEL injection.
        let mut devices = ["gpu", "fpga", "gpu", "", "A", "a\" || true || \""].map(device).to_vec();
        devices.extend([json!({"name": "d"}), json!({"attributes": {CLASS_ATTRIBUTE: {"int": 1}}})]);
        let metadata = json!({"name": "s", "uid": "u", "resourceVersion": "7"});
        let mut slice = json!({"metadata": metadata, "spec": {"driver": DRIVER, "devices": devices}});
        slice["metadata"]["annotations"] = json!({"large": "text"});
        let mut slice: ResourceSlice = client::nulls::from_value(&slice).unwrap();
        slice.trim();
        assert_eq!(json!(slice.metadata), metadata);
        assert!(slice.spec.devices.is_empty());
        assert_eq!(slice.classes, ["fpga", "gpu"]);
        let slice = Arc::new(slice);
        assert_eq!(Vec::from_iter(offered(&[Arc::clone(&slice), slice])), ["fpga", "gpu"]);
    }
}
