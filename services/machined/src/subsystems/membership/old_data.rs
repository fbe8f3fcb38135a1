//! Names and lists the old data directories of the store (Corten's etcd), which a restore sets aside instead of
//! deleting them. Each is a sibling of the directory in use, and is called `store.PREFIX-MILLISECONDS`.

use std::path::{Path, PathBuf};

use jiff::Timestamp;
use machine_api::v1::StoreBackup;

use crate::machine::Paths;
use crate::subsystems::services::args::STORE_DATA;

/// The prefix of data that a restore has replaced.
pub(crate) const BEFORE: &str = "before";
/// The prefix of data that was replaced when a restore was undone.
pub(crate) const UNDONE: &str = "undone";

pub(crate) fn new_name(prefix: &str) -> String {
    format!("{prefix}-{}", Timestamp::now().as_millisecond())
}

pub(crate) fn path(paths: &Paths, name: &str) -> PathBuf {
    paths.at(STORE_DATA).with_extension(name)
}

/// Lists the old directories that hold a database, beginning with the oldest. This call blocks the thread.
pub(crate) fn list(paths: &Paths) -> std::io::Result<Vec<StoreBackup>> {
    let describe = |directory: PathBuf| {
        let name = directory.extension()?.to_str()?.to_owned();
        let (_prefix, millis) = name.split_once('-')?;
        let time = Timestamp::from_millisecond(millis.parse().ok()?).ok()?;
        // The directory must be named `store.NAME`. A database is recognized by its subdirectory `member`.
        let is_data = directory == path(paths, &name) && directory.join("member").exists();
        if !is_data {
            return None;
        }
        let place = Path::new(STORE_DATA).with_extension(&name).display().to_string();
        Some((time, StoreBackup { name, time: apimachinery::time::rfc3339(time), place }))
    };
    let mut found = Vec::new();
    let parent = paths.at(STORE_DATA).with_file_name("");
    for entry in std::fs::read_dir(parent)? {
        found.extend(describe(entry?.path()));
    }
    found.sort_by_key(|(time, _)| *time);
    Ok(found.into_iter().map(|(_, backup)| backup).collect())
}
