//! Finds a place from which a stream has enough matching lines, by counting in ever longer stretches of its end.

use std::fs::File;

use crate::logs::cri::{Entry, Position};
use crate::logs::reader::{Progress, Reader, line_start};
use crate::logs::store::Stream;

const USUAL_LINE: u64 = 128;
/// A stretch may begin amid a long line on each channel. Those two are counted, but must not be among the wanted.
const TORN_LINES: usize = 2;

pub struct Tail {
    wanted: usize,
    first: Position,
    end: Position,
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
        let bytes = (wanted as u64).saturating_add(8).saturating_mul(USUAL_LINE);
        Tail { wanted, first, end, bytes, attempt: None }
    }

    /// Returns the place with the number of lines after it, or `None` if the reader's budget is spent first.
    pub fn search(
        &mut self,
        reader: &mut Reader,
        stream: &Stream,
        matches: &dyn Fn(&Entry<'_>) -> bool,
    ) -> Option<(Position, usize)> {
        if self.wanted == 0 {
            return Some((self.end, 0));
        }
        while !reader.is_spent() {
            let Attempt { start, counted_up_to, lines } = self.attempt.get_or_insert_with(|| {
                let start = before(stream, self.end, self.bytes).max(self.first);
                Attempt { start, counted_up_to: start, lines: 0 }
            });
            let read = reader.read(stream, counted_up_to, self.end, &mut |entry| {
                *lines += usize::from(matches(entry));
                true
            });
            match read {
                Ok(Progress::More) => {}
                Ok(_) if *start > self.first && *lines < self.wanted.saturating_add(TORN_LINES) => {
                    self.attempt = None;
                    self.bytes = self.bytes.saturating_mul(4);
                }
                // The merge meets an error again, and reports it.
                _ => return Some((*start, *lines)),
            }
        }
        None
    }
}

/// Returns the start of a line about so many bytes before `end`, or that of the stream.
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
