//! Evaluates a range query by decoding the frames of blocks in order.
//!
//! A block is a file of frames. A frame has a section with the rows of each target (a scraped metrics page), and a row
//! is one scrape, with cells that encode the value of each series relative to the previous row. Metric names and
//! label texts are stored once, and then referred to by a number (a *symbol*).
//!
//! The scan holds only one frame in memory at a time, plus one value for each matching series and step.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::ops::RangeInclusive;

use telemetry_api::series::{Labels, Query, Range, Series};

use super::steps::{Grid, Steps};
use super::{MAX_POINTS, MAX_SERIES, QueryError, group, select, wants_target};
use crate::encoding::Reader;
use crate::section::{Section, Summary};
use crate::table::{Key, Symbols};

pub struct Scan<'a> {
    matches: Matches<'a>,
    /// Maps a target's number in the current block to the target's decoder. Targets that cannot match the query have no
    /// entry.
    targets: BTreeMap<u64, Decoder>,
}

/// The matching series so far, across all blocks.
struct Matches<'a> {
    query: &'a Query,
    /// The evenly spaced times (steps) at which the query is evaluated.
    grid: Grid,
    times: RangeInclusive<i64>,
    /// The index in `steps` of each series.
    slots: BTreeMap<Labels, usize>,
    /// An accumulator for each series, which collects its value at each step.
    steps: Vec<Steps>,
}

/// The state that is needed to decode the next row of one target in one block.
#[derive(Default)]
struct Decoder {
    labels: Labels,
    symbols: Symbols,
    /// The number of series that the rows have defined so far.
    series: usize,
    time: i64,
    /// The series that have the query's name, in order.
    columns: Vec<Column>,
}

/// One series of a target. Only the series with the queried metric name get a column.
struct Column {
    /// The position of the series in each row.
    index: usize,
    /// The symbol of its label text.
    labels: u32,
    /// Its value in the previous row, or `None` before its first row.
    value: Option<f64>,
    slot: Slot,
}

/// Where the samples of a column go. The slot is looked up at the column's first sample within the range.
#[derive(Clone, Copy)]
enum Slot {
    Unresolved,
    /// The labels of the series do not match the query.
    Excluded,
    /// An index into [`Matches::steps`].
    Index(usize),
}

fn malformed() -> QueryError {
    io::Error::new(io::ErrorKind::InvalidData, "a frame is malformed").into()
}

impl<'a> Scan<'a> {
    pub fn new(query: &'a Query, range: Range) -> Result<Self, QueryError> {
        let grid = Grid::new(range, query.function)?;
        let times = grid.earliest().max(query.not_before.unwrap_or(0))..=range.end;
        let matches = Matches { query, grid, times, slots: BTreeMap::new(), steps: Vec::new() };
        Ok(Scan { matches, targets: BTreeMap::new() })
    }

    /// Returns the times of the samples that can affect the result.
    pub fn times(&self) -> &RangeInclusive<i64> {
        &self.matches.times
    }

    pub fn end_block(&mut self) {
        self.targets.clear();
    }

    /// Processes the payload of the next frame.
    pub fn frame(&mut self, payload: &[u8]) -> Result<(), QueryError> {
        let mut reader = Reader(payload);
        Summary::read(&mut reader).ok_or_else(malformed)?;
        while !reader.0.is_empty() {
            let mut section = Section::read(&mut reader).ok_or_else(malformed)?;
            // Only a target's first section in a block has its labels.
            if let Some(labels) = section.labels.take()
                && wants_target(self.matches.query, &labels)
            {
                self.targets.insert(section.target, Decoder { labels, ..Decoder::default() });
            }
            let Some(decoder) = self.targets.get_mut(&section.target) else {
                continue;
            };
            let rows = section.rows().ok_or_else(malformed)?;
            let mut rows = Reader(&rows);
            while !rows.0.is_empty() {
                decoder.read_definitions(&mut rows, &self.matches.query.name).ok_or_else(malformed)?;
                decoder.read_cells(&mut rows, &mut self.matches)?;
            }
        }
        Ok(())
    }

    /// Applies `sum_by`, and returns the series that have at least one point.
    pub fn finish(self) -> Vec<Series> {
        let Matches { query, grid, slots, steps, .. } = self.matches;
        let mut values: Vec<_> = steps.into_iter().map(|steps| steps.finish(&grid)).collect();
        let mut sums = BTreeMap::<Labels, Vec<f64>>::new();
        for (labels, slot) in slots {
            let values = std::mem::take(&mut values[slot]);
            match sums.entry(group(query, labels)) {
                Entry::Vacant(entry) => {
                    entry.insert(values);
                }
                Entry::Occupied(entry) => {
                    // NaN marks a step without a value, and must not turn a sum into NaN.
                    for (sum, value) in entry.into_mut().iter_mut().zip(values).filter(|(_, value)| !value.is_nan()) {
                        *sum = if sum.is_nan() { value } else { *sum + value };
                    }
                }
            }
        }
        let series = sums.into_iter().map(|(labels, values)| {
            let points = values.into_iter().enumerate().filter(|(_, value)| value.is_finite());
            Series { labels, points: points.map(|(index, value)| (grid.instant(index), value)).collect() }
        });
        series.filter(|series| !series.points.is_empty()).collect()
    }
}

impl Matches<'_> {
    /// Finds or creates the accumulator of a series. `own` is the text of the labels that the series has on its page.
    fn slot(&mut self, target: &Labels, own: &str) -> Result<Slot, QueryError> {
        let Some(labels) = select(self.query, target, own) else {
            return Ok(Slot::Excluded);
        };
        let slot = *self.slots.entry(labels).or_insert(self.steps.len());
        if self.slots.len() > MAX_SERIES {
            return Err(QueryError::TooManySeries);
        }
        if self.slots.len() * self.grid.count > MAX_POINTS {
            return Err(QueryError::TooManyPoints);
        }
        self.steps.resize_with(self.slots.len(), || Steps::new(&self.grid));
        Ok(Slot::Index(slot))
    }
}

impl Decoder {
    /// Reads the start of a row: its time, and the symbols and series that it defines. Returns `None` if the row is
    /// malformed.
    fn read_definitions(&mut self, row: &mut Reader, name: &str) -> Option<()> {
        self.time = self.time.checked_add(row.signed()?)?;
        let new_symbols = row.number()?;
        for _ in 0..new_symbols {
            self.symbols.push(row.text()?);
        }
        let mut key = Key::default();
        let new_series = row.number()?;
        for _ in 0..new_series {
            key = Key { name: self.next_symbol(row, key.name)?, labels: self.next_symbol(row, key.labels)? };
            if self.symbols.get(key.name) == name {
                self.columns.push(Column {
                    index: self.series,
                    labels: key.labels,
                    value: None,
                    slot: Slot::Unresolved,
                });
            }
            self.series += 1;
        }
        Some(())
    }

    /// Reads a symbol that is written as its difference from `previous`.
    fn next_symbol(&self, row: &mut Reader, previous: u32) -> Option<u32> {
        let difference = i32::try_from(row.signed()?).ok()?;
        let symbol = previous.checked_add_signed(difference)?;
        (symbol < self.symbols.len()).then_some(symbol)
    }

    /// Reads the cells of a row, and passes the values of the matching series to `matches`.
    fn read_cells(&mut self, row: &mut Reader, matches: &mut Matches) -> Result<(), QueryError> {
        let is_in_range = matches.times.contains(&self.time);
        let mut columns = self.columns.iter_mut().peekable();
        // `end` is the number of series that the cells so far cover. One cell can cover a run of unchanged series.
        let mut end = 0;
        while end < self.series {
            let cell = row.cell().ok_or_else(malformed)?;
            end += cell.width();
            while let Some(column) = columns.next_if(|column| column.index < end) {
                let value = cell.apply(column.value.unwrap_or(f64::NAN));
                // NaN marks the end of a series, so a NaN that follows a NaN is skipped. A NaN in the first row of a
                // block is passed on, because the series may have had a value in the previous block.
                let had_ended = column.value.is_some_and(f64::is_nan);
                column.value = Some(value);
                if !is_in_range || (had_ended && value.is_nan()) {
                    continue;
                }
                if let Slot::Unresolved = column.slot {
                    column.slot = matches.slot(&self.labels, self.symbols.get(column.labels))?;
                }
                if let Slot::Index(slot) = column.slot {
                    matches.steps[slot].push(&matches.grid, self.time, value);
                }
            }
        }
        Ok(())
    }
}
