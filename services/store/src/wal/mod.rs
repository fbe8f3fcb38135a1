//! The write-ahead log of consensus: votes, entries, truncations and purges.
//!
//! It is not kept in RocksDB, whose log files grow with every write: a sync that records a new file size costs a
//! second, journaled write. These files are filled with zeros in advance, so that a sync writes data only.
//!
//! One writer appends ([`Wal`]); its caller syncs ([`Pending`] is what has to be synced). When a file is full, the next
//! one starts with the current vote and purge mark. Files without needed entries are removed. Byte layouts are in
//! [`frame`] and [`Kind`].
#![expect(
    clippy::disallowed_methods,
    reason = "the log is written by the consensus and sync threads, not by the workers that serve clients"
)]

pub mod frame;
mod open;
mod spare;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

pub use open::{InvalidRecord, Recovered};
use spare::{Preallocation, Spare};

/// Size of a file in bytes, unless a single record is larger.
pub const FILE_BYTES: usize = 16 << 20;
/// Number of bytes that are filled with zeros at a time.
const ZEROS: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// An operation on a file failed.
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    /// A record is corrupt.
    #[error("corrupt log file {path} at offset {offset}: {reason}")]
    Corrupt { path: PathBuf, offset: u64, reason: String },
}

fn io_error(path: &Path) -> impl Fn(io::Error) -> WalError + '_ {
    |source| WalError::Io { path: path.to_owned(), source }
}

/// The kind of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// Start of a file: length of the vote (4 bytes), vote, and content of a [`Kind::Purge`].
    Start = 1,
    /// An entry: index (8 bytes, big endian) and value.
    Entry = 2,
    Vote = 3,
    /// Invalidates the entries from an index (8 bytes) on.
    Truncate = 4,
    /// Releases the entries before an index (8 bytes); followed by the mark.
    Purge = 5,
}

/// Position of a record on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Position {
    file: u64,
    offset: u32,
    length: u32,
}

#[derive(Debug)]
struct Segment {
    number: u64,
    path: Arc<Path>,
    file: Arc<File>,
}

/// Length of the current file that is synced, shared with the syncing thread.
#[derive(Clone, Debug, Default)]
pub struct Durable(Arc<AtomicU64>);

impl Durable {
    // File numbers stay far below 2^32: a file per microsecond would last an hour, and each holds megabytes.
    fn pack(file: u64, offset: usize) -> u64 {
        (file << 32) | offset as u64
    }

    fn of(&self, file: u64) -> u64 {
        let packed = self.0.load(Ordering::Acquire);
        if packed >> 32 == file { packed & u64::from(u32::MAX) } else { 0 }
    }
}

/// A write that has to be synced.
#[derive(Clone, Debug)]
pub struct Pending {
    path: Arc<Path>,
    file: Arc<File>,
    end: u64,
    durable: Durable,
}

impl Pending {
    /// Tells whether one sync covers both writes.
    pub fn same_file(&self, other: &Pending) -> bool {
        Arc::ptr_eq(&self.file, &other.file)
    }

    /// Syncs the file.
    ///
    /// # Errors
    /// The disk failed. Its state is unknown.
    pub fn sync(&self) -> Result<(), WalError> {
        self.file.sync_data().map_err(io_error(&self.path))?;
        self.durable.0.fetch_max(self.end, Ordering::AcqRel);
        Ok(())
    }
}

/// Reference to an entry on disk.
#[derive(Clone, Debug)]
pub struct Stored {
    pub index: u64,
    path: Arc<Path>,
    file: Arc<File>,
    number: u64,
    position: Position,
}

impl Stored {
    /// Reads and verifies the entry.
    ///
    /// # Errors
    /// The disk failed, or the record is corrupt.
    pub fn read(&self) -> Result<Vec<u8>, WalError> {
        let offset = self.position.offset as usize;
        let mut bytes = vec![0; self.position.length as usize];
        self.file.read_exact_at(&mut bytes, offset as u64).map_err(io_error(&self.path))?;
        let corrupt = |reason: &str| WalError::Corrupt {
            path: self.path.to_path_buf(),
            offset: offset as u64,
            reason: format!("entry {}: {reason}", self.index),
        };
        let frame = frame::decode(&bytes, self.number, offset).ok_or_else(|| corrupt("wrong checksum"))?;
        match frame.payload.split_first_chunk::<8>() {
            Some((index, value)) if u64::from_be_bytes(*index) == self.index => Ok(value.to_vec()),
            _ => Err(corrupt("unexpected entry index")),
        }
    }
}

/// The log, as its only writer sees it.
#[derive(Debug)]
pub struct Wal {
    dir: PathBuf,
    /// Files by number; the last one is written to.
    segments: VecDeque<Segment>,
    /// Offset for the next record.
    offset: usize,
    /// Length of the current file that is filled with zeros.
    zeroed: usize,
    durable: Durable,
    /// Positions of the entries from `first` on.
    positions: VecDeque<Position>,
    first: u64,
    vote: Vec<u8>,
    /// The first entry that is still needed, and the mark of the purge.
    purged: (u64, Vec<u8>),
    buffer: Vec<u8>,
    /// Size of new files: [`FILE_BYTES`], or less in tests.
    file_bytes: usize,
    spare: Spare,
}

impl Wal {
    /// Appends entries with consecutive indexes.
    ///
    /// # Errors
    /// The disk failed or is full.
    pub fn append(&mut self, entries: &[(u64, Vec<u8>)]) -> Result<Pending, WalError> {
        self.rotate_if_full(entries.iter().map(|(_, value)| frame::size(8 + value.len())).sum())?;
        for (index, value) in entries {
            if self.positions.is_empty() {
                self.first = *index;
            }
            let position = self.put(Kind::Entry, &[&index.to_be_bytes(), value]);
            self.positions.push_back(position);
        }
        self.write()
    }

    pub fn vote(&mut self, vote: Vec<u8>) -> Result<Pending, WalError> {
        self.rotate_if_full(frame::size(vote.len()))?;
        self.put(Kind::Vote, &[&vote]);
        self.vote = vote;
        self.write()
    }

    /// Drops the entries from `from` on.
    ///
    /// # Errors
    /// The same as for [`Wal::append`].
    pub fn truncate(&mut self, from: u64) -> Result<Pending, WalError> {
        self.rotate_if_full(frame::size(8))?;
        self.put(Kind::Truncate, &[&from.to_be_bytes()]);
        self.forget_from(from);
        self.write()
    }

    /// Drops the entries up to `upto`. The mark is returned when the log is opened.
    ///
    /// # Errors
    /// The same as for [`Wal::append`].
    pub fn purge(&mut self, upto: u64, mark: Vec<u8>) -> Result<Pending, WalError> {
        self.rotate_if_full(frame::size(8 + mark.len()))?;
        self.put(Kind::Purge, &[&(upto + 1).to_be_bytes(), &mark]);
        let pending = self.write()?;
        // Files are removed one purge late, when the mark that makes them obsolete is durable.
        let oldest = self.positions.front().map_or(self.current().number, |position| position.file);
        self.forget_before(upto + 1, mark);
        while self.segments[0].number < oldest
            && let Some(segment) = self.segments.pop_front()
        {
            fs::remove_file(&segment.path).map_err(io_error(&segment.path))?;
        }
        Ok(pending)
    }

    /// Locates the entries of `[from, to)`.
    pub fn stored(&self, from: u64, to: u64) -> Vec<Stored> {
        let skip = usize::try_from(from.saturating_sub(self.first)).unwrap_or(usize::MAX);
        let wanted = (self.first.max(from)..to).zip(self.positions.iter().skip(skip));
        wanted.filter_map(|(index, position)| self.locate(index, *position)).collect()
    }

    fn locate(&self, index: u64, position: Position) -> Option<Stored> {
        let oldest = self.segments.front()?.number;
        let segment = self.segments.get(usize::try_from(position.file - oldest).ok()?)?;
        let path = segment.path.clone();
        let file = segment.file.clone();
        Some(Stored { index, path, file, number: segment.number, position })
    }

    fn forget_from(&mut self, from: u64) {
        let keep = usize::try_from(from.saturating_sub(self.first)).unwrap_or(usize::MAX);
        self.positions.truncate(keep);
    }

    fn forget_before(&mut self, next: u64, mark: Vec<u8>) {
        let gone = usize::try_from(next.saturating_sub(self.first)).unwrap_or(usize::MAX);
        self.positions.drain(..gone.min(self.positions.len()));
        self.first = self.first.max(next);
        self.purged = (next, mark);
    }

    /// Returns the current file and the length of it that is synced. Earlier files are synced completely.
    #[cfg(test)]
    pub(crate) fn durable(&self) -> (u64, usize) {
        let number = self.current().number;
        (number, usize::try_from(self.durable.of(number)).unwrap_or(usize::MAX))
    }

    fn current(&self) -> &Segment {
        &self.segments[self.segments.len() - 1]
    }

    /// Encodes a record into the buffer for [`Wal::write`].
    fn put(&mut self, kind: Kind, payload: &[&[u8]]) -> Position {
        let file = self.current().number;
        let offset = self.offset + self.buffer.len();
        let before = self.buffer.len();
        let durable = self.durable.of(file);
        frame::encode(&mut self.buffer, file, offset, durable, kind as u8, payload);
        let length = u32::try_from(self.buffer.len() - before).unwrap_or(u32::MAX);
        Position { file, offset: u32::try_from(offset).unwrap_or(u32::MAX), length }
    }

    /// Writes the buffer to the current file.
    fn write(&mut self) -> Result<Pending, WalError> {
        let Segment { number, path, file } = self.current();
        let number = *number;
        let path = path.clone();
        let file = file.clone();
        let end = self.offset + self.buffer.len();
        if end > self.zeroed {
            let zeros = vec![0; (end - self.zeroed).next_multiple_of(ZEROS)];
            file.write_all_at(&zeros, self.zeroed as u64).map_err(io_error(&path))?;
            self.zeroed += zeros.len();
        }
        file.write_all_at(&self.buffer, self.offset as u64).map_err(io_error(&path))?;
        self.offset = end;
        self.buffer.clear();
        // A buffer that was needed for a large batch must not stay allocated.
        self.buffer.shrink_to(ZEROS);
        Ok(Pending { path, file, end: Durable::pack(number, end), durable: self.durable.clone() })
    }

    /// Starts a new file if the current one lacks space for a number of bytes.
    fn rotate_if_full(&mut self, bytes: usize) -> Result<(), WalError> {
        if self.offset + bytes <= self.file_bytes {
            return Ok(());
        }
        // Earlier files must be complete before a new one begins.
        self.current().file.sync_data().map_err(io_error(&self.current().path))?;
        self.begin(self.current().number + 1)
    }

    /// Returns the preparation of a spare file, if it is time for one.
    pub fn start_preallocation(&self) -> Option<Preallocation> {
        if self.offset < self.file_bytes / 4 {
            return None;
        }
        self.spare.preallocation(&self.dir, self.file_bytes)
    }

    fn begin(&mut self, number: u64) -> Result<(), WalError> {
        let path = self.dir.join(format!("{number:016x}.log"));
        let (file, zeroed) = match self.spare.take(&self.dir, &path).map_err(io_error(&path))? {
            Some(file) => (file, self.file_bytes),
            None => (spare::create(&path, self.file_bytes).map_err(io_error(&path))?, 0),
        };
        self.segments.push_back(Segment { number, path: path.into(), file: Arc::new(file) });
        (self.offset, self.zeroed) = (0, zeroed);
        let vote = self.vote.clone();
        let (next, mark) = self.purged.clone();
        let length = u32::try_from(vote.len()).unwrap_or(u32::MAX);
        self.put(Kind::Start, &[&length.to_be_bytes(), &vote, &next.to_be_bytes(), &mark]);
        self.write()?.sync()?;
        let dir = File::open(&self.dir).map_err(io_error(&self.dir))?;
        dir.sync_all().map_err(io_error(&self.dir))
    }
}
