//! A small time series database for one machine. It takes whole scrapes, and answers typed queries.
//!
//! A target is one scraped metrics page, identified by its labels. Memory holds only the labels and the last two values
//! of each series. Everything else is stored in three layers:
//!
//! - A row is one scrape of one target, encoded as the differences from the row before.
//! - A frame is a checksummed record with a minute of rows of all targets.
//! - A block is a file with up to an hour of frames. Retention deletes whole blocks.
//!
//! Nothing is ever rewritten, and nothing is replayed at startup: a new block begins instead. A power cut loses at most
//! the last minute.
//!
//! This crate must never fail an append, read a clock or start a thread. Start reading at [`Db`], then `target.rs`.

pub mod frame;

mod blocks;
mod encoding;
mod head;
mod query;
mod quota;
mod section;
mod table;
mod target;
#[cfg(test)]
mod tests;

use std::path::Path;

use daemon::metrics::{Family, Page};
use parking_lot::{Mutex, MutexGuard};
use telemetry_api::exposition::Sample;
use telemetry_api::series::{Labels, Query, Range, Series};
use telemetry_api::settings::Retention;

use crate::blocks::Blocks;
use crate::head::Head;
pub use crate::query::QueryError;
use crate::query::Scan;

/// The database. All methods may block on the disk. Times are in Unix milliseconds.
pub struct Db {
    state: Mutex<State>,
    /// Lets one range query run at a time, which bounds the memory for queries. A range query reads blocks without
    /// holding `state`.
    scanning: Mutex<()>,
}

struct State {
    /// The part in memory: the series of all targets, and the rows that are not in a frame yet.
    head: Head,
    blocks: Blocks,
}

impl Db {
    /// Opens the database. `disk` holds its directory and its retention limits. If `disk` is `None`, or while the disk
    /// fails, the database keeps up to an hour in memory. A disk failure is logged as a warning.
    ///
    /// Data ages only while the database is recording, so neither a jump of the clock nor a time without power causes
    /// data to expire.
    pub fn open(disk: Option<(&Path, Retention)>) -> Db {
        let blocks = Blocks::open(disk);
        // The targets of one Kubernetes namespace may fill at most half of a block.
        let head = Head::new((blocks.block_bytes() / 2) as usize);
        Db { state: Mutex::new(State { head, blocks }), scanning: Mutex::new(()) }
    }

    /// Records one whole scrape of a target. A series that is missing from `samples`, or whose value is not finite,
    /// becomes stale. An empty scrape therefore ends the target. The timestamps of the samples are ignored.
    pub fn append(&self, target: &Labels, time_ms: i64, samples: &[Sample]) {
        let mut state = self.state.lock();
        state.head.append(target, time_ms.clamp(0, query::END_OF_TIME), samples);
        if state.head.is_frame_due() {
            self.flush(state);
        }
    }

    /// Writes the pending rows as a frame. The lock is released before the file is synced.
    fn flush(&self, mut state: MutexGuard<State>) {
        let Some((summary, frame)) = state.head.take_frame() else {
            return;
        };
        let files = state.blocks.push(summary, frame);
        if state.blocks.rotate() {
            state.head.begin_block();
        }
        drop(state);
        for file in files {
            if let Err(error) = file.sync() {
                self.state.lock().blocks.report(&error);
            }
        }
    }

    /// Returns the matching series, sorted by their labels. As in Prometheus, a sample counts as the value of its
    /// series for up to five minutes.
    ///
    /// # Errors
    /// The query is malformed, its answer would be too large, or a block cannot be read.
    pub fn query(&self, query: &Query, now_ms: i64) -> Result<Vec<Series>, QueryError> {
        if query.name.is_empty() {
            return Err(QueryError::Name);
        }
        match query.range {
            Some(range) => self.scan(query, range),
            None => {
                let latest = query::latest(&self.state.lock().head, query, now_ms);
                query::answer_latest(query, &latest)
            }
        }
    }

    fn scan(&self, query: &Query, range: Range) -> Result<Vec<Series>, QueryError> {
        let mut scan = Scan::new(query, range)?;
        let _one_at_a_time = self.scanning.lock();
        let state = self.state.lock();
        let (closed, open) = state.blocks.list(scan.times());
        let directory = state.blocks.directory.clone();
        let pending = state.head.peek(|target| query::wants_target(query, target));
        drop(state);
        for block in closed {
            block.read(directory.as_deref(), |payload| scan.frame(payload))?;
            scan.end_block();
        }
        open.read(directory.as_deref(), |payload| scan.frame(payload))?;
        scan.frame(&pending)?;
        Ok(scan.finish())
    }

    /// Adds the database's own metrics to `page`. Their names call the database "the history".
    pub fn metrics(&self, page: &mut Page) {
        let State { head, blocks } = &*self.state.lock();
        let series: usize = head.targets.values().map(|target| target.values.len()).sum();
        for (family, value) in [
            (
                Family::gauge("telemetry_history_series", "Series that the metrics history holds in memory."),
                series as u64,
            ),
            (
                Family::gauge("telemetry_history_disk_bytes", "Size of the files of the metrics history."),
                blocks.disk_bytes(),
            ),
            (
                Family::counter("telemetry_history_samples_appended_total", "Samples recorded in the metrics history."),
                head.appended,
            ),
            (
                Family::counter(
                    "telemetry_history_disk_errors_total",
                    "Failed writes, syncs and removals of the files of the metrics history.",
                ),
                blocks.disk_errors,
            ),
            // `Db::open` truncates a file whose end is damaged, for example by a power cut.
            (
                Family::counter(
                    "telemetry_history_torn_files_total",
                    "Files of the metrics history whose damaged end was truncated at startup.",
                ),
                blocks.torn_files,
            ),
        ] {
            page.single(family, value);
        }
        let name = page.family(Family::counter(
            "telemetry_history_samples_dropped_total",
            "Samples dropped from the metrics history, by reason.",
        ));
        page.sample(name, &[("reason", "namespace_series")], head.dropped_for_series);
        page.sample(name, &[("reason", "namespace_bytes")], head.dropped_for_share);
        page.sample(name, &[("reason", "disk")], blocks.lost);
    }

    /// Writes the rows that are only in memory. Call it at shutdown.
    pub fn close(&self) {
        self.flush(self.state.lock());
    }
}
