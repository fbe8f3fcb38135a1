//! The devices of a machine, read from sysfs and procfs.

use std::collections::BTreeMap;
use std::path::Path;

use device_api::{Device, Sensors};

/// Lists the devices below `root`, which holds `sys` and `proc`, sorted by name.
pub fn scan(_root: &Path) -> Vec<Device> {
    Vec::new()
}

/// Reads the sensors of a device, as far as its driver has any.
pub fn sensors(_root: &Path, _device: &Device) -> Sensors {
    Sensors::default()
}

/// Returns the labels that node-feature-discovery would give the Node.
pub fn labels(_root: &Path, _devices: &[Device]) -> BTreeMap<String, String> {
    BTreeMap::new()
}
