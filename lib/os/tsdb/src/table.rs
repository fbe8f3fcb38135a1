//! The table that assigns an index to each series of one target, which is a scraped metrics page.
//!
//! A series consists of two interned strings, called symbols: its name, and its labels as the page wrote them.
//! Interning saves memory because the dozens of series of a container all have the same labels.

use std::hash::{BuildHasher as _, RandomState};

use hashbrown::HashTable;
use telemetry_api::exposition;

/// Strings that are stored back to back, and numbered in the order of insertion.
#[derive(Default)]
pub struct Symbols {
    text: String,
    /// The offset in `text` at which each string ends.
    ends: Vec<u32>,
}

impl Symbols {
    pub fn len(&self) -> u32 {
        self.ends.len() as u32
    }

    pub fn get(&self, symbol: u32) -> &str {
        let start = if symbol == 0 { 0 } else { self.ends[symbol as usize - 1] };
        &self.text[start as usize..self.ends[symbol as usize] as usize]
    }

    pub fn push(&mut self, text: &str) {
        self.text.push_str(text);
        self.ends.push(self.text.len() as u32);
    }
}

/// Identifies a series by the symbols of its two parts.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Key {
    pub name: u32,
    pub labels: u32,
}

#[derive(Default)]
pub struct Table {
    pub symbols: Symbols,
    pub keys: Vec<Key>,
    /// The hash tables store only indexes into `symbols` and `keys`, so that no text or key is stored twice.
    symbol_index: HashTable<u32>,
    key_index: HashTable<u32>,
    hasher: RandomState,
}

/// The estimated memory of a series apart from its text, including the spare capacity of the tables.
const SERIES_BYTES: usize = 64;

impl Table {
    /// Returns the index of a series. `guess` is the index that the caller expects. Pages tend to keep their order, so
    /// checking that index first usually avoids hashing.
    pub fn find(&self, series: &str, guess: usize) -> Option<usize> {
        if let Some(key) = self.keys.get(guess)
            && series.strip_prefix(self.symbols.get(key.name)) == Some(self.symbols.get(key.labels))
        {
            return Some(guess);
        }
        let (name, labels) = split(series);
        let key = Key { name: self.symbol(name)?, labels: self.symbol(labels)? };
        let index = self.key_index.find(self.hasher.hash_one(key), |index| self.keys[*index as usize] == key)?;
        Some(*index as usize)
    }

    pub fn symbol(&self, text: &str) -> Option<u32> {
        self.symbol_index.find(self.hasher.hash_one(text), |symbol| self.symbols.get(*symbol) == text).copied()
    }

    /// Returns the bytes of memory that a new series would take.
    pub fn cost(&self, series: &str) -> usize {
        let (name, labels) = split(series);
        let new = [name, labels].into_iter().filter(|text| self.symbol(text).is_none());
        SERIES_BYTES + new.map(str::len).sum::<usize>()
    }

    /// Adds a series that is not in the table.
    pub fn insert(&mut self, series: &str) -> usize {
        let (name, labels) = split(series);
        let key = Key { name: self.intern(name), labels: self.intern(labels) };
        let index = self.keys.len() as u32;
        self.keys.push(key);
        let hash = |index: &u32| self.hasher.hash_one(self.keys[*index as usize]);
        self.key_index.insert_unique(hash(&index), index, hash);
        index as usize
    }

    fn intern(&mut self, text: &str) -> u32 {
        if let Some(symbol) = self.symbol(text) {
            return symbol;
        }
        let symbol = self.symbols.len();
        self.symbols.push(text);
        let hash = |symbol: &u32| self.hasher.hash_one(self.symbols.get(*symbol));
        self.symbol_index.insert_unique(hash(&symbol), symbol, hash);
        symbol
    }
}

/// Splits the text of a series into its name and its labels.
fn split(series: &str) -> (&str, &str) {
    series.split_at(exposition::name(series).len())
}
