//! Decides which DeviceClasses to create. Pure. ResourceSlices are untrusted, since nodes write them.

use std::collections::BTreeSet;
use std::sync::Arc;

use apimachinery::{meta, names, tree};
use device_api::{CLASS_ATTRIBUTE, DRIVER, device_class_name};
use serde_json::{Value, json};

/// No DeviceClass is created while this many have a name of ours, whoever made them.
pub(super) const MAX_CLASSES: usize = 256;

/// Drops all that an informer does not need to tell objects and their versions apart.
pub(super) fn keep_identity(object: &mut Value) {
    let name = meta::name(object);
    let uid = meta::uid(object);
    let version = meta::resource_version(object);
    *object = json!({"metadata": {"name": name, "uid": uid, "resourceVersion": version}});
}

/// Replaces the spec of a slice by the sorted names of its classes.
pub(super) fn trim_slice(slice: &mut Value) {
    let devices = tree::items(slice, &["spec", "devices"]).iter();
    let classes = devices.filter_map(|device| device["attributes"][CLASS_ATTRIBUTE]["string"].as_str());
    // This also keeps a name from breaking out of its quotes in the selector.
    let valid: BTreeSet<&str> = classes.filter(|class| names::dns1123_label(class).is_empty()).collect();
    let valid = json!(valid);
    keep_identity(slice);
    slice["spec"] = valid;
}

/// Collects the classes of slices that [`trim_slice`] has reduced.
pub(super) fn offered(slices: &[Arc<Value>]) -> BTreeSet<String> {
    let classes = slices.iter().flat_map(|slice| tree::items(slice, &["spec"]));
    classes.filter_map(Value::as_str).map(str::to_owned).collect()
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Plan<'a> {
    /// The classes that get a DeviceClass now.
    pub(super) create: Vec<&'a str>,
    /// True if the limit leaves others without one.
    pub(super) is_full: bool,
}

/// Compares the offered classes with the names of all `existing` DeviceClasses.
pub(super) fn plan<'a, 'b>(offered: &'a BTreeSet<String>, existing: impl Iterator<Item = &'b str>) -> Plan<'a> {
    let suffix = device_class_name("");
    let ours: BTreeSet<&str> = existing.filter_map(|name| name.strip_suffix(&suffix)).collect();
    let mut missing = offered.iter().map(String::as_str).filter(|class| !ours.contains(class));
    let create = missing.by_ref().take(MAX_CLASSES.saturating_sub(ours.len())).collect();
    Plan { create, is_full: missing.next().is_some() }
}

pub(super) fn device_class(class: &str) -> Value {
    // An error for a single device, such as a missing attribute, would keep the pod from every node.
    let attribute = format!("device.attributes[\"{DRIVER}\"].{CLASS_ATTRIBUTE}");
    let expression = format!("device.driver == \"{DRIVER}\" && has({attribute}) && {attribute} == \"{class}\"");
    json!({
        "apiVersion": "resource.k8s.io/v1",
        "kind": "DeviceClass",
        "metadata": {"name": device_class_name(class)},
        "spec": {"selectors": [{"cel": {"expression": expression}}]},
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_class_names_are_cached() {
        let device = |class: &str| json!({"name": "d", "attributes": {CLASS_ATTRIBUTE: {"string": class}}});
        let mut devices = ["gpu", "fpga", "gpu", "", "A", "a\" || true || \""].map(device).to_vec();
        devices.extend([json!({"name": "d"}), json!({"attributes": {CLASS_ATTRIBUTE: {"int": 1}}})]);
        let metadata = json!({"name": "s", "uid": "u", "resourceVersion": "7"});
        let mut slice = json!({"metadata": metadata, "spec": {"driver": DRIVER, "devices": devices}});
        slice["metadata"]["annotations"] = json!({"large": "text"});
        trim_slice(&mut slice);
        assert_eq!(slice, json!({"metadata": metadata, "spec": ["fpga", "gpu"]}));
        assert_eq!(Vec::from_iter(offered(&[Arc::new(slice.clone()), Arc::new(slice)])), ["fpga", "gpu"]);
    }

    #[test]
    fn missing_classes_are_created_up_to_the_limit() {
        let offered = BTreeSet::from(["a", "b"].map(str::to_owned));
        for (others, domain, named, create, is_full) in [
            (0, "corten.dev", "a.example.com", vec!["a", "b"], false),
            (0, "corten.dev", "a.corten.dev", vec!["b"], false),
            (254, "corten.dev", "", vec!["a", "b"], false),
            (255, "corten.dev", "", vec!["a"], true),
            (300, "corten.dev", "a.corten.dev", vec![], true),
            (300, "example.com", "", vec!["a", "b"], false),
        ] {
            let existing: Vec<String> = (0..others).map(|n| format!("c{n}.{domain}")).chain([named.into()]).collect();
            let found = plan(&offered, existing.iter().map(String::as_str));
            assert_eq!(found, Plan { create, is_full }, "{others} in {domain}, and {named}");
        }
    }
}
