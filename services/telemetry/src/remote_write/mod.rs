//! Sends scraped samples to external servers with Prometheus's remote write protocol, version 1.0.
//!
//! Each scrape is encoded once, by [`request`]. Every receiver has a [`queue`] that sends the requests in order, and a
//! [`backlog`] in which they wait until they are accepted.

mod backlog;
mod queue;
mod request;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use daemon::metrics::{Family, Page};
use daemon::task;
use parking_lot::Mutex;
use telemetry_api::Settings;
use telemetry_api::exposition::Sample;
use telemetry_api::series::Labels;
use tokio::runtime::Handle;
use tokio::task::AbortHandle;

use self::backlog::{Backlog, Batch};
use self::queue::{Queue, QueueStats};
use self::request::PreviousSeries;
use crate::receiver::{InvalidEndpoint, Receiver};

/// The limit on the disk space of each receiver's backlog.
const BACKLOG_BYTES: u64 = 256 << 20;

/// Where a receiver comes from. Each group has a directory, with a subdirectory for the backlog of each receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Group {
    /// Listed in the machine configuration.
    Configured,
    /// The VictoriaMetrics server on a control-plane node.
    VictoriaMetrics,
}

/// Sends scrapes to all receivers. Every method except [`RemoteWrite::has_receivers`] may wait for the disk.
pub struct RemoteWrite {
    directory: PathBuf,
    external_labels: Labels,
    backlog_bytes: u64,
    runtime: Handle,
    /// The receivers. Each key is a receiver's group and the name of its backlog's directory.
    remotes: Mutex<BTreeMap<(Group, String), Remote>>,
    /// True if `remotes` is not empty. Async code reads this instead of locking `remotes`, because that lock is held
    /// during disk I/O.
    has_receivers: AtomicBool,
    /// The series in the previous scrape of each target, for staleness markers.
    previous_series: Mutex<BTreeMap<Labels, PreviousSeries>>,
    /// The time of the latest scrape, in Unix milliseconds.
    highest_time: AtomicI64,
}

/// The queue of one receiver, and the task that sends the queued requests.
struct Remote {
    queue: Arc<Queue>,
    sender: AbortHandle,
}

impl Drop for Remote {
    fn drop(&mut self) {
        self.sender.abort();
    }
}

impl RemoteWrite {
    /// Starts to send to the endpoints of the settings. Must be called in a runtime.
    pub fn start(directory: &Path, settings: &Settings) -> Result<RemoteWrite, InvalidEndpoint> {
        Self::with_limit(directory, settings, BACKLOG_BYTES)
    }

    fn with_limit(directory: &Path, settings: &Settings, backlog_bytes: u64) -> Result<RemoteWrite, InvalidEndpoint> {
        let writer = RemoteWrite {
            directory: directory.to_owned(),
            external_labels: settings.external_labels.clone(),
            backlog_bytes,
            runtime: Handle::current(),
            remotes: Mutex::default(),
            has_receivers: AtomicBool::new(false),
            previous_series: Mutex::default(),
            highest_time: AtomicI64::new(0),
        };
        let receivers = settings.remote_write.iter().map(Receiver::new).collect::<Result<_, _>>()?;
        writer.set_receivers(Group::Configured, receivers);
        // If VictoriaMetrics is disabled, delete any backlogs that remain from when it was enabled.
        if !settings.victoria_metrics {
            writer.set_receivers(Group::VictoriaMetrics, Vec::new());
        }
        Ok(writer)
    }

    /// Replaces the receivers of a group. A backlog is identified by its URL. It survives restarts and changes of
    /// credentials, and is deleted when its URL is no longer listed.
    pub fn set_receivers(&self, group: Group, receivers: Vec<Receiver>) {
        let directory = self.directory.join(match group {
            Group::Configured => "configured",
            Group::VictoriaMetrics => "victoria-metrics",
        });
        let mut wanted = BTreeMap::new();
        for receiver in receivers {
            let mut name = format!("{:08x}", crc32fast::hash(receiver.url().as_bytes()));
            // The same URL can be listed several times, for example with different tenant headers.
            while wanted.contains_key(&name) {
                name.push('+');
            }
            wanted.insert(name, receiver);
        }
        let mut remotes = self.remotes.lock();
        remotes.retain(|(other_group, name), _| *other_group != group || wanted.contains_key(name));
        for entry in std::fs::read_dir(&directory).into_iter().flatten().flatten() {
            if !wanted.contains_key(&*entry.file_name().to_string_lossy()) {
                let path = entry.path();
                let outcome = std::fs::remove_dir_all(&path);
                tracing::info!(?path, ?outcome, "remote write: deleting the backlog of a receiver that was removed");
            }
        }
        // Remove the directories if they are empty.
        let _ = std::fs::remove_dir(&directory).and_then(|()| std::fs::remove_dir(&self.directory));
        for (name, receiver) in wanted {
            if let Some(remote) = remotes.get(&(group, name.clone())) {
                *remote.queue.receiver.lock() = receiver;
                continue;
            }
            let queue = Arc::new(Queue::open(receiver, &directory.join(&name), self.backlog_bytes));
            let sender = self.runtime.spawn(task::lasting("remote write", Arc::clone(&queue).run())).abort_handle();
            remotes.insert((group, name), Remote { queue, sender });
        }
        self.has_receivers.store(!remotes.is_empty(), Ordering::Relaxed);
    }

    pub fn has_receivers(&self) -> bool {
        self.has_receivers.load(Ordering::Relaxed)
    }

    fn queues(&self) -> Vec<(String, Arc<Queue>)> {
        self.remotes.lock().iter().map(|((_, name), remote)| (name.clone(), Arc::clone(&remote.queue))).collect()
    }

    /// Queues one whole scrape of a target. Series that were in its previous scrape and are now missing get a staleness
    /// marker, so an empty scrape marks all of the target's series as stale.
    pub fn append(&self, target: &Labels, time: i64, samples: &[Sample]) {
        let mut previous_series = self.previous_series.lock().remove(target).unwrap_or_default();
        let queues = self.queues();
        if queues.is_empty() {
            return;
        }
        // The configured external labels are treated like the target's labels: they override the labels that were
        // scraped, so that no pod can pose as another cluster.
        let labels = self.external_labels.iter().chain(target).filter(|(_, value)| !value.is_empty());
        let labels: Labels = labels.map(|(name, value)| (name.clone(), value.clone())).collect();
        // A batch identifies its target and its tenant (the pod's namespace) by checksums.
        let mut checksum = crc32fast::Hasher::new();
        for value in target.values() {
            checksum.update(value.as_bytes());
        }
        let checksum = checksum.finalize();
        // The tenant 0 is reserved for the machine's own metrics, so a namespace gets at least 1.
        let tenant = target.get("namespace").map_or(0, |namespace| crc32fast::hash(namespace.as_bytes()).max(1));
        // The number 0 is a placeholder. Each backlog assigns its own sequence number when the batch is pushed.
        let batch = |(samples, body)| Batch { number: 0, target: checksum, tenant, time, samples, body };
        let batches: Vec<_> =
            request::encode(&labels, time, samples, &mut previous_series).into_iter().map(batch).collect();
        if !samples.is_empty() {
            self.previous_series.lock().insert(target.clone(), previous_series);
        }
        self.highest_time.fetch_max(time, Ordering::Relaxed);
        for (_, queue) in &queues {
            queue.push(&batches);
        }
    }

    pub fn metrics(&self, page: &mut Page) {
        let queues = self.queues();
        if queues.is_empty() {
            return;
        }
        let family =
            Family::gauge("prometheus_remote_storage_highest_timestamp_in_seconds", "Unix time of the latest scrape.");
        page.single(family, self.highest_time.load(Ordering::Relaxed) / 1000);
        for &(family, read) in FAMILIES {
            let name = page.family(family);
            for (remote, queue) in &queues {
                let url = queue.receiver.lock().url().to_owned();
                let stats = queue.stats.lock().clone();
                page.sample(name, &[("remote_name", remote), ("url", &url)], read(&stats, &queue.backlog.lock()));
            }
        }
    }

    /// Stops sending, and moves what is in memory to disk for the next process.
    pub fn close(&self) {
        self.has_receivers.store(false, Ordering::Relaxed);
        let remotes = std::mem::take(&mut *self.remotes.lock());
        for remote in remotes.into_values() {
            remote.sender.abort();
            remote.queue.backlog.lock().close();
        }
    }
}

/// A metric of a queue, and the function that reads its value.
type QueueFamily = (Family, fn(&QueueStats, &Backlog) -> u64);

const FAMILIES: &[QueueFamily] = &[
    (
        Family::counter("prometheus_remote_storage_samples_total", "Samples that the remote write receiver accepted."),
        |stats, _| stats.sent,
    ),
    (
        Family::counter(
            "prometheus_remote_storage_bytes_total",
            "Compressed size of the remote write requests that the receiver accepted.",
        ),
        |stats, _| stats.sent_bytes,
    ),
    (
        Family::counter(
            "prometheus_remote_storage_samples_failed_total",
            "Samples that the remote write receiver rejected permanently.",
        ),
        |stats, _| stats.refused,
    ),
    (
        Family::counter(
            "prometheus_remote_storage_samples_retried_total",
            "Samples in remote write requests that had to be retried.",
        ),
        |stats, _| stats.retried,
    ),
    (
        Family::counter(
            "prometheus_remote_storage_samples_dropped_total",
            "Samples dropped because the remote write backlog was full.",
        ),
        |_, backlog| backlog.dropped,
    ),
    (
        Family::gauge("prometheus_remote_storage_samples_pending", "Samples waiting in the remote write backlog."),
        |_, backlog| backlog.pending_samples(),
    ),
    (
        Family::gauge(
            "prometheus_remote_storage_queue_highest_sent_timestamp_seconds",
            "Unix time of the latest sample that the remote write receiver accepted.",
        ),
        |stats, _| stats.highest_time as u64 / 1000,
    ),
    (
        Family::gauge("telemetry_remote_write_disk_bytes", "Size of the files of the remote write backlog."),
        |_, backlog| backlog.disk_bytes(),
    ),
];
