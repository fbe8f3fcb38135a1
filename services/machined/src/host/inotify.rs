//! Waits for files to appear or change, using inotify.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use tokio::io::unix::AsyncFd;

/// An inotify watch on one file or directory.
#[derive(Debug)]
pub(crate) struct Watcher(AsyncFd<OwnedFd>);

impl Watcher {
    /// Watches a directory for added and removed entries, or a file for writes, renames and deletion.
    pub(crate) fn on(path: &Path) -> io::Result<Self> {
        let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
        let events = AddWatchFlags::IN_CREATE
            | AddWatchFlags::IN_DELETE
            | AddWatchFlags::IN_MOVED_TO
            | AddWatchFlags::IN_MODIFY
            | AddWatchFlags::IN_MOVE_SELF
            | AddWatchFlags::IN_DELETE_SELF;
        inotify.add_watch(path, events)?;
        Ok(Self(readable(inotify.into())?))
    }

    /// Waits for at least one event since the last call. Events are discarded, so callers must recheck the state.
    pub(crate) async fn wait(&self) -> io::Result<()> {
        let mut guard = self.0.readable().await?;
        let mut buffer = [0u8; 4096];
        while nix::unistd::read(self.0.get_ref(), &mut buffer).is_ok_and(|n| n > 0) {}
        guard.clear_ready();
        Ok(())
    }
}

/// Registers a descriptor with the async runtime.
#[expect(
    deprecated,
    reason = "the successor is unsafe for types whose descriptor may change or close; an OwnedFd's cannot"
)]
pub(crate) fn readable(descriptor: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    AsyncFd::new(descriptor)
}

/// Waits until a path exists. Watches its nearest existing ancestor, so parent directories may be missing at first.
pub(crate) async fn wait_until_exists(path: &Path) -> io::Result<()> {
    loop {
        let dir = path.ancestors().skip(1).find(|p| p.is_dir()).unwrap_or(Path::new("/"));
        let watcher = Watcher::on(dir)?;
        // Check after adding the watch, to avoid a race.
        if path.exists() {
            return Ok(());
        }
        if path.ancestors().skip(1).find(|p| p.is_dir()) == Some(dir) {
            watcher.wait().await?;
        }
    }
}
