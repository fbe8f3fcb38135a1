//! Room for the host paths of pods beside the read-only system.

use crate::step::Outcome;
use disk_layout::host_paths;
use linux::mount::{self, MsFlags};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path;

const ETC: &str = "/etc";

/// Puts a tmpfs on /etc, and mounts the image's entries in it again.
///
/// Unlike with an overlay, they stay read-only and verified, and nothing from the data disk affects a boot.
pub fn open_etc() -> Outcome {
    let failed = |error| linux::Error::new("populate", ETC, error);
    // The descriptor still leads to the image's directory once that is covered.
    let covered = File::open(ETC).map_err(failed)?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    mount::mount_dir("tmpfs", Path::new(ETC), "tmpfs", flags, Some("mode=0755,size=16m"))?;
    let entries: Vec<_> =
        fs::read_dir(format!("/proc/self/fd/{}", covered.as_raw_fd())).and_then(Iterator::collect).map_err(failed)?;
    entries.iter().try_for_each(show_again).map_err(failed)?;
    Ok(format!("{} entries of the image", entries.len()))
}

fn show_again(entry: &fs::DirEntry) -> io::Result<()> {
    let target = Path::new(ETC).join(entry.file_name());
    match entry.file_type()? {
        kind if kind.is_symlink() => return std::os::unix::fs::symlink(fs::read_link(entry.path())?, target),
        kind if kind.is_dir() => fs::create_dir(&target)?,
        _ => fs::write(&target, "")?,
    }
    mount::bind(&entry.path(), &target).map_err(io::Error::other)
}

/// Creates the directories on the data disk. Existing ones keep the modes that pods gave them.
pub fn make_directories() -> linux::Result<()> {
    let mut all = host_paths::LINKED.iter().map(|(_, directory)| *directory).chain([host_paths::ETC]);
    all.try_for_each(|path| fs::create_dir_all(path).map_err(|error| linux::Error::new("mkdir", path, error)))
}
