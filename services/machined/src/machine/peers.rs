//! The state of the exchange of container images between nodes. The module `images::peers` does the work.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use machine_config::Config;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::tracker::Tracker;

#[derive(Debug, Default)]
pub(crate) struct Peers {
    /// The configuration in effect, for as long as it enables peers.
    pub(crate) config: watch::Sender<Option<Arc<Config>>>,
    pub(crate) inventory: watch::Sender<Arc<Inventory>>,
    /// Held while the inventory or the grants of an image change. It caches the images by their digests.
    pub(crate) scanned: tokio::sync::Mutex<HashMap<String, Arc<HeldImage>>>,
    /// The connections to trackers, by host.
    pub(crate) trackers: watch::Sender<BTreeMap<String, TrackerConnection>>,
    /// This machine's own tracker, which stays empty on a worker.
    pub(crate) tracker: Mutex<Tracker>,
    avoided: Mutex<HashMap<Suspect, Instant>>,
}

/// The images that containerd has.
#[derive(Debug, Default)]
pub(crate) struct Inventory {
    /// Increases with each change.
    pub(crate) generation: u64,
    /// By name, which is `REPOSITORY:TAG` or `REPOSITORY@DIGEST`.
    pub(crate) images: BTreeMap<String, Arc<HeldImage>>,
    /// The digests of the images' blobs, by repository.
    pub(crate) blobs: BTreeMap<String, BTreeSet<String>>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct HeldImage {
    /// The digest and the media type of its index or manifest.
    pub(crate) digest: String,
    pub(crate) media_type: String,
    pub(crate) blobs: Vec<String>,
    /// The hashes of the credentials with which it was pulled.
    pub(crate) grants: Vec<String>,
}

#[derive(Debug, Clone)]
pub(crate) struct TrackerConnection {
    /// The node name of the tracker's machine.
    pub(crate) name: String,
    pub(crate) client: machine_client::Client,
    /// The generation of the inventory that the tracker has confirmed.
    pub(crate) generation: u64,
}

/// Something that has failed recently.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Suspect {
    /// By node name.
    Tracker(String),
    /// By node name.
    Holder(String),
    /// A blob that the peers could not supply, by its key.
    Blob(u64),
}

impl Peers {
    pub(crate) fn avoid(&self, suspect: Suspect, duration: Duration) {
        let now = Instant::now();
        let mut avoided = self.avoided.lock();
        avoided.retain(|_, until| *until > now);
        avoided.insert(suspect, now + duration);
    }

    pub(crate) fn is_avoided(&self, suspect: &Suspect) -> bool {
        self.avoided.lock().get(suspect).is_some_and(|until| *until > Instant::now())
    }
}
