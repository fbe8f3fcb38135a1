//! Watches. The [`WatchHub`] keeps recent changes in a bounded ring buffer and notifies the watch streams. A stream
//! that is further behind reads the history from disk. So a slow client needs no queue, only a revision that lags.

mod interest;
mod stream;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use prost::Message;
use store_api::mvccpb::KeyValue;
use tokio::sync::{Notify, watch};

use self::interest::Interest;
use crate::mvcc::Change;

pub use stream::Session;

/// Size of the ring buffer, enough for clients that keep up.
const RING_REVISIONS: usize = 1024;
const RING_BYTES: usize = 1 << 20;

/// A stream as the hub knows it.
struct Subscriber {
    interest: Mutex<Interest>,
    wake: Notify,
}

/// All changes of one revision.
#[derive(Debug)]
pub struct Batch {
    pub revision: i64,
    /// Changes in their order within the revision.
    pub changes: Vec<Change>,
    /// The replaced values, one for each change, if any watcher wanted them at the time.
    pub previous: Option<Vec<Option<KeyValue>>>,
}

impl Batch {
    fn size(&self) -> usize {
        let replaced = self.previous.iter().flatten().flatten().map(Message::encoded_len).sum::<usize>();
        replaced + self.changes.iter().map(|c| 64 + c.kv.encoded_len()).sum::<usize>()
    }
}

/// Changes from the ring buffer.
#[derive(Clone, Debug)]
pub struct Recent {
    /// Changes in revision order.
    pub batches: Vec<Arc<Batch>>,
    /// Revision up to which the changes are complete.
    pub through: i64,
}

struct Ring {
    batches: VecDeque<Arc<Batch>>,
    bytes: usize,
    /// First revision of the range that the ring buffer covers without gaps.
    first: i64,
    last: i64,
}

impl Ring {
    fn after(revision: i64) -> Ring {
        Ring { batches: VecDeque::new(), bytes: 0, first: revision + 1, last: revision }
    }
}

/// Distributes changes from the state machine to the watch streams.
pub struct WatchHub {
    ring: Mutex<Ring>,
    revision: watch::Sender<i64>,
    subscribers: Mutex<Vec<Weak<Subscriber>>>,
    wants_previous: AtomicUsize,
}

impl WatchHub {
    /// Creates a hub for a store at `revision`.
    pub fn new(revision: i64) -> Self {
        let (subscribers, wants_previous) = Default::default();
        WatchHub {
            ring: Mutex::new(Ring::after(revision)),
            revision: watch::Sender::new(revision),
            subscribers,
            wants_previous,
        }
    }

    /// Registers a stream until the result is dropped.
    fn register(&self) -> Arc<Subscriber> {
        let interest = Mutex::new(Interest::after(*self.revision.borrow()));
        let subscriber = Arc::new(Subscriber { interest, wake: Notify::new() });
        let mut subscribers = self.subscribers.lock();
        // Before the list grows, in case nothing is published.
        if subscribers.len() == subscribers.capacity() {
            subscribers.retain(|subscriber| subscriber.strong_count() > 0);
        }
        subscribers.push(Arc::downgrade(&subscriber));
        subscriber
    }

    /// Wakes the streams for which `concerns` holds.
    fn wake(&self, concerns: impl Fn(&mut Interest) -> bool) {
        self.subscribers.lock().retain(|subscriber| {
            let Some(subscriber) = subscriber.upgrade() else { return false };
            if concerns(&mut subscriber.interest.lock()) {
                subscriber.wake.notify_one();
            }
            true
        });
    }

    /// Tells whether new changes need their replaced values.
    pub fn wants_previous(&self) -> bool {
        self.wants_previous.load(Ordering::Relaxed) > 0
    }

    fn count_previous(&self, more: bool) {
        if more {
            self.wants_previous.fetch_add(1, Ordering::Relaxed);
        } else {
            self.wants_previous.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Adds changes and wakes the streams that they concern. The changes must be readable on disk.
    pub fn publish(&self, batches: Vec<Batch>) {
        let Some(last) = batches.last().map(|batch| batch.revision) else { return };
        let batches: Vec<_> = batches.into_iter().map(Arc::new).collect();
        let size: usize = batches.iter().map(|batch| batch.size()).sum();
        {
            let mut ring = self.ring.lock();
            ring.bytes += size;
            ring.batches.extend(batches.iter().cloned());
            ring.last = last;
            while ring.batches.len() > RING_REVISIONS || ring.bytes > RING_BYTES {
                let Some(oldest) = ring.batches.pop_front() else { break };
                ring.bytes -= oldest.size();
                ring.first = oldest.revision + 1;
            }
        }
        self.revision.send_replace(last);
        self.wake(|interest| batches.iter().filter(|batch| interest.observe(batch)).count() > 0);
    }

    /// Clears the ring buffer and continues at `revision`, which must be readable on disk.
    pub fn reset(&self, revision: i64) {
        *self.ring.lock() = Ring::after(revision);
        self.revision.send_replace(revision);
        self.wake(|_| true);
    }

    /// Returns about `limit` bytes of changes from revision `from` on; `None` if the ring buffer does not reach back
    /// that far.
    pub fn recent(&self, from: i64, limit: usize) -> Option<Recent> {
        let ring = self.ring.lock();
        if from < ring.first {
            return None;
        }
        let start = ring.batches.partition_point(|batch| batch.revision < from);
        let mut recent = Recent { batches: Vec::new(), through: ring.last };
        let mut bytes = 0;
        for batch in ring.batches.iter().skip(start) {
            if bytes > limit {
                break;
            }
            bytes += batch.size();
            recent.batches.push(batch.clone());
        }
        if start + recent.batches.len() < ring.batches.len()
            && let Some(batch) = recent.batches.last()
        {
            recent.through = batch.revision;
        }
        Some(recent)
    }

    /// Subscribes to the latest revision.
    pub fn subscribe(&self) -> watch::Receiver<i64> {
        self.revision.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::Revision;

    pub(super) fn batch(revision: i64, key: &'static str, bytes: usize) -> Batch {
        let kv =
            KeyValue { key: key.into(), value: vec![0; bytes].into(), mod_revision: revision, ..Default::default() };
        let change = Change { revision: Revision::first(revision), tombstone: false, kv, previous: None };
        Batch { revision, changes: vec![change], previous: None }
    }

    fn revisions(recent: &Recent) -> Vec<i64> {
        recent.batches.iter().map(|b| b.revision).collect()
    }

    #[test]
    fn serves_only_fully_buffered_revisions() {
        let hub = WatchHub::new(5);
        assert!(hub.recent(5, 100).is_none(), "5 happened before the hub began");
        let none = hub.recent(6, 100).unwrap();
        assert_eq!((revisions(&none), none.through), (vec![], 5));
        hub.publish((6..10).map(|r| batch(r, "k", 10)).collect());
        let all = hub.recent(7, 10_000).unwrap();
        assert_eq!((revisions(&all), all.through), (vec![7, 8, 9], 9));
        let some = hub.recent(6, 0).unwrap();
        assert_eq!((revisions(&some), some.through), (vec![6], 6));
    }

    #[test]
    fn evicts_oldest_events_when_full() {
        let hub = WatchHub::new(0);
        hub.publish((1..=4).map(|r| batch(r, "k", RING_BYTES / 3)).collect());
        assert!(hub.recent(1, usize::MAX).is_none());
        let rest = hub.recent(3, usize::MAX).unwrap();
        assert_eq!((revisions(&rest), rest.through), (vec![3, 4], 4));
        // One batch larger than the ring: nothing is held, and the disk has to answer.
        hub.publish(vec![batch(5, "k", 2 * RING_BYTES)]);
        assert!(hub.recent(5, usize::MAX).is_none());
        assert_eq!(*hub.subscribe().borrow(), 5);
    }
}
