//! Adds protection finalizers to PersistentVolumes, claims and VolumeAttributesClasses. Controllers remove them once
//! the object is unused.

use serde_json::Value;

use super::{AdmissionRequest, Operation, Plugin};
use api_resources::errors::ApiError;
use api_resources::strategy::tree::{items, set};

pub struct StorageObjectInUseProtection;

impl Plugin for StorageObjectInUseProtection {
    fn name(&self) -> &'static str {
        "StorageObjectInUseProtection"
    }

    fn mutate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), ApiError> {
        if request.operation != Operation::Create {
            return Ok(());
        }
        if request.is("", "persistentvolumes") {
            protect(request.object, "kubernetes.io/pv-protection");
        } else if request.is("", "persistentvolumeclaims") {
            protect(request.object, "kubernetes.io/pvc-protection");
        } else if request.is("storage.k8s.io", "volumeattributesclasses") {
            protect(request.object, "kubernetes.io/vac-protection");
        }
        Ok(())
    }
}

/// Adds the finalizer unless it is present.
pub fn protect(object: &mut Value, finalizer: &str) {
    let mut list = items(object, &["metadata", "finalizers"]).to_vec();
    if !list.iter().any(|f| f == finalizer) {
        list.push(finalizer.into());
        set(&mut object["metadata"], "finalizers", list);
    }
}
