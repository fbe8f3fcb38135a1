//! One target in memory: its series with their last two values, and the rows that are not in a frame yet.
//!
//! A row is one scrape: the time since the row before, the new symbols, the new series, and the cells. The first row of
//! a target in a block builds on nothing, so each block can be read alone.

use telemetry_api::exposition::Sample;
use telemetry_api::series::Labels;

use crate::encoding::{put, put_bytes, put_cells, put_signed};
use crate::quota::Quota;
use crate::table::Table;

#[derive(Default)]
pub struct Target {
    pub table: Table,
    /// For each series, the values of the scrape before the last and of the last. NaN if it had no finite one.
    pub values: Vec<[f64; 2]>,
    /// The times of those scrapes.
    pub times: [i64; 2],
    pub rows: Vec<u8>,
    /// Its number in the block, once a frame has introduced it.
    pub number: Option<u64>,
    /// What its series have taken of the quota.
    pub bytes: usize,
    /// The numbers of symbols and series that its rows in the block have defined, if it has any rows there.
    defined: Option<(u32, usize)>,
    /// Rows build on each other, so after one is left out the block gets no more.
    is_over_quota: bool,
}

impl Target {
    /// Takes the values of a scrape, and returns the number of samples whose series found no room.
    pub fn update(&mut self, labels: &Labels, time: i64, samples: &[Sample], quota: &mut Quota) -> u64 {
        self.times = [self.times[1], time];
        self.values.iter_mut().for_each(|values| *values = [values[1], f64::NAN]);
        let (mut guess, mut dropped) = (0, 0);
        for sample in samples.iter().filter(|sample| sample.value.is_finite()) {
            let found = self.table.find(sample.series, guess);
            match found.or_else(|| self.insert(labels, sample.series, quota)) {
                Some(at) => {
                    self.values[at][1] = sample.value;
                    guess = at + 1;
                }
                None => dropped += 1,
            }
        }
        dropped
    }

    fn insert(&mut self, labels: &Labels, series: &str, quota: &mut Quota) -> Option<usize> {
        let bytes = self.table.cost(series);
        quota.take_series(labels, series, bytes).then(|| {
            self.bytes += bytes;
            self.values.push([f64::NAN; 2]);
            self.table.insert(series)
        })
    }

    /// Adds the row of the last scrape, and returns its size, unless the quota forbids it.
    pub fn record(&mut self, labels: &Labels, quota: &mut Quota) -> Option<usize> {
        if self.is_over_quota {
            return None;
        }
        let start = self.rows.len();
        self.put_row();
        let size = self.rows.len() - start;
        self.is_over_quota = !quota.take_row(labels, size);
        if self.is_over_quota {
            self.rows.truncate(start);
            self.rows.shrink_to_fit();
        }
        (!self.is_over_quota).then_some(size)
    }

    fn put_row(&mut self) {
        let (out, table) = (&mut self.rows, &self.table);
        let defined = self.defined.replace((table.symbols.len(), table.keys.len()));
        let (symbols, series) = defined.unwrap_or_default();
        put_signed(out, self.times[1] - defined.map_or(0, |_| self.times[0]));
        put(out, (table.symbols.len() - symbols).into());
        (symbols..table.symbols.len()).for_each(|symbol| put_bytes(out, table.symbols.get(symbol).as_bytes()));
        put(out, (table.keys.len() - series) as u64);
        // As differences, the keys of a page repeat, and so compress well.
        let mut before = [0; 2];
        for key in &table.keys[series..] {
            (0..2).for_each(|part| put_signed(out, i64::from(key[part]) - i64::from(before[part])));
            before = *key;
        }
        put_cells(out, self.values.iter().map(|[before, now]| (defined.map_or(f64::NAN, |_| *before), *now)));
    }

    pub fn has_ended(&self) -> bool {
        self.values.iter().all(|[_, last]| last.is_nan())
    }

    /// Returns the target as a new block finds it: with only the series of its last scrape.
    pub fn carried_over(&self, labels: &Labels, quota: &mut Quota) -> Target {
        let mut next = Target { times: self.times, ..Target::default() };
        for (key, values) in self.table.keys.iter().zip(&self.values).filter(|(_, [_, last])| !last.is_nan()) {
            let series = key.map(|symbol| self.table.symbols.get(symbol)).concat();
            if let Some(at) = next.insert(labels, &series, quota) {
                next.values[at] = *values;
            }
        }
        next
    }
}
