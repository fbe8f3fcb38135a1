//! Compresses the JSON of cached API objects with zstd, for resources (such as pods) whose cache has grown large. Few
//! of these objects are read twice, so saving memory is worth the time to decompress them.
//!
//! Objects of one resource are mostly alike, so each resource gets a dictionary made of sample objects.

use std::cell::RefCell;
use std::ops::RangeInclusive;
use std::sync::Arc;

use zstd::dict::DecoderDictionary;
use zstd::zstd_safe::DCtx;

/// A resource with fewer bytes of JSON in total is not compressed.
pub const THRESHOLD: u64 = 8 << 20;
/// The object sizes that are compressed. A smaller object gains little, and a larger one is left as it is so that it
/// can be sent without copying.
const SIZES: RangeInclusive<usize> = 1 << 10..=32 << 10;
const DICTIONARY_SIZE: usize = 64 << 10;
/// Consecutive objects often belong to one workload, so only every 16th object is sampled for the dictionary.
const SAMPLE_INTERVAL: usize = 16;
/// zstd's fastest regular compression level.
const LEVEL: i32 = 1;

/// The JSON of an object, as a zstd frame.
#[derive(Clone)]
pub struct Compressed {
    frame: Box<[u8]>,
    dictionary: Arc<DecoderDictionary<'static>>,
    len: u32,
}

impl Compressed {
    pub fn json(&self) -> Vec<u8> {
        thread_local!(static CONTEXT: RefCell<DCtx<'static>> = RefCell::new(DCtx::create()));
        let mut json = Vec::with_capacity(self.json_len());
        let dictionary = self.dictionary.as_ddict();
        #[expect(clippy::expect_used, reason = "this process made the frame, with this dictionary")]
        CONTEXT
            .with_borrow_mut(|context| context.decompress_using_ddict(&mut json, &self.frame, dictionary))
            .expect("a cached object can be decompressed");
        json
    }

    /// Returns the length of the JSON in bytes.
    pub fn json_len(&self) -> usize {
        self.len as usize
    }

    /// Returns the compressed size in bytes.
    pub fn size(&self) -> usize {
        self.frame.len()
    }
}

/// Compresses the objects of one resource, after it has collected enough samples for a dictionary.
#[derive(Default)]
pub struct Compressor {
    seen: usize,
    sample: Vec<u8>,
    /// The compression context and the matching dictionary for decompression, once the sample is complete.
    ready: Option<(zstd::bulk::Compressor<'static>, Arc<DecoderDictionary<'static>>)>,
}

impl Compressor {
    /// Compresses an object's JSON, or returns `None` if that is not worthwhile or the dictionary is not ready. `total`
    /// is the length of all JSON of the resource.
    pub fn compress(&mut self, json: &[u8], total: u64) -> Option<Compressed> {
        if total < THRESHOLD || !SIZES.contains(&json.len()) {
            return None;
        }
        let Some((context, dictionary)) = &mut self.ready else {
            self.learn(json);
            return None;
        };
        // Copy the frame into an allocation of its exact size. If the oversized output buffer were shrunk in place, it
        // would stay in a larger size class of the allocator.
        let frame = context.compress(json).ok()?.as_slice().into();
        Some(Compressed { frame, dictionary: dictionary.clone(), len: json.len().try_into().ok()? })
    }

    /// Samples an object, and builds the dictionary once the sample is large enough.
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
        // All objects share about 4 KB of random digits, which shrink to under 200 bytes only with a dictionary.
        let common: Vec<u128> = (0..100).map(|_| rand::random()).collect();
        for (total, is_compressed) in [(THRESHOLD - 1, false), (THRESHOLD, true)] {
            let mut compressor = Compressor::default();
            let mut size = usize::MAX;
            for number in 0..1000 {
                let json = format!(r#"{{"common":{common:?},"number":{number}}}"#).into_bytes();
                let Some(compressed) = compressor.compress(&json, total) else { continue };
                assert_eq!((compressed.json_len(), compressed.json()), (json.len(), json));
                size = compressed.size();
            }
            assert_eq!(size < 200, is_compressed, "the last compressed object has {size} bytes");
        }
    }
}
