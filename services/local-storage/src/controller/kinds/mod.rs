//! The objects that the controller reads. Each type has only the fields that the controller uses.
//!
//! The types implement `Serialize` only so that the controller can tell whether a patch would change anything. They are
//! never sent to the API server. Corten's own kinds are defined in the crate `storage-api`.

mod cluster;
mod pods;
mod snapshots;
mod volumes;

use std::collections::BTreeMap;

use api_types::Object;
use controller::crd::CustomResourceDefinition;
use serde_json::{Value, json};
use storage_api::{GROUP, LocalSnapshot, LocalVolume, StorageNode};

pub use self::cluster::{CsiDriver, CsiStorageCapacity, Lease, Namespace, Node, StorageClass};
pub use self::pods::UnscheduledPod;
pub use self::snapshots::{
    BEING_DELETED, SNAPSHOT_GROUP, SnapshotError, VolumeSnapshot, VolumeSnapshotClass, VolumeSnapshotContent,
};
pub use self::volumes::{Claim, NFS_BINDING, PROVISIONED_BY, PersistentVolume, STORAGE_PROVISIONER, format_bytes};
use super::indexes;

/// A kind that the controller keeps in an informer.
pub trait Cached: Object {
    /// Drops the labels and annotations that no decision reads, before the object is cached.
    fn trim(&mut self) {}

    /// Returns the keys of [`indexes`] under which the object is found.
    fn index_keys(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns false if the update from `old` to this state cannot affect any decision.
    fn is_relevant_update(&self, _old: &Self) -> bool {
        true
    }
}

impl Cached for LocalVolume {
    fn index_keys(&self) -> Vec<String> {
        indexes::keys_of_local_volume(self)
    }
}

impl Cached for LocalSnapshot {
    fn index_keys(&self) -> Vec<String> {
        indexes::keys_of_local_data(self)
    }
}

impl Cached for StorageNode {}

impl Cached for CustomResourceDefinition {
    /// Keeps the annotations by which the CRD installer recognizes its own definitions.
    fn trim(&mut self) {
        self.metadata.annotations.retain(|key, _| key.starts_with(GROUP));
    }
}

/// Builds the `v1.ObjectReference` to a namespaced object.
pub fn object_reference<T: Object>(object: &T) -> Value {
    let metadata = object.metadata();
    json!({
        "apiVersion": T::RESOURCE.api_version(),
        "kind": T::RESOURCE.kind,
        "namespace": metadata.namespace,
        "name": metadata.name,
        "uid": metadata.uid,
    })
}

/// Reduces labels or annotations to the given keys. Unlike `retain`, this frees the memory of a map that ends up empty.
fn keep_only(map: &mut BTreeMap<String, String>, keys: &[&str]) {
    *map = std::mem::take(map).into_iter().filter(|(key, _)| keys.contains(&key.as_str())).collect();
}
