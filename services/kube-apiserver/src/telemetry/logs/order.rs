//! The buffers of a merge, each of bounded size. Pure.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use jiff::Timestamp;
use tokio::time::Instant;

const TAIL_BYTES: usize = 4 << 20;
const WINDOW_BYTES: usize = 4 << 20;
/// Time for which a new line waits for earlier ones from other nodes.
const WINDOW: Duration = Duration::from_millis(500);

/// The last so many lines.
#[derive(Default)]
pub struct Tail {
    pub lines: VecDeque<Vec<u8>>,
    bytes: usize,
    /// Lines were dropped for their size, not for their number.
    pub is_cut: bool,
}

impl Tail {
    pub fn push(&mut self, line: Vec<u8>, wanted: usize) {
        self.bytes += line.len();
        self.lines.push_back(line);
        while self.lines.len() > wanted || self.bytes > TAIL_BYTES {
            self.bytes -= self.lines.pop_front().map_or(0, |line| line.len());
            self.is_cut |= self.lines.len() < wanted;
        }
        self.is_cut &= self.lines.len() < wanted;
    }
}

/// A line's time, and its number of arrival, which keeps equal times in order.
type Key = (Timestamp, u64);

/// Sorts lines that arrive within [`WINDOW`] of each other. None waits longer, whatever its node's clock says.
#[derive(Default)]
pub struct Window {
    lines: BTreeMap<Key, Vec<u8>>,
    /// The deadline, key and size of each line, in the order of arrival.
    arrivals: VecDeque<(Instant, Key, usize)>,
    bytes: usize,
    count: u64,
}

impl Window {
    pub fn push(&mut self, time: Timestamp, line: Vec<u8>, now: Instant) {
        self.count += 1;
        self.bytes += line.len();
        self.arrivals.push_back((now + WINDOW, (time, self.count), line.len()));
        self.lines.insert((time, self.count), line);
    }

    pub fn deadline(&self) -> Option<Instant> {
        self.arrivals.front().map(|(deadline, ..)| *deadline)
    }

    /// Takes the earliest line, if it or a later one is due.
    pub fn pop(&mut self, now: Instant) -> Option<Vec<u8>> {
        loop {
            let (_, key, size) = *self.arrivals.front().filter(|front| front.0 <= now || self.bytes > WINDOW_BYTES)?;
            if self.lines.contains_key(&key) {
                return self.lines.pop_first().map(|(_, line)| line);
            }
            self.arrivals.pop_front();
            self.bytes -= size;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tail_is_bounded_in_lines_and_in_bytes() {
        let big = TAIL_BYTES / 2;
        for (sizes, wanted, want, is_cut) in [
            (&[1, 2, 3][..], 2, &[2, 3][..], false),
            (&[1], 0, &[], false),
            (&[big, big, big], 3, &[big, big], true),
            (&[big, big, 1, 1, 1], 3, &[1, 1, 1], false),
        ] {
            let mut tail = Tail::default();
            sizes.iter().for_each(|size| tail.push(vec![0; *size], wanted));
            assert_eq!((&tail.lines.iter().map(Vec::len).collect::<Vec<_>>()[..], tail.is_cut), (want, is_cut));
        }
    }

    #[test]
    fn a_window_sorts_and_holds_no_line_for_long() {
        let start = Instant::now();
        let mut window = Window::default();
        for (second, name, after) in [(20, b'b', 0), (10, b'a', 1), (20, b'c', 2), (9999, b'e', 3), (30, b'd', 4)] {
            window.push(Timestamp::from_second(second).unwrap(), vec![name], start + Duration::from_millis(after));
        }
        let mut due = |after: Duration| Vec::from_iter(std::iter::from_fn(|| window.pop(start + after)).flatten());
        assert_eq!(due(WINDOW / 2), b"");
        assert_eq!(due(WINDOW), b"ab");
        assert_eq!(due(WINDOW + Duration::from_millis(3)), b"cde");
        window.push(Timestamp::UNIX_EPOCH, vec![0; WINDOW_BYTES + 1], start);
        assert!(window.pop(start).is_some() && window.pop(start).is_none() && window.deadline().is_none());
    }
}
