//! Detects writes to log files with inotify.
//!
//! Each watch is one-shot, and is set by a reader before it reads. A file that nobody reads therefore causes no events,
//! and a file that is written constantly causes only one event per read.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nix::sys::inotify::{AddWatchFlags as Mask, InitFlags, Inotify, WatchDescriptor};
use parking_lot::Mutex;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// A counter that is incremented whenever a file may have more to read. Clones share the counter.
#[derive(Debug, Clone, Default)]
pub struct Version(Arc<AtomicU64>);

impl Version {
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }

    pub fn increment(&self) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

#[derive(Debug)]
pub struct WriteWatcher {
    inotify: Inotify,
    /// A duplicate of the inotify descriptor, with which tokio waits for events.
    readiness: AsyncFd<OwnedFd>,
    watches: Mutex<HashMap<WatchDescriptor, Version>>,
}

impl WriteWatcher {
    pub fn new() -> io::Result<Self> {
        let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
        let readiness = daemon::fs::register(inotify.as_fd().try_clone_to_owned()?, Interest::READABLE)?;
        Ok(WriteWatcher { inotify, readiness, watches: Mutex::default() })
    }

    /// Arranges that the next write to the file increments `version`.
    pub fn watch(&self, path: &Path, version: &Version) -> io::Result<()> {
        // Take the lock first, so that `next` cannot handle the event before the watch is in the map.
        let mut watches = self.watches.lock();
        watches.insert(self.inotify.add_watch(path, Mask::IN_MODIFY | Mask::IN_ONESHOT)?, version.clone());
        Ok(())
    }

    /// Waits for writes, and increments the versions of their files. This method is cancel safe.
    pub async fn next(&self) -> io::Result<()> {
        let mut ready = self.readiness.readable().await?;
        while let Ok(events) = self.inotify.read_events() {
            let mut watches = self.watches.lock();
            for event in events {
                if event.mask.contains(Mask::IN_Q_OVERFLOW) {
                    // Events were lost, so any file may have been written.
                    for (_, version) in watches.drain() {
                        version.increment();
                    }
                } else if let Some(version) = watches.remove(&event.wd) {
                    version.increment();
                }
            }
        }
        ready.clear_ready();
        Ok(())
    }
}
