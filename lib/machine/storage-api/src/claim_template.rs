//! Defines [`ClaimTemplate`], the data that is needed to create a deleted PersistentVolumeClaim again.
//!
//! The doc comments of the fields are the descriptions that `kubectl explain` shows.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The key prefixes of annotations that apply only to the original claim, such as its binding and its node. These
/// annotations would be wrong on a new claim.
const TRANSIENT_ANNOTATIONS: [&str; 5] = [
    "kubectl.kubernetes.io/last-applied-configuration",
    "pv.kubernetes.io/",
    "storage.corten.dev/",
    "volume.beta.kubernetes.io/",
    "volume.kubernetes.io/",
];

/// The user-specified parts of a PersistentVolumeClaim (PVC).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ClaimTemplate {
    /// The labels of the PVC.
    pub labels: BTreeMap<String, String>,
    /// The annotations of the PVC, except those that Kubernetes maintains.
    pub annotations: BTreeMap<String, String>,
    /// The name of the PVC's StorageClass.
    pub storage_class_name: String,
    /// The access modes of the PVC.
    pub access_modes: Vec<String>,
    /// The size that the PVC requests, as a quantity such as 10Gi.
    pub storage: String,
}

impl ClaimTemplate {
    /// The limit for the labels and annotations together. Tenants write them, and the controller and the nodes keep all
    /// templates in memory.
    pub const MAX_METADATA_BYTES: usize = 16 << 10;

    /// Removes the annotations that a new claim must not have, and the entries that exceed
    /// [`Self::MAX_METADATA_BYTES`]. Labels take precedence. Returns false if an entry was removed for its size.
    pub fn sanitize(&mut self) -> bool {
        self.annotations.retain(|key, _| !TRANSIENT_ANNOTATIONS.iter().any(|prefix| key.starts_with(prefix)));
        let mut room = Self::MAX_METADATA_BYTES;
        let mut is_complete = true;
        for map in [&mut self.labels, &mut self.annotations] {
            map.retain(|key, value| {
                let bytes = key.len() + value.len();
                if bytes > room {
                    is_complete = false;
                    return false;
                }
                room -= bytes;
                true
            });
        }
        is_complete
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transient_and_oversized_annotations_are_removed() {
        // Each row has an annotation's key, the length of its value, whether it is kept, and what `sanitize` returns.
        // The small annotation `z` sorts after the row's annotation, and must always be kept.
        for (key, bytes, is_kept, is_complete) in [
            ("meta.helm.sh/release-name", 3, true, true),
            ("pv.kubernetes.io/bind-completed", 3, false, true),
            (crate::SELECTED_NODE, 3, false, true),
            (crate::RESTORE_ANNOTATION, 3, false, true),
            ("large", ClaimTemplate::MAX_METADATA_BYTES, false, false),
        ] {
            let annotations = [(key.to_owned(), "x".repeat(bytes)), ("z".to_owned(), String::new())].into();
            let mut template = ClaimTemplate { annotations, ..ClaimTemplate::default() };
            assert_eq!(template.sanitize(), is_complete, "{key}");
            assert_eq!(template.annotations.contains_key(key), is_kept, "{key}");
            assert!(template.annotations.contains_key("z"), "{key}");
        }
    }
}
