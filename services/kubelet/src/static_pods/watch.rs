//! Waits for changes of the manifest file or directory.

use std::path::PathBuf;

use daemon::backoff::Backoff;
use daemon::fs::{Events, Watcher};

use super::RETRY;

pub struct ManifestWatch {
    path: Option<PathBuf>,
    watcher: Option<Watcher>,
    retry: Backoff,
}

impl ManifestWatch {
    /// Creates the directory if the path is missing.
    pub fn new(path: Option<PathBuf>) -> Self {
        if let Some(path) = &path {
            // This fails for a file. Any other cause makes the watch fail too, which is logged.
            let _ = std::fs::create_dir_all(path);
        }
        let mut watch = ManifestWatch { path, watcher: None, retry: RETRY };
        watch.renew();
        watch
    }

    /// Returns when the manifests may have changed. Polls while the path cannot be watched.
    pub async fn changed(&mut self) {
        match &self.watcher {
            Some(watcher) => drop(watcher.changed().await),
            None if self.path.is_some() => tokio::time::sleep(self.retry.next_delay()).await,
            None => std::future::pending().await,
        }
        self.renew();
    }

    /// A watch follows an inode, and the path may have got another one.
    fn renew(&mut self) {
        let Some(path) = &self.path else { return };
        let renewed = match self.watcher.take() {
            Some(watcher) => watcher.add(path).map(|()| watcher),
            None => Watcher::new(path, Events::Complete),
        };
        match renewed {
            Ok(watcher) => {
                self.watcher = Some(watcher);
                self.retry.reset();
            }
            Err(error) => tracing::error!(path = %path.display(), %error, "failed to watch the static pod path"),
        }
    }
}

#[cfg(test)]
mod tests {
    use daemon::fs::{WriteOptions, write_atomic};

    use super::*;

    #[tokio::test]
    async fn a_manifest_is_followed_after_it_was_replaced() {
        let path = std::env::temp_dir().join(format!("kubelet-manifest-{}", std::process::id()));
        std::fs::write(&path, "first").unwrap();
        let mut watch = ManifestWatch::new(Some(path.clone()));
        for content in ["second", "third"] {
            write_atomic(&path, content.as_bytes(), WriteOptions::PUBLIC).unwrap();
            tokio::time::timeout(std::time::Duration::from_secs(30), watch.changed()).await.expect(content);
        }
        std::fs::remove_file(path).unwrap();
    }
}
