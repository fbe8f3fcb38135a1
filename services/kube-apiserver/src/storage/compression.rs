//! Compresses the cached objects of a large resource. They would fill the memory, and few are read twice.
//!
//! Most of an object is what its siblings have too, so each resource gets a dictionary.

use super::weight::weigh;
use bytes::Bytes;
use std::cell::RefCell;
use std::ops::RangeInclusive;
use std::sync::Arc;
use zstd::dict::DecoderDictionary;
use zstd::zstd_safe::DCtx;

/// A resource with less JSON stays as it is, and pays nothing.
const THRESHOLD: u64 = 8 << 20;
/// A smaller object gains little, and a larger one is sent without a copy.
const SIZES: RangeInclusive<usize> = 2 << 10..=32 << 10;
const DICTIONARY_SIZE: usize = 64 << 10;
/// Neighbours are often of one workload, so the dictionary takes one object of this many.
const SAMPLE_INTERVAL: usize = 16;
const LEVEL: i32 = 1;

/// The JSON of an object.
#[derive(Clone)]
pub enum Text {
    Plain(Bytes),
    Compressed { frame: Box<[u8]>, dictionary: Arc<DecoderDictionary<'static>>, len: u32, weight: u32 },
}

impl std::fmt::Debug for Text {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.json().fmt(f)
    }
}

impl Text {
    pub fn json(&self) -> Bytes {
        thread_local!(static CONTEXT: RefCell<DCtx<'static>> = RefCell::new(DCtx::create()));
        match self {
            Text::Plain(json) => json.clone(),
            Text::Compressed { frame, dictionary, .. } => {
                let mut json = Vec::with_capacity(self.len());
                #[expect(clippy::expect_used, reason = "this process made the frame, with this dictionary")]
                CONTEXT
                    .with_borrow_mut(|context| context.decompress_using_ddict(&mut json, frame, dictionary.as_ddict()))
                    .expect("a cached object can be decompressed");
                json.into()
            }
        }
    }

    /// Returns the length of the JSON in bytes.
    pub fn len(&self) -> usize {
        match self {
            Text::Plain(json) => json.len(),
            Text::Compressed { len, .. } => *len as usize,
        }
    }

    /// Returns the bytes that it takes in memory.
    pub fn size(&self) -> usize {
        match self {
            Text::Plain(json) => json.len(),
            Text::Compressed { frame, .. } => frame.len(),
        }
    }

    /// Returns what it [weighs](weigh).
    pub fn weight(&self) -> usize {
        match self {
            Text::Plain(json) => weigh(json),
            Text::Compressed { weight, .. } => *weight as usize,
        }
    }
}

/// The compression of one resource.
#[derive(Default)]
pub struct Compressor {
    seen: usize,
    sample: Vec<u8>,
    ready: Option<(zstd::bulk::Compressor<'static>, Arc<DecoderDictionary<'static>>)>,
}

impl Compressor {
    /// Compresses an object's text if that pays. `total` is the length of all JSON of the resource.
    pub fn compress(&mut self, text: &mut Text, total: u64) {
        if total >= THRESHOLD
            && let Text::Plain(json) = text
            && SIZES.contains(&json.len())
            && let Some(compressed) = self.compressed(json)
        {
            *text = compressed;
        }
    }

    fn compressed(&mut self, json: &[u8]) -> Option<Text> {
        let Some((context, dictionary)) = &mut self.ready else {
            self.learn(json);
            return None;
        };
        // Copied, since shrinking would leave it in a larger size class.
        let frame = context.compress(json).ok()?.as_slice().into();
        let (len, weight) = (json.len().try_into().ok()?, weigh(json).try_into().ok()?);
        Some(Text::Compressed { frame, dictionary: dictionary.clone(), len, weight })
    }

    fn learn(&mut self, json: &[u8]) {
        self.seen += 1;
        if self.seen.is_multiple_of(SAMPLE_INTERVAL) {
            self.sample.extend_from_slice(json);
        }
        if self.sample.len() >= DICTIONARY_SIZE {
            let sample = std::mem::take(&mut self.sample);
            let context = zstd::bulk::Compressor::with_dictionary(LEVEL, &sample).ok();
            self.ready = context.map(|context| (context, Arc::new(DecoderDictionary::copy(&sample))));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_resource_is_compressed_and_reads_the_same() {
        let common: Vec<String> = (0..100).map(|_| uuid::Uuid::new_v4().to_string()).collect();
        for (total, is_compressed) in [(THRESHOLD - 1, false), (THRESHOLD, true)] {
            let mut compressor = Compressor::default();
            let mut size = 0;
            for number in 0..1000 {
                let json = Bytes::from(serde_json::json!({"common": common, "number": number}).to_string());
                let mut text = Text::Plain(json.clone());
                compressor.compress(&mut text, total);
                assert_eq!((text.len(), text.weight(), text.json()), (json.len(), weigh(&json), json));
                size = text.size();
            }
            assert_eq!(size < 200, is_compressed, "{size}");
        }
    }
}
