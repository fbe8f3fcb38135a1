//! Finds where to start reading a stream so that at least its last N matching lines follow, for queries with `tail`.
//!
//! Log files can only be parsed forwards. The search therefore counts the matching lines in the last part of the
//! stream, and repeats that with a part four times as long until there are enough.

use std::fs::File;

use crate::logs::cri::{Entry, Position};
use crate::logs::reader::{Progress, Reader, line_start};
use crate::logs::store::Stream;

/// The assumed length of a line in bytes, for the first attempt.
const USUAL_LINE: u64 = 128;
/// The container runtime stores a long line in several pieces, so the counted part can begin in the middle of one line
/// of stdout and one line of stderr. The search requires two extra lines, so that these two incomplete lines are never
/// among the last N.
const EXTRA_LINES: usize = 2;

pub struct Tail {
    /// N, the number of matching lines that the query asks for.
    wanted: usize,
    /// The search stays between this position and `end`.
    first: Position,
    end: Position,
    /// The length of the part to count.
    bytes: u64,
    /// The count that is in progress. It can take several calls of [`Tail::search`].
    attempt: Option<Attempt>,
}

/// A count of the matching lines from `start` to the end of the stream.
struct Attempt {
    start: Position,
    counted_up_to: Position,
    lines: usize,
}

impl Tail {
    pub fn new(wanted: usize, first: Position, end: Position) -> Self {
        // Add a few lines, so that the first attempt usually finds enough.
        let bytes = (wanted as u64).saturating_add(8).saturating_mul(USUAL_LINE);
        Tail { wanted, first, end, bytes, attempt: None }
    }

    /// Returns the starting position and the number of matching lines after it. Returns `None` if the reader reaches
    /// its limit on bytes first, in which case the next call continues the search.
    pub fn search(
        &mut self,
        reader: &mut Reader,
        stream: &Stream,
        matches: &dyn Fn(&Entry<'_>) -> bool,
    ) -> Option<(Position, usize)> {
        if self.wanted == 0 {
            return Some((self.end, 0));
        }
        while !reader.is_budget_used_up() {
            let Attempt { start, counted_up_to, lines } = self.attempt.get_or_insert_with(|| {
                let start = before(stream, self.end, self.bytes).max(self.first);
                Attempt { start, counted_up_to: start, lines: 0 }
            });
            let read = reader.read(stream, counted_up_to, self.end, &mut |entry| {
                *lines += usize::from(matches(entry));
                // Keep reading.
                true
            });
            match read {
                Ok(Progress::More) => {}
                // There are too few lines, and the stream goes further back, so try again with a longer part.
                Ok(_) if *start > self.first && *lines < self.wanted.saturating_add(EXTRA_LINES) => {
                    self.attempt = None;
                    self.bytes = self.bytes.saturating_mul(4);
                }
                // There are enough lines, the search has reached `first`, or the read has failed. A read error is
                // ignored here, because the query reports it when it reads the same lines again.
                _ => return Some((*start, *lines)),
            }
        }
        None
    }
}

/// Returns the start of a line about `bytes` before `end`, or the start of the stream if the stream is shorter. A
/// stream is stored as a sequence of files, called segments.
fn before(stream: &Stream, end: Position, mut bytes: u64) -> Position {
    for segment in stream.segments().iter().rev().filter(|segment| segment.id <= end.segment) {
        let size = if segment.id == end.segment { end.offset } else { stream.size(segment) };
        let length = size.saturating_sub(segment.start);
        if bytes < length {
            let start = File::open(stream.path(segment.id)).and_then(|file| line_start(&file, size - bytes));
            return Position::at(segment.id, start.unwrap_or_default());
        }
        bytes -= length;
    }
    Position::default()
}
