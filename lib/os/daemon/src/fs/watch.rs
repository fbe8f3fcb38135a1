//! Waits for files to appear or change, with inotify(7).

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;

use nix::errno::Errno;
use nix::sys::inotify::{AddWatchFlags as Mask, InitFlags, Inotify, InotifyEvent};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The changes that wake a [`Watcher`].
#[derive(Clone, Copy, Debug)]
pub enum Events {
    /// An entry of the directory is created, removed or renamed.
    Entries,
    /// A file is closed after writing, removed or renamed. Use this for configuration files, which must not be read
    /// half written.
    Complete,
    /// One of the changes in [`Self::Entries`] occurs, a file is written to, or the watched path itself is removed or
    /// renamed.
    Any,
}

impl Events {
    fn mask(self) -> Mask {
        let entries = Mask::IN_CREATE | Mask::IN_DELETE | Mask::IN_MOVE;
        match self {
            Self::Entries => entries,
            Self::Complete => Mask::IN_CLOSE_WRITE | Mask::IN_DELETE | Mask::IN_MOVE,
            Self::Any => entries | Mask::IN_MODIFY | Mask::IN_MOVE_SELF | Mask::IN_DELETE_SELF,
        }
    }
}

/// Watches files or directories, without their subdirectories. To avoid missing a change, create the watcher before
/// reading the files.
#[derive(Debug)]
pub struct Watcher {
    inotify: Inotify,
    readiness: AsyncFd<OwnedFd>,
    events: Events,
}

impl Watcher {
    /// Starts to watch `path`. Needs a tokio runtime.
    ///
    /// # Errors
    /// The path is missing, or a limit of `fs.inotify` is reached.
    pub fn new(path: &Path, events: Events) -> io::Result<Self> {
        let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
        let readiness = super::register(inotify.as_fd().try_clone_to_owned()?, Interest::READABLE)?;
        let watcher = Self { inotify, readiness, events };
        watcher.add(path)?;
        Ok(watcher)
    }

    /// Watches another path. Adding the same path again has no effect, unless the file at that path has been replaced.
    ///
    /// # Errors
    /// The same as for [`Self::new`].
    pub fn add(&self, path: &Path) -> io::Result<()> {
        self.inotify.add_watch(path, self.events.mask())?;
        Ok(())
    }

    /// Waits for at least one event since the last call. No event is lost if the future is cancelled.
    ///
    /// # Errors
    /// The runtime is shutting down.
    pub async fn changed(&self) -> io::Result<()> {
        self.wait_for(|_| true).await
    }

    /// Like [`Self::changed`], for one entry of the directory.
    ///
    /// # Errors
    /// The runtime is shutting down.
    pub async fn entry_changed(&self, name: &str) -> io::Result<()> {
        // An event without a name can report an overflow of the queue, in which the entry's event may have been lost.
        self.wait_for(|event| event.name.as_deref().is_none_or(|entry| entry == OsStr::new(name))).await
    }

    async fn wait_for(&self, is_relevant: impl Fn(&InotifyEvent) -> bool) -> io::Result<()> {
        let mut found = false;
        while !found {
            let mut guard = self.readiness.readable().await?;
            loop {
                match self.inotify.read_events() {
                    Ok(events) => found |= events.iter().any(&is_relevant),
                    Err(Errno::EAGAIN) => break,
                    Err(errno) => return Err(errno.into()),
                }
            }
            guard.clear_ready();
        }
        Ok(())
    }
}

/// Waits until a path exists. Its directories may be missing at first.
///
/// # Errors
/// The nearest existing directory cannot be watched.
pub async fn wait_until_exists(path: &Path) -> io::Result<()> {
    let nearest = || path.ancestors().skip(1).find(|directory| directory.is_dir()).unwrap_or(Path::new("."));
    while !path.exists() {
        let directory = nearest();
        let watcher = Watcher::new(directory, Events::Entries)?;
        // The path or a nearer directory may have been created before the watch began.
        if !path.exists() && nearest() == directory {
            watcher.changed().await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::pin::pin;
    use std::time::Duration;

    use futures_util::FutureExt as _;
    use tokio::time::timeout;

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(30);

    #[tokio::test]
    async fn a_file_is_complete_once_it_is_closed() {
        let root = tempfile::tempdir().unwrap();
        let watcher = Watcher::new(root.path(), Events::Complete).unwrap();
        let mut file = std::fs::File::create(root.path().join("file")).unwrap();
        file.write_all(b"half").unwrap();
        std::fs::write(root.path().join("other"), "whole").unwrap();
        // Wait until the event for `other` has arrived. There must be no event for `file` while it is still open.
        timeout(DEADLINE, watcher.readiness.readable()).await.unwrap().unwrap().retain_ready();
        assert!(watcher.entry_changed("file").now_or_never().is_none());
        drop(file);
        timeout(DEADLINE, watcher.entry_changed("file")).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_path_may_appear_with_its_directories() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("a/b/c");
        let mut appeared = pin!(wait_until_exists(&path));
        assert!(appeared.as_mut().now_or_never().is_none());
        std::fs::create_dir_all(&path).unwrap();
        timeout(DEADLINE, appeared).await.unwrap().unwrap();
    }
}
