//! Streaming JSON encoder for lists. Besides the objects themselves, at most one chunk of a large list is in memory,
//! whether compressed or not.

use std::io::Write;
use std::sync::Arc;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;

use super::encode::ListMeta;
use crate::storage::{Stored, codec};
use api_resources::resource::Resource;

/// Target chunk size in bytes: large enough to fill TLS records, small enough for the CPU cache.
const CHUNK_SIZE: usize = 128 * 1024;

/// Yields a list's JSON in chunks, reusing the items' serialized form.
pub struct ListEncoder {
    items: Vec<Arc<Stored>>,
    /// Index of the next item to write.
    next: usize,
    done: bool,
    /// JSON that precedes the first item.
    opening: String,
    /// The `kind` and `apiVersion` prefix to strip from each item. The items of a custom resource keep theirs.
    head: Option<Vec<u8>>,
}

impl ListEncoder {
    pub fn new(res: &Resource, items: Vec<Arc<Stored>>, meta: &ListMeta) -> Self {
        let mut metadata = meta.to_value();
        let (kind, head) = match &res.custom {
            Some(custom) => {
                // Upstream's custom lists have the field even on the last page.
                metadata["continue"] = meta.continue_token.as_str().into();
                (custom.definition.list_kind.clone(), None)
            }
            None => (format!("{}List", res.kind()), Some(codec::head(res))),
        };
        let api_version = res.api_version();
        let opening =
            format!("{{\"kind\":\"{kind}\",\"apiVersion\":\"{api_version}\",\"metadata\":{metadata},\"items\":[");
        Self { items, next: 0, done: false, opening, head }
    }

    /// Returns an upper bound of the total size in bytes.
    pub fn size(&self) -> usize {
        self.items.iter().map(|i| i.text.len() + 1).sum::<usize>() + self.opening.len() + 2
    }

    pub fn into_vec(mut self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.size());
        while self.write(&mut out, usize::MAX) {}
        out
    }

    /// Appends items until `out` holds `limit` bytes. Returns false if the list was already complete.
    fn write(&mut self, out: &mut Vec<u8>, limit: usize) -> bool {
        if self.done {
            return false;
        }
        if self.next == 0 {
            out.extend_from_slice(self.opening.as_bytes());
        }
        while out.len() < limit
            && let Some(item) = self.items.get(self.next)
        {
            if self.next > 0 {
                out.push(b',');
            }
            match &self.head {
                Some(head) => item.write_item(head, out),
                None => out.extend_from_slice(&item.json()),
            }
            self.next += 1;
        }
        if self.next == self.items.len() {
            out.extend_from_slice(b"]}");
            self.done = true;
        }
        true
    }
}

impl Iterator for ListEncoder {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let mut out = Vec::with_capacity(CHUNK_SIZE + CHUNK_SIZE / 8);
        self.write(&mut out, CHUNK_SIZE).then(|| out.into())
    }
}

/// Yields a list's JSON in gzip-compressed chunks.
pub struct GzipListEncoder {
    text: ListEncoder,
    /// `None` once the stream has ended.
    encoder: Option<GzEncoder<Vec<u8>>>,
}

impl GzipListEncoder {
    /// Uses the fastest compression level, as upstream does.
    pub fn new(text: ListEncoder) -> Self {
        Self { text, encoder: Some(GzEncoder::new(Vec::new(), Compression::fast())) }
    }
}

impl Iterator for GzipListEncoder {
    type Item = std::io::Result<Bytes>;

    fn next(&mut self) -> Option<Self::Item> {
        while let Some(encoder) = &mut self.encoder {
            let Some(chunk) = self.text.next() else {
                return self.encoder.take().map(|p| p.finish().map(Bytes::from));
            };
            if let Err(error) = encoder.write_all(&chunk) {
                self.encoder = None;
                return Some(Err(error));
            }
            let out = std::mem::take(encoder.get_mut());
            if !out.is_empty() {
                return Some(Ok(out.into()));
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use flate2::read::GzDecoder;
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::lookup;

    fn list(count: usize, size: usize) -> ListEncoder {
        let res = lookup("", "v1", "configmaps").expect("a built-in resource");
        let item = |i: usize| {
            let text = json!({"kind": "ConfigMap", "apiVersion": "v1", "metadata": {"name": format!("c{i}")},
                "data": {"k": "x".repeat(size)}});
            Arc::new(codec::decode(res, text.to_string().as_bytes(), 7).expect("decodes"))
        };
        ListEncoder::new(res, (0..count).map(item).collect(), &ListMeta { revision: 9, ..ListMeta::default() })
    }

    #[test]
    fn chunks_add_up_to_the_list() {
        for (count, size, chunks) in
            [(0, 0, 1), (1, 10, 1), (1000, 1000, 8), (3, CHUNK_SIZE, 3), (2, CHUNK_SIZE * 3, 2)]
        {
            let whole = list(count, size).into_vec();
            assert!(whole.len() <= list(count, size).size(), "{count} x {size}");
            let parsed: Value = serde_json::from_slice(&whole).expect("parses");
            assert_eq!(parsed["items"].as_array().map(Vec::len), Some(count));
            assert_eq!(
                (&parsed["kind"], &parsed["metadata"]["resourceVersion"]),
                (&json!("ConfigMapList"), &json!("9"))
            );
            let parts: Vec<Bytes> = list(count, size).collect();
            assert_eq!(parts.concat(), whole);
            assert!(parts.len().abs_diff(chunks) <= 1, "{count} x {size}: {} pieces", parts.len());
            let compressed: Vec<Bytes> =
                GzipListEncoder::new(list(count, size)).collect::<Result<_, _>>().expect("packs");
            let mut unpacked = Vec::new();
            GzDecoder::new(compressed.concat().as_slice()).read_to_end(&mut unpacked).expect("unpacks");
            assert_eq!(unpacked, whole);
        }
    }
}
