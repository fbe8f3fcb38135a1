//! Merges several clients' watches of the same objects into one watch on the API server.
//!
//! A feed is the shared watch of one collection, that is, of one resource with its selectors. A client first has a
//! private watch, as long as it is receiving the existing objects or is behind the feed. Once it has caught up, it
//! subscribes to the feed and its private watch is closed. If there is no feed yet, its private watch becomes the feed.
//! A client thus gets each event once and in order. A *revision* is a resource version, read as a number.
//!
//! When a feed ends, so do the streams of its subscribers, which then resume as they would with an API server.

#[cfg(test)]
mod simulation;

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use daemon::task;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::UnboundedReceiverStream;

/// The number of bytes that may be queued for a client. A slower client is disconnected and has to resume, so that it
/// does not delay the other clients.
const BACKLOG: usize = 4 << 20;

pub(super) type Events = BoxStream<'static, Event>;
pub(super) type Lines = BoxStream<'static, Bytes>;

/// One line of a watch response.
pub(super) struct Event {
    line: Bytes,
    /// The resource version of the event; `None` for an error event.
    revision: Option<u64>,
    is_bookmark: bool,
}

impl Event {
    pub(super) fn new(line: Bytes) -> Event {
        #[derive(Deserialize)]
        struct Line<'a> {
            r#type: &'a str,
            #[serde(borrow)]
            object: Object<'a>,
        }
        #[derive(Deserialize)]
        struct Object<'a> {
            #[serde(borrow)]
            metadata: Metadata<'a>,
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Metadata<'a> {
            resource_version: &'a str,
        }
        let read = serde_json::from_slice::<Line<'_>>(&line).ok();
        let revision = read.as_ref().and_then(|read| read.object.metadata.resource_version.parse().ok());
        let is_bookmark = read.is_some_and(|read| read.r#type == "BOOKMARK");
        Event { line, revision, is_bookmark }
    }
}

/// The feeds, by collection.
#[derive(Default)]
pub(super) struct Feeds(Mutex<HashMap<String, Feed>>);

struct Feed {
    /// All events up to this revision have been sent to the subscribers.
    revision: u64,
    subscribers: Vec<Subscriber>,
}

struct Subscriber {
    /// The subscriber already had all events up to this revision when it subscribed.
    after: u64,
    sender: mpsc::UnboundedSender<(Bytes, OwnedSemaphorePermit)>,
    /// Has a permit for each byte of [`BACKLOG`] that is not queued.
    free_bytes: Arc<Semaphore>,
}

impl Feeds {
    /// Returns a collection's events after `revision`. Without a revision, the stream begins with the existing objects.
    /// `open` starts the same watch on the API server, and is not polled if the client can subscribe to a feed at once.
    pub(super) async fn watch<E>(
        self: &Arc<Self>,
        collection: String,
        revision: Option<u64>,
        open: impl Future<Output = Result<Events, E>>,
    ) -> Result<Lines, E> {
        let joined = revision.and_then(|revision| self.0.lock().get_mut(&collection)?.subscribe(revision));
        if let Some(lines) = joined {
            return Ok(lines);
        }
        let start = PrivateWatch { feeds: Arc::clone(self), collection, events: open.await?, revision };
        // The state is the private watch. It becomes `None` once the client has subscribed, so no further part follows.
        let parts = stream::unfold(Some(start), |watch| async move { watch?.advance().await });
        Ok(parts.flatten().boxed())
    }

    /// Exchanges a private watch that has reached `revision` for a subscription. If the feed is already past that
    /// revision, `Err` gives the watch back, so that the client can continue with it.
    fn merge(self: &Arc<Self>, collection: &str, revision: u64, own: Events) -> Result<Lines, Events> {
        let mut feeds = self.0.lock();
        if let Some(feed) = feeds.get_mut(collection) {
            return feed.subscribe(revision).ok_or(own);
        }
        let mut feed = Feed { revision, subscribers: Vec::new() };
        let Some(lines) = feed.subscribe(revision) else { return Err(own) };
        feeds.insert(collection.to_owned(), feed);
        drop(feeds);
        let source = Source { feeds: Arc::clone(self), collection: collection.to_owned() };
        tokio::spawn(task::isolated(source.run(own)));
        Ok(lines)
    }
}

/// A client's own watch on the API server, which it uses until it can subscribe to the feed.
struct PrivateWatch {
    feeds: Arc<Feeds>,
    collection: String,
    events: Events,
    /// The revision up to which the client has all events; `None` while it receives the existing objects.
    revision: Option<u64>,
}

impl PrivateWatch {
    /// Returns the next part of the client's stream, or `None` at its end. While the client is still catching up, the
    /// part is a single line, and `self` is returned with it for the next call. Once the client has caught up, the part
    /// is the subscription, which yields all remaining lines.
    async fn advance(mut self) -> Option<(Lines, Option<Self>)> {
        if let Some(revision) = self.revision {
            match self.feeds.merge(&self.collection, revision, self.events) {
                Ok(subscription) => return Some((subscription, None)),
                Err(events) => self.events = events,
            }
        }
        let event = self.events.next().await?;
        // The existing objects are not ordered by revision, so the position is known only from the bookmark after them.
        if self.revision.is_some() || event.is_bookmark {
            self.revision = event.revision.or(self.revision);
        }
        Some((stream::iter([event.line]).boxed(), Some(self)))
    }
}

/// The task that fills a feed. Dropping it removes the feed, which ends the subscribers' streams.
struct Source {
    feeds: Arc<Feeds>,
    collection: String,
}

impl Source {
    /// Forwards events until the watch ends or no subscriber is left.
    async fn run(self, mut events: Events) {
        while let Some(event) = events.next().await {
            let mut feeds = self.feeds.0.lock();
            let Some(feed) = feeds.get_mut(&self.collection) else { return };
            match event.revision {
                Some(revision) => feed.revision = revision.max(feed.revision),
                // This is an error event, such as 410 Gone for the feed's revision. A later revision may still be
                // valid, so subscribers that are ahead of the feed are disconnected without the error. They then resume
                // their watches instead of listing again.
                None => feed.subscribers.retain(|subscriber| subscriber.after <= feed.revision),
            }
            feed.subscribers.retain(|subscriber| subscriber.send(&event));
            if feed.subscribers.is_empty() {
                return;
            }
        }
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        self.feeds.0.lock().remove(&self.collection);
    }
}

impl Feed {
    /// Subscribes to the events after a revision. Returns `None` if the feed has already sent some of them.
    fn subscribe(&mut self, after: u64) -> Option<Lines> {
        if self.revision > after {
            return None;
        }
        let (sender, receiver) = mpsc::unbounded_channel();
        self.subscribers.push(Subscriber { after, sender, free_bytes: Arc::new(Semaphore::new(BACKLOG)) });
        Some(UnboundedReceiverStream::new(receiver).map(|(line, _permit)| line).boxed())
    }
}

impl Subscriber {
    /// Queues an event, unless the subscriber already has it. Returns false if the subscriber has left or is too slow.
    fn send(&self, event: &Event) -> bool {
        if event.revision.is_some_and(|revision| revision <= self.after) {
            return true;
        }
        // The size is capped, so that even an event larger than the limit fits into an empty queue.
        let size = event.line.len().min(BACKLOG).try_into().unwrap_or(u32::MAX);
        let Ok(permit) = Arc::clone(&self.free_bytes).try_acquire_many_owned(size) else { return false };
        self.sender.send((event.line.clone(), permit)).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use serde_json::json;

    use super::*;

    const NO_PADDING: usize = 0;

    /// A client, and the API server's end of the watch that was opened for it.
    struct Watch {
        lines: Lines,
        server: mpsc::UnboundedSender<Event>,
    }

    impl Watch {
        async fn new(feeds: &Arc<Feeds>, revision: Option<u64>) -> Watch {
            let (server, events) = mpsc::unbounded_channel();
            let open = async { Ok::<_, ()>(UnboundedReceiverStream::new(events).boxed()) };
            Watch { lines: feeds.watch("services".to_owned(), revision, open).await.unwrap().fuse().boxed(), server }
        }

        /// Has the API server send one event of `kind` for each revision, with `padding` bytes of extra data.
        fn send(&self, kind: &str, revisions: &[u64], padding: usize) {
            for revision in revisions {
                let object =
                    json!({"data": "x".repeat(padding), "metadata": {"resourceVersion": revision.to_string()}});
                let line = json!({"type": kind, "object": object}).to_string();
                assert!(self.server.send(Event::new(line.into())).is_ok(), "the watch is closed");
            }
        }

        /// Returns the revisions that have arrived, with 0 for an error.
        async fn received(&mut self) -> Vec<u64> {
            let mut revisions = Vec::new();
            while let Ok(Some(line)) = tokio::time::timeout(std::time::Duration::from_secs(1), self.lines.next()).await
            {
                revisions.push(Event::new(line).revision.unwrap_or_default());
            }
            revisions
        }

        fn has_ended(&mut self) -> bool {
            self.lines.next().now_or_never() == Some(None)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn every_client_gets_every_event_once_from_one_watch() {
        let feeds = Arc::default();
        // The first client's watch becomes the feed, which reaches revision 12.
        let mut first = Watch::new(&feeds, None).await;
        first.send("ADDED", &[9, 3], NO_PADDING);
        first.send("BOOKMARK", &[10], NO_PADDING);
        first.send("MODIFIED", &[11, 12], NO_PADDING);
        assert_eq!(first.received().await, [9, 3, 10, 11, 12]);

        // Clients that are ahead of the feed or level with it subscribe at once. A client that is behind keeps its
        // private watch until it has caught up.
        let mut ahead = Watch::new(&feeds, None).await;
        ahead.send("ADDED", &[13, 3], NO_PADDING);
        ahead.send("BOOKMARK", &[14], NO_PADDING);
        assert_eq!(ahead.received().await, [13, 3, 14]);
        let mut level = Watch::new(&feeds, Some(12)).await;
        let mut behind = Watch::new(&feeds, Some(10)).await;
        behind.send("MODIFIED", &[11], NO_PADDING);
        assert_eq!(behind.received().await, [11]);
        assert_eq!([&ahead, &level, &behind].map(|watch| watch.server.is_closed()), [true, true, false]);
        behind.send("MODIFIED", &[12, 13], NO_PADDING);
        // At 12 the client has caught up and subscribes, so it gets 13 only when the feed does.
        assert_eq!(behind.received().await, [12]);
        assert!(behind.server.is_closed());

        first.send("MODIFIED", &[13, 15], NO_PADDING);
        assert_eq!(ahead.received().await, [15]);
        for watch in [&mut first, &mut level, &mut behind] {
            assert_eq!(watch.received().await, [13, 15]);
        }
        // An error reaches the subscribers, and the feed ends with its watch.
        let expired = br#"{"type":"ERROR","object":{"metadata":{},"code":410}}"#;
        assert!(first.server.send(Event::new(Bytes::from_static(expired))).is_ok());
        drop(first);
        assert_eq!((ahead.received().await, ahead.has_ended()), (vec![0], true));
        assert!(feeds.0.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_does_not_read_is_cut_off_without_a_gap() {
        let feeds = Arc::default();
        let mut quick = Watch::new(&feeds, Some(1)).await;
        // Polling the stream turns this client's private watch into the feed.
        assert!(quick.received().await.is_empty());
        let mut stuck = Watch::new(&feeds, Some(1)).await;
        for revision in 2..8 {
            quick.send("MODIFIED", &[revision], BACKLOG / 4);
            assert_eq!(quick.received().await, [revision]);
        }
        quick.send("MODIFIED", &[8], NO_PADDING);
        assert_eq!(quick.received().await, [8]);
        // Each event is slightly over a quarter of the limit, so only three fit into the queue.
        assert_eq!((stuck.received().await, stuck.has_ended()), (vec![2, 3, 4], true));
    }
}
