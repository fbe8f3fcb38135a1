//! Copies the log file of a service, or the audit log, into the log store.
//!
//! Each line is converted to the CRI format, with the time and severity that its text contains. Copying follows the
//! rotation of the file, and resumes at the same line after a restart.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use daemon::fs::with_path;
use memchr::memmem;

use super::journal::{Journal, Lines, MAX_LINE, SourcePosition};
use crate::logs::cri::INFO;
use crate::logs::reader::line_start;
use crate::logs::store::{Store, entries};
use crate::logs::time::{self, TimestampCodec};
use crate::logs::writes::Version;

/// How much of the end of a file is copied if there is no saved position.
const INITIAL_TAIL_BYTES: u64 = 1 << 20;
/// The limit on reads in one round, so that a noisy service does not hold up the others.
const MAX_READS_PER_ROUND: usize = 16;

pub struct ServiceLog {
    name: &'static str,
    path: PathBuf,
    /// The copy in the log store.
    journal: Journal,
    /// The position up to which the file has been copied. Its `source` is the file's inode number.
    position: Option<SourcePosition>,
    /// A counter that the store's file watcher increments when the log file is written to.
    version: Version,
    /// The value of `version` up to which all lines have been copied.
    copied: Option<u64>,
}

struct LogFile {
    file: File,
    inode: u64,
}

impl ServiceLog {
    pub fn new(store: &Store, directory: &Path, name: &'static str) -> Self {
        let (journal, last) = Journal::open(store, name);
        let path = directory.join(format!("{name}.log"));
        let mut log = ServiceLog { name, path, journal, position: None, version: Version::default(), copied: None };
        if let Some((position, text)) = last
            && log.has_line_before(position, &text)
        {
            log.position = Some(position);
        }
        log
    }

    /// Checks that a saved position is still valid, by looking for the last copied line `text` just before it. The
    /// inode may have been reused, or a power cut may have truncated the file.
    fn has_line_before(&self, position: SourcePosition, text: &[u8]) -> bool {
        let Some(log) = self.files().into_iter().find(|log| log.inode == position.source) else { return false };
        // The extra byte is for the newline.
        let mut found = vec![0; text.len() + 1];
        let start = position.offset.saturating_sub(found.len() as u64);
        let Ok(length) = log.file.read_at(&mut found, start) else { return false };
        memmem::find(&found[..length], text).is_some()
    }

    /// Returns true if the service may have written lines that are not copied yet.
    pub fn is_behind(&self) -> bool {
        self.copied != Some(self.version.get())
    }

    /// Opens the rotated files and the current one, oldest first.
    fn files(&self) -> Vec<LogFile> {
        // Open the current file before listing the rotated files, so that a rotation in between cannot hide it. After
        // a rotation, the listing contains the opened file again, and `is_older` cuts the listing off at that file.
        let current = open(&self.path);
        let rotated = entries(self.path.parent().unwrap_or(&self.path)).filter(|(name, _)| is_rotated(name, self.name));
        let mut paths: Vec<_> = rotated.map(|(_, entry)| entry.path()).collect();
        paths.sort();
        let is_older = |log: &LogFile| current.as_ref().is_none_or(|current| current.inode != log.inode);
        let mut files: Vec<_> = paths.iter().filter_map(|path| open(path)).take_while(is_older).collect();
        if let Some(current) = current {
            files.push(current);
        }
        files
    }

    /// Copies a limited amount of new lines, and asks to be notified of the next write.
    pub fn copy(&mut self, store: &Store) -> io::Result<()> {
        let version = self.version.get();
        self.copied = None;
        let watched = store.writes.watch(&self.path, &self.version);
        let has_copied_all = self.copy_files(store)?;
        if has_copied_all {
            self.copied = Some(version);
        }
        match watched {
            // The service has not logged anything yet.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Returns true if everything has been copied, and false if the limit on reads was reached.
    fn copy_files(&mut self, store: &Store) -> io::Result<bool> {
        // Usually copying continues in the current file. The rotated files are listed only if there is no saved
        // position, or if the position is in a different file.
        let mut files = Vec::from_iter(open(&self.path));
        if self.index_of_file_being_copied(&files).is_none() {
            files = self.files();
        }
        let Some((first, mut offset)) = self.starting_point(&files)? else { return Ok(true) };
        let mut reads = 0;
        for (index, LogFile { file, inode }) in files.iter().enumerate().skip(first) {
            let is_rotated = index + 1 < files.len();
            loop {
                let position = SourcePosition { source: *inode, offset };
                self.position = Some(position);
                if reads == MAX_READS_PER_ROUND {
                    return Ok(false);
                }
                reads += 1;
                let metadata = file.metadata()?;
                let mut bytes = vec![0; metadata.len().saturating_sub(offset).min(MAX_LINE as u64) as usize];
                file.read_exact_at(&mut bytes, offset).map_err(with_path(&self.path))?;
                let end = match memchr::memrchr(b'\n', &bytes) {
                    Some(newline) => newline + 1,
                    // The line is too long, or will never be completed.
                    None if bytes.len() == MAX_LINE || is_rotated => bytes.len(),
                    // Wait for the rest of the line.
                    None => 0,
                };
                if end == 0 {
                    break;
                }
                let written = metadata.modified().map_or_else(|_| time::now(), time::nanos);
                self.journal.append(store, &to_cri_lines(&bytes[..end], position, written))?;
                offset += end as u64;
            }
            offset = 0;
        }
        Ok(true)
    }

    fn index_of_file_being_copied(&self, files: &[LogFile]) -> Option<usize> {
        let position = self.position?;
        files.iter().position(|log| log.inode == position.source)
    }

    /// Returns the index of the file and the offset at which copying continues, or `None` if there is no file.
    fn starting_point(&self, files: &[LogFile]) -> io::Result<Option<(usize, u64)>> {
        let Some(newest) = files.last() else { return Ok(None) };
        let Some(position) = self.position else {
            let size = newest.file.metadata()?.len();
            let offset = line_start(&newest.file, size.saturating_sub(INITIAL_TAIL_BYTES))?;
            return Ok(Some((files.len() - 1, offset)));
        };
        if let Some(index) = self.index_of_file_being_copied(files)
            && position.offset <= files[index].file.metadata()?.len()
        {
            return Ok(Some((index, position.offset)));
        }
        tracing::warn!("logs: lines of {} were removed before they could be copied", self.name);
        Ok(Some((0, 0)))
    }
}

fn open(path: &Path) -> Option<LogFile> {
    let file = File::open(path).ok()?;
    let inode = file.metadata().ok()?.ino();
    Some(LogFile { file, inode })
}

/// Recognizes rotated logs. Init renames `x.log` to `x.log.1`, and the API server renames it to
/// `x-2026-01-02T03-04-05.006.log`.
fn is_rotated(file: &str, service: &str) -> bool {
    let rest = file.strip_prefix(service).unwrap_or_default().as_bytes();
    rest == b".log.1" || matches!(rest, [b'-', b'0'..=b'9', .., b'.', b'l', b'o', b'g'])
}

/// Converts lines that begin at `position`. A line without a timestamp gets the time of the previous line. If there is
/// no previous line, it gets `written`, the modification time of the file.
fn to_cri_lines(bytes: &[u8], mut position: SourcePosition, written: i64) -> Lines {
    let mut lines = Lines::default();
    let mut timestamps = TimestampCodec::default();
    let mut time = written;
    for line in bytes.split_inclusive(|byte| *byte == b'\n') {
        position.offset += line.len() as u64;
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        let (stamp, severity) = time_and_severity(line);
        time = timestamps.parse(stamp).unwrap_or(time);
        lines.push(time, severity, position, line);
    }
    lines
}

/// Finds the time and the severity in a line of Corten's services (`TIME LEVEL …`), of containerd (`time="TIME"
/// level=LEVEL …`) or of the audit log (JSON).
fn time_and_severity(line: &[u8]) -> (&[u8], u8) {
    const STAGE: &[u8] = br#""stageTimestamp":""#;
    let line = match line.first() {
        // This is an audit event. Search from the end, because an embedded object may have a field of the same name.
        Some(b'{') => memmem::rfind(line, STAGE).map_or(line, |at| &line[at + STAGE.len()..]),
        _ => line.strip_prefix(b"time=\"").unwrap_or(line),
    };
    let mut words = line.split(|byte| b" \"".contains(byte)).filter(|word| !word.is_empty());
    let time = words.next().unwrap_or_default();
    // These are syslog's severities: critical, error, warning and debug.
    let severity = match words.next().unwrap_or_default() {
        b"level=fatal" | b"level=panic" => 2,
        b"ERROR" | b"level=error" => 3,
        b"WARN" | b"level=warning" => 4,
        b"DEBUG" | b"TRACE" | b"level=debug" | b"level=trace" => 7,
        _ => INFO,
    };
    (time, severity)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_keep_their_own_time_and_severity() {
        let file = "no time\n1970-01-01T00:00:01.000002Z  WARN kubelet: x\n  continued\n\
            time=\"1970-01-01T00:00:02.5Z\" level=error msg=y\n\
            {\"a\":1,\"stageTimestamp\":\"1970-01-01T00:00:03.000000Z\"}\n";
        // The text begins at offset 8 of inode 10, and the file was modified 7 ns after the epoch.
        let lines = String::from_utf8(to_cri_lines(file.as_bytes(), SourcePosition { source: 10, offset: 8 }, 7).bytes)
            .unwrap();
        // Bytes 17 to 41 of a line run from the seconds to the severity, which follows `F:`. A line without a
        // level has the severity 6 (info).
        let heads: Vec<_> = lines.lines().map(|line| &line[17..41]).collect();
        let want = ["00.000000007Z stdout F:6", "01.000002000Z stdout F:4", "01.000002000Z stdout F:6"];
        assert_eq!(heads, [&want[..], &["02.500000000Z stdout F:3", "03.000000000Z stdout F:6"]].concat());
        // The tags end in two hexadecimal numbers: `a` is the inode 10, and `10` is the offset 16 after the line, which
        // starts at offset 8 and has 8 bytes.
        assert!(lines.starts_with("1970-01-01T00:00:00.000000007Z stdout F:6:a:10 no time\n"), "{lines}");
    }
}
