//! A *journal* is a log in the log store that `telemetry` writes itself, by copying lines from another source. Like
//! every log in the store, it is a *stream* that consists of numbered files, called *segments*.
//!
//! The logs of pods are hard-linked instead. That is impossible for the kernel's log, which is not a file, and for the
//! logs of services, which belong to another XFS quota project.
//!
//! Lines are written in the CRI log format, with the tags `F:SEVERITY:SOURCE:OFFSET`. `F` marks a full line, and
//! `SOURCE:OFFSET` is the [`SourcePosition`] after that line. Copying therefore resumes exactly where the journal ends,
//! even if a crash has lost the journal's last lines.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::sync::Arc;
use std::time::Instant;

use daemon::fs::with_path;

use crate::logs::cri::{Entry, Position};
use crate::logs::reader::{Mode, Reader, line_start};
use crate::logs::store::{Origin, Released, Segment, Store, Stream};
use crate::logs::time::TimestampCodec;

const SEGMENT_BYTES: u64 = 1 << 20;
/// The maximum length of a copied line. With its time and tags, a line must fit into the largest buffer of a
/// [`Reader`].
pub const MAX_LINE: usize = 200 << 10;

const NANOSECOND_DIGITS: usize = 9;

/// A position in the source of a journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SourcePosition {
    /// The inode of a log file, or the boot ID for the kernel's log.
    pub source: u64,
    /// The offset of the next line in that file, or the sequence number of the kernel's next record.
    pub offset: u64,
}

/// A buffer of lines in the CRI format, to be appended to a journal.
#[derive(Default)]
pub struct Lines {
    pub bytes: Vec<u8>,
    timestamps: TimestampCodec,
}

impl Lines {
    pub fn push(&mut self, time: i64, severity: u8, SourcePosition { source, offset }: SourcePosition, text: &[u8]) {
        self.timestamps.write(time, NANOSECOND_DIGITS, &mut self.bytes);
        // The source and the offset are written in hexadecimal.
        let _ = write!(self.bytes, " stdout F:{severity}:{source:x}:{offset:x} ");
        self.bytes.extend_from_slice(text);
        self.bytes.push(b'\n');
    }
}

pub struct Journal {
    stream: Arc<Stream>,
    /// The segment that is being written, and its size. Each process begins a new segment, because the previous
    /// segment may end in an incomplete line.
    open: Option<(File, u64)>,
}

impl Journal {
    /// Opens the journal of a source. Also returns the source position and the text of its last line, if it has one.
    pub fn open(store: &Store, name: &str) -> (Self, Option<(SourcePosition, Vec<u8>)>) {
        let journal = Journal { stream: store.stream(&Origin::Service(name.into())), open: None };
        let segments = journal.stream.segments();
        for segment in segments.iter().rev() {
            if let Some(line) = journal.last_line(segment) {
                journal.release_before(segment.id);
                return (journal, Some(line));
            }
        }
        // No segment has a line, so all segments may be evicted.
        journal.release_before(u64::MAX);
        (journal, None)
    }

    fn last_line(&self, segment: &Segment) -> Option<(SourcePosition, Vec<u8>)> {
        let size = self.stream.size(segment);
        let file = File::open(self.stream.path(segment.id)).ok()?;
        // Start far enough from the end that at least one whole line follows.
        let start = line_start(&file, size.saturating_sub(2 * MAX_LINE as u64)).ok()?;
        let mut position = Position::at(segment.id, start);
        let mut last = None;
        let mut take = |entry: &Entry<'_>| {
            // Skip the `F` and the severity.
            let mut numbers = str::from_utf8(entry.tags).unwrap_or_default().split(':').skip(2);
            let mut number = || u64::from_str_radix(numbers.next()?, 16).ok();
            if let (Some(source), Some(offset)) = (number(), number()) {
                last = Some((SourcePosition { source, offset }, entry.text.to_vec()));
            }
            // Continue reading.
            true
        };
        let end = Position::at(segment.id, size);
        Reader::new(Mode::Snapshot, usize::MAX).read(&self.stream, &mut position, end, &mut take).ok()?;
        last
    }

    /// Makes the segments before `id` eligible for eviction. The segment with the journal's last line must not be among
    /// them, because the last line holds the position at which copying resumes.
    fn release_before(&self, id: u64) {
        for segment in self.stream.segments().iter().filter(|segment| segment.id < id && segment.released.is_none()) {
            // Retention evicts only the segments whose field `released` is set.
            let released = self.stream.path(segment.id).metadata().ok().map(|metadata| Released::of(&metadata));
            self.stream.update(segment.id, |segment| segment.released = released);
        }
    }

    /// Appends all of the lines or none.
    pub fn append(&mut self, store: &Store, lines: &Lines) -> io::Result<()> {
        if lines.bytes.is_empty() {
            return Ok(());
        }
        let (file, size) = match self.open.take().filter(|(_, size)| *size < SEGMENT_BYTES) {
            Some(open) => open,
            None => (self.create(store).map_err(with_path(&self.stream.directory()))?, 0),
        };
        let (file, size) = self.open.insert((file, size));
        if let Err(error) = file.write_all_at(&lines.bytes, *size) {
            // Remove whatever part of the lines was written.
            let _ = file.set_len(*size);
            return Err(with_path(&self.stream.directory())(error));
        }
        let is_first = *size == 0;
        *size += lines.bytes.len() as u64;
        // The new segment now holds the last line, so the earlier segments may be evicted.
        if is_first {
            self.release_before(self.stream.end().segment);
        }
        self.stream.version.increment();
        Ok(())
    }

    fn create(&self, store: &Store) -> io::Result<File> {
        let id = store.prepare_segment(&self.stream)?;
        let file = File::options().write(true).create_new(true).mode(0o600).open(self.stream.path(id))?;
        self.stream.segments.lock().push(Segment {
            id,
            // Only the hard-linked files of containers are recognized by their inode.
            inode: 0,
            start: 0,
            previous_complete_at: Instant::now(),
            released: None,
        });
        Ok(file)
    }
}
