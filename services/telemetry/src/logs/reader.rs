//! Reads the lines of a stream in the log store, across the files (segments) that it consists of.
//!
//! No file stays open between calls, so an idle reader never keeps an evicted file on the disk. All functions block.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::time::Instant;

use super::cri::{self, AfterWindow, Entry, Position, Stop, Window};
use super::store::Stream;
use super::time::{self, TimestampCodec};

/// A *window* is the part of a file that one read returns. The first window is small, because a query that merges
/// streams often needs only one line.
const FIRST_WINDOW: usize = 4 << 10;
/// Later windows grow up to this size, and beyond it only for a long line.
const USUAL_WINDOW: usize = 64 << 10;
/// A line that is longer than this is returned as several lines.
const MAX_WINDOW: usize = 240 << 10;
/// How long an incomplete line may hold up the lines after it, in nanoseconds.
const PARTIAL_LINE_TIMEOUT: u64 = 5_000_000_000;

/// Tells the caller when to read again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// At once. The callback has declined a line, or the reader has reached its limit on bytes.
    More,
    /// After a short delay, even if nothing is written. A line or a rotation is incomplete.
    Soon,
    /// After the next write. Everything has been read.
    Done,
}

/// Says how a reader treats a line that is still being written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// The caller reads only once, so the pieces that exist are returned as a line.
    Snapshot,
    /// The caller will read again, so the reader stops before such a line.
    Follow,
}

#[derive(Debug)]
pub struct Reader {
    buffer: Vec<u8>,
    timestamps: TimestampCodec,
    mode: Mode,
    /// The number of bytes that may still be read. It keeps one caller from occupying a thread for long.
    budget: usize,
}

impl Reader {
    pub fn new(mode: Mode, budget: usize) -> Self {
        Reader { buffer: Vec::new(), timestamps: TimestampCodec::default(), mode, budget }
    }

    pub fn is_budget_used_up(&self) -> bool {
        self.budget == 0
    }

    /// Passes the lines from `position` up to `end` to `take`, until `take` returns false. Advances `position` past
    /// the accepted lines.
    pub fn read(
        &mut self,
        stream: &Stream,
        position: &mut Position,
        end: Position,
        take: &mut dyn FnMut(&Entry<'_>) -> bool,
    ) -> io::Result<Progress> {
        loop {
            let (segment, next) = {
                let segments = stream.segments.lock();
                let mut ahead = segments.iter().filter(|known| (position.segment..=end.segment).contains(&known.id));
                (ahead.next().copied(), ahead.next().copied())
            };
            let Some(segment) = segment else { return Ok(Progress::Done) };
            // Skip any lines that have been evicted meanwhile.
            *position = Position::at(segment.id, segment.start).max(*position);
            // A segment is superseded once writing has moved on to the next one. In `Follow` mode, the reader first
            // waits for late writes to this segment, until the next segment's `previous_complete_at`.
            let is_superseded =
                next.is_some_and(|next| self.mode == Mode::Snapshot || next.previous_complete_at <= Instant::now());
            // A segment is *released* when only the store still has a hard link to its file, which then no longer
            // grows. It counts as complete only if the requested range includes its last byte.
            let is_released =
                segment.released.is_some_and(|released| segment.id < end.segment || released.size <= end.offset);
            let is_complete = is_superseded || is_released;
            let limit = if segment.id == end.segment { end.offset } else { u64::MAX };
            let progress = match File::open(stream.path(segment.id)) {
                Ok(file) => self.read_file(&file, position, limit, is_complete, take)?,
                // The segment has just been evicted.
                Err(error) if error.kind() == io::ErrorKind::NotFound => Progress::Done,
                Err(error) => return Err(error),
            };
            match (progress, next) {
                (Progress::Done, Some(next)) if is_complete => *position = Position::at(next.id, next.start),
                // The next segment exists, but the container runtime may still append to this one.
                (Progress::Done, Some(_)) => return Ok(Progress::Soon),
                _ => return Ok(progress),
            }
        }
    }

    /// Reads one segment up to the offset `limit`. `is_complete` says that nothing more will be appended to it.
    fn read_file(
        &mut self,
        file: &File,
        position: &mut Position,
        limit: u64,
        is_complete: bool,
        take: &mut dyn FnMut(&Entry<'_>) -> bool,
    ) -> io::Result<Progress> {
        let now = time::now();
        let timeout = if self.mode == Mode::Follow { PARTIAL_LINE_TIMEOUT } else { 0 };
        let mut size = FIRST_WINDOW;
        loop {
            let offset = position.offset;
            if self.buffer.len() < size {
                self.buffer = vec![0; size];
            }
            let wanted = limit.saturating_sub(offset).min(size as u64) as usize;
            let length = file.read_at(&mut self.buffer[..wanted], offset)?;
            // Charge a minimum for each read, so that the budget also limits the number of reads.
            self.budget = self.budget.saturating_sub(length.max(FIRST_WINDOW));
            // Tell the parser what follows the window, so that it can decide whether to wait for the rest of a line.
            let after = if length == MAX_WINDOW {
                AfterWindow::MoreThanFits
            } else if length == size {
                AfterWindow::More
            } else if is_complete {
                AfterWindow::Nothing
            } else {
                AfterWindow::NotYet { now, timeout }
            };
            let window = Window { bytes: &self.buffer[..length], after, default_time: now };
            // A read that is shorter than the window has reached `limit` or the end of the file.
            match cri::scan(&window, position, &mut self.timestamps, take) {
                Stop::Declined => return Ok(Progress::More),
                Stop::Exhausted if length < size => return Ok(Progress::Done),
                Stop::Unfinished if length < size => return Ok(Progress::Soon),
                Stop::Exhausted | Stop::Unfinished => {}
            }
            if position.offset == offset {
                // Not even one line fits into the window.
                size = (size * 4).min(MAX_WINDOW);
            } else if self.is_budget_used_up() {
                return Ok(Progress::More);
            } else {
                size = (size * 4).min(USUAL_WINDOW);
            }
        }
    }
}

/// Returns the offset of the first line that starts at or after `offset`, or the file's size.
pub fn line_start(file: &File, offset: u64) -> io::Result<u64> {
    // Search from the previous byte, so that a line which starts exactly at `offset` is found.
    let Some(mut at) = offset.checked_sub(1) else { return Ok(0) };
    let mut buffer = [0; FIRST_WINDOW];
    loop {
        let length = file.read_at(&mut buffer, at)?;
        match memchr::memchr(b'\n', &buffer[..length]) {
            Some(end) => return Ok(at + end as u64 + 1),
            None if length == 0 => return Ok(at),
            None => at += length as u64,
        }
    }
}
