//! API errors: meta/v1 Status with the reasons, codes and messages that kubectl and client-go expect.

use crate::internal;
use serde_json::{Value, json};
use std::collections::HashSet;
use std::fmt;

/// Type of a field error, like upstream's `field.ErrorType`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldReason {
    Required,
    Invalid,
    TypeInvalid,
    /// Not one of the allowed values.
    NotSupported,
    /// Repeated where values must be unique.
    Duplicate,
    Forbidden,
    TooLong,
    TooMany,
    /// Refers to something that does not exist.
    NotFound,
    /// Validation itself failed to run.
    Internal,
}

/// A validation error for one field.
#[derive(Clone, Debug, PartialEq)]
pub struct FieldError {
    pub reason: FieldReason,
    /// The path, as in `spec.containers[0].name`.
    pub field: String,
    /// The offending value, where the message shows it.
    pub value: Option<Value>,
    /// Explanation appended to the message; may be empty.
    pub detail: String,
    /// The rule is younger than some stored objects, so an update may keep the violation.
    pub ratchets: bool,
}

impl FieldError {
    fn new(reason: FieldReason, field: impl Into<String>, value: Option<Value>, detail: impl Into<String>) -> Self {
        Self { reason, field: field.into(), value, detail: detail.into(), ratchets: false }
    }

    /// Sets [`Self::ratchets`].
    #[must_use]
    pub(crate) fn ratcheting(self) -> Self {
        Self { ratchets: true, ..self }
    }

    /// `field: Required value[: detail]`
    pub fn required(field: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::new(FieldReason::Required, field, None, detail)
    }

    /// `field: Invalid value: "value": detail`
    pub fn invalid(field: impl Into<String>, value: impl Into<Value>, detail: impl Into<String>) -> Self {
        Self::new(FieldReason::Invalid, field, Some(value.into()), detail)
    }

    /// `field: Invalid value: detail`, for values too large to show.
    pub fn invalid_omitted(field: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::new(FieldReason::Invalid, field, None, detail)
    }

    /// As [`Self::invalid`], for a value of the wrong type.
    pub fn type_invalid(field: impl Into<String>, value: impl Into<Value>, detail: impl Into<String>) -> Self {
        Self::new(FieldReason::TypeInvalid, field, Some(value.into()), detail)
    }

    /// `field: Unsupported value: "value": supported values: "a", "b"`
    pub fn not_supported(field: impl Into<String>, value: impl Into<Value>, supported: &[&str]) -> Self {
        let quoted: Vec<String> = supported.iter().map(|s| format!("{s:?}")).collect();
        let detail = if quoted.is_empty() { String::new() } else { format!("supported values: {}", quoted.join(", ")) };
        Self::new(FieldReason::NotSupported, field, Some(value.into()), detail)
    }

    /// `field: Duplicate value: "value"`
    pub fn duplicate(field: impl Into<String>, value: impl Into<Value>) -> Self {
        Self::new(FieldReason::Duplicate, field, Some(value.into()), "")
    }

    /// Builds the error `field: Forbidden: detail`.
    pub fn forbidden(field: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::new(FieldReason::Forbidden, field, None, detail)
    }

    /// `field: Too long: may not be more than max bytes`
    pub fn too_long(field: impl Into<String>, max: usize) -> Self {
        Self::new(FieldReason::TooLong, field, None, format!("may not be more than {}", counted(max, "byte")))
    }

    /// `field: Too many: actual: must have at most max items`
    pub fn too_many(field: impl Into<String>, actual: usize, max: usize) -> Self {
        Self::new(
            FieldReason::TooMany,
            field,
            Some(json!(actual)),
            format!("must have at most {}", counted(max, "item")),
        )
    }

    /// `field: Not found: "value"`
    pub fn not_found(field: impl Into<String>, value: impl Into<Value>) -> Self {
        Self::new(FieldReason::NotFound, field, Some(value.into()), "")
    }

    /// Returns the `reason` for a StatusCause.
    pub fn cause_reason(&self) -> &'static str {
        match self.reason {
            FieldReason::Required => "FieldValueRequired",
            FieldReason::Invalid => "FieldValueInvalid",
            FieldReason::TypeInvalid => "FieldValueTypeInvalid",
            FieldReason::NotSupported => "FieldValueNotSupported",
            FieldReason::Duplicate => "FieldValueDuplicate",
            FieldReason::Forbidden => "FieldValueForbidden",
            FieldReason::TooLong => "FieldValueTooLong",
            FieldReason::TooMany => "FieldValueTooMany",
            FieldReason::NotFound => "FieldValueNotFound",
            FieldReason::Internal => "InternalError",
        }
    }

    /// Returns the message without the field path.
    pub fn body(&self) -> String {
        self.body_with(&ToString::to_string)
    }

    /// Like [`Self::body`], with a custom formatter for the value.
    fn body_with(&self, text: &dyn Fn(&Value) -> String) -> String {
        let head = match self.reason {
            FieldReason::Required => "Required value",
            FieldReason::Invalid | FieldReason::TypeInvalid => "Invalid value",
            FieldReason::NotSupported => "Unsupported value",
            FieldReason::Duplicate => "Duplicate value",
            FieldReason::Forbidden => "Forbidden",
            FieldReason::TooLong => "Too long",
            FieldReason::TooMany => "Too many",
            FieldReason::NotFound => "Not found",
            FieldReason::Internal => "Internal error",
        };
        let mut body = match &self.value {
            // serde_json writes strings quoted and everything else as compact JSON, which is how the messages show
            // values.
            Some(value) => format!("{head}: {}", text(value)),
            None => head.to_string(),
        };
        if !self.detail.is_empty() {
            body.push_str(": ");
            body.push_str(&self.detail);
        }
        body
    }
}

fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

impl fmt::Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.field, self.body())
    }
}

/// One cause in a Status' details.
#[derive(Clone, Debug, PartialEq)]
pub struct Cause {
    pub reason: String,
    pub message: String,
    /// Path of the offending field, or empty.
    pub field: String,
}

/// Machine-readable details of a failure.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Details {
    pub name: String,
    pub group: String,
    /// The resource (or, for 422, the kind).
    pub kind: String,
    pub uid: String,
    pub causes: Vec<Cause>,
    /// Also sent as the Retry-After header; 0 for none.
    pub retry_after_seconds: u32,
}

/// A failure as meta/v1 Status.
#[derive(Clone, Debug, PartialEq)]
pub struct Status {
    pub code: u16,
    /// The reason client-go switches on.
    pub reason: &'static str,
    /// The reason that a webhook gave. Clients get it in place of `reason`, but the server never acts on it.
    pub relayed_reason: String,
    pub message: String,
    pub details: Option<Details>,
    /// Token for an inconsistent continuation of a list, sent with 410.
    pub continue_token: Option<String>,
}

/// Marks errors that are sent as plain text instead of a Status.
const PLAIN: &str = "Plain";

/// An error response of the API.
#[derive(Clone, Debug, PartialEq)]
pub struct ApiError(pub Box<Status>);

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.message)
    }
}

impl std::error::Error for ApiError {}

impl ApiError {
    pub fn new(code: u16, reason: &'static str, message: impl Into<String>) -> Self {
        let (relayed_reason, details, continue_token) = Default::default();
        Self(Box::new(Status { code, reason, relayed_reason, message: message.into(), details, continue_token }))
    }

    fn about(mut self, group: &str, kind: &str, name: &str) -> Self {
        let details = self.0.details.get_or_insert_with(Details::default);
        details.group = group.into();
        details.kind = kind.into();
        details.name = name.into();
        self
    }

    fn retry_after(mut self, seconds: u32) -> Self {
        self.0.details.get_or_insert_with(Details::default).retry_after_seconds = seconds;
        self
    }

    pub fn with_cause(
        mut self,
        reason: impl Into<String>,
        message: impl Into<String>,
        field: impl Into<String>,
    ) -> Self {
        let cause = Cause { reason: reason.into(), message: message.into(), field: field.into() };
        self.0.details.get_or_insert_with(Details::default).causes.push(cause);
        self
    }

    pub fn code(&self) -> u16 {
        self.0.code
    }

    pub fn reason(&self) -> &'static str {
        self.0.reason
    }

    /// 404 for an object.
    pub fn not_found(group: &str, plural: &str, name: &str) -> Self {
        let gr = group_resource(group, plural);
        Self::new(404, "NotFound", format!("{gr} {name:?} not found")).about(group, plural, name)
    }

    /// 404 for a path.
    pub fn no_such_path() -> Self {
        Self::new(404, "NotFound", "the server could not find the requested resource").about("", "", "")
    }

    /// Plain-text 404 for a path outside the API.
    pub fn no_such_page() -> Self {
        Self::new(404, PLAIN, "404 page not found")
    }

    /// Returns true if the error is sent as plain text instead of a Status.
    pub fn is_plain(&self) -> bool {
        self.0.reason == PLAIN
    }

    /// 409 for a create; `terminating` if the existing object is being deleted.
    pub fn already_exists(group: &str, plural: &str, name: &str, terminating: bool) -> Self {
        let gr = group_resource(group, plural);
        let wait = if terminating { "object is being deleted: " } else { "" };
        Self::new(409, "AlreadyExists", format!("{wait}{gr} {name:?} already exists")).about(group, plural, name)
    }

    /// 409 with `why` appended to upstream's message.
    pub fn conflict(group: &str, plural: &str, name: &str, reason: &str) -> Self {
        let gr = group_resource(group, plural);
        Self::new(409, "Conflict", format!("Operation cannot be fulfilled on {gr} {name:?}: {reason}"))
            .about(group, plural, name)
    }

    /// 409 for a stale resourceVersion.
    pub fn stale(group: &str, plural: &str, name: &str) -> Self {
        Self::conflict(
            group,
            plural,
            name,
            "the object has been modified; please apply your changes to the latest version and try again",
        )
    }

    /// 403 by admission or a registry rule.
    pub fn forbidden(group: &str, plural: &str, name: &str, reason: &str) -> Self {
        let gr = group_resource(group, plural);
        let message = if name.is_empty() {
            format!("{gr} is forbidden: {reason}")
        } else {
            format!("{gr} {name:?} is forbidden: {reason}")
        };
        Self::new(403, "Forbidden", message).about(group, plural, name)
    }

    /// Builds a 400. Also used, with upstream's message, for client errors that upstream reports as 500, so that
    /// clients do not retry.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(400, "BadRequest", message)
    }

    /// 400 for an object whose namespace differs from the request path's.
    pub fn namespace_mismatch() -> Self {
        Self::bad_request("the namespace of the provided object does not match the namespace sent on the request")
    }

    pub fn unauthorized() -> Self {
        Self::new(401, "Unauthorized", "Unauthorized")
    }

    pub fn method_not_allowed(group: &str, plural: &str) -> Self {
        Self::new(405, "MethodNotAllowed", "the server does not allow this method on the requested resource")
            .about(group, plural, "")
    }

    pub fn not_acceptable(accepted: &[&str]) -> Self {
        Self::new(406, "NotAcceptable", format!("only the following media types are accepted: {}", accepted.join(", ")))
    }

    pub fn unsupported_media_type(accepted: &[&str]) -> Self {
        let list = accepted.join(", ");
        Self::new(
            415,
            "UnsupportedMediaType",
            format!("the body of the request was in an unknown format - accepted media types include: {list}"),
        )
    }

    /// 410 for a resource version that has been compacted.
    pub fn expired(message: impl Into<String>) -> Self {
        Self::new(410, "Expired", message)
    }

    pub fn too_large(message: impl Into<String>) -> Self {
        Self::new(413, "RequestEntityTooLarge", message)
    }

    /// 422 for an object. `kind` is the kind, not the resource.
    pub fn invalid(group: &str, kind: &str, name: &str, errors: &[FieldError]) -> Self {
        let body = |e: &FieldError| e.body_with(&|value| internal::text(group, kind, &e.field, value));
        let texts: Vec<String> = errors.iter().map(|e| format!("{}: {}", e.field, body(e))).collect();
        let mut seen = HashSet::new();
        let distinct: Vec<&str> = texts.iter().map(String::as_str).filter(|text| seen.insert(*text)).collect();
        let list = if distinct.len() == 1 { distinct.concat() } else { format!("[{}]", distinct.join(", ")) };
        let qualified = if group.is_empty() { kind.to_string() } else { format!("{kind}.{group}") };
        let message = if errors.is_empty() {
            format!("{qualified} {name:?} is invalid")
        } else {
            format!("{qualified} {name:?} is invalid: {list}")
        };
        let mut error = Self::new(422, "Invalid", message).about(group, kind, name);
        for e in errors {
            error = error.with_cause(e.cause_reason(), body(e), e.field.clone());
        }
        error
    }

    /// 400 for an object that is not the one in the request's path.
    pub fn name_mismatch(name: &str, in_path: &str) -> Self {
        Self::bad_request(format!("the name of the object ({name}) does not match the name on the URL ({in_path})"))
    }

    /// 422 for a patch that cannot be applied. Like upstream's, the message gives no reason.
    pub fn unprocessable() -> Self {
        Self::new(422, "Invalid", "the server rejected our request due to an error in our request").about("", "", "")
    }

    /// 429, with `retry_after` in seconds or 0 for none.
    pub fn too_many_requests(message: impl Into<String>, retry_after: u32) -> Self {
        let error = Self::new(429, "TooManyRequests", message);
        if retry_after > 0 { error.retry_after(retry_after) } else { error }
    }

    pub fn internal(reason: impl fmt::Display) -> Self {
        Self::new(500, "InternalError", format!("Internal error occurred: {reason}")).with_cause(
            "",
            reason.to_string(),
            "",
        )
    }

    /// 501 for features that this server lacks.
    pub fn not_implemented(message: impl Into<String>) -> Self {
        Self::new(501, "NotImplemented", message)
    }

    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(503, "ServiceUnavailable", message)
    }

    /// 504, with `retry_after` in seconds or 0 for none.
    pub fn timeout(message: impl fmt::Display, retry_after: u32) -> Self {
        let error = Self::new(504, "Timeout", format!("Timeout: {message}"));
        if retry_after > 0 { error.retry_after(retry_after) } else { error }
    }

    /// Serializes the error as a Status object.
    pub fn to_value(&self) -> Value {
        let s = &self.0;
        let mut metadata = json!({});
        if let Some(token) = &s.continue_token {
            metadata["continue"] = json!(token);
        }
        let mut value = json!({
            "kind": "Status", "apiVersion": "v1", "metadata": metadata, "status": "Failure",
            "message": s.message, "code": s.code,
        });
        if let Some(reason) = [s.reason, &s.relayed_reason].iter().find(|reason| !reason.is_empty()) {
            value["reason"] = json!(reason);
        }
        if let Some(details) = &s.details {
            value["details"] = details.to_value();
        }
        value
    }
}

impl Details {
    fn to_value(&self) -> Value {
        let mut out = json!({});
        for (key, text) in [("name", &self.name), ("group", &self.group), ("kind", &self.kind), ("uid", &self.uid)] {
            if !text.is_empty() {
                out[key] = json!(text);
            }
        }
        if !self.causes.is_empty() {
            out["causes"] = self.causes.iter().map(Cause::to_value).collect();
        }
        if self.retry_after_seconds > 0 {
            out["retryAfterSeconds"] = json!(self.retry_after_seconds);
        }
        out
    }
}

impl Cause {
    fn to_value(&self) -> Value {
        let mut out = json!({});
        for (key, text) in [("reason", &self.reason), ("message", &self.message), ("field", &self.field)] {
            if !text.is_empty() {
                out[key] = json!(text);
            }
        }
        out
    }
}

/// Returns `plural` or `plural.group`, as error messages name a resource.
pub fn group_resource(group: &str, plural: &str) -> String {
    if group.is_empty() { plural.to_string() } else { format!("{plural}.{group}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_messages_match_upstream() {
        let table = [
            (FieldError::required("spec.containers", ""), "spec.containers: Required value"),
            (
                FieldError::invalid("metadata.name", "A", "must be lower case"),
                "metadata.name: Invalid value: \"A\": must be lower case",
            ),
            (
                FieldError::not_supported("spec.x", "c", &["a", "b"]),
                "spec.x: Unsupported value: \"c\": supported values: \"a\", \"b\"",
            ),
            (FieldError::duplicate("spec.ports[1]", 80), "spec.ports[1]: Duplicate value: 80"),
        ];
        for (error, want) in table {
            assert_eq!(error.to_string(), want);
        }
        let error = ApiError::invalid(
            "apps",
            "Deployment",
            "x",
            &[FieldError::required("a", ""), FieldError::required("b", "")],
        );
        assert_eq!(error.to_string(), "Deployment.apps \"x\" is invalid: [a: Required value, b: Required value]");
        assert_eq!(ApiError::not_found("apps", "deployments", "x").to_string(), "deployments.apps \"x\" not found");
    }

    #[test]
    fn a_status_is_serialized_in_upstream_order() {
        let error = ApiError::invalid("", "Pod", "p", &[FieldError::not_supported("a", "b", &["<empty>"])]);
        let want = concat!(
            r#"{"kind":"Status","apiVersion":"v1","metadata":{},"status":"Failure","#,
            r#""message":"Pod \"p\" is invalid: a: Unsupported value: \"b\": supported values: \"\u003cempty\u003e\"","#,
            r#""reason":"Invalid","details":{"name":"p","kind":"Pod","causes":[{"reason":"FieldValueNotSupported","#,
            r#""message":"Unsupported value: \"b\": supported values: \"\u003cempty\u003e\"","field":"a"}]},"code":422}"#,
        );
        assert_eq!(String::from_utf8_lossy(&crate::ordered::compact(&error.to_value())), want);
    }
}
