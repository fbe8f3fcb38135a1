//! Reads the logs that the kernel has saved in pstore when it panicked.
//!
//! pstore is a file system on a small store of the firmware: ACPI's ERST, or else EFI variables. The kernel saves the
//! end of its log there as a *dump*. A dump is split into files, each of which begins with a header such as
//! `Panic#1 Part2`. Part 1 has the newest lines. The store is small, so the files must be deleted after they are read.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use linux::mount::{self, MsFlags};

pub(super) const DIRECTORY: &str = "/sys/fs/pstore";
/// The most that is kept of a dump. The kernel saves about 10 KiB, or 30 KiB if the store holds compressed files.
const MAX_TRACE_BYTES: usize = 32 << 10;

/// A file of pstore.
#[derive(Debug)]
pub(super) struct Record {
    pub(super) path: PathBuf,
    written: SystemTime,
    text: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Panic {
    /// The kernel's own reason, such as `Fatal exception`.
    pub(super) message: String,
    /// The time since boot of the last line.
    pub(super) uptime_seconds: Option<u64>,
    /// The end of the kernel's log.
    pub(super) trace: String,
}

/// Mounts pstore unless it is mounted. This call blocks the thread.
#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
pub(super) fn mount(directory: &Path) -> linux::Result<()> {
    if mount::is_mount_point(directory)? {
        return Ok(());
    }
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    mount::mount_dir("pstore", directory, "pstore", flags, None)
}

/// Reads the files that the kernel has written when it panicked. This call blocks the thread.
///
/// After a fatal machine check, ERST also has a binary record of it. The dump has the same registers as text, so that
/// record is only read in order to be deleted.
pub(super) fn read(directory: &Path) -> Vec<Record> {
    let read_one = |entry: fs::DirEntry| {
        let written = entry.metadata().ok()?.modified().ok()?;
        let text = String::from_utf8_lossy(&fs::read(entry.path()).ok()?).into_owned();
        Some(Record { path: entry.path(), written, text })
    };
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let is_of_panic = |name: &str| name.starts_with("dmesg-") || name.starts_with("mce-");
    entries.filter(|entry| is_of_panic(&entry.file_name().to_string_lossy())).filter_map(read_one).collect()
}

/// Puts the dumps of panics together, oldest first. The dump of an oops is left out: the kernel panics after an oops,
/// and the dump of that panic has the same lines.
pub(super) fn panics(records: &[Record]) -> Vec<Panic> {
    let mut parts: Vec<(SystemTime, u32, &str)> = Vec::new();
    for record in records {
        if let Some((number, body)) = part_of_panic(&record.text) {
            parts.push((record.written, number, body));
        }
    }
    // A boot has at most one panic, whose parts are written in ascending order. A number that repeats therefore begins
    // the dump of a later boot.
    parts.sort_unstable();
    let mut dumps: Vec<BTreeMap<u32, &str>> = Vec::new();
    for (_, number, body) in parts {
        if dumps.last().is_none_or(|dump| dump.contains_key(&number)) {
            dumps.push(BTreeMap::new());
        }
        if let Some(dump) = dumps.last_mut() {
            dump.insert(number, body);
        }
    }
    dumps.iter().map(assemble).collect()
}

/// Returns the number of the part and its lines, if the text is a part of a panic's dump.
fn part_of_panic(text: &str) -> Option<(u32, &str)> {
    let (header, body) = text.split_once('\n')?;
    let (_, number) = header.strip_prefix("Panic#")?.split_once(" Part")?;
    Some((number.parse().ok()?, body))
}

fn assemble(parts: &BTreeMap<u32, &str>) -> Panic {
    let lines: Vec<&str> = parts.values().rev().flat_map(|body| body.lines()).map(without_level).collect();
    let reason = lines.iter().find_map(|line| line.split_once("Kernel panic - not syncing: "));
    let message = reason.map_or("the saved log does not have the reason", |(_, reason)| reason.trim()).to_owned();
    let uptime_seconds = lines.iter().rev().copied().find_map(seconds);
    let mut trace = lines.join("\n") + "\n";
    let excess = trace.floor_char_boundary(trace.len().saturating_sub(MAX_TRACE_BYTES));
    trace.replace_range(..excess, "");
    Panic { message, uptime_seconds, trace }
}

/// Removes the log level, such as `<4>`, from the start of a line.
fn without_level(line: &str) -> &str {
    line.strip_prefix('<').and_then(|rest| rest.split_once('>')).map_or(line, |(_, rest)| rest)
}

/// Reads the whole seconds of a line that begins like `[   12.345678]`.
fn seconds(line: &str) -> Option<u64> {
    line.strip_prefix('[')?.split_once('.')?.0.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn record(second: u64, text: &str) -> Record {
        Record {
            path: PathBuf::new(),
            written: SystemTime::UNIX_EPOCH + Duration::from_secs(second),
            text: text.into(),
        }
    }

    #[test]
    fn parts_are_joined_in_order_and_the_panics_of_two_boots_are_kept_apart() {
        let records = [
            record(900, "Panic#1 Part1\n<0>[    3.5] Kernel panic - not syncing: Attempted to kill init!\n"),
            record(101, "Panic#2 Part2\n<4>[   70.1] BUG: kernel NULL pointer dereference\n"),
            record(100, "Panic#2 Part1\n<0>[   71.2] Kernel panic - not syncing: Fatal exception\n<0>[   72.0] end\n"),
            record(99, "Oops#1 Part1\n<4>[   70.1] BUG: kernel NULL pointer dereference\n"),
            record(98, "\u{fffd} a file that the kernel could not decompress"),
        ];
        let found = panics(&records);
        let summary: Vec<_> = found.iter().map(|panic| (panic.message.as_str(), panic.uptime_seconds)).collect();
        assert_eq!(summary, [("Fatal exception", Some(72)), ("Attempted to kill init!", Some(3))]);
        let trace = "[   70.1] BUG: kernel NULL pointer dereference\n\
                     [   71.2] Kernel panic - not syncing: Fatal exception\n[   72.0] end\n";
        assert_eq!(found[0].trace, trace);
    }

    #[test]
    fn only_the_end_of_a_long_dump_is_kept() {
        let found = panics(&[record(1, &format!("Panic#1 Part1\n{}\nlast", "x".repeat(MAX_TRACE_BYTES)))]);
        assert_eq!(found[0].trace.len(), MAX_TRACE_BYTES);
        assert!(found[0].trace.ends_with("x\nlast\n"));
    }

    #[test]
    fn only_the_files_of_panics_are_read() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["dmesg-erst-1", "mce-erst-2", "pmsg-ramoops-0"] {
            fs::write(directory.path().join(name), name).unwrap();
        }
        let mut texts: Vec<String> = read(directory.path()).into_iter().map(|record| record.text).collect();
        texts.sort_unstable();
        assert_eq!(texts, ["dmesg-erst-1", "mce-erst-2"]);
    }
}
