//! Ships log lines to external servers, called destinations. Delivery is at least once, and in order within each
//! *stream*, which is the log of one container or service. A stream consists of files, called *segments*.
//!
//! Each destination has a [`shipper`] task. The task reads lines from the log store at its [`cursors`] (its position in
//! each stream), encodes them as a [`batch`], and sends the batch over its [`transport`].

mod batch;
mod cursors;
mod otlp;
mod shipper;
mod syslog;
mod transport;

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use daemon::fs::{WriteOptions, remove_if_exists, write_atomic};
use daemon::metrics::{Family, Page};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use telemetry_api::settings::{LogDestination, LogSource};

use self::cursors::Cursors;
pub use self::shipper::Shipper;
use super::cri::Position;
use super::store::{Store, Stream, entries};
use super::throttled_warning::ThrottledWarning;

/// The state of one destination, shared by its shipper, the eviction of old logs, and the metrics page.
#[derive(Debug)]
pub struct Destination {
    /// The URL, followed by a number if an earlier destination has the same URL.
    name: String,
    settings: LogDestination,
    /// The file in which the cursors are saved.
    file: PathBuf,
    cursors: Mutex<Cursors>,
    counts: Counts,
    losses: ThrottledWarning,
}

#[derive(Debug, Default)]
struct Counts {
    sent: AtomicU64,
    refused: AtomicU64,
    truncated: AtomicU64,
    dropped_bytes: AtomicU64,
    failures: AtomicU64,
}

impl Destination {
    /// Restores the cursors of all destinations from `directory`, and deletes those of destinations that were removed.
    pub fn open_all(store: &Store, directory: &Path, all: &[LogDestination]) -> Vec<Destination> {
        let open = |(index, settings): (usize, &LogDestination)| {
            let url = &settings.endpoint.url;
            let duplicates = all[..index].iter().filter(|earlier| earlier.endpoint.url == *url).count();
            let name = if duplicates == 0 { url.clone() } else { format!("{url} ({})", duplicates + 1) };
            // A URL is not a valid file name, so use the start of its hash.
            let file = directory.join(hex::encode(&Sha256::digest(&name)[..8]));
            let saved = serde_json::from_slice(&std::fs::read(&file).unwrap_or_default()).unwrap_or_default();
            let cursors = Mutex::new(Cursors::restore(store, &settings.sources, &saved));
            let settings = settings.clone();
            Destination {
                name,
                settings,
                file,
                cursors,
                counts: Counts::default(),
                losses: ThrottledWarning::default(),
            }
        };
        let destinations: Vec<_> = all.iter().enumerate().map(open).collect();
        for path in entries(directory).map(|(_, entry)| entry.path()) {
            if destinations.iter().all(|destination| destination.file != path) {
                let _ = remove_if_exists(&path);
            }
        }
        // This succeeds only if no cursor file is left.
        let _ = std::fs::remove_dir(directory);
        destinations
    }

    pub fn wants(&self, source: LogSource) -> bool {
        self.settings.sources.contains(&source)
    }

    /// Returns true if the destination may not have received all lines of the stream before `end`.
    pub fn still_needs(&self, stream: &Stream, end: Position) -> bool {
        self.wants(stream.origin.source())
            && self.cursors.lock().by_stream.get(&stream.id).is_none_or(|cursor| cursor.confirmed < end)
    }

    /// Records that a range of a segment has been evicted. The part that had not been sent counts as dropped.
    pub fn record_eviction(&self, stream: &Stream, segment: u64, bytes: Range<u64>) {
        let lost = self.unsent(stream, segment, bytes);
        if lost > 0 {
            self.counts.dropped_bytes.fetch_add(lost, Ordering::Relaxed);
            let (name, tenant) = (&self.name, stream.origin.tenant());
            self.losses.warn(format_args!("the backlog is full: lines of {tenant} are dropped before {name} has them"));
        }
    }

    /// Returns how many bytes in a range of a segment are still to be sent.
    fn unsent(&self, stream: &Stream, segment: u64, bytes: Range<u64>) -> u64 {
        let sent = self.cursors.lock().by_stream.get(&stream.id).map(|cursor| cursor.sent).unwrap_or_default();
        let first_unsent = Position::at(segment, bytes.start).max(sent);
        // If the first unsent byte is in a later segment, the whole range has been sent.
        let is_pending = first_unsent.segment == segment && self.wants(stream.origin.source());
        if is_pending { bytes.end.saturating_sub(first_unsent.offset) } else { 0 }
    }

    fn backlog(&self, store: &Store) -> u64 {
        let of_stream = |stream: &Stream| -> u64 {
            let segments = stream.segments();
            segments.iter().map(|segment| self.unsent(stream, segment.id, segment.start..stream.size(segment))).sum()
        };
        store.streams().iter().filter(|stream| self.wants(stream.origin.source())).map(|stream| of_stream(stream)).sum()
    }

    /// Writes the cursors to disk. This call blocks the thread.
    #[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
    fn save(&self) -> io::Result<()> {
        let saved = self.cursors.lock().save();
        write_atomic(&self.file, &serde_json::to_vec(&saved)?, WriteOptions::PRIVATE.durable().directory_mode(0o700))
    }
}

/// A counter, and the field that holds its value.
type Counter = (Family, fn(&Counts) -> &AtomicU64);

const COUNTERS: [Counter; 5] = [
    (
        Family::counter("telemetry_log_sent_lines_total", "Log lines sent, including repeated ones, by destination."),
        |counts| &counts.sent,
    ),
    (
        Family::counter("telemetry_log_refused_lines_total", "Log lines that the destination rejected permanently."),
        |counts| &counts.refused,
    ),
    (
        Family::counter("telemetry_log_truncated_lines_total", "Log lines that were truncated to fit into a message."),
        |counts| &counts.truncated,
    ),
    (
        Family::counter(
            "telemetry_log_dropped_bytes_total",
            "Bytes of logs that were deleted before they could be sent.",
        ),
        |counts| &counts.dropped_bytes,
    ),
    (
        Family::counter("telemetry_log_send_failures_total", "Failed attempts to send logs that will be retried."),
        |counts| &counts.failures,
    ),
];

pub fn metrics(destinations: &[std::sync::Arc<Destination>], store: &Store, page: &mut Page) {
    if destinations.is_empty() {
        return;
    }
    let mut write = |family: Family, value: &dyn Fn(&Destination) -> u64| {
        let name = page.family(family);
        for destination in destinations {
            page.sample(name, &[("destination", &destination.name)], value(destination));
        }
    };
    for (family, counter) in COUNTERS {
        write(family, &|destination| counter(&destination.counts).load(Ordering::Relaxed));
    }
    let family = Family::gauge("telemetry_log_backlog_bytes", "Bytes of logs waiting to be sent, by destination.");
    write(family, &|destination| destination.backlog(store));
}
