//! Service logs. Each service writes to a pipe that PID 1 copies to `/var/log/services/<name>.log`. Two files of at
//! most [`ROTATE_AT`] bytes are kept per service.

use linux::process;
use std::fs::{File, Metadata, OpenOptions};
use std::io::Write;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

/// A log file is moved to `.log.1` at this size.
const ROTATE_AT: u64 = 4 * 1024 * 1024;
/// Bytes read per event loop iteration, so that a noisy service cannot starve the others.
const CHUNK: usize = 64 * 1024;
/// Console lines are truncated to this many bytes.
const MAX_LINE_BYTES: usize = 400;

/// The output of one service. The pipe is reused across restarts, so no output is lost between them.
pub struct Log {
    read: OwnedFd,
    write: OwnedFd,
    file: RotatingFile,
    /// The unterminated last line.
    partial: Vec<u8>,
}

impl Log {
    /// Creates the pipe. The file is created on first output.
    pub fn new(dir: &Path, service: &str) -> linux::Result<Log> {
        let (read, write) = process::output_pipe()?;
        Ok(Log { read, write, file: RotatingFile::new(dir.join(format!("{service}.log"))), partial: Vec::new() })
    }

    /// Duplicates the write end of the pipe.
    pub fn writer(&self) -> std::io::Result<OwnedFd> {
        self.write.try_clone()
    }

    /// Carries the log over if another file system has been mounted in place of the one that holds it.
    pub fn follow_mount(&mut self) {
        let device = |metadata: std::io::Result<Metadata>| metadata.map(|metadata| metadata.dev()).ok();
        let current = device(self.file.path.metadata());
        if let Some((file, size)) = self.file.open.take_if(|(file, _)| device(file.metadata()) != current) {
            let mut bytes = vec![0; size as usize];
            if file.read_exact_at(&mut bytes, 0).is_ok() {
                self.file.append(&bytes);
            }
        }
    }

    /// Copies available output to the file and returns the complete lines that match `wanted`.
    pub fn pump(&mut self, wanted: impl Fn(&str) -> bool) -> Vec<String> {
        let mut chunk = vec![0; CHUNK];
        let Ok(Some(length)) = process::read_available(&self.read, &mut chunk) else { return Vec::new() };
        let bytes = &chunk[..length];
        self.file.append(bytes);
        complete_lines(&mut self.partial, bytes).into_iter().filter(|line| wanted(line)).collect()
    }
}

impl AsFd for Log {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.read.as_fd()
    }
}

/// Selects the lines of machined that go to the console: warnings, errors, panics and lines tagged `console:`.
pub fn is_important(line: &str) -> bool {
    [" WARN ", " ERROR ", " console: ", "panicked at"].iter().any(|mark| line.contains(mark))
}

/// Splits output into lines. `partial` carries an unterminated line over to the next call.
pub fn complete_lines(partial: &mut Vec<u8>, bytes: &[u8]) -> Vec<String> {
    let mut lines = Vec::new();
    for &byte in bytes {
        match byte {
            b'\n' => lines.push(String::from_utf8_lossy(&std::mem::take(partial)).into_owned()),
            _ if partial.len() < MAX_LINE_BYTES => partial.push(byte),
            _ => {}
        }
    }
    lines
}

pub struct RotatingFile {
    path: PathBuf,
    open: Option<(File, u64)>,
}

impl RotatingFile {
    pub fn new(path: PathBuf) -> RotatingFile {
        RotatingFile { path, open: None }
    }

    /// Drops the output if it cannot be written: a full disk must not block a service.
    pub fn append(&mut self, bytes: &[u8]) {
        if self.open.as_ref().is_some_and(|(_, size)| size + bytes.len() as u64 > ROTATE_AT) {
            self.open = None;
            let _ = std::fs::rename(&self.path, self.path.with_extension("log.1"));
        }
        if self.open.is_none() {
            self.open =
                OpenOptions::new().create(true).read(true).append(true).open(&self.path).ok().and_then(|file| {
                    let size = file.metadata().ok()?.len();
                    Some((file, size))
                });
        }
        if let Some((file, size)) = &mut self.open {
            match file.write_all(bytes) {
                Ok(()) => *size += bytes.len() as u64,
                Err(_) => self.open = None,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partial_lines_are_reassembled() {
        let mut partial = Vec::new();
        assert_eq!(complete_lines(&mut partial, b"one\ntw"), ["one"]);
        assert_eq!(complete_lines(&mut partial, b"o\n\nthree"), ["two", ""]);
        assert_eq!(complete_lines(&mut partial, &[b'x'; 1000]), Vec::<String>::new());
        assert_eq!(complete_lines(&mut partial, b"\n")[0].len(), MAX_LINE_BYTES);
    }

    #[test]
    fn a_log_follows_its_directory() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = Log::new(dir.path(), "x").unwrap();
        let path = dir.path().join("x.log");
        log.file.append(b"early\n");
        log.follow_mount();
        std::fs::remove_file(&path).unwrap();
        log.follow_mount();
        log.file.append(b"late\n");
        assert_eq!(std::fs::read(path).unwrap(), b"early\nlate\n");
    }

    #[test]
    fn output_is_kept_and_rotated() {
        let dir = std::env::temp_dir().join(format!("corten-logs-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let mut log = Log::new(&dir, "x").unwrap();
        File::from(log.writer().unwrap()).write_all(b"a WARN b\nquiet\n").unwrap();
        assert_eq!(log.pump(is_important), ["a WARN b"]);
        assert!(log.pump(is_important).is_empty(), "an empty pipe does not block");
        log.file.append(&vec![b'y'; usize::try_from(ROTATE_AT).unwrap()]);
        log.file.append(b"z");
        assert_eq!(std::fs::read(dir.join("x.log")).unwrap(), b"z");
        assert!(dir.join("x.log.1").exists());
        std::fs::remove_dir_all(dir).unwrap();
    }
}
