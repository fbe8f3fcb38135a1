//! Parses the requests that the simulated API server receives, and answers all of them except watches.

use std::collections::HashMap;

use api_types::Meta as _;
use apimachinery::selector::{FieldSelector, LabelSelector};
use apimachinery::{meta, patch};
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{Method, Request};
use serde_json::{Value, json};

use super::{ApiError, ObjectKey, Objects, Part};

pub(super) struct ApiRequest {
    pub method: Method,
    pub key: ObjectKey,
    subresource: Option<String>,
    query: HashMap<String, String>,
    labels: LabelSelector,
    fields: FieldSelector,
    content_type: String,
    body: Value,
}

impl ApiRequest {
    /// # Panics
    /// If the request is malformed, which is a bug of the code under test.
    pub fn parse(request: &Request<Bytes>) -> Self {
        let segments: Vec<&str> = request.uri().path().split('/').skip(1).collect();
        let (group, version, rest) = match segments.as_slice() {
            ["api", version, rest @ ..] => ("", *version, rest),
            ["apis", group, version, rest @ ..] => (*group, *version, rest),
            _ => panic!("the simulated API server does not serve {}", request.uri()),
        };
        let (namespace, rest) = match rest {
            ["namespaces", namespace, rest @ ..] if !rest.is_empty() => (*namespace, rest),
            _ => ("", rest),
        };
        // The rest of the path is `PLURAL/NAME/SUBRESOURCE`, of which the later parts may be missing.
        let segment = |index: usize| rest.get(index).map(|text| (*text).to_owned());
        let query = request.uri().query().unwrap_or_default();
        let query: HashMap<String, String> = url::form_urlencoded::parse(query.as_bytes()).into_owned().collect();
        let parameter = |name: &str| query.get(name).map_or("", String::as_str);
        let content_type = request.headers().get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
        ApiRequest {
            method: request.method().clone(),
            key: ObjectKey {
                group: group.to_owned(),
                version: version.to_owned(),
                plural: segment(0).unwrap_or_default(),
                namespace: namespace.to_owned(),
                name: segment(1).unwrap_or_default(),
            },
            subresource: segment(2),
            labels: LabelSelector::parse(parameter("labelSelector")).expect("the label selector is valid"),
            fields: FieldSelector::parse(parameter("fieldSelector")).expect("the field selector is valid"),
            content_type: content_type.unwrap_or_default().to_owned(),
            body: serde_json::from_slice(request.body()).unwrap_or_default(),
            query,
        }
    }

    /// Returns a query parameter, which is empty if the request lacks it.
    pub fn parameter(&self, name: &str) -> &str {
        self.query.get(name).map_or("", String::as_str)
    }

    /// Returns true if an object is in the request's namespace and matches its selectors.
    pub fn selects(&self, object: &Value) -> bool {
        let read_field = |path: &str| {
            let field = path.split('.').fold(object, |value, name| &value[name]);
            Some(field.as_str().unwrap_or(""))
        };
        (self.key.namespace.is_empty() || self.key.namespace == object.namespace())
            && self.labels.matches(meta::labels(object))
            && self.fields.matches(read_field)
    }

    /// Returns the objects of the collection that the request selects.
    pub fn selected(&self, objects: &mut Objects) -> Vec<Value> {
        let all = objects.collection(&self.key).objects.values();
        all.filter(|object| self.selects(object)).map(|object| Value::clone(object)).collect()
    }

    /// Performs the request, and returns the body of its response.
    pub fn handle(&self, objects: &mut Objects) -> Result<Value, ApiError> {
        let key = &self.key;
        let kind = objects.kind(key)?;
        let part = match self.subresource.as_deref() {
            None => Part::Main,
            Some("status") => Part::Status,
            Some(other) => panic!("the simulated API server does not serve the subresource {other}"),
        };
        let object = match self.method {
            // Lists are never paginated. The API allows a server to ignore `limit`.
            Method::GET if key.name.is_empty() => {
                let metadata = json!({"resourceVersion": objects.revision().to_string()});
                return Ok(json!({"metadata": metadata, "items": self.selected(objects)}));
            }
            Method::DELETE if key.name.is_empty() => return self.delete_collection(objects),
            Method::GET => objects.find(key)?,
            Method::POST => {
                // For `generateName`, the revision takes the place of the random suffix.
                let name = match self.body.name() {
                    "" => format!("{}{}", meta::generate_name(&self.body), objects.revision()),
                    name => name.to_owned(),
                };
                objects.create(&ObjectKey { name, ..key.clone() }, part, self.body.clone())?
            }
            Method::PUT => objects.update(key, part, self.body.clone())?,
            Method::PATCH => {
                let old = Value::clone(&*objects.find(key)?);
                let new = match self.content_type.as_str() {
                    "application/merge-patch+json" => patch::merge(old, &self.body).map_err(ApiError::invalid)?,
                    "application/json-patch+json" => patch::json(old, &self.body).map_err(ApiError::invalid)?,
                    _ => kind.strategic_merge(old, self.body.clone())?,
                };
                objects.update(key, part, new)?
            }
            Method::DELETE => objects.delete(key, &self.body["preconditions"])?,
            _ => return Err(ApiError::new(405, "MethodNotAllowed", &self.method)),
        };
        Ok(Value::clone(&object))
    }

    fn delete_collection(&self, objects: &mut Objects) -> Result<Value, ApiError> {
        let items = self.selected(objects);
        for item in &items {
            let key =
                ObjectKey { namespace: item.namespace().to_owned(), name: item.name().to_owned(), ..self.key.clone() };
            objects.delete(&key, &Value::Null)?;
        }
        Ok(json!({"items": items}))
    }
}
