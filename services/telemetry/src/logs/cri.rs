//! The CRI log format, which every kept file has: `TIME stdout|stderr P|F[:TAG…] TEXT`. Pure.
//!
//! The runtime cuts long lines into pieces (`P`), between which the other channel's lines may come. A line is joined
//! when its first piece is met, by looking ahead. So a reader holds no text, and a [`Position`] is all of its state.

use serde::{Deserialize, Serialize};

use super::time::Calendar;

/// Syslog's severity of a line that names none.
pub const INFO: u8 = 6;

/// A place between two lines of a stream.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    pub segment: u64,
    pub offset: u64,
    /// For stdout and stderr, the pieces ahead that belong to a line which has been read.
    joined: [u16; 2],
}

impl Position {
    pub const MAX: Position = Position::at(u64::MAX, u64::MAX);

    pub const fn at(segment: u64, offset: u64) -> Self {
        Position { segment, offset, joined: [0; 2] }
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Entry<'a> {
    pub time: i64,
    pub is_stderr: bool,
    /// `P` or `F`. Journals add the severity and a mark.
    pub tags: &'a [u8],
    pub text: &'a [u8],
}

impl<'a> Entry<'a> {
    pub fn parse(line: &'a [u8], calendar: &mut Calendar) -> Option<Self> {
        let (time, rest) = line.split_at(memchr::memchr(b' ', line)?);
        let (is_stderr, rest) = match rest.split_at_checked(" stdout ".len())? {
            (b" stdout ", rest) => (false, rest),
            (b" stderr ", rest) => (true, rest),
            _ => return None,
        };
        let (tags, text) = rest.split_at(rest.iter().position(|byte| *byte == b' ').unwrap_or(rest.len()));
        Some(Entry { time: calendar.parse(time)?, is_stderr, tags, text: text.get(1..).unwrap_or_default() })
    }

    pub fn severity(&self) -> Option<u8> {
        self.tags.get(2).filter(|digit| (b'0'..=b'7').contains(digit)).map(|digit| digit - b'0')
    }

    fn is_partial(&self) -> bool {
        self.tags.first() == Some(&b'P')
    }
}

/// Bytes of a file, from a position on.
pub struct Window<'a> {
    pub bytes: &'a [u8],
    pub beyond: Beyond,
    /// For a line without a time that follows none with one.
    pub default_time: i64,
}

/// What comes after a window, which decides about a line that does not end in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Beyond {
    /// More of the file, which a larger window would show.
    More,
    /// More of the file, but no window is larger.
    TooMuch,
    /// Nothing yet. The rest of a line is awaited if it began within `patience` of `now`.
    NotYet {
        now: i64,
        patience: u64,
    },
    Nothing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    Declined,
    Exhausted,
    /// At a line whose last piece is missing.
    Unfinished,
}

/// Offers the window's lines to `take` until it declines one, and moves `position` past those that it took.
pub fn scan(
    window: &Window<'_>,
    position: &mut Position,
    calendar: &mut Calendar,
    take: &mut dyn FnMut(&Entry<'_>) -> bool,
) -> Stop {
    let mut rest = window.bytes;
    let mut time = window.default_time;
    let mut whole = Vec::new();
    while !rest.is_empty() {
        // True if no later call can see more of the next line, so that it must be returned as it is.
        let is_last_chance = match window.beyond {
            Beyond::Nothing => true,
            Beyond::TooMuch => rest.len() == window.bytes.len(),
            Beyond::More | Beyond::NotYet { .. } => false,
        };
        let (mut line, after) = match memchr::memchr(b'\n', rest) {
            Some(end) => (&rest[..end], &rest[end + 1..]),
            None if is_last_chance => (rest, &[][..]),
            None => break,
        };
        // Trimming and power cuts leave zeros.
        while let [0, others @ ..] = line {
            line = others;
        }
        match Entry::parse(line, calendar) {
            // This piece was already returned as part of an earlier line.
            Some(entry) if position.joined[usize::from(entry.is_stderr)] > 0 => {
                position.joined[usize::from(entry.is_stderr)] -= 1;
            }
            Some(entry) if entry.is_partial() => {
                let (pieces, is_complete) = join(&entry, after, calendar, &mut whole);
                let is_overdue =
                    matches!(window.beyond, Beyond::NotYet { now, patience } if now.abs_diff(entry.time) >= patience);
                if !(is_complete || is_last_chance || is_overdue) {
                    return Stop::Unfinished;
                }
                if !take(&Entry { text: &whole, ..entry }) {
                    return Stop::Declined;
                }
                position.joined[usize::from(entry.is_stderr)] = pieces;
            }
            None if line.is_empty() => {}
            entry => {
                // A line that is not in the CRI format is passed on as plain text.
                let entry = entry.unwrap_or(Entry { time, is_stderr: false, tags: b"F", text: line });
                time = entry.time;
                if !take(&entry) {
                    return Stop::Declined;
                }
            }
        }
        position.offset += (rest.len() - after.len()) as u64;
        rest = after;
    }
    Stop::Exhausted
}

/// Puts a line's text into `whole`. Returns the number of its further pieces, and whether the last is among them.
fn join(first: &Entry<'_>, after: &[u8], calendar: &mut Calendar, whole: &mut Vec<u8>) -> (u16, bool) {
    first.text.clone_into(whole);
    let (mut pieces, mut start) = (0, 0);
    for end in memchr::memchr_iter(b'\n', after) {
        let piece = Entry::parse(&after[start..end], calendar).filter(|piece| piece.is_stderr == first.is_stderr);
        start = end + 1;
        if let Some(piece) = piece {
            whole.extend_from_slice(piece.text);
            pieces += 1;
            if !piece.is_partial() {
                return (pieces, true);
            }
        }
    }
    (pieces, false)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes one line at a time, as a reader does that restarts after each.
    fn lines(file: &str, beyond: Beyond) -> (String, Stop) {
        let file = file.replace('@', "1970-01-01T00:00:00.000000100Z std");
        let (mut position, mut lines) = (Position::default(), Vec::new());
        loop {
            let window = Window { bytes: &file.as_bytes()[position.offset as usize..], beyond, default_time: 0 };
            let wanted = lines.len() + 1;
            let stop = scan(&window, &mut position, &mut Calendar::default(), &mut |entry| {
                if lines.len() == wanted {
                    return false;
                }
                lines.push(String::from_utf8_lossy(entry.text).into_owned());
                true
            });
            if stop != Stop::Declined {
                return (lines.join("|"), stop);
            }
        }
    }

    #[test]
    fn pieces_are_joined_per_channel() {
        let (patient, overdue) = (Beyond::NotYet { now: 100, patience: 9 }, Beyond::NotYet { now: 9, patience: 9 });
        for (file, beyond, want, stop) in [
            ("@out F a b\n@err F \n@out F\n", patient, "a b||", Stop::Exhausted),
            ("@out P a\n@err P x\n@out P b\n@err F y\n@out F c\n@out F d\n", patient, "abc|xy|d", Stop::Exhausted),
            ("@out F a\n@out P b\n@err F x\n", patient, "a", Stop::Unfinished),
            ("@out F a\n@out P b\n@err F x\n", Beyond::More, "a", Stop::Unfinished),
            ("@out P a\n@err F x\n@out P b\n", overdue, "ab|x", Stop::Exhausted),
            ("@out P a\n@out P b\n", Beyond::TooMuch, "ab", Stop::Exhausted),
            ("@out F a\n@out F b", patient, "a", Stop::Exhausted),
            ("@out F a\n@out F b", Beyond::Nothing, "a|b", Stop::Exhausted),
            ("\0\0@out F a\ntorn\n\0\0", Beyond::Nothing, "a|torn", Stop::Exhausted),
        ] {
            assert_eq!(lines(file, beyond), (want.to_owned(), stop), "{file:?}");
        }
    }
}
