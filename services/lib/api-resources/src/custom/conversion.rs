//! Conversion of custom resources between their versions.

use std::pin::Pin;

use apimachinery::meta;
use serde_json::Value;

use super::Definition;
use crate::errors::ApiError;

pub type Converting<'a> = Pin<Box<dyn Future<Output = Result<Vec<Value>, ApiError>> + Send + 'a>>;

/// The server's client for the conversion webhook of one definition.
pub trait ConversionWebhook: Send + Sync {
    /// Returns the objects in `api_version`, in the same order.
    fn convert<'a>(&'a self, objects: Vec<Value>, api_version: &'a str) -> Converting<'a>;
}

impl Definition {
    /// Converts an object from the version that it names.
    pub async fn convert(&self, mut object: Value, version: &str) -> Result<Value, ApiError> {
        let api_version = format!("{}/{version}", self.group);
        match &self.webhook {
            Some(webhook) if meta::api_version(&object) != api_version => {
                Ok(webhook.convert(vec![object], &api_version).await?.pop().unwrap_or_default())
            }
            _ => {
                object.as_object_mut().map(|fields| fields.insert("apiVersion".into(), api_version.into()));
                Ok(object)
            }
        }
    }
}
