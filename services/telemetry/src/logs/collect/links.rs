//! Hard-links the runtime's log files into the store. That reads and copies nothing, and the links outlive rotation,
//! compression and the pod.

use std::collections::{HashMap, HashSet};
use std::io;
use std::os::unix::fs::{DirEntryExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use daemon::fs::{Watcher, WriteOptions, with_path, write_atomic};

use crate::logs::store::{DESCRIPTION, Description, Origin, Released, Segment, Store, Stream, entries};
use crate::pods::{Pod, Pods};

/// How long the runtime may still write to a rotated file after it has made the next one.
const HANDOVER: Duration = Duration::from_millis(500);

pub struct Links {
    root: PathBuf,
    /// By stream, the state of its pod that has been written down.
    described: HashMap<u64, Weak<Pod>>,
}

impl Links {
    pub fn new(root: PathBuf) -> Self {
        Links { root, described: HashMap::new() }
    }

    /// Links new files, and releases those that the kubelet has removed. Returns the first error, after doing the rest.
    pub fn scan(&self, store: &Store, watcher: &Watcher) -> io::Result<()> {
        let mut outcome = Ok(());
        let mut note = |result: io::Result<()>, path: &Path| {
            // Whatever vanishes meanwhile causes another scan.
            if outcome.is_ok() && result.as_ref().is_err_and(|error| error.kind() != io::ErrorKind::NotFound) {
                outcome = result.map_err(with_path(path));
            }
        };
        let mut present = HashSet::new();
        for (pod, directory) in entries(&self.root).map(|(name, entry)| (name, entry.path())) {
            note(watcher.add(&directory), &directory);
            for (container, directory) in entries(&directory).map(|(name, entry)| (name, entry.path())) {
                let Some(origin) = Origin::container(&pod, &container) else { continue };
                note(watcher.add(&directory), &directory);
                let is_file = |entry: &std::fs::DirEntry| entry.file_type().is_ok_and(|kind| kind.is_file());
                let files = entries(&directory).filter(|(_, entry)| is_file(entry));
                let mut files: Vec<_> =
                    files.filter_map(|(name, entry)| Some((order(&name)?, entry.ino(), entry.path()))).collect();
                files.sort();
                present.extend(files.iter().map(|(_, inode, _)| *inode));
                let linked =
                    files.iter().try_for_each(|(_, inode, path)| link(store, &store.stream(&origin), path, *inode));
                note(linked, &directory);
            }
        }
        for stream in store.streams().iter().filter(|stream| matches!(*stream.origin, Origin::Container { .. })) {
            let is_missing = |segment: &Segment| segment.released.is_none() && !present.contains(&segment.inode);
            for segment in stream.segments().into_iter().filter(is_missing) {
                match stream.path(segment.id).metadata() {
                    // A listing can miss a file that is being renamed.
                    Ok(metadata) if metadata.nlink() > 1 => {}
                    Ok(metadata) => stream.update(segment.id, |known| known.released = Some(Released::of(&metadata))),
                    Err(_) => stream.segments.lock().retain(|known| known.id != segment.id),
                }
            }
        }
        outcome
    }

    /// Writes down the labels and owners of the pods that the informer knows.
    pub fn describe(&mut self, store: &Store, pods: &Pods) -> io::Result<()> {
        self.described.retain(|_, pod| pod.strong_count() > 0);
        for stream in store.streams() {
            let Origin::Container { uid, .. } = &*stream.origin else { continue };
            let Some(pod) = pods.get(uid).filter(|_| !stream.segments.lock().is_empty()) else { continue };
            if self.described.get(&stream.id).is_some_and(|known| known.ptr_eq(&Arc::downgrade(&pod))) {
                continue;
            }
            let (labels, owner, workload) = (pod.labels.clone(), pod.owner.clone(), pod.workload.clone());
            let text = serde_json::to_vec(&Description { labels, owner, workload })?;
            let path = stream.directory().join(DESCRIPTION);
            if !std::fs::read(&path).is_ok_and(|written| written == text) {
                write_atomic(&path, &text, WriteOptions::PRIVATE).map_err(with_path(&path))?;
                store.mark_described(&stream);
            }
            self.described.insert(stream.id, Arc::downgrade(&pod));
        }
        Ok(())
    }
}

fn link(store: &Store, stream: &Stream, path: &Path, inode: u64) -> io::Result<()> {
    if stream.segments.lock().iter().any(|segment| segment.inode == inode) {
        return Ok(());
    }
    let id = store.prepare_segment(stream)?;
    let kept = stream.path(id);
    std::fs::hard_link(path, &kept)?;
    if kept.metadata()?.ino() != inode {
        // It was rotated since the listing. The next scan links both files in order.
        std::fs::remove_file(kept)?;
        return Err(io::ErrorKind::NotFound.into());
    }
    stream.segments.lock().push(Segment { id, inode, start: 0, settles: Instant::now() + HANDOVER, released: None });
    stream.version.raise();
    Ok(())
}

/// Sorts `ATTEMPT.log` after its rotated `ATTEMPT.log.TIME`. Compressed files have been linked before they were.
fn order(name: &str) -> Option<(u64, bool, String)> {
    let (attempt, time) = name.split_once(".log")?;
    let is_plain = time.bytes().all(|byte| byte.is_ascii_digit() || b".-".contains(&byte));
    Some((attempt.parse().ok().filter(|_| is_plain)?, time.is_empty(), time.to_owned()))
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
