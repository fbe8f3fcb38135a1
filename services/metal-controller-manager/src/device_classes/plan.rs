//! Decides which DeviceClasses to create for the classes of devices that nodes offer. This file does no I/O.

use std::collections::BTreeSet;
use std::sync::Arc;

use device_api::{CLASS_ATTRIBUTE, DRIVER, device_class_name};
use serde_json::{Value, json};

use super::objects::ResourceSlice;

/// The maximum number of DeviceClasses with a name in Corten's domain, including those that this controller has not
/// created. The limit keeps a compromised node from filling the store.
pub(super) const MAX_CLASSES: usize = 256;

/// Collects the classes of all slices.
pub(super) fn offered(slices: &[Arc<ResourceSlice>]) -> BTreeSet<String> {
    slices.iter().flat_map(|slice| &slice.classes).cloned().collect()
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Plan<'a> {
    /// The classes that get a DeviceClass now.
    pub(super) create: Vec<&'a str>,
    /// True if some offered classes get no DeviceClass because of [`MAX_CLASSES`].
    pub(super) is_over_limit: bool,
}

/// Compares the offered classes with the names of all `existing` DeviceClasses.
pub(super) fn plan<'a, 'b>(offered: &'a BTreeSet<String>, existing: impl Iterator<Item = &'b str>) -> Plan<'a> {
    // The name of a DeviceClass is the class followed by Corten's domain, so an empty class yields that suffix.
    let suffix = device_class_name("");
    let ours: BTreeSet<&str> = existing.filter_map(|name| name.strip_suffix(&suffix)).collect();
    let mut missing = offered.iter().map(String::as_str).filter(|class| !ours.contains(class));
    let create = missing.by_ref().take(MAX_CLASSES.saturating_sub(ours.len())).collect();
    Plan { create, is_over_limit: missing.next().is_some() }
}

/// Builds the DeviceClass that selects all devices of a class.
pub(super) fn device_class(class: &str) -> Value {
    // The selector checks that the attribute exists, since a CEL error for one device makes the pod unschedulable.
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
    fn missing_classes_are_created_up_to_the_limit() {
        let offered = BTreeSet::from(["a", "b"].map(str::to_owned));
        // The first three columns describe the existing DeviceClasses: a number of unrelated ones, their domain, and
        // the full name of one more. The last two columns are the expected plan, given the limit of 256.
        for (others, domain, named, create, is_over_limit) in [
            (0, "corten.dev", "a.example.com", vec!["a", "b"], false),
            (0, "corten.dev", "a.corten.dev", vec!["b"], false),
            (254, "corten.dev", "", vec!["a", "b"], false),
            (255, "corten.dev", "", vec!["a"], true),
            (300, "corten.dev", "a.corten.dev", vec![], true),
            (300, "example.com", "", vec!["a", "b"], false),
        ] {
            let existing: Vec<String> = (0..others).map(|n| format!("c{n}.{domain}")).chain([named.into()]).collect();
            let found = plan(&offered, existing.iter().map(String::as_str));
            assert_eq!(found, Plan { create, is_over_limit }, "{others} in {domain}, and {named}");
        }
    }
}
