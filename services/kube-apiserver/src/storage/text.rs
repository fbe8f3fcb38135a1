//! The JSON of a cached object, which is compressed in a large resource.

use super::weight::weigh;
use bytes::Bytes;
use client::compression::{Compressed, Compressor};

#[derive(Clone)]
pub enum Text {
    Plain(Bytes),
    Compressed { json: Compressed, weight: usize },
}

impl std::fmt::Debug for Text {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.json().fmt(f)
    }
}

impl Text {
    /// Compresses it if that pays. `total` is the length of all JSON of the resource.
    pub fn compress(&mut self, compressor: &mut Compressor, total: u64) {
        if let Text::Plain(plain) = self
            && let Some(json) = compressor.compress(plain, total)
        {
            *self = Text::Compressed { json, weight: weigh(plain) };
        }
    }

    pub fn json(&self) -> Bytes {
        match self {
            Text::Plain(json) => json.clone(),
            Text::Compressed { json, .. } => json.json().into(),
        }
    }

    /// Returns the length of the JSON in bytes.
    pub fn len(&self) -> usize {
        match self {
            Text::Plain(json) => json.len(),
            Text::Compressed { json, .. } => json.json_len(),
        }
    }

    /// Returns the bytes that it takes in memory.
    pub fn size(&self) -> usize {
        match self {
            Text::Plain(json) => json.len(),
            Text::Compressed { json, .. } => json.size(),
        }
    }

    /// Returns what it [weighs](weigh).
    pub fn weight(&self) -> usize {
        match self {
            Text::Plain(json) => weigh(json),
            Text::Compressed { weight, .. } => *weight,
        }
    }
}
