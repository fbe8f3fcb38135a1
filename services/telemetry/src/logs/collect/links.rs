//! Adds the log files of containers to the log store, as hard links.
//!
//! Nothing is read or copied. The links keep the files alive when the kubelet rotates or compresses them, or deletes
//! the pod. The files of one container form a *stream*, in which each file is a *segment*. A segment is *released* once
//! the kubelet has removed its own link.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::DirEntry;
use std::io;
use std::os::unix::fs::{DirEntryExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use daemon::fs::{Watcher, WriteOptions, with_path, write_atomic};

use crate::logs::store::{Origin, POD_METADATA_FILE, PodMetadata, Released, Segment, Store, Stream, entries};
use crate::pods::{Pod, Pods};

/// How long the container runtime may still write to a rotated file after it has created the next one.
const ROTATION_GRACE_PERIOD: Duration = Duration::from_millis(500);

pub struct Links {
    /// The kubelet's directory of pod logs.
    root: PathBuf,
    /// Maps the ID of a stream to the version of its pod from which the stored metadata was taken.
    stored_pods: HashMap<u64, Weak<Pod>>,
}

impl Links {
    pub fn new(root: PathBuf) -> Self {
        Links { root, stored_pods: HashMap::new() }
    }

    /// Links new files, and marks those that the kubelet has removed as released. It also adds each directory to
    /// `watcher`. The scan continues after an error, and returns the first error at the end.
    pub fn scan(&self, store: &Store, watcher: &Watcher) -> io::Result<()> {
        let mut first_error = None;
        let mut record_error = |result: io::Result<()>, path: &Path| {
            // NotFound is ignored, because the removal of a file triggers another scan.
            if let Err(error) = result
                && error.kind() != io::ErrorKind::NotFound
                && first_error.is_none()
            {
                first_error = Some(with_path(path)(error));
            }
        };
        let mut present_inodes = HashSet::new();
        for (pod, directory) in entries(&self.root).map(|(name, entry)| (name, entry.path())) {
            record_error(watcher.add(&directory), &directory);
            for (container, directory) in entries(&directory).map(|(name, entry)| (name, entry.path())) {
                let Some(origin) = Origin::container(&pod, &container) else { continue };
                record_error(watcher.add(&directory), &directory);
                let files = log_files(&directory);
                present_inodes.extend(files.iter().map(|file| file.ino()));
                let linked =
                    files.iter().try_for_each(|file| link(store, &store.stream(&origin), &file.path(), file.ino()));
                record_error(linked, &directory);
            }
        }
        release_removed_files(store, &present_inodes);
        match first_error {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Stores the labels and owners of the current pods next to their logs, for queries after the pods are gone.
    pub fn store_pod_metadata(&mut self, store: &Store, pods: &Pods) -> io::Result<()> {
        // Forget the pod versions that have been replaced or deleted.
        self.stored_pods.retain(|_, pod| pod.strong_count() > 0);
        for stream in store.streams() {
            let Origin::Container { uid, .. } = &*stream.origin else { continue };
            let Some(pod) = pods.get(uid) else { continue };
            if stream.segments.lock().is_empty() {
                continue;
            }
            // Each version of a pod has its own `Arc`, so equal pointers mean that this version is already stored.
            if self.stored_pods.get(&stream.id).is_some_and(|known| known.ptr_eq(&Arc::downgrade(&pod))) {
                continue;
            }
            let metadata =
                PodMetadata { labels: pod.labels.clone(), owner: pod.owner.clone(), workload: pod.workload.clone() };
            let text = serde_json::to_vec(&metadata)?;
            let path = stream.directory().join(POD_METADATA_FILE);
            if !std::fs::read(&path).is_ok_and(|written| written == text) {
                write_atomic(&path, &text, WriteOptions::PRIVATE).map_err(with_path(&path))?;
                store.mark_metadata_changed(&stream);
            }
            self.stored_pods.insert(stream.id, Arc::downgrade(&pod));
        }
        Ok(())
    }
}

/// Lists the uncompressed log files of a container, oldest first.
fn log_files(directory: &Path) -> Vec<DirEntry> {
    let mut sorted = BTreeMap::new();
    for (name, entry) in entries(directory) {
        if entry.file_type().is_ok_and(|kind| kind.is_file())
            && let Some(sort_key) = order(&name)
        {
            sorted.insert((sort_key, name), entry);
        }
    }
    sorted.into_values().collect()
}

/// Marks the segments of containers as released if the kubelet has removed their files.
fn release_removed_files(store: &Store, present_inodes: &HashSet<u64>) {
    let is_missing = |segment: &Segment| segment.released.is_none() && !present_inodes.contains(&segment.inode);
    for stream in store.streams().iter().filter(|stream| matches!(*stream.origin, Origin::Container { .. })) {
        for segment in stream.segments().into_iter().filter(is_missing) {
            match stream.path(segment.id).metadata() {
                // The kubelet still has its link, so the file was not removed. The directory listing can miss a file
                // that is being renamed.
                Ok(metadata) if metadata.nlink() > 1 => {}
                Ok(metadata) => stream.update(segment.id, |known| known.released = Some(Released::of(&metadata))),
                // The store's own link cannot be read, so forget the segment.
                Err(_) => stream.segments.lock().retain(|known| known.id != segment.id),
            }
        }
    }
}

/// Adds a file to a stream as its next segment, unless the stream has it already.
fn link(store: &Store, stream: &Stream, path: &Path, inode: u64) -> io::Result<()> {
    if stream.segments.lock().iter().any(|segment| segment.inode == inode) {
        return Ok(());
    }
    let id = store.prepare_segment(stream)?;
    let link_path = stream.path(id);
    std::fs::hard_link(path, &link_path)?;
    if link_path.metadata()?.ino() != inode {
        // The file was rotated after the listing, so the link points to its successor. `scan` ignores NotFound, and the
        // next scan links both files in the right order.
        std::fs::remove_file(link_path)?;
        return Err(io::ErrorKind::NotFound.into());
    }
    stream.segments.lock().push(Segment {
        id,
        inode,
        start: 0,
        previous_complete_at: Instant::now() + ROTATION_GRACE_PERIOD,
        released: None,
    });
    stream.version.increment();
    Ok(())
}

/// Returns the sort key of a log file, or `None` for any other file.
///
/// Files are sorted by the container's restart count, `ATTEMPT`. The current file `ATTEMPT.log` comes after the rotated
/// files `ATTEMPT.log.TIME`. Compressed files are skipped, because they were linked before they were compressed.
fn order(name: &str) -> Option<(u64, bool, String)> {
    let (attempt, time) = name.split_once(".log")?;
    if !time.bytes().all(|byte| byte.is_ascii_digit() || b".-".contains(&byte)) {
        return None;
    }
    let is_current = time.is_empty();
    Some((attempt.parse().ok()?, is_current, time.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_ordered_by_attempt_and_rotation() {
        let names = ["2.log.20260101-000000", "2.log.20260102-000000", "2.log", "10.log"];
        assert!(names.map(|name| order(name).unwrap()).is_sorted());
        assert_eq!(["0.log.20260101-000000.gz", "0.log.20260101-000000.tmp", "x.log"].map(order), [None, None, None]);
    }
}
