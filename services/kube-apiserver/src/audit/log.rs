//! The audit log file, rotated by size. Backup names and retention match lumberjack, which upstream uses.

use apimachinery::time;
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Rotation and retention limits.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// File size in bytes that triggers rotation.
    pub size: u64,
    /// Number of backups to keep; 0 keeps all.
    pub backups: usize,
    /// Maximum age of backups; zero means no limit.
    pub age: Duration,
}

pub struct Log {
    path: PathBuf,
    limits: Limits,
    open: Mutex<Open>,
}

struct Open {
    file: File,
    size: u64,
}

impl Log {
    /// Opens the log for appending, creates its directory if needed and prunes backups. `-` is standard output.
    pub fn open(path: &Path, limits: Limits) -> io::Result<Self> {
        if path == Path::new("-") {
            let open = Mutex::new(Open { file: io::stdout().as_fd().try_clone_to_owned()?.into(), size: 0 });
            return Ok(Self { path: path.to_owned(), limits: Limits { size: u64::MAX, ..limits }, open });
        }
        std::fs::create_dir_all(directory_of(path))?;
        let log = Self { path: path.to_owned(), limits, open: Mutex::new(Open::at(path)?) };
        log.prune(Timestamp::now())?;
        Ok(log)
    }

    /// Appends a line. If rotation fails, the line is still written and the error is returned.
    pub fn write(&self, line: &[u8]) -> io::Result<()> {
        let mut open = self.open.lock();
        let size = line.len() as u64 + 1;
        let rotated = if open.size > 0 && open.size + size > self.limits.size {
            self.rotate(&mut open, Timestamp::now())
        } else {
            Ok(())
        };
        open.file.write_all(&[line, b"\n"].concat())?;
        open.size += size;
        rotated
    }

    fn rotate(&self, open: &mut Open, mut now: Timestamp) -> io::Result<()> {
        // Two rotations within a millisecond must not overwrite each other.
        while self.backup(now).exists() {
            now += SignedDuration::from_millis(1);
        }
        std::fs::rename(&self.path, self.backup(now))?;
        *open = Open::at(&self.path)?;
        self.prune(now)
    }

    /// Returns the prefix and suffix of backup file names.
    fn affixes(&self) -> (String, String) {
        let stem = self.path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let extension = self.path.extension().map(|e| format!(".{}", e.to_string_lossy())).unwrap_or_default();
        (format!("{stem}-"), extension)
    }

    /// Returns a path such as `audit-2026-01-02T03-04-05.006.log`.
    fn backup(&self, now: Timestamp) -> PathBuf {
        let (start, end) = self.affixes();
        self.path.with_file_name(format!("{start}{}{end}", now.strftime("%Y-%m-%dT%H-%M-%S.%3f")))
    }

    /// Parses the rotation time from a backup's name; `None` for other files.
    fn backup_time(&self, name: &str) -> Option<Timestamp> {
        let (start, end) = self.affixes();
        let (date, clock) = name.strip_prefix(&start)?.strip_suffix(&end)?.split_once('T')?;
        if clock.len() != "03-04-05.006".len() {
            return None;
        }
        time::parse_rfc3339(&format!("{date}T{}Z", clock.replace('-', ":"))).ok()
    }

    /// Removes backups that exceed the count or age limit.
    fn prune(&self, now: Timestamp) -> io::Result<()> {
        let directory = directory_of(&self.path);
        let mut old: Vec<(Timestamp, PathBuf)> = Vec::new();
        for entry in std::fs::read_dir(directory)? {
            let entry = entry?;
            old.extend(self.backup_time(&entry.file_name().to_string_lossy()).map(|when| (when, entry.path())));
        }
        old.sort_by(|a, b| b.cmp(a));
        for (index, (when, path)) in old.iter().enumerate() {
            let many = self.limits.backups > 0 && index >= self.limits.backups;
            let age = Duration::try_from(now.duration_since(*when)).unwrap_or_default();
            let aged = !self.limits.age.is_zero() && age > self.limits.age;
            if many || aged {
                std::fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

impl Open {
    fn at(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().create(true).append(true).mode(0o600).open(path)?;
        let size = file.metadata()?.len();
        Ok(Self { file, size })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    fn names(directory: &Path) -> Vec<String> {
        let entries = std::fs::read_dir(directory).expect("lists").flatten();
        let mut names: Vec<_> = entries.map(|e| e.file_name().to_string_lossy().into_owned()).collect();
        names.sort();
        names
    }

    #[test]
    fn rotation_loses_no_lines() {
        let directory = tempfile::tempdir().expect("a folder");
        let path = directory.path().join("audit.log");
        let log = Log::open(&path, Limits { size: 20, backups: 0, age: Duration::ZERO }).expect("opens");
        for n in 0..8 {
            log.write(format!("line number {n}").as_bytes()).expect("writes");
        }
        log.write(b"a line that is longer than a file may be").expect("writes");
        let mode = std::fs::metadata(&path).expect("facts").permissions().mode() & 0o777;
        assert_eq!(mode, 0o600, "only the owner may read the audit log");
        let names = names(directory.path());
        assert_eq!(names.len(), 9, "backups within one millisecond need distinct names: {names:?}");
        let all: String =
            names.iter().map(|n| std::fs::read_to_string(directory.path().join(n)).expect("reads")).collect();
        assert!((0..8).all(|n| all.contains(&format!("line number {n}\n"))), "{all}");
        assert_eq!(std::fs::read_to_string(&path).expect("reads"), "a line that is longer than a file may be\n");
        let few = Limits { size: 20, backups: 2, age: Duration::ZERO };
        let log = Log::open(&path, few).expect("opens");
        assert_eq!(super::tests::names(directory.path()).len(), 3, "the log and two old ones");
        log.write(b"next").expect("writes");
        let newest = super::tests::names(directory.path()).len();
        assert_eq!(newest, 3, "and no more");
    }

    #[test]
    fn backups_expire_by_the_time_in_their_name() {
        let directory = tempfile::tempdir().expect("a folder");
        let path = directory.path().join("audit.log");
        let now: Timestamp = "2026-01-02T03:04:05.006Z".parse().expect("a time");
        let log = Log::open(&path, Limits { size: 1, backups: 0, age: Duration::from_secs(3600) }).expect("opens");
        assert_eq!(log.backup(now), directory.path().join("audit-2026-01-02T03-04-05.006.log"));
        let kept = [
            "audit-2026-01-02T02-04-05.006.log",
            "audit-2026-01-02.log",
            "audit-notes.log",
            "other-2020-01-01T00-00-00.000.log",
        ];
        let gone = ["audit-2026-01-02T02-04-05.005.log", "audit-2020-01-01T00-00-00.000.log"];
        for name in kept.iter().chain(&gone) {
            std::fs::write(directory.path().join(name), "x").expect("writes");
        }
        log.prune(now).expect("forgets");
        let mut expected: Vec<&str> = kept.iter().copied().chain(["audit.log"]).collect();
        expected.sort_unstable();
        assert_eq!(names(directory.path()), expected);
    }
}
