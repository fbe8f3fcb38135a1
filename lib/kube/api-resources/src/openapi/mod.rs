//! OpenAPI documents, which kubectl uses to explain, validate and compute patches. They are generated from the schemas
//! and resources on first use, then cached compressed.
//!
//! [`paths`] turns rows into operations, [`definitions`] types into schemas; the two versions of OpenAPI differ only in
//! their [`Dialect`]. [`custom`] converts the schemas of custom resources, [`aggregated`] takes in the documents of
//! other servers, and [`Documents`] is the cache.

pub mod aggregated;
pub mod binary;
pub mod binary3;
mod custom;
mod definitions;
mod dialect;
mod document;
mod documents;
mod operation;
mod parameters;
mod part;
mod paths;
#[cfg(test)]
mod tests;

use crate::custom::Custom;
use crate::resource::{Resource, Subresource, Verb};
use api_descriptions::Descriptions;
use apimachinery::level::VERSION;
use dialect::Dialect;
pub use document::Document;
pub use documents::Documents;
use serde_json::{Map, Value, json};
use std::sync::Arc;

/// The parts of a resource that the documents describe.
#[derive(Clone, Copy)]
pub struct Row<'a> {
    /// API group, empty for the core group.
    pub group: &'a str,
    pub version: &'a str,
    pub plural: &'a str,
    pub kind: &'a str,
    pub namespaced: bool,
    pub verbs: &'a [Verb],
    pub subresources: &'a [Subresource],
    pub return_deleted_object: bool,
    pub custom: Option<&'a Custom>,
}

impl<'a> From<&'a Resource> for Row<'a> {
    fn from(resource: &'a Resource) -> Self {
        let Resource { namespaced, verbs, subresources, return_deleted_object, .. } = *resource;
        let group = resource.group();
        let version = resource.version();
        let plural = resource.plural();
        let kind = resource.kind();
        let custom = resource.custom.as_ref();
        Self { group, version, plural, kind, namespaced, verbs, subresources, return_deleted_object, custom }
    }
}

/// Returns the path of a group version, which also names its document: `api/v1` or `apis/apps/v1`.
pub fn group_version(group: &str, version: &str) -> String {
    if group.is_empty() { format!("api/{version}") } else { format!("apis/{group}/{version}") }
}

fn rows(resources: &[Arc<Resource>]) -> Vec<Row<'_>> {
    resources.iter().map(|resource| Row::from(&**resource)).collect()
}

fn info() -> Value {
    json!({"title": "Kubernetes", "version": VERSION})
}

fn bearer() -> Value {
    json!({"BearerToken": {"description": "Bearer Token authentication", "in": "header", "name": "authorization", "type": "apiKey"}})
}

/// Returns the paths of the rows and the definitions that these refer to.
fn describe(texts: &Descriptions, rows: &[Row<'_>], dialect: Dialect) -> (Value, Value) {
    let mut types = definitions::Definitions::new(apimachinery::schema::builtin(), texts, dialect);
    let mut paths = Map::new();
    for row in rows {
        row.custom.into_iter().for_each(|custom| types.add_custom(custom));
        paths::add(row, &mut types, &mut paths);
    }
    (paths.into(), types.finish())
}

fn swagger_header() -> Value {
    json!({"swagger": "2.0", "info": info(), "security": [{"BearerToken": []}], "securityDefinitions": bearer()})
}

/// Builds an OpenAPI 2.0 document.
fn swagger(texts: &Descriptions, rows: &[Row<'_>]) -> Value {
    let mut document = swagger_header();
    (document["paths"], document["definitions"]) = describe(texts, rows, Dialect::V2);
    document
}

/// Builds the OpenAPI 3.0 document of one group version.
fn openapi(texts: &Descriptions, rows: &[Row<'_>]) -> Value {
    let mut document = json!({"openapi": "3.0.0", "info": info(), "components": {"securitySchemes": bearer()}});
    (document["paths"], document["components"]["schemas"]) = describe(texts, rows, Dialect::V3);
    document
}
