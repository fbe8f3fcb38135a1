//! AdmissionReview in its versions v1 and v1beta1, which differ only in how strictly the response is checked.

use crate::admission::request::VersionedObjects;
use crate::metrics::Phase;
use api_resources::errors::{ApiError, Cause, Details};
use apimachinery::tree::{int_at, items, str_at};
use apimachinery::{go_json, meta};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use std::collections::BTreeMap;

const KIND: &str = "AdmissionReview";
pub const JSON_PATCH: &str = "JSONPatch";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    V1,
    V1beta1,
}

impl Version {
    /// Picks the first of a webhook's `admissionReviewVersions` that this server knows.
    pub fn preferred(listed: &[Value]) -> Self {
        match listed.iter().filter_map(Value::as_str).find(|version| matches!(*version, "v1" | "v1beta1")) {
            Some("v1beta1") => Version::V1beta1,
            _ => Version::V1,
        }
    }

    fn api_version(self) -> &'static str {
        match self {
            Version::V1 => "admission.k8s.io/v1",
            Version::V1beta1 => "admission.k8s.io/v1beta1",
        }
    }
}

/// Serializes a review without copying the objects into one tree.
pub fn encode(version: Version, uid: &str, attributes: &Value, objects: &VersionedObjects<'_>) -> Vec<u8> {
    let api_version = version.api_version();
    let mut out = format!(r#"{{"kind":"{KIND}","apiVersion":"{api_version}","request":{{"uid":"{uid}""#).into_bytes();
    let attributes = attributes.as_object().into_iter().flatten().map(|(field, value)| (field.as_str(), value));
    for (field, value) in attributes.chain([("object", &*objects.object), ("oldObject", &*objects.old)]) {
        out.extend_from_slice(format!(",\"{field}\":").as_bytes());
        go_json::write(value, &mut out);
    }
    out.extend_from_slice(b"}}");
    out
}

/// A webhook's answer. Any field may be null.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Review {
    api_version: Option<String>,
    kind: Option<String>,
    response: Option<Response>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Response {
    uid: Option<String>,
    allowed: Option<bool>,
    status: Value,
    #[serde(deserialize_with = "base64")]
    pub patch: Vec<u8>,
    pub patch_type: Option<String>,
    pub audit_annotations: Option<BTreeMap<String, String>>,
    pub warnings: Option<Vec<String>>,
}

/// Decodes as Go does, which skips the line breaks that some encoders insert.
fn base64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?.unwrap_or_default();
    STANDARD.decode(text.replace(['\r', '\n'], "")).map_err(serde::de::Error::custom)
}

#[derive(Debug, thiserror::Error)]
pub enum InvalidResponse {
    #[error("webhook response was absent")]
    Absent,
    #[error("expected response.uid={0:?}, got {1:?}")]
    Uid(String, String),
    #[error("expected webhook response of admission.k8s.io/v1, Kind=AdmissionReview, got {0}")]
    Kind(String),
    #[error("webhook returned response.{0} but not response.{1}")]
    Unpaired(&'static str, &'static str),
    #[error("webhook returned invalid response.patchType of \"\"")]
    EmptyPatchType,
    #[error("validating webhook may not return response.{0}")]
    NotMutating(&'static str),
}

impl Review {
    /// Checks that this answers the review with `uid`, and has a patch only where one is permitted.
    pub fn verify(self, version: Version, uid: &str, phase: Phase) -> Result<Response, InvalidResponse> {
        let response = self.response.ok_or(InvalidResponse::Absent)?;
        if version == Version::V1beta1 {
            return Ok(Response { patch_type: None, ..response });
        }
        if response.uid.as_deref() != Some(uid) {
            return Err(InvalidResponse::Uid(uid.to_owned(), response.uid.unwrap_or_default()));
        }
        let api_version = self.api_version.unwrap_or_default();
        let kind = self.kind.unwrap_or_default();
        if api_version != version.api_version() || kind != KIND {
            let (group, version) = meta::group_version(&api_version);
            return Err(InvalidResponse::Kind(format!("{group}/{version}, Kind={kind}")));
        }
        match (phase, !response.patch.is_empty(), response.patch_type.as_deref()) {
            (Phase::Admit, true, None) => Err(InvalidResponse::Unpaired("patch", "patchType")),
            (Phase::Admit, false, Some(_)) => Err(InvalidResponse::Unpaired("patchType", "patch")),
            (Phase::Admit, true, Some("")) => Err(InvalidResponse::EmptyPatchType),
            (Phase::Validate, true, _) => Err(InvalidResponse::NotMutating("patch")),
            (Phase::Validate, false, Some(_)) => Err(InvalidResponse::NotMutating("patchType")),
            _ => Ok(response),
        }
    }
}

impl Response {
    /// Returns the error for the client if the request is not allowed.
    pub fn denial(&self, webhook: &str) -> Option<ApiError> {
        if self.allowed == Some(true) {
            return None;
        }
        let status = &self.status;
        let message = str_at(status, &["message"]);
        let reason = str_at(status, &["reason"]);
        let explanation = [message, reason].into_iter().find(|text| !text.is_empty());
        let explanation = explanation.map_or_else(|| " without explanation".to_owned(), |text| format!(": {text}"));
        let code = int_at(status, &["code"]).and_then(|code| u16::try_from(code).ok());
        let code = code.filter(|code| (400..1000).contains(code)).unwrap_or(400);
        let mut error =
            ApiError::new(code, "", format!("admission webhook {webhook:?} denied the request{explanation}"));
        error.0.relayed_reason = reason.to_owned();
        error.0.details = status.get("details").filter(|details| details.is_object()).map(details);
        Some(error)
    }
}

fn details(details: &Value) -> Details {
    let text = |object: &Value, field| str_at(object, &[field]).to_owned();
    let cause = |c: &Value| Cause { reason: text(c, "reason"), message: text(c, "message"), field: text(c, "field") };
    Details {
        name: text(details, "name"),
        group: text(details, "group"),
        kind: text(details, "kind"),
        uid: text(details, "uid"),
        causes: items(details, &["causes"]).iter().map(cause).collect(),
        retry_after_seconds: int_at(details, &["retryAfterSeconds"]).and_then(|n| n.try_into().ok()).unwrap_or(0),
    }
}
