//! Accessors for PersistentVolumes and PersistentVolumeClaims that several controllers share.

use apimachinery::tree;
use serde_json::Value;

/// Returns the desired, current and target VolumeAttributesClass of a claim or volume. Unset ones are empty.
pub fn attributes_classes(object: &Value) -> [&str; 3] {
    [
        tree::str_at(object, &["spec", "volumeAttributesClassName"]),
        tree::str_at(object, &["status", "currentVolumeAttributesClassName"]),
        tree::str_at(object, &["status", "modifyVolumeStatus", "targetVolumeAttributesClassName"]),
    ]
}
