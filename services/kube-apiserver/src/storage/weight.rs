//! Estimates what objects cost the clients that cache them, and sums that by namespace. Pure.

use std::collections::HashMap;

use super::codec::Stored;

/// The smallest map takes a whole node of a B-tree.
const MAP: u32 = 640;
const ITEM: u32 = 64;
/// A text is sent, parsed and copied, by several services.
const BYTE: u32 = 8;
/// The bytes whose prices fit in 32 bits, which the compiler can add in vectors.
const CHUNK: usize = 1 << 20;

/// Returns the weight of compact JSON, roughly in bytes of memory. It does not parse, since every write passes here.
pub fn weigh(json: &[u8]) -> usize {
    let price = |sum: u32, (byte, next): (&u8, &u8)| {
        let map = if (*byte, *next) == (b'{', b'"') { MAP } else { 0 };
        sum.wrapping_add(BYTE + map + if *byte == b',' { ITEM } else { 0 })
    };
    json.chunks(CHUNK).map(|chunk| chunk.iter().zip(&chunk[1..]).fold(0, price) as usize).sum()
}

/// The weight of each namespace's objects of one resource.
#[derive(Debug, Default)]
pub struct Weights(HashMap<String, usize>);

impl Weights {
    pub fn of(&self, namespace: &str) -> usize {
        self.0.get(namespace).copied().unwrap_or(0)
    }

    pub fn add(&mut self, object: &Stored) {
        if !object.namespace.is_empty() {
            *self.0.entry(object.namespace.clone()).or_default() += object.text.weight();
        }
    }

    pub fn remove(&mut self, object: &Stored) {
        let Some(total) = self.0.get_mut(&object.namespace) else { return };
        *total = total.saturating_sub(object.text.weight());
        if *total == 0 {
            self.0.remove(&object.namespace);
        }
    }
}
