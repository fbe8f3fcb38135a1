//! The Node's `status.volumesInUse`. The attach/detach controller leaves these volumes attached, so that no other node
//! gets a `ReadWriteOnce` volume that this one may still write to.
//!
//! A volume must therefore be listed from before it is set up until it has been torn down, also across a restart of the
//! kubelet. Upstream does the same with `ReportedInUse` in `pkg/kubelet/volumemanager`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::{csi, iscsi};

/// How long a pod waits for an update of the Node's status, before its mount fails and is retried.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
#[error("the Node's status does not list the volume in volumesInUse yet")]
pub struct NotReported;

/// Keeps a volume listed until it is dropped. By then, the volume's record on the disk must have taken over.
#[derive(Debug)]
#[must_use]
pub struct Announcement {
    _name: Arc<str>,
}

/// The volumes of this node, by their unique names.
#[derive(Debug)]
pub struct VolumesInUse {
    root: PathBuf,
    announced: Mutex<Vec<Weak<str>>>,
    /// Notified when a pod waits for an update of the Node's status.
    pub update_needed: Notify,
    /// The list that the API server has.
    reported: watch::Sender<BTreeSet<String>>,
}

impl VolumesInUse {
    pub fn new(root: &Path) -> Self {
        let (announced, update_needed, reported) = Default::default();
        VolumesInUse { root: root.to_owned(), announced, update_needed, reported }
    }

    /// Adds a volume that is about to be set up, and waits until the API server knows of it.
    pub async fn announce(&self, unique_name: &str) -> Result<Announcement, NotReported> {
        let name = Arc::from(unique_name);
        self.announced.lock().push(Arc::downgrade(&name));
        // An earlier report does not count, since an update without the volume may be on its way.
        self.reported.send_if_modified(|names| names.remove(unique_name));
        self.update_needed.notify_one();
        let mut reported = self.reported.subscribe();
        let is_reported = reported.wait_for(|names| names.contains(unique_name));
        tokio::time::timeout(REPORT_TIMEOUT, is_reported).await.map(drop).map_err(|_| NotReported)?;
        Ok(Announcement { _name: name })
    }

    /// Returns the volumes that are announced, or that have a record in the directory of a pod.
    pub async fn list(&self) -> BTreeSet<String> {
        // In this order, since an announcement ends only after the record has been written.
        let mut names = BTreeSet::new();
        self.announced.lock().retain(|name| name.upgrade().map(|name| names.insert(name.to_string())).is_some());
        let root = self.root.clone();
        daemon::task::blocking(move || {
            names.into_iter().chain(csi::in_use(&root)).chain(iscsi::in_use(&root)).collect()
        })
        .await
    }

    /// Takes note that the Node's status has this list.
    pub fn confirm(&self, reported: BTreeSet<String>) {
        self.reported.send_replace(reported);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_volume_is_set_up_only_after_it_has_been_reported() {
        let volumes = VolumesInUse::new(Path::new("/nowhere"));
        volumes.confirm(["outdated".to_owned()].into());
        assert!(volumes.announce("outdated").await.is_err());

        let report = async {
            volumes.update_needed.notified().await;
            volumes.confirm(volumes.list().await);
        };
        let (announcement, ()) = tokio::join!(biased; volumes.announce("disk"), report);
        assert!(announcement.is_ok());
        assert_eq!(volumes.list().await, ["disk".to_owned()].into());
        drop(announcement);
        assert!(volumes.list().await.is_empty());
    }
}
