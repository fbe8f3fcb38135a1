//! The machine's recent events, in a ring buffer in memory.
//!
//! Times count from boot, so that they stay right when the clock is stepped.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::sync::watch;

const CAPACITY: usize = 1000;
const MAX_MESSAGE_BYTES: usize = 1000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Boot,
    Config,
    Service,
    Network,
    Power,
    /// A message on the console, such as a step of an installation.
    Notice,
    Warning,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Event {
    pub(crate) since_boot: Duration,
    pub(crate) kind: Kind,
    pub(crate) message: String,
}

/// A handle for recording events. Recording never waits for a reader.
#[derive(Debug, Clone, Default)]
pub(crate) struct Events(watch::Sender<Ring>);

impl Events {
    pub(crate) fn record(&self, kind: Kind, message: &str) {
        self.record_at(linux::clock::since_boot(), kind, message);
    }

    pub(crate) fn record_at(&self, since_boot: Duration, kind: Kind, message: &str) {
        let message = message[..message.floor_char_boundary(MAX_MESSAGE_BYTES)].replace('\n', "; ");
        self.0.send_modify(|ring| ring.push(Event { since_boot, kind, message }));
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Ring> {
        self.0.subscribe()
    }
}

#[derive(Debug, Default)]
pub(crate) struct Ring {
    events: VecDeque<Event>,
    /// The number of events ever recorded. A reader remembers this number as its position, to ask for later events.
    end: usize,
}

impl Ring {
    fn push(&mut self, event: Event) {
        if self.events.len() == CAPACITY {
            self.events.pop_front();
        }
        self.events.push_back(event);
        self.end += 1;
    }

    /// Returns the last `count` events by time, and the position after them.
    pub(crate) fn tail(&self, count: usize) -> (Vec<Event>, usize) {
        // The ring is not sorted by time: the events of services are copied from PID 1's log after they happen, and
        // again after a restart of machined.
        let mut events = Vec::from(self.events.clone());
        events.sort_by_key(|event| event.since_boot);
        (events.split_off(events.len().saturating_sub(count)), self.end)
    }

    /// Returns the events since a position, and the position after them; `None` if some have been overwritten.
    pub(crate) fn since(&self, position: usize) -> Option<(Vec<Event>, usize)> {
        let first = self.events.len().checked_sub(self.end - position)?;
        Some((self.events.range(first..).cloned().collect(), self.end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn messages((events, _): (Vec<Event>, usize)) -> Vec<String> {
        events.into_iter().map(|event| event.message).collect()
    }

    #[test]
    fn the_oldest_events_are_overwritten_and_a_lagging_reader_notices() {
        let events = Events::default();
        // The events are numbered from 0, and the first two are overwritten.
        for number in 0..CAPACITY + 2 {
            events.record(Kind::Boot, &number.to_string());
        }
        let ring = events.0.borrow();
        assert_eq!(messages(ring.tail(usize::MAX))[0], "2");
        assert_eq!(messages(ring.tail(2)), ["1000", "1001"]);
        assert_eq!(ring.tail(0), (Vec::new(), CAPACITY + 2));
        // Each pair is a reader's position and the number of events that the reader gets.
        for (position, count) in [(1, None), (2, Some(CAPACITY)), (CAPACITY + 1, Some(1)), (CAPACITY + 2, Some(0))] {
            assert_eq!(ring.since(position).map(|(events, _)| events.len()), count, "{position}");
        }
    }

    #[test]
    fn events_are_short_lines_in_the_order_of_their_times() {
        let events = Events::default();
        events.record(Kind::Warning, &"€".repeat(MAX_MESSAGE_BYTES));
        events.record_at(Duration::ZERO, Kind::Service, "one\ntwo");
        // "€" takes three bytes, so 333 of them fit into the limit.
        assert_eq!(messages(events.0.borrow().tail(2)), ["one; two".to_owned(), "€".repeat(333)]);
    }
}
