//! The positions up to which one log destination has received each *stream*, which is the log of one container or
//! service. The unsent lines stay in the log store, so these positions are all the state that shipping needs.
//!
//! Over HTTP, a successful response confirms a batch. Plain TCP and UDP have no acknowledgements, so a periodic
//! *checkpoint* confirms the lines that were sent before the previous checkpoint, provided that the connection has
//! survived since.

use std::collections::HashMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use telemetry_api::settings::LogSource;

use crate::logs::cri::Position;
use crate::logs::store::{Store, Stream};

/// The progress in one stream. `confirmed` never exceeds `sent_at_checkpoint`, which never exceeds `sent`.
#[derive(Debug, Clone)]
pub struct Cursor {
    pub stream: Arc<Stream>,
    pub sent: Position,
    /// The value of `sent` at the last checkpoint. It is confirmed at the next one.
    sent_at_checkpoint: Position,
    /// Everything before this has arrived. Sending resumes here after a restart or a broken connection.
    pub confirmed: Position,
    /// The value that the stream's write counter had when the stream was last sent to its end. The stream is read
    /// again when the counter differs from this value, or if this is `None`.
    pub version: Option<u64>,
    /// The number of the last batch that included this stream, for round-robin scheduling.
    pub last_batch: u64,
}

impl Cursor {
    fn at_start_of(stream: Arc<Stream>) -> Self {
        let start = Position::default();
        Cursor { stream, sent: start, sent_at_checkpoint: start, confirmed: start, version: None, last_batch: 0 }
    }

    fn reset_to(&mut self, position: Position) {
        self.sent = position;
        self.sent_at_checkpoint = position;
        self.confirmed = position;
    }
}

/// The cursors as they are stored on disk. A position names a file (segment) whose ID is unique in the store, so the
/// position also identifies its stream.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Saved {
    sources: Vec<LogSource>,
    positions: Vec<Position>,
}

#[derive(Debug)]
pub struct Cursors {
    sources: Vec<LogSource>,
    /// Maps the ID of a stream to its cursor.
    pub by_stream: HashMap<u64, Cursor>,
    /// The store's change counter at the time when the set of streams was last refreshed.
    generation: u64,
}

impl Cursors {
    /// Restores the saved cursors. For a source that the destination did not have before, only new lines are sent. The
    /// exception is the kernel, whose whole log is sent so that it includes the boot.
    pub fn restore(store: &Store, sources: &[LogSource], saved: &Saved) -> Self {
        let mut cursors = Cursors { sources: sources.to_vec(), by_stream: HashMap::new(), generation: 0 };
        cursors.refresh(store);
        let positions: HashMap<_, _> = saved.positions.iter().map(|position| (position.segment, *position)).collect();
        for cursor in cursors.by_stream.values_mut() {
            let source = cursor.stream.origin.source();
            let position = if saved.sources.contains(&source) {
                let segments = cursor.stream.segments();
                segments.iter().find_map(|segment| positions.get(&segment.id).copied()).unwrap_or_default()
            } else if source == LogSource::Kernel {
                Position::default()
            } else {
                cursor.stream.end()
            };
            cursor.reset_to(position);
        }
        cursors
    }

    pub fn save(&self) -> Saved {
        // Segment 0 stands for the start of a stream, which is the default and need not be saved.
        let positions = self.by_stream.values().map(|cursor| cursor.confirmed).filter(|position| position.segment > 0);
        Saved { sources: self.sources.clone(), positions: positions.collect() }
    }

    /// Adds the streams that are new, and forgets those that are gone.
    pub fn refresh(&mut self, store: &Store) {
        let Some(streams) = store.streams_since(&mut self.generation) else { return };
        let mut known = std::mem::take(&mut self.by_stream);
        for stream in streams.into_iter().filter(|stream| self.sources.contains(&stream.origin.source())) {
            let id = stream.id;
            let cursor = known.remove(&id).unwrap_or_else(|| Cursor::at_start_of(stream));
            self.by_stream.insert(id, cursor);
        }
    }

    /// Returns the streams that may have lines to send, in round-robin order: across tenants first, and then across the
    /// streams of each tenant. A tenant is a namespace, the services, or the audit log.
    pub fn due(&self) -> Vec<Cursor> {
        let due = self.by_stream.values().filter(|cursor| cursor.version != Some(cursor.stream.version.get()));
        let mut due: Vec<_> = due.collect();
        // Within a tenant, the stream that has waited longest comes first.
        due.sort_by_key(|cursor| cursor.last_batch);
        // For each tenant, find the number of the last batch that included any of its streams.
        let mut last_served = HashMap::<_, u64>::new();
        for cursor in self.by_stream.values() {
            let batch = last_served.entry(cursor.stream.origin.tenant()).or_default();
            *batch = cursor.last_batch.max(*batch);
        }
        // The first stream of every tenant comes before the second stream of any. Among streams of equal rank, the
        // tenant that has waited longest comes first.
        let mut streams_seen = HashMap::<_, usize>::new();
        let mut ranked = Vec::new();
        for cursor in due {
            let tenant = cursor.stream.origin.tenant();
            let rank = streams_seen.entry(tenant).or_default();
            ranked.push(((*rank, last_served[tenant]), cursor));
            *rank += 1;
        }
        ranked.sort_by_key(|(order, _)| *order);
        ranked.into_iter().map(|(_, cursor)| cursor.clone()).collect()
    }

    pub fn is_confirmed(&self) -> bool {
        self.by_stream.values().all(|cursor| cursor.confirmed == cursor.sent)
    }

    pub fn confirm_all(&mut self) {
        for cursor in self.by_stream.values_mut() {
            cursor.reset_to(cursor.sent);
        }
    }

    /// Performs a checkpoint: confirms what had been sent by the previous checkpoint.
    pub fn checkpoint(&mut self) {
        for cursor in self.by_stream.values_mut() {
            cursor.confirmed = cursor.sent_at_checkpoint;
            cursor.sent_at_checkpoint = cursor.sent;
        }
    }

    /// Goes back to the confirmed positions, so that everything after them is sent again.
    pub fn rewind(&mut self) {
        for cursor in self.by_stream.values_mut().filter(|cursor| cursor.sent != cursor.confirmed) {
            cursor.reset_to(cursor.confirmed);
            cursor.version = None;
        }
    }
}
