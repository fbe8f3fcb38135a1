//! Parses and applies PATCH bodies by content type. The algorithms are in `apimachinery`.

use crate::errors::{ApiError, FieldError};
use apimachinery::patch::{self, PatchError};
use apimachinery::schema::{TypeRef, builtin};
use apimachinery::strict;
use serde_json::Value;

/// The media types of patches this server applies.
const ACCEPTED: &[&str] =
    &["application/json-patch+json", "application/merge-patch+json", "application/strategic-merge-patch+json", APPLY];

const APPLY: &str = "application/apply-patch+yaml";

/// Patch type, as selected by Content-Type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// JSON Patch (RFC 6902).
    Json,
    /// JSON Merge Patch (RFC 7386).
    Merge,
    /// Strategic merge patch, driven by the schema.
    Strategic,
    /// Server-side apply, whose body is an apply configuration.
    Apply,
}

impl Kind {
    /// Parses a Content-Type. Custom resources have no `strategic` merge patches.
    ///
    /// # Errors
    /// 415, with the accepted types, if the type is missing or unsupported.
    pub fn of(content_type: Option<&str>, strategic: bool) -> Result<Self, ApiError> {
        match content_type.unwrap_or_default().split(';').next().unwrap_or_default().trim() {
            "application/json-patch+json" => Ok(Kind::Json),
            "application/merge-patch+json" => Ok(Kind::Merge),
            "application/strategic-merge-patch+json" if strategic => Ok(Kind::Strategic),
            APPLY => Ok(Kind::Apply),
            _ if strategic => Err(ApiError::unsupported_media_type(ACCEPTED)),
            _ => Err(ApiError::unsupported_media_type(&[ACCEPTED[0], ACCEPTED[1], APPLY])),
        }
    }
}

#[derive(Debug)]
pub struct Patch {
    kind: Kind,
    body: Value,
    ty: Option<TypeRef<'static>>,
    /// Duplicate fields in the body, reported according to `fieldValidation`.
    pub strict_errors: Vec<String>,
}

impl Patch {
    /// Parses a patch for objects of a kind.
    ///
    /// # Errors
    /// 400 if the text is not JSON or has the wrong shape for this kind of patch. Duplicate fields are only recorded.
    pub fn parse(kind: Kind, text: &[u8], group: &str, version: &str, object_kind: &str) -> Result<Self, ApiError> {
        // Upstream omits the prefix for strategic merge patches.
        let head = if kind == Kind::Strategic { "" } else { "error decoding patch: " };
        let malformed = |reason: String| ApiError::bad_request(format!("{head}{reason}"));
        let decoded = strict::parse(text).map_err(|e| malformed(e.to_string()))?;
        let body = decoded.object;
        let strict_errors = decoded.strict_errors;
        if let Some(reason) = type_mismatch(kind, &body) {
            return Err(malformed(reason));
        }
        let ty = builtin().kind(group, version, object_kind);
        Ok(Self { kind, body, ty, strict_errors })
    }

    /// Returns a patched copy of the object.
    ///
    /// # Errors
    /// 400 for a malformed patch, 413 for too many operations, and 422 if it does not fit the object. As in upstream,
    /// 500 for a strategic merge patch that has no meaning in the schema.
    pub fn apply(&self, object: &Value) -> Result<Value, ApiError> {
        let result = match (self.kind, self.ty) {
            // Upstream treats a null patch as empty, except in a merge patch.
            (Kind::Json | Kind::Strategic, _) if self.body.is_null() => Ok(object.clone()),
            (Kind::Json, _) => patch::json(object.clone(), &self.body),
            (Kind::Strategic, Some(ty)) => patch::strategic(ty, object.clone(), self.body.clone()),
            (Kind::Merge | Kind::Strategic | Kind::Apply, _) => patch::merge(object.clone(), &self.body),
        };
        result.map_err(|e| to_api_error(&e))
    }

    /// Tells whether neither the result's other fields nor an error can depend on the object's managedFields, and the
    /// patch leaves those alone.
    pub fn ignores_managed_fields(&self) -> bool {
        self.kind == Kind::Strategic && self.ty.is_some() && self.body["metadata"].get("managedFields").is_none()
    }

    /// Builds the 422 for a patch whose result cannot be decoded as its kind.
    pub fn refused(&self, object: &Value, reason: &str) -> ApiError {
        let bad_value = match self.kind {
            Kind::Strategic => patch::go_text(&self.body),
            _ => self.apply(object).map(|patched| patched.to_string()).unwrap_or_default(),
        };
        ApiError::invalid("", "", "", &[FieldError::invalid("patch", bad_value, reason)])
    }

    /// Builds the 422 for a patch that fails strict field validation.
    pub fn invalid(&self, reason: &str) -> ApiError {
        ApiError::invalid("", "", "", &[FieldError::invalid("patch", self.body.to_string(), reason)])
    }
}

/// Returns the Go decoder's message if the body has the wrong JSON type for the patch type.
fn type_mismatch(kind: Kind, body: &Value) -> Option<String> {
    let into = |value: &Value, place: &str| {
        Some(format!("json: cannot unmarshal {} into Go {place}", strict::json_kind(value)))
    };
    let operation = |operation: &Value| match operation {
        Value::Null => None,
        Value::Object(fields) => ["op", "from", "path"].iter().find_map(|name| {
            let value = fields.get(*name).filter(|value| !value.is_string() && !value.is_null())?;
            into(value, &format!("struct field jsonPatchOp.{name} of type string"))
        }),
        other => into(other, "value of type handlers.jsonPatchOp"),
    };
    match (kind, body) {
        (_, Value::Null) => None,
        (Kind::Json, Value::Array(operations)) => operations.iter().find_map(operation),
        (Kind::Json, other) => into(other, "value of type []handlers.jsonPatchOp"),
        (_, Value::Object(_)) => None,
        (_, other) => into(other, "value of type map[string]interface {}"),
    }
}

fn to_api_error(error: &PatchError) -> ApiError {
    match error {
        PatchError::Malformed(reason) => ApiError::bad_request(reason.clone()),
        PatchError::Unprocessable(_) => ApiError::unprocessable(),
        PatchError::Meaningless(reason) => ApiError::new(500, "", reason.clone()),
        PatchError::TooLarge(reason) => ApiError::too_large(reason.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_types() {
        assert_eq!(Kind::of(Some("application/merge-patch+json; charset=utf-8"), true), Ok(Kind::Merge));
        assert_eq!(Kind::of(Some("application/apply-patch+yaml"), true), Ok(Kind::Apply));
        for refused in [Some("application/json"), Some(ACCEPTED[2]), None] {
            assert_eq!(Kind::of(refused, false).map_err(|e| e.code()), Err(415), "{refused:?}");
        }
    }

    #[test]
    fn patch_errors_match_upstream() {
        let patch = Patch::parse(Kind::Json, br#"[{"op": "test", "path": "/a", "value": 1}]"#, "", "v1", "ConfigMap");
        let error = patch.expect("a patch").apply(&serde_json::json!({"a": 2})).expect_err("it does not fit");
        let want = serde_json::json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure", "code": 422,
            "message": "the server rejected our request due to an error in our request", "reason": "Invalid", "details": {}});
        assert_eq!(error.to_value(), want);
    }
}
