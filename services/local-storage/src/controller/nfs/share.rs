//! The file operations on a mounted share. They block the thread, and work on any directory.
//!
//! Beside the volumes' directories, a share has two of the provisioner's own:
//!
//! - [`RECORDS`] has a *record* for each volume whose binding has changed, or that has been deleted. A *binding* is a
//!   reclaim policy together with a claim. The record is a file with the latest binding, or with [`DELETED`].
//! - [`TRASH`] has the directories of deleted volumes, each named `TIME-NAME` after the time of its deletion.
//!
//! A pod that mounts the whole share can replace any of these by a symbolic link, so no link is ever followed.

#![expect(clippy::disallowed_methods, reason = "runs on a thread of its own")]

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::path::Path;
use std::time::Duration;

use daemon::Failure;
use daemon::fs::{WriteOptions, write_atomic};
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use linux::path_fd::PathFd;
use nix::errno::Errno;
use nix::sys::statvfs::statvfs;
use tracing::info;

pub const RECORDS: &str = ".corten-records";
pub const TRASH: &str = ".corten-trash";
/// The record of a directory that was moved to the trash. If the directory is in its old place nevertheless, an
/// administrator has moved it back.
const DELETED: &str = "deleted";
const MAX_RECORD_BYTES: u64 = 256;
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";
/// The trash gives way while less than this share of the file system is free.
const MIN_FREE_PERCENT: u64 = 5;

/// What a PersistentVolume says about its binding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Binding {
    /// The binding that was last recorded on the share, as far as the PersistentVolume knows.
    pub recorded: String,
    /// The binding that its spec has now.
    pub current: String,
    pub is_retained: bool,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the directory is kept, because its record on the share says {0:?}, which the PersistentVolume does not know; the \
     store may have been restored. Set the reclaim policy to Retain. To delete the directory, set it to Delete \
     afterwards"
)]
pub struct Outdated(String);

/// Fails if the share knows of a change that the PersistentVolume does not. Retaining a directory is always allowed.
pub fn verify(share: &PathFd, name: &str, binding: &Binding) -> Result<(), Failure> {
    if binding.is_retained || find(share, name)?.is_none() {
        return Ok(());
    }
    match read_record(share, name)? {
        Some(record) if record != binding.recorded && record != binding.current => Err(Outdated(record).into()),
        _ => Ok(()),
    }
}

/// Makes the directory writable for all users, because the kubelet applies no `fsGroup` to NFS volumes.
pub fn create(share: &PathFd, name: &str) -> Result<(), Failure> {
    // A restored store can provision a deleted volume again. The record of that deletion is not about the new data.
    forget_if_gone(share, name)?;
    // The trash is created now, because the share may be full when a volume is deleted.
    share.create_dir(Path::new(TRASH), 0o700)?;
    Ok(share.create_dir(Path::new(name), 0o777)?.set_mode(0o777)?)
}

pub fn record(share: &PathFd, name: &str, binding: &Binding) -> Result<(), Failure> {
    verify(share, name, binding)?;
    write_record(share, name, &binding.current)
}

/// Moves a directory to the trash, or erases it if `retention` is zero. It is no error if the directory is gone.
pub fn delete(
    share: &PathFd,
    name: &str,
    binding: &Binding,
    retention: Duration,
    now: Timestamp,
) -> Result<(), Failure> {
    verify(share, name, binding)?;
    let path = share.path().join(name);
    if retention.is_zero() {
        ignore_missing(fs::remove_dir_all(path))?;
        return forget_if_gone(share, name);
    }
    if find(share, name)?.is_some() {
        let trash = share.create_dir(Path::new(TRASH), 0o700)?;
        let entry = format!("{}-{name}", now.strftime(TIME_FORMAT));
        fs::rename(path, trash.path().join(&entry))?;
        info!("moved the directory {name} to {TRASH}/{entry}");
    }
    // The record is written last. Otherwise an interrupted deletion would look like one that has been undone.
    if list_trash(share)?.iter().any(|deleted| deleted.name == name) {
        write_record(share, name, DELETED)
    } else {
        forget_if_gone(share, name)
    }
}

/// Erases the directories in the trash that have expired, and then the oldest ones while the share is short of space.
pub fn sweep(
    share: &PathFd,
    retention: Duration,
    now: Timestamp,
    is_short_of_space: impl Fn(&PathFd) -> io::Result<bool>,
) -> Result<(), Failure> {
    let Some(trash) = find(share, TRASH)? else { return Ok(()) };
    let mut outcome = Ok(());
    for Deleted { time, name, entry } in list_trash(share)? {
        let age = Duration::try_from(now.duration_since(time)).unwrap_or_default();
        if age < retention && !is_short_of_space(share)? {
            break;
        }
        // A directory that cannot be erased must not keep the others from expiring.
        match ignore_missing(fs::remove_dir_all(trash.path().join(&entry))) {
            Ok(()) => {
                info!("erased the directory {TRASH}/{entry}");
                forget_if_gone(share, &name)?;
            }
            Err(error) => outcome = Err(format!("{entry}: {error}").into()),
        }
    }
    outcome
}

pub fn is_short_of_space(share: &PathFd) -> io::Result<bool> {
    let statistics = statvfs(&share.path())?;
    Ok(statistics.blocks_available() < statistics.blocks() / 100 * MIN_FREE_PERCENT)
}

/// A directory in the trash.
struct Deleted {
    time: Timestamp,
    /// Its name before the deletion.
    name: String,
    /// Its name in the trash.
    entry: String,
}

/// Lists the trash, oldest first. Entries that are not named `TIME-NAME` are not the provisioner's, and are left out.
fn list_trash(share: &PathFd) -> Result<Vec<Deleted>, Failure> {
    let Some(trash) = find(share, TRASH)? else { return Ok(Vec::new()) };
    let mut found = Vec::new();
    for entry in trash.read_dir()? {
        let entry = entry?.file_name().to_string_lossy().into_owned();
        if let Some((time, name)) = entry.split_once('-')
            && let Ok(time) = DateTime::strptime(TIME_FORMAT, time).and_then(|time| Offset::UTC.to_timestamp(time))
        {
            found.push(Deleted { time, name: name.to_owned(), entry });
        }
    }
    found.sort_by_key(|deleted| deleted.time);
    Ok(found)
}

fn read_record(share: &PathFd, name: &str) -> Result<Option<String>, Failure> {
    let path = format!("{RECORDS}/{name}");
    let Some(file) = find(share, &path)? else { return Ok(None) };
    if !file.metadata()?.is_file() {
        return Err(format!("{path} is not a file").into());
    }
    let mut record = Vec::new();
    File::open(file.path())?.take(MAX_RECORD_BYTES).read_to_end(&mut record)?;
    Ok(Some(String::from_utf8_lossy(&record).into_owned()))
}

fn write_record(share: &PathFd, name: &str, record: &str) -> Result<(), Failure> {
    let records = share.create_dir(Path::new(RECORDS), 0o700)?;
    Ok(write_atomic(&records.path().join(name), record.as_bytes(), WriteOptions::PRIVATE.durable())?)
}

/// Removes the record of a directory, unless the directory exists.
fn forget_if_gone(share: &PathFd, name: &str) -> Result<(), Failure> {
    if find(share, name)?.is_none()
        && let Some(records) = find(share, RECORDS)?
    {
        ignore_missing(fs::remove_file(records.path().join(name)))?;
    }
    Ok(())
}

fn find(share: &PathFd, path: &str) -> Result<Option<PathFd>, Failure> {
    match share.entry(Path::new(path)) {
        Err(error) if error.is(Errno::ENOENT) => Ok(None),
        found => Ok(Some(found?)),
    }
}

fn ignore_missing(outcome: io::Result<()>) -> io::Result<()> {
    match outcome {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        outcome => outcome,
    }
}
