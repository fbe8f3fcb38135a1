//! Lists as responses, in the form and encoding the client asked for. A large one is streamed in [`TimeSlice`]s.

use std::io;
use std::sync::Arc;

use api_resources::errors::ApiError;
use api_resources::protobuf::{self, wire};
use api_resources::resource::Resource;
use bytes::Bytes;
use futures_util::stream::unfold;
use serde_json::{Value, json};

use super::encode::{self, JSON, ListMeta, METADATA};
use super::list_stream::{self, BATCH_BYTES, Batch, Encoder};
use crate::context::Call;
use crate::flowcontrol::time_slice::TimeSlice;
use crate::storage::Stored;
use crate::transport::body::{self, Response, StreamError};
use crate::transport::negotiate::{Encoding, Form, RESPONSE_MEDIA_TYPES};
use crate::transport::respond;

const METADATA_LIST: &str = "PartialObjectMetadataList";

pub async fn respond(
    call: &Call,
    res: &Arc<Resource>,
    items: Vec<Arc<Stored>>,
    meta: ListMeta,
) -> Result<Response, ApiError> {
    let accepted = call.accepted()?;
    let include = encode::include_object(call).to_owned();
    let list = List { res: res.clone(), form: accepted.form, meta, include };
    encode::audit(call, || list.tree(&items));
    let (media_type, encoder) = match accepted.encoding {
        Encoding::Protobuf if let Some(encoder) = list.protobuf(&items).await => (protobuf::MEDIA_TYPE, encoder),
        Encoding::Protobuf if !accepted.or_json => return Err(ApiError::not_acceptable(&RESPONSE_MEDIA_TYPES[..2])),
        Encoding::Yaml => (encode::YAML, list.yaml()),
        _ => (JSON, list.json(encode::is_pretty(call))),
    };
    send(call, media_type, items, encoder)
}

pub fn send(
    call: &Call,
    media_type: &'static str,
    items: Vec<Arc<Stored>>,
    encoder: Encoder,
) -> Result<Response, ApiError> {
    let all = Batch::whole(&items);
    if all.bytes() <= BATCH_BYTES {
        return Ok(encode::send(call, 200, media_type, encoder(all).map_err(ApiError::internal)?));
    }
    let chunks = list_stream::chunks(items, encoder);
    Ok(match encode::may_compress(call) {
        true => encode::mark_gzipped(stream(call, media_type, list_stream::gzip(chunks))),
        false => stream(call, media_type, chunks),
    })
}

fn stream(
    call: &Call,
    media_type: &'static str,
    chunks: impl Iterator<Item = io::Result<Vec<u8>>> + Send + 'static,
) -> Response {
    let state = (chunks, TimeSlice::default(), call.large_list.clone());
    let chunks = unfold(state, async |(mut chunks, mut slice, permit)| {
        loop {
            let chunk = slice.run(|| chunks.next()).await?;
            if !chunk.as_ref().is_ok_and(Vec::is_empty) {
                // Without spare capacity, since a slow client keeps many in memory.
                let chunk = chunk.map(|chunk| Bytes::from(chunk.into_boxed_slice()));
                return Some((chunk.map_err(StreamError::from), (chunks, slice, permit)));
            }
        }
    });
    respond::with_type(200, media_type, body::stream(chunks))
}

/// All of a list but its items.
#[derive(Clone)]
struct List {
    res: Arc<Resource>,
    form: Form,
    meta: ListMeta,
    /// A Table's `includeObject`.
    include: String,
}

impl List {
    fn json(self, is_pretty: bool) -> Encoder {
        match self.form {
            Form::Object if !is_pretty => list_stream::objects(&self.res, self.meta.to_value()),
            _ => list_stream::spliced(move |items| Ok(respond::document(&self.tree(items), is_pretty))),
        }
    }

    fn yaml(self) -> Encoder {
        list_stream::spliced(move |items| {
            serde_saphyr::to_string(&self.tree(items)).map(String::into_bytes).map_err(io::Error::other)
        })
    }

    /// Returns `None` if the kind has no such encoding. It begins with its length, so all items are visited first.
    async fn protobuf(&self, items: &[Arc<Stored>]) -> Option<Encoder> {
        let (api_version, kind) = match self.form {
            Form::Object if self.res.custom.is_some() => return None,
            Form::Object => (self.res.api_version(), format!("{}List", self.res.kind())),
            Form::Metadata(version) | Form::Table(version) => (version.api_version().into(), METADATA_LIST.into()),
        };
        let (mut slice, mut size) = (TimeSlice::default(), 0);
        for item in items {
            size += wire::field_size(slice.run(|| self.message(item)).await?.len());
        }
        let [opening, closing] = protobuf::list_framing(&api_version, &kind, &self.meta.to_value(), size).ok()?;
        let list = self.clone();
        Some(Box::new(move |batch| {
            let mut out = wire::Writer::with_capacity(opening.len() + batch.bytes());
            out.raw(if batch.is_first { &opening } else { &[] });
            for item in batch.items {
                out.bytes(protobuf::LIST_ITEMS, &list.message(item).ok_or(io::ErrorKind::InvalidData)?);
            }
            out.raw(if batch.is_last { &closing } else { &[] });
            Ok(out.into_vec())
        }))
    }

    fn message(&self, item: &Stored) -> Option<Bytes> {
        match self.form {
            Form::Object => item.message(&self.res),
            _ => encode::partial_message(item).map(Bytes::from),
        }
    }

    fn tree(&self, items: &[Arc<Stored>]) -> Value {
        let List { res, meta, include, .. } = self;
        match self.form {
            // Our own JSON is always written, and always parses.
            Form::Object => {
                let text = list_stream::objects(res, meta.to_value())(Batch::whole(items));
                serde_json::from_slice(&text.unwrap_or_default()).unwrap_or_default()
            }
            Form::Table(version) => {
                let objects: Vec<Value> = items.iter().map(|item| item.object()).collect();
                encode::table(include, res, &objects, meta, version)
            }
            Form::Metadata(version) => {
                let api_version = version.api_version();
                let mut list = json!({"kind": METADATA_LIST, "apiVersion": api_version, "metadata": meta.to_value()});
                list["items"] = items.iter().map(|item| encode::partial(&item.masked(&METADATA), version)).collect();
                list
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use flate2::read::GzDecoder;

    use super::*;
    use crate::storage::codec;
    use crate::testing::REGISTRY;
    use crate::transport::negotiate::Version;

    #[tokio::test]
    async fn chunks_add_up_to_the_list_in_every_form() {
        let res = REGISTRY.lookup("", "v1", "configmaps").expect("a built-in resource");
        let item = |number: usize| {
            // YAML writes the last field as a block that ends in an empty line.
            let metadata = json!({"name": format!("c{number}"), "uid": "[]\n]\n\n"});
            let data = json!({"k": "x".repeat(BATCH_BYTES / 2)});
            let object = json!({"kind": "ConfigMap", "apiVersion": "v1", "metadata": metadata, "data": data});
            Arc::new(codec::encode(res, object, 7))
        };
        let items: Vec<_> = (0..5).map(item).collect();
        for form in [Form::Object, Form::Metadata(Version::V1), Form::Table(Version::V1)] {
            let list = || List { res: res.clone(), form, meta: ListMeta::default(), include: String::new() };
            let encoders =
                [list().json(false), list().json(true), list().yaml(), list().protobuf(&items).await.unwrap()];
            for (number, encoder) in encoders.into_iter().enumerate() {
                let whole = encoder(Batch::whole(&items)).unwrap();
                let chunks: Vec<_> = list_stream::chunks(items.clone(), encoder).collect();
                assert_eq!(chunks.len(), 3);
                let packed: Vec<u8> = list_stream::gzip(chunks.into_iter()).flat_map(Result::unwrap).collect();
                let mut unpacked = Vec::new();
                GzDecoder::new(packed.as_slice()).read_to_end(&mut unpacked).unwrap();
                assert!(unpacked == whole, "{form:?}, encoder {number}");
            }
        }
    }
}
