//! Encodes lists piece by piece, as upstream does since KEP-5116, but in every form. Besides the objects themselves,
//! one [`Batch`] of a large list is in memory, whether compressed or not.

use std::io::{self, Write};
use std::sync::Arc;

use api_resources::resource::Resource;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::Value;

use crate::storage::{Stored, codec};

/// The stored bytes of a batch: enough to fill TLS records, and few enough for the CPU cache.
pub const BATCH_BYTES: usize = 128 * 1024;

/// Consecutive items of a list.
#[derive(Clone, Copy)]
pub struct Batch<'a> {
    pub items: &'a [Arc<Stored>],
    pub is_first: bool,
    pub is_last: bool,
}

impl<'a> Batch<'a> {
    pub fn whole(items: &'a [Arc<Stored>]) -> Self {
        Batch { items, is_first: true, is_last: true }
    }

    pub fn bytes(&self) -> usize {
        self.items.iter().map(|item| item.text.len()).sum()
    }
}

/// Returns a batch's part of the response.
pub type Encoder = Box<dyn Fn(Batch<'_>) -> io::Result<Vec<u8>> + Send>;

/// Yields a list that has items, in one chunk for each batch.
pub fn chunks(items: Vec<Arc<Stored>>, encode: Encoder) -> impl Iterator<Item = io::Result<Vec<u8>>> {
    let mut end = 0;
    std::iter::from_fn(move || {
        let (start, mut bytes) = (end, 0);
        while let Some(item) = items.get(end).filter(|_| bytes < BATCH_BYTES) {
            bytes += item.text.len();
            end += 1;
        }
        let batch = Batch { items: &items[start..end], is_first: start == 0, is_last: end == items.len() };
        (start < end).then(|| encode(batch))
    })
}

/// Compresses at the fastest level, as upstream does. Chunks may be empty.
pub fn gzip(mut chunks: impl Iterator<Item = io::Result<Vec<u8>>>) -> impl Iterator<Item = io::Result<Vec<u8>>> {
    let mut encoder = Some(GzEncoder::new(Vec::new(), Compression::fast()));
    std::iter::from_fn(move || {
        let Some(chunk) = chunks.next() else { return encoder.take().map(GzEncoder::finish) };
        let encoder = encoder.as_mut()?;
        Some(chunk.and_then(|chunk| encoder.write_all(&chunk)).map(|()| std::mem::take(encoder.get_mut())))
    })
}

/// Encodes whole objects as compact JSON, from their stored text.
pub fn objects(res: &Resource, mut metadata: Value) -> Encoder {
    let Some(custom) = &res.custom else {
        let head = codec::head(res);
        return json(res, &format!("{}List", res.kind()), &metadata, move |item, out| item.write_item(&head, out));
    };
    // Upstream's custom lists have the field even on the last page, and their items keep `kind` and `apiVersion`.
    metadata["continue"] = metadata["continue"].as_str().unwrap_or_default().into();
    json(res, &custom.definition.list_kind, &metadata, |item, out| out.extend_from_slice(&item.json()))
}

/// Encodes compact JSON, with the items that `write` appends.
pub fn json(
    res: &Resource,
    kind: &str,
    metadata: &Value,
    write: impl Fn(&Stored, &mut Vec<u8>) + Send + 'static,
) -> Encoder {
    let opening = format!(r#"{{"kind":"{kind}","apiVersion":"{}","metadata":{metadata},"items":["#, res.api_version());
    Box::new(move |batch| {
        let mut out = Vec::with_capacity(opening.len() + batch.bytes() + batch.items.len() + 2);
        if batch.is_first {
            out.extend_from_slice(opening.as_bytes());
        }
        for (index, item) in batch.items.iter().enumerate() {
            if index > 0 {
                out.push(b',');
            }
            write(item, &mut out);
        }
        out.extend_from_slice(if batch.is_last { b"]}" } else { b"," });
        Ok(out)
    })
}

/// Encodes what `document` makes of all items, from what it makes of each batch. It writes JSON or YAML whose last
/// array has an entry for each item.
pub fn spliced(document: impl Fn(&[Arc<Stored>]) -> io::Result<Vec<u8>> + Send + 'static) -> Encoder {
    Box::new(move |Batch { items, is_first, is_last }| {
        let mut text = document(items)?;
        if is_first && is_last {
            return Ok(text);
        }
        let empty = document(&[])?;
        let array = empty.windows(2).rposition(|pair| pair == b"[]").ok_or_else(|| io::Error::other("no array"))?;
        let after = empty.len() - array - 2;
        // YAML has `key: []` only without entries. Otherwise each begins with a new line.
        let is_json = empty.starts_with(b"{");
        if !is_last && is_json {
            text.truncate(text[..text.len() - after - 1].trim_ascii_end().len());
            text.push(b',');
        } else if !is_last {
            text.truncate(text.len() - after);
        }
        if !is_first {
            text.drain(..if is_json { array + 1 } else { array - 1 });
        }
        Ok(text)
    })
}
