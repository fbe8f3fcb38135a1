//! Request options and response types.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

/// Options of a list request; empty strings and zero mean "not set".
#[derive(Clone, Debug, Default)]
pub struct ListParams {
    /// Label selector in query syntax.
    pub label_selector: String,
    /// Field selector in query syntax.
    pub field_selector: String,
    /// Maximum number of items per page.
    pub limit: u32,
    /// The token from the previous page.
    pub continue_token: String,
    /// Resource version to read at; `0` accepts any cached state.
    pub resource_version: String,
}

/// Options of a watch request.
#[derive(Clone, Debug, Default)]
pub struct WatchParams {
    /// Label selector in query syntax.
    pub label_selector: String,
    /// Field selector in query syntax.
    pub field_selector: String,
    /// Events after this version are sent.
    pub resource_version: String,
}

/// Options of a delete request.
#[derive(Clone, Debug, Default)]
pub struct DeleteParams {
    /// Overrides the object's own grace period.
    pub grace_period_seconds: Option<i64>,
    /// Precondition on the object's UID.
    pub uid: Option<String>,
    /// Precondition on the resource version.
    pub resource_version: Option<String>,
    /// `Background`, `Foreground` or `Orphan`.
    pub propagation_policy: Option<String>,
}

impl DeleteParams {
    /// The request body: a `metav1.DeleteOptions`.
    pub(crate) fn body(&self) -> Value {
        let mut body = serde_json::json!({"apiVersion": "v1", "kind": "DeleteOptions"});
        if let Some(seconds) = self.grace_period_seconds {
            body["gracePeriodSeconds"] = seconds.into();
        }
        if let Some(policy) = &self.propagation_policy {
            body["propagationPolicy"] = policy.as_str().into();
        }
        if let Some(uid) = &self.uid {
            body["preconditions"]["uid"] = uid.as_str().into();
        }
        if let Some(version) = &self.resource_version {
            body["preconditions"]["resourceVersion"] = version.as_str().into();
        }
        body
    }
}

/// A patch with its content type.
#[derive(Clone, Debug)]
pub enum Patch {
    /// JSON patch (RFC 6902).
    Json(Value),
    /// JSON merge patch (RFC 7386).
    Merge(Value),
    /// Kubernetes strategic merge patch.
    Strategic(Value),
}

impl Patch {
    pub(crate) fn parts(&self) -> (&'static str, &Value) {
        match self {
            Patch::Json(value) => ("application/json-patch+json", value),
            Patch::Merge(value) => ("application/merge-patch+json", value),
            Patch::Strategic(value) => ("application/strategic-merge-patch+json", value),
        }
    }
}

/// A page of objects.
#[derive(Clone, Debug)]
pub struct List<T = Value> {
    pub resource_version: String,
    /// Token for the next page; empty on the last.
    pub continue_token: String,
    /// [`crate::Client::list`] fills in each item's `apiVersion` and `kind`.
    pub items: Vec<T>,
}

/// The type of a watch event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchKind {
    /// The object was created or began to match the selector.
    Added,
    Modified,
    /// The object was deleted or no longer matches the selector.
    Deleted,
    /// Only the resource version advanced.
    Bookmark,
}

#[derive(Clone, Debug)]
pub struct WatchEvent<T = Value> {
    pub kind: WatchKind,
    /// The object's new state. A bookmark has only a resource version.
    pub object: T,
}

/// All characters except the unreserved ones of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Builds `?name=value&…` with percent-encoded values. Omits empty values, and is empty if none remains.
pub fn query_string(parameters: &[(&str, &str)]) -> String {
    let mut query = String::new();
    for (name, value) in parameters.iter().filter(|(_, value)| !value.is_empty()) {
        query.push(if query.is_empty() { '?' } else { '&' });
        query.push_str(name);
        query.push('=');
        query.extend(utf8_percent_encode(value, ESCAPED));
    }
    query
}
