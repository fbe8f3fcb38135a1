//! The log store: the retained log files, and an in-memory index that is rebuilt from their names at startup.
//!
//! A stream is the log of one container or service. It consists of segments, each of which is a file that is named
//! after its ID. A segment is "released" once it is complete and the store holds the only hard link to the file.
//! Until then, a container's file also belongs to the kubelet. Only released segments take extra disk space, so only
//! they count against the retention limits.
//!
//! Only one task, the *collector*, changes the store. Other tasks notice changes of the set of streams through the
//! *generation*, a counter that each such change increments.
//!
//! ```text
//! pods/NAMESPACE_POD_UID/CONTAINER/SEGMENT    a hard link to a log file of the container runtime
//! pods/NAMESPACE_POD_UID/CONTAINER/pod.json   the pod's labels and owner
//! services/SERVICE/SEGMENT                    copied lines of a service, the kernel or the audit log
//! ```

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use nix::unistd::{Whence, lseek};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use telemetry_api::series::Labels;
use telemetry_api::settings::LogSource;
use tokio::sync::watch;

use super::cri::Position;
use super::time;
use super::writes::{Version, WriteWatcher};

pub const KERNEL: &str = "kernel";
pub const AUDIT: &str = "audit";
pub const POD_METADATA_FILE: &str = "pod.json";

/// The container or service whose log a stream holds. The kernel and the audit log count as services.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    Container { namespace: String, pod: String, uid: String, container: String },
    Service(String),
}

impl Origin {
    /// Parses the names of the kubelet's log directories. `pod` has the form `NAMESPACE_POD_UID`.
    pub fn container(pod: &str, container: &str) -> Option<Self> {
        let mut names = pod.splitn(3, '_').map(str::to_owned);
        let (namespace, pod, uid) = (names.next()?, names.next()?, names.next()?);
        Some(Origin::Container { namespace, pod, uid, container: container.to_owned() })
    }

    pub fn source(&self) -> LogSource {
        match self {
            Origin::Container { .. } => LogSource::Pods,
            Origin::Service(name) if name == KERNEL => LogSource::Kernel,
            Origin::Service(name) if name == AUDIT => LogSource::Audit,
            Origin::Service(_) => LogSource::Services,
        }
    }

    /// Returns the unit of fair sharing of disk space and bandwidth. Each namespace is a tenant, all services together
    /// are one, and the audit log is another.
    pub fn tenant(&self) -> &str {
        match self {
            Origin::Container { namespace, .. } => namespace,
            Origin::Service(name) if name == AUDIT => "(audit)",
            Origin::Service(_) => "(services)",
        }
    }

    fn directory(&self) -> String {
        match self {
            Origin::Container { namespace, pod, uid, container } => format!("pods/{namespace}_{pod}_{uid}/{container}"),
            Origin::Service(name) => format!("services/{name}"),
        }
    }
}

/// The metadata by which queries select a pod. It is stored on disk, so that it outlives the pod.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct PodMetadata {
    pub labels: Labels,
    pub owner: Option<String>,
    pub workload: Option<String>,
}

/// One file of a stream.
#[derive(Debug, Clone, Copy)]
pub struct Segment {
    /// Unique in the store, and higher in later segments.
    pub id: u64,
    /// The inode, by which a container's file is recognized after it has been renamed.
    pub inode: u64,
    /// The bytes before this offset have been evicted.
    pub start: u64,
    /// The time after which the previous segment gets no more writes. The runtime needs a moment to switch files.
    pub previous_complete_at: Instant,
    /// Set once the file is complete and the store holds its only link.
    pub released: Option<Released>,
}

impl Segment {
    /// Returns the bytes that count against the retention limit.
    pub fn released_bytes(&self) -> u64 {
        self.released.map_or(0, |released| released.size.saturating_sub(self.start))
    }
}

/// When a segment was released, in nanoseconds since the Unix epoch, and its final size.
#[derive(Debug, Clone, Copy)]
pub struct Released {
    pub time: i64,
    pub size: u64,
}

impl Released {
    /// Uses the file's ctime, which the removal of the kubelet's link has updated.
    pub fn of(metadata: &Metadata) -> Self {
        Released { time: metadata.ctime().saturating_mul(time::SECOND), size: metadata.len() }
    }
}

/// The lines of a service, or of a container with all its restarts.
#[derive(Debug)]
pub struct Stream {
    pub id: u64,
    pub origin: Arc<Origin>,
    root: Arc<Path>,
    pub segments: Mutex<Vec<Segment>>,
    /// Changes whenever the stream may have new lines.
    pub version: Version,
    /// The generation at which the stream was added, or at which its pod's metadata last changed.
    pub metadata_generation: AtomicU64,
}

impl Stream {
    pub fn directory(&self) -> PathBuf {
        self.root.join(self.origin.directory())
    }

    pub fn path(&self, segment: u64) -> PathBuf {
        self.directory().join(segment.to_string())
    }

    pub fn segments(&self) -> Vec<Segment> {
        self.segments.lock().clone()
    }

    pub fn size(&self, segment: &Segment) -> u64 {
        match segment.released {
            Some(released) => released.size,
            None => self.path(segment.id).metadata().map_or(0, |metadata| metadata.len()),
        }
    }

    pub fn end(&self) -> Position {
        let last = self.segments.lock().last().copied();
        last.map(|last| Position::at(last.id, self.size(&last))).unwrap_or_default()
    }

    pub fn update(&self, segment: u64, change: impl FnOnce(&mut Segment)) {
        if let Some(segment) = self.segments.lock().iter_mut().find(|known| known.id == segment) {
            change(segment);
        }
        self.version.increment();
    }

    /// Reads the stored metadata of the pod. It is empty if the pod was deleted before the informer saw it.
    pub fn pod_metadata(&self) -> PodMetadata {
        let text = fs::read(self.directory().join(POD_METADATA_FILE)).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }
}

#[derive(Debug, Default)]
struct Index {
    streams: BTreeMap<Arc<Origin>, Arc<Stream>>,
    /// Incremented whenever a stream is added or removed, or the metadata of its pod changes.
    generation: u64,
    /// The highest segment ID so far.
    last_segment: u64,
}

/// The index of all streams. Only the collector changes it.
#[derive(Debug)]
pub struct Store {
    root: Arc<Path>,
    index: Mutex<Index>,
    pub writes: WriteWatcher,
    /// Notifies readers after each round of the collector, which may have changed the generation or a stream's version.
    pub changes: watch::Sender<()>,
}

impl Store {
    pub fn open(root: &Path) -> io::Result<Self> {
        let store = Store {
            root: root.into(),
            index: Mutex::default(),
            writes: WriteWatcher::new()?,
            changes: watch::Sender::new(()),
        };
        for (service, _) in entries(&root.join("services")) {
            store.load(Origin::Service(service));
        }
        for (pod, entry) in entries(&root.join("pods")) {
            // An interrupted removal can leave an empty directory. This call has no effect unless it is empty.
            let _ = fs::remove_dir(entry.path());
            for origin in entries(&entry.path()).filter_map(|(container, _)| Origin::container(&pod, &container)) {
                store.load(origin);
            }
        }
        Ok(store)
    }

    fn load(&self, origin: Origin) {
        let stream = self.stream(&origin);
        let segment = |(name, entry): (String, fs::DirEntry)| {
            let id = name.parse().ok()?;
            let file = File::open(entry.path()).ok()?;
            let start = evicted_bytes(&file).unwrap_or_default();
            Some(Segment {
                id,
                inode: file.metadata().ok()?.ino(),
                start,
                previous_complete_at: Instant::now(),
                released: None,
            })
        };
        let mut segments: Vec<_> = entries(&stream.directory()).filter_map(segment).collect();
        segments.sort_by_key(|segment| segment.id);
        let mut index = self.index.lock();
        index.last_segment = index.last_segment.max(segments.last().map_or(0, |last| last.id));
        *stream.segments.lock() = segments;
    }

    /// Returns the stream of an origin, and adds an empty one if there is none.
    pub fn stream(&self, origin: &Origin) -> Arc<Stream> {
        let mut index = self.index.lock();
        if let Some(stream) = index.streams.get(origin) {
            return Arc::clone(stream);
        }
        index.generation += 1;
        let stream = Arc::new(Stream {
            id: index.generation,
            origin: Arc::new(origin.clone()),
            root: Arc::clone(&self.root),
            segments: Mutex::default(),
            version: Version::default(),
            metadata_generation: AtomicU64::new(index.generation),
        });
        index.streams.insert(Arc::clone(&stream.origin), Arc::clone(&stream));
        stream
    }

    pub fn streams(&self) -> Vec<Arc<Stream>> {
        self.index.lock().streams.values().cloned().collect()
    }

    /// Returns all streams if the index has changed since `generation`, and updates `generation`.
    pub fn streams_since(&self, generation: &mut u64) -> Option<Vec<Arc<Stream>>> {
        let index = self.index.lock();
        if *generation == index.generation {
            return None;
        }
        *generation = index.generation;
        Some(index.streams.values().cloned().collect())
    }

    /// Records that the pod metadata of a stream has changed, so that running queries check their selectors again.
    pub fn mark_metadata_changed(&self, stream: &Stream) {
        let mut index = self.index.lock();
        index.generation += 1;
        stream.metadata_generation.store(index.generation, Ordering::SeqCst);
    }

    /// Creates the stream's directory, and returns the ID for a new segment. An ID is the time in microseconds, and
    /// not a plain counter. A counter could reuse the ID of a file that was lost in a power cut, while the saved
    /// position of log shipping still refers to that ID.
    pub fn prepare_segment(&self, stream: &Stream) -> io::Result<u64> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(stream.directory())?;
        let mut index = self.index.lock();
        // `time::now` is in nanoseconds.
        index.last_segment = (index.last_segment + 1).max(time::now().unsigned_abs() / 1000);
        Ok(index.last_segment)
    }

    pub fn remove(&self, stream: &Stream) {
        stream.segments.lock().clear();
        let directory = stream.directory();
        // Anything that cannot be removed is found again at the next start. The parent is removed once it is empty.
        let _ = fs::remove_dir_all(&directory);
        if let Some(parent) = directory.parent() {
            let _ = fs::remove_dir(parent);
        }
        let mut index = self.index.lock();
        index.streams.remove(&stream.origin);
        index.generation += 1;
    }

    /// Arranges that the next write to the stream changes its version. Returns false if that has failed, in which case
    /// the caller must poll.
    pub fn watch(&self, stream: &Stream) -> bool {
        let last = stream.segments.lock().last().copied();
        match last {
            Some(live) if live.released.is_none() && stream.origin.source() == LogSource::Pods => {
                self.writes.watch(&stream.path(live.id), &stream.version).is_ok()
            }
            // Nothing writes to a released file, and the collector increments the version of a copied log itself.
            _ => true,
        }
    }
}

/// Returns the number of bytes that were evicted from the start of a file. Eviction punches a hole, which frees whole
/// blocks and only zeroes the rest, so the leading zeros of the first remaining block are counted too.
fn evicted_bytes(file: &File) -> io::Result<u64> {
    let hole_end = lseek(file, 0, Whence::SeekData)?.unsigned_abs();
    let mut block = [0; 4096];
    let length = file.read_at(&mut block, hole_end)?;
    Ok(hole_end + block[..length].iter().take_while(|byte| **byte == 0).count() as u64)
}

/// Lists the entries of a directory with their names. A directory that cannot be read counts as empty.
pub fn entries(directory: &Path) -> impl Iterator<Item = (String, fs::DirEntry)> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.file_name().into_string().ok()?, entry)))
}
