//! Objects as responses, in the form and encoding the client asked for.

use crate::context::Call;
use crate::storage::Stored;
use crate::transport::body::{Response, full};
use crate::transport::negotiate::{Accepted, Encoding, Form, RESPONSE_MEDIA_TYPES, Version};
use crate::transport::{negotiate, respond};
use api_resources::errors::ApiError;
use api_resources::resource::Resource;
use api_resources::{printers, protobuf};
use apimachinery::field_mask::FieldMask;
use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_ENCODING, HeaderValue, VARY};
use serde_json::{Value, json};

/// Responses larger than this many bytes are gzipped if the client accepts it, as upstream.
const GZIP_THRESHOLD: usize = 128 * 1024;
pub const JSON: &str = "application/json";
pub const YAML: &str = "application/yaml";
pub const METADATA: FieldMask = FieldMask::Only(&[("metadata", FieldMask::Keep)]);

#[derive(Clone, Debug, Default)]
pub struct ListMeta {
    /// The resourceVersion of the list.
    pub revision: i64,
    /// Empty on the last page.
    pub continue_token: String,
    /// The `remainingItemCount`, if known.
    pub remaining: Option<i64>,
}

impl ListMeta {
    pub fn to_value(&self) -> Value {
        let mut meta = json!({"resourceVersion": self.revision.to_string()});
        if !self.continue_token.is_empty() {
            meta["continue"] = json!(self.continue_token);
            if let Some(remaining) = self.remaining {
                meta["remainingItemCount"] = json!(remaining);
            }
        }
        meta
    }
}

/// Responds with one stored object.
pub fn one(call: &Call, res: &Resource, status: u16, object: &Stored) -> Result<Response, ApiError> {
    let accepted = call.accepted()?;
    let as_tree = || {
        let meta = ListMeta { revision: object.revision, ..ListMeta::default() };
        transformed(call, res, accepted.form, &object.object(), &meta)
    };
    audit(call, as_tree);
    Ok(match (accepted.encoding, accepted.form) {
        (Encoding::Json, Form::Object) if !is_pretty(call) => send(call, status, JSON, object.json()),
        (Encoding::Protobuf, form) => {
            let body = match form {
                Form::Object => object.message(res).map(|m| protobuf::envelope(&res.api_version(), res.kind(), &[&m])),
                Form::Metadata(version) | Form::Table(version) => partial_message(object)
                    .map(|m| protobuf::envelope(version.api_version(), "PartialObjectMetadata", &[&m])),
            };
            match body {
                Some(body) => send(call, status, protobuf::MEDIA_TYPE, body),
                None => json_fallback(call, status, accepted, as_tree)?,
            }
        }
        (encoding, _) => write(call, status, encoding, &as_tree())?,
    })
}

/// Responds with the Scale of an object at `revision`, which can also be printed as a Table.
pub fn scale(call: &Call, scale: &Value, revision: i64) -> Result<Response, ApiError> {
    let accepted = call.accepted()?;
    let Form::Table(version) = accepted.form else { return value(call, 200, scale) };
    let meta = ListMeta { revision, ..ListMeta::default() };
    let table =
        complete_table(include_object(call), printers::scale_table(scale), std::slice::from_ref(scale), &meta, version);
    audit(call, || table.clone());
    write(call, 200, accepted.encoding, &table)
}

/// Responds with a Table of objects that are not stored, if the client asks for one. It has a row for each.
pub fn table_if_asked(
    call: &Call,
    table: impl FnOnce() -> Value,
    objects: &[Value],
) -> Result<Option<Response>, ApiError> {
    let accepted = call.accepted()?;
    let Form::Table(version) = accepted.form else { return Ok(None) };
    let table = complete_table(include_object(call), table(), objects, &ListMeta::default(), version);
    audit(call, || table.clone());
    write(call, 200, accepted.encoding, &table).map(Some)
}

/// Responds with an object that is not stored, such as a Status or a review.
pub fn value(call: &Call, status: u16, value: &Value) -> Result<Response, ApiError> {
    let accepted = call.accepted()?;
    audit(call, || value.clone());
    match (accepted.form, accepted.encoding) {
        (Form::Object, Encoding::Protobuf) => match protobuf::object(value) {
            Ok(body) => Ok(send(call, status, protobuf::MEDIA_TYPE, body)),
            Err(_) => json_fallback(call, status, accepted, || value.clone()),
        },
        (Form::Object, encoding) => write(call, status, encoding, value),
        // It cannot be converted to a Table or to metadata.
        _ => Err(ApiError::not_acceptable(RESPONSE_MEDIA_TYPES)),
    }
}

/// Fails with 406 if the client accepts whole objects as protobuf only, before the request has any effect.
pub fn refuse_protobuf(call: &Call) -> Result<(), ApiError> {
    let only_protobuf = call.header(ACCEPT).is_some_and(|accept| accept.contains(protobuf::MEDIA_TYPE))
        && call.accepted()? == Accepted { form: Form::Object, encoding: Encoding::Protobuf, or_json: false };
    if only_protobuf { Err(ApiError::not_acceptable(RESPONSE_MEDIA_TYPES)) } else { Ok(()) }
}

/// Falls back to JSON for kinds without a protobuf encoding; 406 if the client does not accept JSON.
fn json_fallback(
    call: &Call,
    status: u16,
    accepted: Accepted,
    tree: impl FnOnce() -> Value,
) -> Result<Response, ApiError> {
    if accepted.or_json {
        write(call, status, Encoding::Json, &tree())
    } else {
        Err(ApiError::not_acceptable(&RESPONSE_MEDIA_TYPES[..2]))
    }
}

fn write(call: &Call, status: u16, encoding: Encoding, value: &Value) -> Result<Response, ApiError> {
    match encoding {
        Encoding::Yaml => {
            let text = serde_saphyr::to_string(value).map_err(ApiError::internal)?;
            Ok(send(call, status, YAML, text))
        }
        _ => Ok(send(call, status, JSON, respond::document(value, is_pretty(call)))),
    }
}

/// Gives the audit log the Status with which a request has succeeded.
pub fn audit_status(call: &Call, status: &Value) {
    if let Some(record) = &call.audit {
        record.set_status(status);
    }
}

/// Gives the audit log the response as a tree, whichever encoding the client gets.
pub fn audit(call: &Call, tree: impl FnOnce() -> Value) {
    if let Some(record) = &call.audit {
        record.set_response_object(tree);
    }
}

pub fn include_object(call: &Call) -> &str {
    call.query.get("includeObject")
}

pub fn is_pretty(call: &Call) -> bool {
    negotiate::is_pretty(&call.query, &call.headers)
}

/// Builds the response, gzipped if it is large and the client accepts that.
pub fn send(call: &Call, status: u16, media_type: &'static str, body: impl Into<Bytes>) -> Response {
    let body = body.into();
    let compressed =
        (body.len() > GZIP_THRESHOLD && may_compress(call)).then(|| daemon::http::gzip(&body).ok()).flatten();
    match compressed {
        Some(compressed) => mark_gzipped(respond::with_type(status, media_type, full(compressed))),
        None => respond::with_type(status, media_type, full(body)),
    }
}

/// Marks the response as gzip-encoded.
pub fn mark_gzipped(mut response: Response) -> Response {
    response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    response.headers_mut().append(VARY, HeaderValue::from_static("Accept-Encoding"));
    response
}

pub fn accepts_gzip(call: &Call) -> bool {
    daemon::http::accepts_gzip(&call.headers)
}

pub fn may_compress(call: &Call) -> bool {
    accepts_gzip(call) && feature_gates::API_RESPONSE_COMPRESSION.is_on(&call.state.config.feature_gates)
}

/// Converts one object to the negotiated form.
pub fn transformed(call: &Call, res: &Resource, form: Form, object: &Value, meta: &ListMeta) -> Value {
    match form {
        Form::Table(version) => table(include_object(call), res, std::slice::from_ref(object), meta, version),
        Form::Metadata(version) => partial(object, version),
        Form::Object => object.clone(),
    }
}

pub fn partial_message(object: &Stored) -> Option<Vec<u8>> {
    protobuf::metadata(&object.masked(&METADATA)).ok()
}

pub fn partial(object: &Value, version: Version) -> Value {
    json!({"kind": "PartialObjectMetadata", "apiVersion": version.api_version(), "metadata": object["metadata"]})
}

pub fn table(include: &str, res: &Resource, objects: &[Value], meta: &ListMeta, version: Version) -> Value {
    // Not `call.now`: a watch keeps printing ages long after it started.
    complete_table(include, printers::table(res, objects, &apimachinery::time::now_rfc3339()), objects, meta, version)
}

/// Sets a Table's version and metadata, and embeds the objects in its rows according to `includeObject`.
fn complete_table(include: &str, mut table: Value, objects: &[Value], meta: &ListMeta, version: Version) -> Value {
    table["apiVersion"] = version.api_version().into();
    table["metadata"] = meta.to_value();
    if let Some(rows) = table.get_mut("rows").and_then(Value::as_array_mut) {
        for (row, object) in rows.iter_mut().zip(objects) {
            match include {
                "None" => {
                    row.as_object_mut().map(|r| r.remove("object"));
                }
                "Object" => row["object"] = object.clone(),
                _ => row["object"] = partial(object, version),
            }
        }
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remaining_item_count_needs_a_continue_token() {
        let meta = ListMeta { revision: 5, continue_token: String::new(), remaining: Some(3) };
        assert_eq!(meta.to_value(), json!({"resourceVersion": "5"}));
        let meta = ListMeta { continue_token: "t".into(), ..meta };
        assert_eq!(meta.to_value(), json!({"resourceVersion": "5", "continue": "t", "remainingItemCount": 3}));
    }
}
