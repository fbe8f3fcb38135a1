//! OpenAPI documents, which kubectl uses to explain, validate and compute patches. They are generated from the schemas
//! and resources on first use, then cached compressed.
//!
//! [`paths`] turns rows into operations, [`definitions`] types into schemas; the two versions of OpenAPI differ only in
//! their [`Dialect`].

pub mod binary;
pub mod binary3;
mod definitions;
mod dialect;
mod document;
mod operation;
mod parameters;
mod paths;
#[cfg(test)]
mod tests;

use crate::resource::{Resource, Subresource, Verb};
use api_descriptions::Descriptions;
use apimachinery::schema::{Schemas, builtin};
use dialect::Dialect;
pub use document::Document;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

const VERSION: &str = "v1.35.0";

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
}

impl<'a> From<&'a Resource> for Row<'a> {
    fn from(resource: &'a Resource) -> Self {
        let Resource { namespaced, verbs, subresources, return_deleted_object, .. } = *resource;
        let (group, version, plural, kind) = (resource.group(), resource.version(), resource.plural(), resource.kind());
        Self { group, version, plural, kind, namespaced, verbs, subresources, return_deleted_object }
    }
}

impl Row<'_> {
    /// `api/v1` or `apis/apps/v1`: the path of the group and version, and the name of its document.
    fn group_version(&self) -> String {
        if self.group.is_empty() {
            format!("api/{}", self.version)
        } else {
            format!("apis/{}/{}", self.group, self.version)
        }
    }
}

fn rows(resources: &[Arc<Resource>]) -> Vec<Row<'_>> {
    resources.iter().map(|resource| Row::from(&**resource)).collect()
}

/// The OpenAPI documents for one set of resources, each generated on first use.
#[derive(Default)]
pub struct Documents {
    resources: Arc<[Arc<Resource>]>,
    v2: OnceLock<Document>,
    v2_binary: OnceLock<Document>,
    v3_index: OnceLock<Document>,
    v3: OnceLock<BTreeMap<String, Document>>,
    v3_binary: OnceLock<BTreeMap<String, Document>>,
}

impl Documents {
    pub(crate) fn new(resources: Arc<[Arc<Resource>]>) -> Self {
        Self { resources, ..Self::default() }
    }

    /// Returns the OpenAPI 2.0 document as JSON.
    pub fn v2(&self) -> &Document {
        self.v2.get_or_init(|| serialize(&swagger(builtin(), &rows(&self.resources))))
    }

    /// Returns the OpenAPI 2.0 document as protobuf.
    pub fn v2_binary(&self) -> &Document {
        self.v2_binary.get_or_init(|| Document::new(&binary::document(&swagger(builtin(), &rows(&self.resources)))))
    }

    /// Returns the list of OpenAPI 3.0 documents. Each URL contains a hash, so that clients can cache the document.
    pub fn v3_index(&self) -> &Document {
        self.v3_index.get_or_init(|| serialize(&index(self.v3_documents())))
    }

    /// Returns the OpenAPI 3.0 document with a name from the index, such as `api/v1` or `apis/apps/v1`.
    pub fn v3(&self, group_version: &str) -> Option<&Document> {
        self.v3_documents().get(group_version)
    }

    fn v3_documents(&self) -> &BTreeMap<String, Document> {
        self.v3.get_or_init(|| {
            let (texts, rows) = (Descriptions::unpack(), rows(&self.resources));
            openapi(builtin(), &texts, &rows).map(|(name, document)| (name, serialize(&document))).collect()
        })
    }

    /// Returns [`Self::v3`] as protobuf, with the hash of the JSON form.
    pub fn v3_binary(&self, group_version: &str) -> Option<&Document> {
        let documents = self.v3_binary.get_or_init(|| {
            let (texts, rows) = (Descriptions::unpack(), rows(&self.resources));
            let binary = |(name, document): (String, Value)| {
                let hash = self.v3(&name).map(|text| text.hash.clone()).unwrap_or_default();
                (name, Document::with_hash(&binary3::document(&document), hash))
            };
            openapi(builtin(), &texts, &rows).map(binary).collect()
        });
        documents.get(group_version)
    }
}

fn serialize(document: &Value) -> Document {
    Document::new(document.to_string().as_bytes())
}

fn info() -> Value {
    json!({"title": "Kubernetes", "version": VERSION})
}

fn bearer() -> Value {
    json!({"BearerToken": {"description": "Bearer Token authentication", "in": "header", "name": "authorization", "type": "apiKey"}})
}

fn swagger(schemas: &Schemas, rows: &[Row<'_>]) -> Value {
    let texts = Descriptions::unpack();
    let mut types = definitions::Definitions::new(schemas, &texts, Dialect::V2);
    let mut paths = Map::new();
    for row in rows {
        paths::add(row, &mut types, &mut paths);
    }
    json!({
        "swagger": "2.0",
        "info": info(),
        "paths": paths,
        "definitions": types.finish(),
        "security": [{"BearerToken": []}],
        "securityDefinitions": bearer(),
    })
}

/// Builds the OpenAPI 3.0 documents lazily, one at a time, to limit peak memory.
fn openapi<'a>(
    schemas: &'a Schemas,
    texts: &'a Descriptions,
    rows: &[Row<'_>],
) -> impl Iterator<Item = (String, Value)> + use<'a> {
    let mut parts: BTreeMap<String, (definitions::Definitions<'a>, Map<String, Value>)> = BTreeMap::new();
    for row in rows {
        let (types, paths) = parts
            .entry(row.group_version())
            .or_insert_with(|| (definitions::Definitions::new(schemas, texts, Dialect::V3), Map::new()));
        paths::add(row, types, paths);
    }
    let document = |(types, paths): (definitions::Definitions<'a>, Map<String, Value>)| {
        json!({
            "openapi": "3.0.0",
            "info": info(),
            "paths": paths,
            "components": {"schemas": types.finish(), "securitySchemes": bearer()},
        })
    };
    parts.into_iter().map(move |(name, part)| (name, document(part)))
}

fn index(documents: &BTreeMap<String, Document>) -> Value {
    let entry = |(name, document): (&String, &Document)| {
        let address = format!("/openapi/v3/{name}?hash={}", document.hash);
        (name.clone(), json!({"serverRelativeURL": address}))
    };
    json!({"paths": documents.iter().map(entry).collect::<Map<_, _>>()})
}
