//! Copies the log of a service, or the audit log, into its journal, and gives each line its time.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use daemon::fs::with_path;
use memchr::memmem;

use super::journal::{Journal, Lines, MAX_LINE, Mark};
use crate::logs::cri::INFO;
use crate::logs::reader::line_start;
use crate::logs::store::{Store, entries};
use crate::logs::time::{self, Calendar};
use crate::logs::writes::Version;

/// How much is copied of a file in which the place is not known.
const FIRST_BYTES: u64 = 1 << 20;
/// A round copies at most so many times `MAX_LINE`, so that no service holds up the others.
const READS: usize = 16;

pub struct ServiceLog {
    name: &'static str,
    path: PathBuf,
    journal: Journal,
    mark: Option<Mark>,
    version: Version,
    /// The version of which all is copied.
    copied: Option<u64>,
}

impl ServiceLog {
    pub fn new(store: &Store, directory: &Path, name: &'static str) -> Self {
        let (journal, last) = Journal::open(store, name);
        let path = directory.join(format!("{name}.log"));
        let mut log = ServiceLog { name, path, journal, mark: None, version: Version::default(), copied: None };
        // The inode may have been reused, or a power cut may have taken the file's end.
        let still_ends_in = |Mark(inode, offset): Mark, text: &[u8]| {
            let (file, _) = log.files().into_iter().find(|(_, known)| *known == inode)?;
            let mut found = vec![0; text.len() + 1];
            let start = offset.saturating_sub(found.len() as u64);
            let length = file.read_at(&mut found, start).ok()?;
            memmem::find(&found[..length], text)
        };
        log.mark = last.filter(|(mark, text)| still_ends_in(*mark, text).is_some()).map(|(mark, _)| mark);
        log
    }

    pub fn is_behind(&self) -> bool {
        self.copied != Some(self.version.get())
    }

    /// Opens the files, oldest first, and gives their inodes.
    fn files(&self) -> Vec<(File, u64)> {
        // The present file comes first: if it is rotated meanwhile it is found twice, not missed.
        let present = open(&self.path);
        let rotated = entries(self.path.parent().unwrap_or(&self.path)).filter(|(name, _)| is_rotated(name, self.name));
        let mut paths: Vec<_> = rotated.map(|(_, entry)| entry.path()).collect();
        paths.sort();
        let is_older = |(_, inode): &(File, u64)| present.as_ref().is_none_or(|(_, present)| present != inode);
        let mut files: Vec<_> = paths.iter().filter_map(|path| open(path)).take_while(is_older).collect();
        files.extend(present);
        files
    }

    pub fn copy(&mut self, store: &Store, may_be_rotated: bool) -> io::Result<()> {
        if !self.is_behind() && !may_be_rotated {
            return Ok(());
        }
        let version = self.version.get();
        self.copied = None;
        let watched = store.writes.watch(&self.path, &self.version);
        if self.copy_files(store)? {
            self.copied = Some(version);
        }
        watched.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
    }

    /// Returns whether the end was reached.
    fn copy_files(&mut self, store: &Store) -> io::Result<bool> {
        let place =
            |files: &[(File, u64)]| files.iter().position(|(_, inode)| self.mark.is_some_and(|mark| mark.0 == *inode));
        let mut files = Vec::from_iter(open(&self.path));
        if place(&files).is_none() {
            files = self.files();
        }
        let Some((newest, _)) = files.last() else { return Ok(true) };
        let (first, mut offset) = match (place(&files), self.mark) {
            (Some(index), Some(Mark(_, offset))) if offset <= files[index].0.metadata()?.len() => (index, offset),
            (_, Some(_)) => {
                tracing::warn!("logs: lines of {} were removed before they could be copied", self.name);
                (0, 0)
            }
            (_, None) => (files.len() - 1, line_start(newest, newest.metadata()?.len().saturating_sub(FIRST_BYTES))?),
        };
        let mut reads = 0..READS;
        for (index, (file, inode)) in files.iter().enumerate().skip(first) {
            loop {
                self.mark = Some(Mark(*inode, offset));
                if reads.next().is_none() {
                    return Ok(false);
                }
                let metadata = file.metadata()?;
                let mut bytes = vec![0; metadata.len().saturating_sub(offset).min(MAX_LINE as u64) as usize];
                file.read_exact_at(&mut bytes, offset).map_err(with_path(&self.path))?;
                let takes_rest = bytes.len() == MAX_LINE || index + 1 < files.len();
                let end =
                    memchr::memrchr(b'\n', &bytes).map_or(if takes_rest { bytes.len() } else { 0 }, |end| end + 1);
                if end == 0 {
                    break;
                }
                let written = metadata.modified().map_or_else(|_| time::now(), time::nanos);
                self.journal.append(store, &transcribe(&bytes[..end], Mark(*inode, offset), written))?;
                offset += end as u64;
            }
            offset = 0;
        }
        Ok(true)
    }
}

fn open(path: &Path) -> Option<(File, u64)> {
    let file = File::open(path).ok()?;
    let inode = file.metadata().ok()?.ino();
    Some((file, inode))
}

/// Init rotates to `x.log.1`, the API server to `x-2026-01-02T03-04-05.006.log`.
fn is_rotated(file: &str, service: &str) -> bool {
    let rest = file.strip_prefix(service).unwrap_or_default().as_bytes();
    rest == b".log.1" || matches!(rest, [b'-', b'0'..=b'9', .., b'.', b'l', b'o', b'g'])
}

/// A line without a time has that of the line before it, or else the time at which the file was `written`.
fn transcribe(bytes: &[u8], mut mark: Mark, written: i64) -> Lines {
    let (mut lines, mut calendar, mut time) = (Lines::default(), Calendar::default(), written);
    for line in bytes.split_inclusive(|byte| *byte == b'\n') {
        mark.1 += line.len() as u64;
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        let (stamp, severity) = heading(line);
        time = calendar.parse(stamp).unwrap_or(time);
        lines.push(time, severity, mark, line);
    }
    lines
}

/// Finds the time and the severity in a line of our services, of containerd or of the audit log.
fn heading(line: &[u8]) -> (&[u8], u8) {
    const STAGE: &[u8] = br#""stageTimestamp":""#;
    let line = match line.first() {
        // Objects in the event may have such a field too, and they come before its own.
        Some(b'{') => memmem::rfind(line, STAGE).map_or(line, |at| &line[at + STAGE.len()..]),
        _ => line.strip_prefix(b"time=\"").unwrap_or(line),
    };
    let mut words = line.split(|byte| b" \"".contains(byte)).filter(|word| !word.is_empty());
    let time = words.next().unwrap_or_default();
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
        let lines = String::from_utf8(transcribe(file.as_bytes(), Mark(10, 8), 7).bytes).unwrap();
        let heads: Vec<_> = lines.lines().map(|line| &line[17..41]).collect();
        let want = ["00.000000007Z stdout F:6", "01.000002000Z stdout F:4", "01.000002000Z stdout F:6"];
        assert_eq!(heads, [&want[..], &["02.500000000Z stdout F:3", "03.000000000Z stdout F:6"]].concat());
        assert!(lines.starts_with("1970-01-01T00:00:00.000000007Z stdout F:6:a:10 no time\n"), "{lines}");
    }
}
