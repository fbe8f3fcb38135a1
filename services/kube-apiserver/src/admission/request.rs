//! The attributes of a request under admission, and their form in an AdmissionReview and in CEL.

use super::Operation;
use super::reinvocation::Reinvocation;
use crate::context::Context;
use crate::user::UserInfo;
use api_resources::errors::ApiError;
use api_resources::resource::{Gvk, Resource};
use apimachinery::meta;
use serde_json::{Map, Value, json};
use std::borrow::Cow;

/// Attributes of a request under admission. Plugins may mutate only `object` and `reinvocation`.
pub struct AdmissionRequest<'a> {
    pub operation: Operation,
    pub resource: &'a Resource,
    pub subresource: Option<&'a str>,
    /// Empty for cluster-scoped resources.
    pub namespace: &'a str,
    /// Empty if the name is yet to be generated.
    pub name: &'a str,
    /// The object as it will be stored, or the body of a request to a subresource; null for deletes.
    pub object: &'a mut Value,
    /// The stored object, for updates and deletes.
    pub old: Option<&'a Value>,
    /// The DeleteOptions of a delete. The options of other operations are in the query.
    pub delete_options: Option<&'a Value>,
    pub reinvocation: Reinvocation,
}

/// The objects of a request in the version that a webhook or policy asked for.
pub struct VersionedObjects<'a> {
    /// Null if the request is a delete.
    pub object: Cow<'a, Value>,
    /// Null for creates and connections.
    pub old: Cow<'a, Value>,
}

impl<'a> AdmissionRequest<'a> {
    /// Describes a request without a subresource or an old object.
    pub fn new(
        operation: Operation,
        resource: &'a Resource,
        namespace: &'a str,
        name: &'a str,
        object: &'a mut Value,
    ) -> Self {
        let (subresource, old, delete_options, reinvocation) = Default::default();
        Self { operation, resource, subresource, namespace, name, object, old, delete_options, reinvocation }
    }

    /// Returns true if the request targets this resource and no subresource.
    pub fn is(&self, group: &str, plural: &str) -> bool {
        self.subresource.is_none() && self.resource.group() == group && self.resource.plural() == plural
    }

    /// Returns true if the request creates or updates an object of this resource.
    pub fn writes(&self, group: &str, plural: &str) -> bool {
        self.is(group, plural) && matches!(self.operation, Operation::Create | Operation::Update)
    }

    /// Builds the 403 error that rejects this request.
    pub fn forbidden(&self, reason: &str) -> ApiError {
        let name = if self.name.is_empty() { meta::generate_name(self.object) } else { self.name };
        ApiError::forbidden(self.resource.group(), self.resource.plural(), name, reason)
    }

    /// Returns true for a Namespace or one of its subresources.
    pub fn is_for_namespace(&self) -> bool {
        self.resource.group().is_empty() && self.resource.plural() == "namespaces"
    }

    /// Returns the kind of the objects as seen through `resource`, the request's own or an equivalent one.
    pub fn kind<'r>(&self, resource: &'r Resource) -> Gvk<'r> {
        let subresource = self.subresource.and_then(|name| resource.subresource(name));
        subresource.map_or((resource.group(), resource.version(), resource.kind()), |sub| sub.gvk(resource))
    }

    /// Converts both objects for `resource`, the request's own or an equivalent one.
    pub async fn versioned(&self, resource: &Resource) -> Result<VersionedObjects<'_>, ApiError> {
        let mut object = Cow::Borrowed(&*self.object);
        let mut old = Cow::Borrowed(self.old.unwrap_or(&Value::Null));
        if self.kind(resource) != self.kind(self.resource) {
            for value in [&mut object, &mut old].into_iter().filter(|value| !value.is_null()) {
                *value = Cow::Owned(self.resource.convert(value.as_ref().clone(), resource).await?);
            }
        }
        Ok(VersionedObjects { object, old })
    }

    /// Replaces the object with a mutation of what [`Self::versioned`] returned for `resource`, and defaults it.
    pub async fn set_versioned(&mut self, resource: &Resource, mut object: Value) -> Result<(), ApiError> {
        if self.kind(resource) == (resource.group(), resource.version(), resource.kind()) {
            resource.set_defaults(&mut object);
        }
        if self.kind(resource) != self.kind(self.resource) {
            object = resource.convert(object, self.resource).await?;
        }
        *self.object = object;
        Ok(())
    }

    /// Builds the `request` of an AdmissionReview for `resource`, without `uid`, `object` and `oldObject`.
    pub fn to_value(&self, cx: &Context<'_>, resource: &Resource) -> Value {
        let kind = |(group, version, kind): Gvk<'_>| json!({"group": group, "version": version, "kind": kind});
        let gvr = |r: &Resource| json!({"group": r.group(), "version": r.version(), "resource": r.plural()});
        let in_collection = cx.call.is_some_and(|call| call.attributes().verb == "deletecollection");
        let subresource = self.subresource.unwrap_or_default();
        let texts = [
            ("operation", self.operation.name()),
            ("subResource", subresource),
            ("requestSubResource", subresource),
            ("name", if in_collection { "" } else { self.name }),
            ("namespace", if self.is_for_namespace() { self.name } else { self.namespace }),
        ];
        let others = [
            ("kind", kind(self.kind(resource))),
            ("resource", gvr(resource)),
            ("requestKind", kind(self.kind(self.resource))),
            ("requestResource", gvr(self.resource)),
            ("userInfo", user_info(cx.user)),
            ("dryRun", cx.dry_run.into()),
            ("options", self.options(cx)),
        ];
        let mut request = without_empty(texts.map(|(field, text)| (field, text.into())));
        request.extend(others.map(|(field, value)| (field.to_owned(), value)));
        request.into()
    }

    /// Returns the options of the operation, which for a patch are those of the create or update that it amounts to.
    fn options(&self, cx: &Context<'_>) -> Value {
        let (kind, mut options) = match self.operation {
            Operation::Connect => return Value::Null,
            Operation::Delete => ("DeleteOptions", self.delete_options.and_then(Value::as_object).cloned()),
            Operation::Create => ("CreateOptions", write_options(cx)),
            Operation::Update => ("UpdateOptions", write_options(cx)),
        };
        let type_meta = [("kind", kind), ("apiVersion", "meta.k8s.io/v1")];
        options.get_or_insert_default().extend(type_meta.map(|(field, text)| (field.to_owned(), text.into())));
        options.map(|options| options.into_iter().filter(|(_, value)| !is_empty(value)).collect()).unwrap_or_default()
    }
}

fn write_options(cx: &Context<'_>) -> Option<Map<String, Value>> {
    let query = &cx.call?.query;
    Some(without_empty([
        ("dryRun", query.all("dryRun").collect()),
        ("fieldManager", query.get("fieldManager").into()),
        ("fieldValidation", query.get("fieldValidation").into()),
    ]))
}

fn user_info(UserInfo { name, uid, groups, extra }: &UserInfo) -> Value {
    let fields = [("username", json!(name)), ("uid", json!(uid)), ("groups", json!(groups)), ("extra", json!(extra))];
    without_empty(fields).into()
}

fn without_empty(fields: impl IntoIterator<Item = (&'static str, Value)>) -> Map<String, Value> {
    fields.into_iter().filter(|(_, value)| !is_empty(value)).map(|(field, value)| (field.to_owned(), value)).collect()
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        other => other.is_null(),
    }
}
