//! The in-memory state of one scrape target: its series with their last two values, and its unwritten scrapes.
//!
//! A row encodes one scrape. It holds the time since the previous row, the symbols and series that are new, and the
//! encoded values. A symbol is an interned name or label text. A batch of rows is a *frame*, and a file of frames is a
//! *block*. A target's first row in a block repeats all its symbols and series, so each block can be read by itself.

use telemetry_api::exposition::Sample;
use telemetry_api::series::Labels;

use crate::encoding::{put, put_bytes, put_cells, put_signed};
use crate::quota::Quota;
use crate::table::{Key, Table};

/// A value or a timestamp from each of the last two scrapes of a target.
#[derive(Clone, Copy, Default)]
pub struct LastTwo<T> {
    pub previous: T,
    pub last: T,
}

impl<T: Copy> LastTwo<T> {
    fn push(&mut self, value: T) {
        self.previous = self.last;
        self.last = value;
    }
}

#[derive(Default)]
pub struct Target {
    pub table: Table,
    /// The values of each series, in the order of the table. NaN if a scrape had no finite value.
    pub values: Vec<LastTwo<f64>>,
    pub times: LastTwo<i64>,
    /// The encoded rows that have not been written to a frame yet.
    pub rows: Vec<u8>,
    /// The target's number in the open block. `None` until a frame has recorded its labels.
    pub number: Option<u64>,
    /// The bytes of memory that this target's series count against the quota.
    pub bytes: usize,
    /// The numbers of symbols and of series already defined in the open block. `None` before the target's first row.
    defined: Option<(u32, usize)>,
    /// True once a row has been dropped. Each row depends on the previous row, so no more rows can be added to this
    /// block.
    is_over_quota: bool,
}

impl Target {
    /// Stores the values of a scrape. Returns the number of samples dropped because their series exceed the quota.
    pub fn update(&mut self, labels: &Labels, time: i64, samples: &[Sample], quota: &mut Quota) -> u64 {
        self.times.push(time);
        for values in &mut self.values {
            values.push(f64::NAN);
        }
        // Scrapes tend to list their series in the same order, so the index after the last match is tried first.
        let mut guess = 0;
        let mut dropped = 0;
        for sample in samples.iter().filter(|sample| sample.value.is_finite()) {
            let found = self.table.find(sample.series, guess);
            match found.or_else(|| self.insert(labels, sample.series, quota)) {
                Some(index) => {
                    self.values[index].last = sample.value;
                    guess = index + 1;
                }
                None => dropped += 1,
            }
        }
        dropped
    }

    fn insert(&mut self, labels: &Labels, series: &str, quota: &mut Quota) -> Option<usize> {
        let bytes = self.table.cost(series);
        if !quota.take_series(labels, series, bytes) {
            return None;
        }
        self.bytes += bytes;
        self.values.push(LastTwo { previous: f64::NAN, last: f64::NAN });
        Some(self.table.insert(series))
    }

    /// Appends the row of the last scrape. Returns its size, or `None` if it exceeds the quota.
    pub fn record(&mut self, labels: &Labels, quota: &mut Quota) -> Option<usize> {
        if self.is_over_quota {
            return None;
        }
        let start = self.rows.len();
        self.put_row();
        let size = self.rows.len() - start;
        if !quota.take_row(labels, size) {
            self.is_over_quota = true;
            self.rows.truncate(start);
            self.rows.shrink_to_fit();
            return None;
        }
        Some(size)
    }

    fn put_row(&mut self) {
        let (out, table) = (&mut self.rows, &self.table);
        let is_first_row = self.defined.is_none();
        let (known_symbols, known_series) = self.defined.unwrap_or_default();
        self.defined = Some((table.symbols.len(), table.keys.len()));

        put_signed(out, if is_first_row { self.times.last } else { self.times.last - self.times.previous });
        put(out, (table.symbols.len() - known_symbols).into());
        for symbol in known_symbols..table.symbols.len() {
            put_bytes(out, table.symbols.get(symbol).as_bytes());
        }
        put(out, (table.keys.len() - known_series) as u64);
        // A series' key is the pair of symbols for its name and its labels. Each key is written as the difference from
        // the previous key, because these differences repeat within a scrape and so compress well.
        let mut previous = Key::default();
        for key in &table.keys[known_series..] {
            put_signed(out, i64::from(key.name) - i64::from(previous.name));
            put_signed(out, i64::from(key.labels) - i64::from(previous.labels));
            previous = *key;
        }
        // Each value is encoded relative to its previous value. The first row of a block uses NaN as the previous
        // value, so that it can be decoded without the preceding block.
        let change = |values: &LastTwo<f64>| (if is_first_row { f64::NAN } else { values.previous }, values.last);
        put_cells(out, self.values.iter().map(change));
    }

    /// Returns true if no series has a value from the last scrape.
    pub fn has_ended(&self) -> bool {
        self.values.iter().all(|values| values.last.is_nan())
    }

    /// Returns the state of the target for a new block. It has only the series of the last scrape.
    pub fn carried_over(&self, labels: &Labels, quota: &mut Quota) -> Target {
        let mut next = Target { times: self.times, ..Target::default() };
        for (key, values) in self.table.keys.iter().zip(&self.values).filter(|(_, values)| !values.last.is_nan()) {
            let series = [self.table.symbols.get(key.name), self.table.symbols.get(key.labels)].concat();
            if let Some(index) = next.insert(labels, &series, quota) {
                next.values[index] = *values;
            }
        }
        next
    }
}
