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

/// The file's form. Segments are unique, so a position names its stream.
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
            let position = match saved.sources.contains(&source) {
                true => cursor.stream.segments().iter().find_map(|segment| positions.get(&segment.id).copied()),
                false => (source != LogSource::Kernel).then(|| cursor.stream.end()),
            };
            [cursor.sent, cursor.aging, cursor.confirmed] = [position.unwrap_or_default(); 3];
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
            let (id, [sent, aging, confirmed]) = (stream.id, [Position::default(); 3]);
            let cursor = known.remove(&id).unwrap_or(Cursor { stream, sent, aging, confirmed, version: None, turn: 0 });
            self.by_stream.insert(id, cursor);
        }
    }

    /// Returns the streams that may have lines to send. The tenants take turns, and so do the streams of each.
    pub fn due(&self) -> Vec<Cursor> {
        let due = self.by_stream.values().filter(|cursor| cursor.version != Some(cursor.stream.version.get()));
        let mut due: Vec<_> = due.collect();
        due.sort_by_key(|cursor| cursor.turn);
        let mut latest = HashMap::<_, u64>::new();
        for cursor in self.by_stream.values() {
            let turn = latest.entry(cursor.stream.origin.tenant()).or_default();
            *turn = cursor.turn.max(*turn);
        }
        let mut ranks = HashMap::<_, usize>::new();
        due.sort_by_cached_key(|cursor| {
            let tenant = cursor.stream.origin.tenant();
            (*ranks.entry(tenant).and_modify(|rank| *rank += 1).or_default(), latest.get(tenant).copied())
        });
        due.into_iter().cloned().collect()
    }

    pub fn is_confirmed(&self) -> bool {
        self.by_stream.values().all(|cursor| cursor.confirmed == cursor.sent)
    }

    pub fn confirm_all(&mut self) {
        self.by_stream.values_mut().for_each(|cursor| [cursor.confirmed, cursor.aging] = [cursor.sent; 2]);
    }

    /// Confirms what had been sent at the previous call.
    pub fn age(&mut self) {
        self.by_stream.values_mut().for_each(|cursor| (cursor.confirmed, cursor.aging) = (cursor.aging, cursor.sent));
    }

    pub fn rewind(&mut self) {
        for cursor in self.by_stream.values_mut().filter(|cursor| cursor.sent != cursor.confirmed) {
            (cursor.sent, cursor.aging, cursor.version) = (cursor.confirmed, cursor.confirmed, None);
        }
    }
}
