//! Streams the log files of services, following them across rotation, and the kernel's log.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use daemon::fs::{Events, Watcher};
use daemon::task::BlockingQueue;
use tokio::io::Interest;
use tokio::sync::mpsc::Sender;

const CHUNK: usize = 64 * 1024;

/// Orders all access to log files, so that readers of a hung disk occupy only one thread.
static LOG_FILES: BlockingQueue = BlockingQueue::new();

/// A sink for log chunks. An error ends the stream.
pub(crate) type Out = Sender<io::Result<Vec<u8>>>;

/// Sends the last `tail_lines` of a log. If `tail_lines` is 0, sends the whole log, including rotated files. With
/// `follow`, keeps sending new output across rotation, like `tail -F`.
pub(crate) async fn send_file(path: PathBuf, tail_lines: usize, follow: bool, out: Out) {
    if let Err(error) = try_send_file(&path, tail_lines, follow, &out).await {
        let _ = out.send(Err(error)).await;
    }
}

pub(crate) async fn exists(path: &Path) -> bool {
    let path = path.to_owned();
    LOG_FILES.run(move || path.exists()).await
}

/// Opens a file, and moves to the position that `start` selects.
async fn open(
    path: &Path,
    start: impl FnOnce(&mut File) -> io::Result<SeekFrom> + Send + 'static,
) -> io::Result<Arc<File>> {
    let path = path.to_owned();
    let open = move || {
        let mut file = File::open(path)?;
        let position = start(&mut file)?;
        file.seek(position)?;
        Ok(Arc::new(file))
    };
    LOG_FILES.run(open).await
}

async fn open_at_start(path: &Path) -> io::Result<Arc<File>> {
    open(path, |_| Ok(SeekFrom::Start(0))).await
}

/// Does the work of [`send_file`], but returns an error instead of sending it.
async fn try_send_file(path: &Path, tail_lines: usize, follow: bool, out: &Out) -> io::Result<()> {
    if tail_lines > 0 {
        let current = open(path, move |file| tail_start(file, tail_lines).map(SeekFrom::Start)).await?;
        return send_rest(path, current, follow, out).await;
    }
    let owned_path = path.to_owned();
    for old in LOG_FILES.run(move || rotated(&owned_path)).await? {
        // Rotation may delete the oldest file at any time.
        if let Ok(old) = open_at_start(&old).await
            && !drain(&old, out).await?
        {
            return Ok(());
        }
    }
    send_rest(path, open_at_start(path).await?, follow, out).await
}

/// Follows a log from this offset until `out` is closed, first waiting for it to exist. After an error, it resumes at
/// the end of the log.
pub(crate) async fn follow_from(path: PathBuf, offset: u64, out: Out) {
    let path = &path;
    let out = &out;
    let mut start = SeekFrom::Start(offset);
    let follow = || {
        // Only the first attempt starts at `offset`.
        let start = std::mem::replace(&mut start, SeekFrom::End(0));
        async move {
            daemon::fs::wait_until_exists(path).await?;
            let file = open(path, move |_| Ok(start)).await?;
            let keeps_following = true;
            send_rest(path, file, keeps_following, out).await
        }
    };
    crate::host::retry::until_ok(&format!("following {}", path.display()), follow).await;
}

/// Sends `current` from its position to its end. With `follow`, then sends whatever is added to the log at `path`.
async fn send_rest(path: &Path, mut current: Arc<File>, follow: bool, out: &Out) -> io::Result<()> {
    if !follow {
        return drain(&current, out).await.map(drop);
    }
    loop {
        // Watch the path and look for a new file before reading, so that no write or rotation loses a line.
        let (watcher, latest) = tokio::select! {
            opened = watch_and_open(path) => opened?,
            () = out.closed() => return Ok(()),
        };
        if !drain(&current, out).await? {
            return Ok(());
        }
        if !is_same_file(&current, &latest)? {
            current = latest;
            continue;
        }
        tokio::select! {
            woken = watcher.changed() => woken?,
            () = out.closed() => return Ok(()),
        }
    }
}

/// Watches and opens the file that is at `path` now. Waits while the path is missing, as it briefly is during rotation.
async fn watch_and_open(path: &Path) -> io::Result<(Watcher, Arc<File>)> {
    loop {
        daemon::fs::wait_until_exists(path).await?;
        let attempt = async { io::Result::Ok((Watcher::new(path, Events::Any)?, open_at_start(path).await?)) };
        match attempt.await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => return result,
        }
    }
}

/// Lists rotated files, oldest first: `x.log.1` for services, `x-2026-01-02T03-04-05.006.log` for the audit log.
fn rotated(path: &Path) -> io::Result<Vec<PathBuf>> {
    let stem = path.file_stem().unwrap_or_default().to_string_lossy();
    let is_older = |name: &str| {
        let rest = name.strip_prefix(stem.as_ref());
        rest == Some(".log.1")
            || rest
                .and_then(|rest| rest.strip_prefix('-'))
                .is_some_and(|time| time.starts_with(|first: char| first.is_ascii_digit()) && time.ends_with(".log"))
    };
    let mut names = Vec::new();
    for entry in path.parent().unwrap_or(Path::new("/")).read_dir()? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.retain(|name| is_older(name));
    names.sort();
    Ok(names.into_iter().map(|name| path.with_file_name(name)).collect())
}

fn is_same_file(a: &File, b: &File) -> io::Result<bool> {
    let a = a.metadata()?;
    let b = b.metadata()?;
    Ok(a.ino() == b.ino() && a.dev() == b.dev())
}

/// Sends the rest of a file. Returns false if the receiver is gone.
async fn drain(file: &Arc<File>, out: &Out) -> io::Result<bool> {
    loop {
        let file = file.clone();
        let read = move || {
            let mut chunk = vec![0; CHUNK];
            let length = (&*file).read(&mut chunk)?;
            chunk.truncate(length);
            io::Result::Ok(chunk)
        };
        let chunk = LOG_FILES.run(read).await?;
        if chunk.is_empty() {
            return Ok(true);
        }
        if out.send(Ok(chunk)).await.is_err() {
            return Ok(false);
        }
    }
}

/// Scans backwards for the offset of the last `lines` lines.
fn tail_start(file: &mut File, lines: usize) -> io::Result<u64> {
    let mut end = file.metadata()?.len();
    // The tail starts after the line break that precedes its first line, so one extra break has to be found. If the
    // file does not end with a line break, its last line has no break to count, and the loop subtracts one.
    let mut breaks_to_find = lines + 1;
    let mut is_last_chunk = true;
    while end > 0 {
        let start = end.saturating_sub(CHUNK as u64);
        let mut chunk = vec![0; usize::try_from(end - start).unwrap_or(CHUNK)];
        file.seek(SeekFrom::Start(start))?;
        file.read_exact(&mut chunk)?;
        if is_last_chunk && chunk.last() != Some(&b'\n') {
            breaks_to_find -= 1;
        }
        is_last_chunk = false;
        for (i, _) in chunk.iter().enumerate().rev().filter(|(_, b)| **b == b'\n') {
            breaks_to_find -= 1;
            if breaks_to_find == 0 {
                return Ok(start + i as u64 + 1);
            }
        }
        end = start;
    }
    Ok(0)
}

/// Sends the kernel's log from its beginning.
pub(crate) async fn send_kernel(follow: bool, out: Out) {
    if let Err(error) = try_send_kernel(follow, &out).await {
        let _ = out.send(Err(error)).await;
    }
}

/// Does the work of [`send_kernel`], but returns an error instead of sending it.
async fn try_send_kernel(follow: bool, out: &Out) -> io::Result<()> {
    let device = std::fs::OpenOptions::new().read(true).custom_flags(nix::libc::O_NONBLOCK).open("/dev/kmsg")?;
    let device = daemon::fs::register(OwnedFd::from(device), Interest::READABLE)?;
    // Each read returns one record of at most this size.
    let mut record = [0u8; 8192];
    loop {
        match nix::unistd::read(device.get_ref(), &mut record) {
            Ok(0) => return Ok(()),
            Ok(n) => {
                let line = kernel_line(&String::from_utf8_lossy(&record[..n]));
                if out.send(Ok(line.into_bytes())).await.is_err() {
                    return Ok(());
                }
            }
            // Unread records were overwritten. Continue with the oldest remaining one.
            Err(nix::errno::Errno::EPIPE) => {}
            Err(nix::errno::Errno::EAGAIN) if follow => {
                tokio::select! {
                    ready = device.readable() => ready?.clear_ready(),
                    () = out.closed() => return Ok(()),
                }
            }
            Err(nix::errno::Errno::EAGAIN) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
    }
}

/// Formats a record of /dev/kmsg as dmesg does. The record's third field is the time in microseconds, so
/// `6,339,5140900,-;text\n SUBSYSTEM=..` becomes `[    5.140900] text`.
fn kernel_line(record: &str) -> String {
    let (head, text) = record.split_once(';').unwrap_or(("", record));
    let micros: u64 = head.split(',').nth(2).and_then(|t| t.parse().ok()).unwrap_or(0);
    let text = text.lines().next().unwrap_or_default();
    format!("[{:>5}.{:06}] {text}\n", micros / 1_000_000, micros % 1_000_000)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn kernel_records_read_like_dmesg() {
        assert_eq!(kernel_line("6,339,5140900,-;NET: Registered\n SUBSYSTEM=x\n"), "[    5.140900] NET: Registered\n");
        assert_eq!(kernel_line("no header"), "[    0.000000] no header\n");
    }

    #[test]
    fn the_tail_is_found_from_the_end() {
        let long = "x".repeat(CHUNK);
        let long_case = format!("a\n{long}\nb\n");
        for (text, lines, expected) in [
            ("a\nb\nc\n", 2, "b\nc\n"),
            ("a\nb\nc", 2, "b\nc"),
            ("a\n", 5, "a\n"),
            ("", 3, ""),
            (long_case.as_str(), 1, "b\n"),
        ] {
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(text.as_bytes()).unwrap();
            let start = tail_start(&mut file, lines).unwrap();
            assert_eq!(&text[usize::try_from(start).unwrap()..], expected, "{lines} of {text:.20?}");
        }
    }

    #[tokio::test]
    async fn older_files_come_first() {
        let dir = tempfile::tempdir().unwrap();
        // The digits give the expected order. The files that contain "x" do not belong to the log.
        for (name, text) in [
            ("audit.log", "4"),
            ("audit-2026-01-02T03-04-05.006.log", "3"),
            ("audit-2025-12-31T03-04-05.006.log", "2"),
            ("audit-notes.log", "x"),
            ("auditor.log", "x"),
        ] {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        for (tail_lines, expected) in [(0, "234"), (1, "4")] {
            let (sender, mut receiver) = tokio::sync::mpsc::channel(4);
            let follow = false;
            send_file(dir.path().join("audit.log"), tail_lines, follow, sender).await;
            let mut text = Vec::new();
            while let Some(chunk) = receiver.recv().await {
                text.extend(chunk.unwrap());
            }
            assert_eq!(String::from_utf8(text).unwrap(), expected);
        }
    }

    #[tokio::test]
    async fn follow_continues_after_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.log");
        std::fs::write(&path, "one\n").unwrap();
        let (sender, mut receiver) = tokio::sync::mpsc::channel(4);
        let tail_lines = 0;
        let follow = true;
        tokio::spawn(send_file(path.clone(), tail_lines, follow, sender));
        let mut next = async || String::from_utf8(receiver.recv().await.unwrap().unwrap()).unwrap();
        assert_eq!(next().await, "one\n");
        File::options().append(true).open(&path).unwrap().write_all(b"two\n").unwrap();
        assert_eq!(next().await, "two\n");
        std::fs::rename(&path, dir.path().join("x.log.1")).unwrap();
        std::fs::write(dir.path().join("new"), "three\n").unwrap();
        std::fs::rename(dir.path().join("new"), &path).unwrap();
        assert_eq!(next().await, "three\n");
    }

    #[tokio::test]
    async fn follow_waits_while_a_rotation_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.log");
        std::fs::write(&path, "one\n").unwrap();
        let file = open_at_start(&path).await.unwrap();
        std::fs::rename(&path, dir.path().join("x.log.1")).unwrap();
        let (sender, mut receiver): (Out, _) = tokio::sync::mpsc::channel(4);
        let follow = true;
        let finish_rotation = async {
            std::fs::write(&path, "two\n").unwrap();
            for expected in ["one\n", "two\n"] {
                assert_eq!(receiver.recv().await.unwrap().unwrap(), expected.as_bytes());
            }
        };
        // The follower is polled first, so it finds the path missing.
        tokio::select! {
            biased;
            result = send_rest(&path, file, follow, &sender) => panic!("the stream ended: {result:?}"),
            () = finish_rotation => {}
        }
    }
}
