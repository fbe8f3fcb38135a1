//! Hot reload of configuration files. An invalid new version is ignored and the previous one stays in effect.

use std::fmt::Display;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use daemon::fs::{Events, Watcher};

/// Polling interval, as upstream. inotify misses changes if the whole directory is replaced.
const POLL_INTERVAL: Duration = Duration::from_secs(60);

/// A configuration file that is reloaded when it changes.
#[derive(Clone, Debug)]
pub struct WatchedFile {
    path: PathBuf,
    description: &'static str,
}

impl WatchedFile {
    /// Takes a name for the configuration, `description`, to use in log messages.
    pub fn new(path: PathBuf, description: &'static str) -> Self {
        Self { path, description }
    }

    pub fn name(&self) -> String {
        self.path.display().to_string()
    }

    pub fn read(&self) -> io::Result<String> {
        std::fs::read_to_string(&self.path)
    }

    /// Calls `load` whenever the content changes, until `shutdown`.
    pub async fn watch<E: Display>(self, shutdown: daemon::Shutdown, load: impl Fn(&str) -> Result<(), E>) {
        let description = self.description;
        let directory = self.path.parent().and_then(|directory| Watcher::new(directory, Events::Complete).ok());
        let mut last = self.read().ok();
        loop {
            tokio::select! {
                () = shutdown.wait() => return,
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                () = changed(directory.as_ref()) => {}
            }
            match self.read() {
                Ok(text) if Some(&text) == last.as_ref() => {}
                Ok(text) => {
                    match load(&text) {
                        Ok(()) => tracing::info!("reloaded the {description} configuration"),
                        Err(error) => tracing::error!(%error, "ignoring invalid {description} configuration"),
                    }
                    last = Some(text);
                }
                Err(error) => tracing::warn!(%error, "failed to read the {description} configuration"),
            }
        }
    }
}

/// Waits for a change in the directory. Never returns if it cannot be watched.
async fn changed(directory: Option<&Watcher>) {
    if let Some(directory) = directory
        && directory.changed().await.is_ok()
    {
        return;
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn changes_are_reloaded_immediately() {
        let directory = tempfile::tempdir().expect("a folder");
        let path = directory.path().join("file");
        std::fs::write(&path, "first").expect("written");
        let (trigger, shutdown) = daemon::Shutdown::pair();
        let (sender, mut loaded) = tokio::sync::mpsc::unbounded_channel();
        let watcher = tokio::spawn(
            WatchedFile::new(path.clone(), "test")
                .watch(shutdown, move |text| sender.send(text.to_owned()).map_err(|e| e.to_string())),
        );
        // Overwrite in place, then replace by rename.
        tokio::task::yield_now().await;
        std::fs::write(&path, "second").expect("written");
        assert_eq!(loaded.recv().await.as_deref(), Some("second"));
        std::fs::write(directory.path().join("new"), "third").expect("written");
        std::fs::rename(directory.path().join("new"), &path).expect("moved");
        assert_eq!(loaded.recv().await.as_deref(), Some("third"));
        trigger.trigger();
        watcher.await.expect("ended");
    }
}
