//! Typed requests for the objects of one resource.
//!
//! There is no `update`. A typed object omits the fields that the controller does not need and the fields that a later
//! release has added. Sending the object back would erase those fields. Changes are patches instead.

use std::marker::PhantomData;

use api_types::{Meta as _, Object};
use client::{Client, DeleteParams, Error, Patch};
use serde::Serialize;
use serde_json::{Value, json};

use crate::error::ignore_not_found;

/// A client for the resource of `T`. It is cheap to create. See [`Client`] for the errors of all requests.
pub struct Api<T> {
    client: Client,
    kind: PhantomData<fn() -> T>,
}

impl<T: Object> Api<T> {
    pub fn new(client: &Client) -> Self {
        Api { client: client.clone(), kind: PhantomData }
    }

    /// Reads the current state of an object from the API server. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// [`Error::Response`] if the object does not fit `T`.
    pub async fn get(&self, namespace: &str, name: &str) -> Result<Option<T>, Error> {
        let found = ignore_not_found(self.client.get(T::RESOURCE, Some(namespace), name).await)?;
        found.as_ref().map(decode).transpose()
    }

    /// Creates an object, and returns it as stored.
    ///
    /// # Errors
    /// [`Error::is_already_exists`] if the name is taken; status 422 if the object is invalid.
    pub async fn create(&self, object: &T) -> Result<T, Error>
    where
        T: Serialize,
    {
        let mut body = json!(object);
        body["apiVersion"] = T::RESOURCE.api_version().into();
        body["kind"] = T::RESOURCE.kind.into();
        decode(&self.client.create(T::RESOURCE, Some(object.namespace()), &body).await?)
    }

    /// Applies a JSON merge patch, provided that the object has not changed since it was read. Returns the new state.
    ///
    /// # Errors
    /// [`Error::is_conflict`] if the object has changed, [`Error::is_not_found`] if it is gone.
    pub async fn patch(&self, object: &T, patch: Value) -> Result<T, Error> {
        self.send_patch(object, None, patch).await
    }

    /// Merges fields into the status, provided that the object has not changed since it was read. A field that is null
    /// is removed, and one that is left out is kept. Returns the new state.
    ///
    /// # Errors
    /// The same as for [`Api::patch`].
    pub async fn patch_status(&self, object: &T, status: Value) -> Result<T, Error> {
        self.send_patch(object, Some("status"), json!({"status": status})).await
    }

    /// Deletes an object, provided that it has not changed since it was read. Succeeds if the object is already gone.
    ///
    /// # Errors
    /// [`Error::is_conflict`] if the object has changed, or has been replaced by another of the same name.
    pub async fn delete(&self, object: &T) -> Result<(), Error> {
        let params = DeleteParams {
            uid: Some(object.uid().to_owned()),
            resource_version: Some(object.resource_version().to_owned()),
            ..DeleteParams::default()
        };
        ignore_not_found(self.client.delete(T::RESOURCE, Some(object.namespace()), object.name(), &params).await)?;
        Ok(())
    }

    async fn send_patch(&self, object: &T, subresource: Option<&str>, mut patch: Value) -> Result<T, Error> {
        patch["metadata"]["resourceVersion"] = object.resource_version().into();
        let patch = Patch::Merge(patch);
        decode(&self.client.patch(T::RESOURCE, Some(object.namespace()), object.name(), subresource, &patch).await?)
    }
}

fn decode<T: Object>(object: &Value) -> Result<T, Error> {
    client::nulls::from_value(object).map_err(|error| Error::Response {
        request: T::RESOURCE.path(Some(object.namespace()), Some(object.name()), None),
        reason: error.to_string(),
    })
}
