//! Numbers the series of one target. A series is two interned texts, its name and its labels as the page has them:
//! the dozens of series of a container share their labels.

use std::hash::{BuildHasher as _, RandomState};

use hashbrown::HashTable;
use telemetry_api::exposition;

/// Texts, numbered in the order of their arrival.
#[derive(Default)]
pub struct Symbols {
    text: String,
    ends: Vec<u32>,
}

impl Symbols {
    pub fn len(&self) -> u32 {
        self.ends.len() as u32
    }

    pub fn get(&self, symbol: u32) -> &str {
        let start = symbol.checked_sub(1).map_or(0, |before| self.ends[before as usize]);
        &self.text[start as usize..self.ends[symbol as usize] as usize]
    }

    pub fn push(&mut self, text: &str) {
        self.text.push_str(text);
        self.ends.push(self.text.len() as u32);
    }
}

/// The symbols of a name and of labels.
pub type Key = [u32; 2];

#[derive(Default)]
pub struct Table {
    pub symbols: Symbols,
    pub keys: Vec<Key>,
    symbol_index: HashTable<u32>,
    key_index: HashTable<u32>,
    hasher: RandomState,
}

/// The memory of a series beside its text, with the slack of growing tables.
const SERIES_BYTES: usize = 64;

impl Table {
    /// Pages keep their order, so a `guess` mostly saves the hashing.
    pub fn find(&self, series: &str, guess: usize) -> Option<usize> {
        let is_at =
            |[name, labels]: &Key| series.strip_prefix(self.symbols.get(*name)) == Some(self.symbols.get(*labels));
        if self.keys.get(guess).is_some_and(is_at) {
            return Some(guess);
        }
        let [name, labels] = split(series);
        let key = [self.symbol(name)?, self.symbol(labels)?];
        self.key_index.find(self.hasher.hash_one(key), |at| self.keys[*at as usize] == key).map(|at| *at as usize)
    }

    pub fn symbol(&self, text: &str) -> Option<u32> {
        self.symbol_index.find(self.hasher.hash_one(text), |symbol| self.symbols.get(*symbol) == text).copied()
    }

    /// Returns the bytes of memory that a new series would take.
    pub fn cost(&self, series: &str) -> usize {
        let new = split(series).into_iter().filter(|text| self.symbol(text).is_none());
        SERIES_BYTES + new.map(str::len).sum::<usize>()
    }

    /// Adds a series that is not in the table.
    pub fn insert(&mut self, series: &str) -> usize {
        let key = split(series).map(|text| self.intern(text));
        let at = self.keys.len();
        self.keys.push(key);
        let hash = |at: &u32| self.hasher.hash_one(self.keys[*at as usize]);
        self.key_index.insert_unique(hash(&(at as u32)), at as u32, hash);
        at
    }

    fn intern(&mut self, text: &str) -> u32 {
        self.symbol(text).unwrap_or_else(|| {
            let symbol = self.symbols.len();
            self.symbols.push(text);
            let hash = |symbol: &u32| self.hasher.hash_one(self.symbols.get(*symbol));
            self.symbol_index.insert_unique(hash(&symbol), symbol, hash);
            symbol
        })
    }
}

fn split(series: &str) -> [&str; 2] {
    series.split_at(exposition::name(series).len()).into()
}
