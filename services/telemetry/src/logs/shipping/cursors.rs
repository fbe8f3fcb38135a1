//! How far a destination has got in each stream. The store is its backlog, so this is all of its state.

use std::collections::HashMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use telemetry_api::settings::LogSource;

use crate::logs::cri::Position;
use crate::logs::store::{Store, Stream};

#[derive(Debug, Clone)]
pub struct Cursor {
    pub stream: Arc<Stream>,
    pub sent: Position,
    /// What had been sent at the last checkpoint.
    aging: Position,
    /// What has surely arrived. Sending goes on from here after a restart or a broken connection.
    pub confirmed: Position,
    /// The stream's version of which all is sent.
    pub version: Option<u64>,
    /// The number of the last batch in which the stream had its turn.
    pub turn: u64,
}

impl Cursor {
    fn at_start_of(stream: Arc<Stream>) -> Self {
        let start = Position::default();
        Cursor { stream, sent: start, aging: start, confirmed: start, version: None, turn: 0 }
    }

    fn reset_to(&mut self, position: Position) {
        self.sent = position;
        self.aging = position;
        self.confirmed = position;
    }
}

/// The cursors as they are stored on disk. Segment IDs are unique in the store, so a position identifies its stream.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Saved {
    sources: Vec<LogSource>,
    positions: Vec<Position>,
}

#[derive(Debug)]
pub struct Cursors {
    sources: Vec<LogSource>,
    pub by_stream: HashMap<u64, Cursor>,
    generation: u64,
}

impl Cursors {
    /// A source that is new to the destination starts with its next line, but the kernel with all that is kept.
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

    /// Returns the streams that may have lines to send. The tenants take turns, and so do the streams of each.
    pub fn due(&self) -> Vec<Cursor> {
        let due = self.by_stream.values().filter(|cursor| cursor.version != Some(cursor.stream.version.get()));
        let mut due: Vec<_> = due.collect();
        due.sort_by_key(|cursor| cursor.turn);
        let mut last_served = HashMap::<_, u64>::new();
        for cursor in self.by_stream.values() {
            let batch = last_served.entry(cursor.stream.origin.tenant()).or_default();
            *batch = cursor.turn.max(*batch);
        }
        // The first stream of every tenant comes before the second stream of any.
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

    /// Confirms what had been sent at the previous call.
    pub fn age(&mut self) {
        for cursor in self.by_stream.values_mut() {
            cursor.confirmed = cursor.aging;
            cursor.aging = cursor.sent;
        }
    }

    pub fn rewind(&mut self) {
        for cursor in self.by_stream.values_mut().filter(|cursor| cursor.sent != cursor.confirmed) {
            cursor.reset_to(cursor.confirmed);
            cursor.version = None;
        }
    }
}
