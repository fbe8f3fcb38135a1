//! The traits by which generic code, such as an informer, handles objects of any kind.

use apimachinery::meta;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::{ObjectMeta, OwnerReference, Resource};

/// A Rust type for the objects of one resource. Implement it with [`crate::impl_object`].
///
/// The type may leave out any field. Each field that it does declare should accept every value that the API server
/// accepts, because an informer cannot cache an object that fails to deserialize.
pub trait Object: DeserializeOwned + Send + Sync + 'static {
    const RESOURCE: Resource<'static>;

    fn metadata(&self) -> &ObjectMeta;

    /// Returns the type and identity of the object as JSON, which is all that an Event about it needs.
    fn identity(&self) -> Value {
        let ObjectMeta { namespace, name, uid, resource_version, .. } = self.metadata();
        let mut metadata = json!({"name": name, "uid": uid, "resourceVersion": resource_version});
        if Self::RESOURCE.namespaced {
            metadata["namespace"] = namespace.as_str().into();
        }
        json!({"apiVersion": Self::RESOURCE.api_version(), "kind": Self::RESOURCE.kind, "metadata": metadata})
    }

    /// Returns a reference by which another object names this one as its owner.
    fn owner_reference(&self) -> OwnerReference {
        OwnerReference {
            api_version: Self::RESOURCE.api_version(),
            kind: Self::RESOURCE.kind.to_owned(),
            name: self.metadata().name.clone(),
            uid: self.metadata().uid.clone(),
            controller: false,
        }
    }
}

/// Implements [`Object`] for a struct that has a field `metadata`, as in `impl_object!(Node, NODES)`.
#[macro_export]
macro_rules! impl_object {
    ($type:ty, $resource:expr) => {
        impl $crate::Object for $type {
            const RESOURCE: $crate::Resource<'static> = $resource;

            fn metadata(&self) -> &$crate::ObjectMeta {
                &self.metadata
            }
        }
    };
}

/// The identifying metadata of a typed [`Object`] or of a JSON tree. A field that is not set reads as an empty string.
pub trait Meta: Send + Sync + 'static {
    fn namespace(&self) -> &str;

    fn name(&self) -> &str;

    fn uid(&self) -> &str;

    fn resource_version(&self) -> &str;

    /// Returns the UIDs in `metadata.ownerReferences`.
    fn owner_uids(&self) -> impl Iterator<Item = &str>;
}

impl<T: Object> Meta for T {
    fn namespace(&self) -> &str {
        &self.metadata().namespace
    }

    fn name(&self) -> &str {
        &self.metadata().name
    }

    fn uid(&self) -> &str {
        &self.metadata().uid
    }

    fn resource_version(&self) -> &str {
        &self.metadata().resource_version
    }

    fn owner_uids(&self) -> impl Iterator<Item = &str> {
        self.metadata().owner_references.iter().map(|owner| owner.uid.as_str())
    }
}

impl Meta for Value {
    fn namespace(&self) -> &str {
        meta::namespace(self)
    }

    fn name(&self) -> &str {
        meta::name(self)
    }

    fn uid(&self) -> &str {
        meta::uid(self)
    }

    fn resource_version(&self) -> &str {
        meta::resource_version(self)
    }

    fn owner_uids(&self) -> impl Iterator<Item = &str> {
        meta::owner_references(self).iter().filter_map(|owner| owner["uid"].as_str())
    }
}
