//! Parses the CRI log format, which all files in the log store have: `TIME stdout|stderr P|F[:TAG…] TEXT`.
//!
//! The container runtime splits a long line into pieces. All but the last are tagged `P` (partial), and the last is
//! tagged `F` (full). Lines of the other channel, stdout or stderr, can come between the pieces. The parser joins a
//! line when it meets the first piece, by looking ahead. A reader therefore buffers no text, and a [`Position`] is all
//! the state that it needs.

use serde::{Deserialize, Serialize};

use super::time::TimestampCodec;

/// The syslog severity of a line that has none.
pub const INFO: u8 = 6;

/// A position between two lines of a log. `segment` is the ID of one of the log's files, and `offset` is within that
/// file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    pub segment: u64,
    pub offset: u64,
    /// The number of upcoming pieces to skip, because they were joined into a line that has been returned already.
    /// Index 0 counts the pieces of stdout, and index 1 those of stderr.
    joined: [u16; 2],
}

impl Position {
    pub const MAX: Position = Position::at(u64::MAX, u64::MAX);

    pub const fn at(segment: u64, offset: u64) -> Self {
        Position { segment, offset, joined: [0; 2] }
    }
}

/// One line, or one piece of a line.
#[derive(Debug, Clone, Copy)]
pub struct Entry<'a> {
    /// Nanoseconds since the Unix epoch.
    pub time: i64,
    pub is_stderr: bool,
    /// `P` or `F`. When `telemetry` copies a line of a service or the kernel into the log store, it appends
    /// `:SEVERITY:SOURCE:OFFSET`. `SOURCE:OFFSET` is the position in the original log at which copying continues.
    pub tags: &'a [u8],
    pub text: &'a [u8],
}

impl<'a> Entry<'a> {
    pub fn parse(line: &'a [u8], timestamps: &mut TimestampCodec) -> Option<Self> {
        let first_space = memchr::memchr(b' ', line)?;
        let (time, rest) = line.split_at(first_space);
        let (is_stderr, rest) = match rest.split_at_checked(" stdout ".len())? {
            (b" stdout ", rest) => (false, rest),
            (b" stderr ", rest) => (true, rest),
            _ => return None,
        };
        let (tags, text) = rest.split_at(rest.iter().position(|byte| *byte == b' ').unwrap_or(rest.len()));
        Some(Entry { time: timestamps.parse(time)?, is_stderr, tags, text: text.get(1..).unwrap_or_default() })
    }

    /// Returns the syslog severity in the tags. Lines of containers have none.
    pub fn severity(&self) -> Option<u8> {
        // The severity is the digit after `F:`.
        self.tags.get(2).filter(|digit| (b'0'..=b'7').contains(digit)).map(|digit| digit - b'0')
    }

    fn is_partial(&self) -> bool {
        self.tags.first() == Some(&b'P')
    }
}

/// The part of a file that has been read into memory, starting at a [`Position`].
pub struct Window<'a> {
    pub bytes: &'a [u8],
    pub after: AfterWindow,
    /// The time for a malformed line, unless an earlier line in the window has one.
    pub default_time: i64,
}

/// What follows a window in its file. It decides how a line that is incomplete within the window is treated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AfterWindow {
    /// The file continues, and the caller can retry with a larger window.
    More,
    /// The file continues, but the window has the maximum size. A line that fills it is split.
    MoreThanFits,
    /// The file ends here, but may grow. An incomplete line is held back until it is `timeout` nanoseconds old.
    NotYet { now: i64, timeout: u64 },
    /// The file ends here for good.
    Nothing,
}

/// The reason that [`scan`] has returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// The callback has returned false.
    Declined,
    /// The window has no further complete line.
    Exhausted,
    /// The last piece of the next line is not in the window.
    Unfinished,
}

/// Passes the window's lines to `take` until `take` returns false. Advances `position` past the accepted lines.
pub fn scan(
    window: &Window<'_>,
    position: &mut Position,
    timestamps: &mut TimestampCodec,
    take: &mut dyn FnMut(&Entry<'_>) -> bool,
) -> Stop {
    let mut rest = window.bytes;
    let mut time = window.default_time;
    let mut whole = Vec::new();
    while !rest.is_empty() {
        // True if the next line must be returned even if it is incomplete, because no later call can see more of it.
        // Either the file has ended for good, or the line starts at the beginning of a window of the maximum size.
        let is_last_chance = match window.after {
            AfterWindow::Nothing => true,
            AfterWindow::MoreThanFits => rest.len() == window.bytes.len(),
            AfterWindow::More | AfterWindow::NotYet { .. } => false,
        };
        let (mut line, after) = match memchr::memchr(b'\n', rest) {
            Some(end) => (&rest[..end], &rest[end + 1..]),
            None if is_last_chance => (rest, &[][..]),
            None => break,
        };
        // Skip leading NUL bytes. They appear where the store has freed old lines by punching a hole into the file, or
        // after a power cut.
        while let [0, others @ ..] = line {
            line = others;
        }
        match Entry::parse(line, timestamps) {
            // This piece was already returned as part of an earlier line.
            Some(entry) if position.joined[usize::from(entry.is_stderr)] > 0 => {
                position.joined[usize::from(entry.is_stderr)] -= 1;
            }
            Some(entry) if entry.is_partial() => {
                let (pieces, is_complete) = join(&entry, after, timestamps, &mut whole);
                let is_overdue =
                    matches!(window.after, AfterWindow::NotYet { now, timeout } if now.abs_diff(entry.time) >= timeout);
                let can_be_returned = is_complete || is_last_chance || is_overdue;
                if !can_be_returned {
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

/// Concatenates the pieces of a line into `whole`. Returns how many pieces it found in `after`, and whether the last
/// piece of the line was among them.
fn join(first: &Entry<'_>, after: &[u8], timestamps: &mut TimestampCodec, whole: &mut Vec<u8>) -> (u16, bool) {
    first.text.clone_into(whole);
    let (mut pieces, mut start) = (0, 0);
    for end in memchr::memchr_iter(b'\n', after) {
        let piece = Entry::parse(&after[start..end], timestamps);
        start = end + 1;
        if let Some(piece) = piece
            && piece.is_stderr == first.is_stderr
        {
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

    /// Reads one line per call of `scan`, like a reader that is restarted after each. Returns the lines
    /// joined by `|`. In `file`, `@out` and `@err` stand for the time 100 ns, followed by `stdout` or `stderr`.
    fn lines(file: &str, after: AfterWindow) -> (String, Stop) {
        let file = file.replace('@', "1970-01-01T00:00:00.000000100Z std");
        let (mut position, mut lines) = (Position::default(), Vec::new());
        loop {
            let window = Window { bytes: &file.as_bytes()[position.offset as usize..], after, default_time: 0 };
            let wanted = lines.len() + 1;
            let stop = scan(&window, &mut position, &mut TimestampCodec::default(), &mut |entry| {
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
        // All lines have the time 100. The timeout applies in both directions, so a line is also overdue if its time
        // lies that far in the future.
        let waiting = AfterWindow::NotYet { now: 100, timeout: 9 };
        let overdue = AfterWindow::NotYet { now: 9, timeout: 9 };
        // Columns: the file, what follows it, the expected lines, and the expected reason for stopping.
        for (file, after, want, stop) in [
            ("@out F a b\n@err F \n@out F\n", waiting, "a b||", Stop::Exhausted),
            ("@out P a\n@err P x\n@out P b\n@err F y\n@out F c\n@out F d\n", waiting, "abc|xy|d", Stop::Exhausted),
            // Scanning stops at a line whose last piece may still arrive.
            ("@out F a\n@out P b\n@err F x\n", waiting, "a", Stop::Unfinished),
            ("@out F a\n@out P b\n@err F x\n", AfterWindow::More, "a", Stop::Unfinished),
            // An incomplete line is returned if it is overdue, or if it fills the largest window.
            ("@out P a\n@err F x\n@out P b\n", overdue, "ab|x", Stop::Exhausted),
            ("@out P a\n@out P b\n", AfterWindow::MoreThanFits, "ab", Stop::Exhausted),
            // A line without a newline is returned only if the file cannot grow.
            ("@out F a\n@out F b", waiting, "a", Stop::Exhausted),
            ("@out F a\n@out F b", AfterWindow::Nothing, "a|b", Stop::Exhausted),
            // NUL bytes are skipped, and a malformed line is returned as plain text.
            ("\0\0@out F a\ntorn\n\0\0", AfterWindow::Nothing, "a|torn", Stop::Exhausted),
        ] {
            assert_eq!(lines(file, after), (want.to_owned(), stop), "{file:?}");
        }
    }
}
