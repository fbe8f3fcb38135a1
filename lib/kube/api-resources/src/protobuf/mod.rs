//! Kubernetes' protobuf encoding, which typed Go clients prefer. Decodes request bodies to JSON, and encodes responses
//! and watch frames.
//!
//! [`wire`] reads and writes fields, [`tags`] knows their numbers, [`decode`](mod@decode) and [`encode`] walk the
//! schema with both.

mod decode;
mod either;
mod encode;
mod tags;
pub mod wire;

#[cfg(test)]
mod fixtures;
#[cfg(test)]
mod tests;

use apimachinery::meta;
use apimachinery::schema::{TypeRef, builtin};
use serde_json::Value;

pub const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";
const MAGIC: &[u8] = b"k8s\0";

/// Failure to decode or encode protobuf.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The `k8s\0` prefix is missing.
    #[error("provided data does not appear to be a protobuf message, expected prefix [107 56 115 0]")]
    Magic,
    /// A field is truncated or has an invalid wire type.
    #[error("proto: the message is cut off or malformed")]
    Malformed,
    /// The nesting limit is exceeded.
    #[error("proto: messages are nested too deep")]
    Depth,
    /// The kind's field numbers are not known here.
    #[error("the type {0} cannot be read from protobuf")]
    UnknownType(String),
    /// A value does not match its field's type.
    #[error("cannot be written as protobuf: {0}")]
    Value(String),
    /// Embedded JSON is invalid.
    #[error("embedded JSON: {0}")]
    Json(String),
}

/// Decodes a body as type `ty`, taking apiVersion and kind from the envelope.
///
/// # Errors
/// [`Error::Magic`] without the prefix, [`Error::UnknownType`] if the field numbers of a type are not known. Otherwise
/// the message is malformed, is nested too deep or embeds invalid JSON.
pub fn decode(body: &[u8], ty: TypeRef<'_>) -> Result<Value, Error> {
    let unknown = body.strip_prefix(MAGIC).ok_or(Error::Magic)?;
    let mut raw: &[u8] = &[];
    let mut api_version: String = String::new();
    let mut kind: String = String::new();
    for field in wire::fields(unknown) {
        match field? {
            (1, wire::Field::Bytes(meta)) => {
                for field in wire::fields(meta) {
                    match field? {
                        (1, wire::Field::Bytes(text)) => api_version = String::from_utf8_lossy(text).into_owned(),
                        (2, wire::Field::Bytes(text)) => kind = String::from_utf8_lossy(text).into_owned(),
                        _ => {}
                    }
                }
            }
            (2, wire::Field::Bytes(bytes)) => raw = bytes,
            _ => {}
        }
    }
    let mut object = decode::message(raw, ty)?;
    if let Some(map) = object.as_object_mut() {
        for (field, text) in [("apiVersion", api_version), ("kind", kind)] {
            if !text.is_empty() {
                map.insert(field.into(), text.into());
            }
        }
    }
    Ok(object)
}

/// Encodes an object without the [`envelope`].
///
/// # Errors
/// [`Error::UnknownType`] if the field numbers of a type are not known, [`Error::Value`] if a value does not fit its
/// field.
pub fn message(object: &Value, ty: TypeRef<'_>) -> Result<Vec<u8>, Error> {
    let mut out = wire::Writer::with_capacity(512);
    encode::message(object, ty, &mut out)?;
    Ok(out.into_vec())
}

/// Encodes an object with its envelope, choosing the type by its apiVersion and kind.
///
/// # Errors
/// [`Error::UnknownType`] if the kind is not built in, as for a custom resource; otherwise as for [`message`].
pub fn object(object: &Value) -> Result<Vec<u8>, Error> {
    let api_version = meta::api_version(object);
    let kind = meta::kind(object);
    let ty = builtin().of(api_version, kind).ok_or_else(|| Error::UnknownType(format!("{api_version} {kind}")))?;
    Ok(envelope(api_version, kind, &[&message(object, ty)?]))
}

/// Encodes an object as PartialObjectMetadata, without the envelope.
///
/// # Errors
/// [`Error::Value`] if a value in the metadata does not fit its field. The kind need not be built in.
pub fn metadata(object: &Value) -> Result<Vec<u8>, Error> {
    const NAME: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
    let ty = builtin().named(NAME).ok_or_else(|| Error::UnknownType(NAME.into()))?;
    let mut out = wire::Writer::default();
    out.bytes(1, &message(&object["metadata"], ty)?);
    Ok(out.into_vec())
}

/// The field number of a list's items.
pub const LIST_ITEMS: u32 = 2;

/// Returns the bytes of an enveloped list before and after its [`LIST_ITEMS`], which take `size` bytes as fields.
///
/// # Errors
/// [`Error::Value`] if a value in `list_meta` does not fit its field.
pub fn list_framing(api_version: &str, kind: &str, list_meta: &Value, size: usize) -> Result<[Vec<u8>; 2], Error> {
    const NAME: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ListMeta";
    let ty = builtin().named(NAME).ok_or_else(|| Error::UnknownType(NAME.into()))?;
    let meta = message(list_meta, ty)?;
    let (mut head, mut tail) = (wire::Writer::default(), wire::Writer::default());
    open(&mut head, api_version, kind, size + wire::field_size(meta.len()));
    head.bytes(1, &meta);
    close(&mut tail);
    Ok([head.into_vec(), tail.into_vec()])
}

/// Wraps the concatenated `parts` in the magic prefix and a `runtime.Unknown`.
pub fn envelope(api_version: &str, kind: &str, parts: &[&[u8]]) -> Vec<u8> {
    let size: usize = parts.iter().map(|p| p.len()).sum();
    let mut out = wire::Writer::with_capacity(size + 64);
    open(&mut out, api_version, kind, size);
    parts.iter().for_each(|part| out.raw(part));
    close(&mut out);
    out.into_vec()
}

fn open(out: &mut wire::Writer, api_version: &str, kind: &str, size: usize) {
    let mut type_meta = wire::Writer::default();
    type_meta.bytes(1, api_version.as_bytes());
    type_meta.bytes(2, kind.as_bytes());
    out.raw(MAGIC);
    out.bytes(1, type_meta.as_slice());
    out.head(2, size);
}

/// Writes the envelope's empty contentEncoding and contentType.
fn close(out: &mut wire::Writer) {
    out.bytes(3, b"");
    out.bytes(4, b"");
}

/// Builds a length-prefixed WatchEvent around an enveloped object.
pub fn watch_frame(kind: &str, enveloped: &[u8]) -> Vec<u8> {
    let mut raw = wire::Writer::with_capacity(enveloped.len() + 8);
    raw.bytes(1, enveloped);
    let mut event = wire::Writer::with_capacity(enveloped.len() + 32);
    event.bytes(1, kind.as_bytes());
    event.bytes(2, raw.as_slice());
    let length = u32::try_from(event.len()).unwrap_or(u32::MAX);
    [&length.to_be_bytes(), event.as_slice()].concat()
}

/// Returns the bytes that [`watch_frame`] and [`envelope`] put before and after a message of `size` bytes.
pub fn watch_framing(event: &str, api_version: &str, kind: &str, size: usize) -> [Vec<u8>; 2] {
    let mut head = wire::Writer::default();
    let mut tail = wire::Writer::default();
    open(&mut head, api_version, kind, size);
    close(&mut tail);
    let enveloped = head.len() + size + tail.len();
    let mut outer = wire::Writer::default();
    outer.bytes(1, event.as_bytes());
    outer.head(2, wire::field_size(enveloped));
    outer.head(1, enveloped);
    let length = u32::try_from(outer.len() + enveloped).unwrap_or(u32::MAX);
    [[&length.to_be_bytes(), outer.as_slice(), head.as_slice()].concat(), tail.into_vec()]
}

/// Reads DeleteOptions, which belong to no group of their own.
///
/// # Errors
/// The same as for [`decode()`]; an empty body lacks the prefix.
pub fn delete_options(body: &[u8]) -> Result<Value, Error> {
    const NAME: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.DeleteOptions";
    decode(body, builtin().named(NAME).ok_or_else(|| Error::UnknownType(NAME.into()))?)
}
