//! A watch stream: its watchers, their positions in the history, and the next events to send.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::watch_create_request::FilterType;
use store_api::etcdserverpb::watch_request::RequestUnion;
use store_api::mvccpb::event::EventType;
use store_api::mvccpb::{Event, KeyValue};
use tokio::sync::{mpsc, watch};
use tonic::Status;

use super::{Recent, Subscriber, WatchHub};
use crate::error::{Error, Rejection};
use crate::mvcc::{KeyRange, Mvcc};

/// Approximate size of a response in bytes. Revisions are only split if the client allows fragments.
const RESPONSE_BYTES: usize = 1 << 20;
/// Maximum number of records that one step of a lagging watcher reads from disk.
const HISTORY_RECORDS: usize = 10_000;
/// With more watchers every change wakes a stream, since looking for its keys would hold up writes.
const MAX_INTERESTS: usize = 8;
/// Watch id of responses that concern no single watcher.
const NO_WATCHER: i64 = -1;

struct Watcher {
    range: KeyRange,
    /// The next revision to send.
    next: i64,
    prev_kv: bool,
    filters: Vec<FilterType>,
    progress: bool,
    fragment: bool,
    /// Set if events were sent since the last progress notification.
    active: bool,
    /// Set once the watcher has caught up. Until then it reads history, which begins at the compacted revision even if
    /// the ring buffer has older changes. Afterwards a compaction affects it only if it falls behind the ring buffer.
    synced: bool,
}

impl Watcher {
    fn wants(&self, tombstone: bool, key: &[u8]) -> bool {
        let filter = if tombstone { FilterType::Nodelete } else { FilterType::Noput };
        !self.filters.contains(&filter) && self.range.contains(key)
    }
}

/// The client is gone, so the stream ends.
struct Disconnected;

/// The next events for a watcher, and the revision up to which they are complete.
struct Step {
    events: Vec<Event>,
    through: i64,
}

/// Checks whether the client may watch a key range. As in etcd this happens when a watcher is created.
type Allowed = Box<dyn Fn(&[u8], &[u8]) -> Result<(), Rejection> + Send + Sync>;

/// State of a watch stream.
pub struct Session {
    mvcc: Arc<Mvcc>,
    hub: Arc<WatchHub>,
    allowed: Allowed,
    header: pb::ResponseHeader,
    revisions: watch::Receiver<i64>,
    subscriber: Arc<Subscriber>,
    watchers: BTreeMap<i64, Watcher>,
    next_id: i64,
    max_watchers: usize,
    out: mpsc::Sender<Result<pb::WatchResponse, Status>>,
}

impl Drop for Session {
    fn drop(&mut self) {
        let counted = self.watchers.values().filter(|w| w.prev_kv).count();
        (0..counted).for_each(|_| self.hub.count_previous(false));
    }
}

impl Session {
    /// Creates a stream that sends to `out`; `header` is the response header without revision.
    pub fn new(
        mvcc: Arc<Mvcc>,
        hub: Arc<WatchHub>,
        allowed: Allowed,
        header: pb::ResponseHeader,
        out: mpsc::Sender<Result<pb::WatchResponse, Status>>,
    ) -> Self {
        let revisions = hub.subscribe();
        Session {
            subscriber: hub.register(),
            mvcc,
            hub,
            allowed,
            header,
            revisions,
            watchers: BTreeMap::new(),
            next_id: 0,
            max_watchers: usize::MAX,
            out,
        }
    }

    /// Limits the number of watchers.
    pub fn with_max_watchers(mut self, max_watchers: usize) -> Self {
        self.max_watchers = max_watchers;
        self
    }

    /// Serves the stream until the client ends it or `shutdown`.
    pub async fn run(
        mut self,
        mut inbound: tonic::Streaming<pb::WatchRequest>,
        progress: Duration,
        shutdown: daemon::Shutdown,
    ) {
        let mut ticker = tokio::time::interval(progress);
        ticker.reset();
        loop {
            let outcome = tokio::select! {
                () = shutdown.wait() => return,
                () = self.out.closed() => return,
                message = inbound.message() => match message {
                    Ok(Some(request)) => self.handle(request).await,
                    Ok(None) | Err(_) => return,
                },
                () = self.subscriber.wake.notified() => self.sync_watchers().await.map(|_| ()),
                _ = ticker.tick() => self.tick().await,
            };
            if outcome.is_err() {
                return;
            }
        }
    }

    async fn handle(&mut self, request: pb::WatchRequest) -> Result<(), Disconnected> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(create).await,
            Some(RequestUnion::CancelRequest(cancel)) => self.cancel(cancel.watch_id).await,
            Some(RequestUnion::ProgressRequest(_)) => {
                // All events up to the revision in the response must have been sent before it.
                let through = self.sync_watchers().await?;
                self.send(pb::WatchResponse {
                    header: self.header(through),
                    watch_id: NO_WATCHER,
                    ..Default::default()
                })
                .await
            }
            None => Ok(()),
        }
    }

    async fn create(&mut self, request: pb::WatchCreateRequest) -> Result<(), Disconnected> {
        let current = self.mvcc.revision();
        let key = if request.key.is_empty() { bytes::Bytes::from_static(&[0]) } else { request.key.clone() };
        let range = KeyRange::new(&key, &request.range_end);
        let rejection = if let Err(rejection) = (self.allowed)(&key, &request.range_end) {
            Some(grpc_go_message(rejection))
        } else if self.watchers.len() >= self.max_watchers {
            Some(grpc_go_message(Rejection::TooManyRequests))
        } else if range.is_empty() {
            Some("mvcc: watcher range is empty".to_owned())
        } else if request.watch_id != 0 && self.watchers.contains_key(&request.watch_id) {
            Some("mvcc: duplicate watch ID provided on the WatchStream".to_owned())
        } else {
            None
        };
        let header = self.header(current);
        if let Some(cancel_reason) = rejection {
            let response = pb::WatchResponse {
                header,
                watch_id: NO_WATCHER,
                created: true,
                canceled: true,
                cancel_reason,
                ..Default::default()
            };
            return self.send(response).await;
        }
        let id = self.take_id(request.watch_id);
        let next = if request.start_revision > 0 { request.start_revision } else { current + 1 };
        if request.prev_kv {
            self.hub.count_previous(true);
        }
        let watcher = Watcher {
            range,
            next,
            prev_kv: request.prev_kv,
            filters: request.filters().collect(),
            progress: request.progress_notify,
            fragment: request.fragment,
            active: false,
            synced: next > current,
        };
        self.skip_quiet();
        self.watchers.insert(id, watcher);
        let ranges = || self.watchers.values().map(|watcher| watcher.range.clone()).collect();
        self.subscriber.interest.lock().follow((self.watchers.len() <= MAX_INTERESTS).then(ranges));
        self.send(pb::WatchResponse { header, watch_id: id, created: true, ..Default::default() }).await?;
        self.sync_watchers().await.map(|_| ())
    }

    fn take_id(&mut self, requested: i64) -> i64 {
        if requested != 0 {
            return requested;
        }
        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    async fn cancel(&mut self, id: i64) -> Result<(), Disconnected> {
        if !self.remove(id) {
            return Ok(());
        }
        let header = self.header(self.mvcc.revision());
        self.send(pb::WatchResponse { header, watch_id: id, canceled: true, ..Default::default() }).await
    }

    fn remove(&mut self, id: i64) -> bool {
        let removed = self.watchers.remove(&id);
        if removed.as_ref().is_some_and(|w| w.prev_kv) {
            self.hub.count_previous(false);
        }
        removed.is_some()
    }

    async fn tick(&mut self) -> Result<(), Disconnected> {
        let through = self.sync_watchers().await?;
        let mut quiet = Vec::new();
        for (id, watcher) in &mut self.watchers {
            if watcher.progress && !watcher.active && watcher.next == through + 1 {
                quiet.push(*id);
            }
            watcher.active = false;
        }
        for watch_id in quiet {
            self.send(pb::WatchResponse { header: self.header(through), watch_id, ..Default::default() }).await?;
        }
        Ok(())
    }

    /// Moves watchers past the changes of other keys, which may have left the ring buffer or been compacted.
    fn skip_quiet(&mut self) {
        let quiet = self.subscriber.interest.lock().take_quiet();
        for watcher in self.watchers.values_mut().filter(|watcher| quiet.contains(&watcher.next)) {
            watcher.next = quiet.end;
        }
    }

    /// Sends events until all watchers are up to date, and returns the revision.
    async fn sync_watchers(&mut self) -> Result<i64, Disconnected> {
        loop {
            self.skip_quiet();
            let published = *self.revisions.borrow_and_update();
            let behind: Vec<i64> =
                self.watchers.iter().filter(|(_, w)| w.next <= published).map(|(id, _)| *id).collect();
            if behind.is_empty() {
                return Ok(published);
            }
            // Watchers that keep up are at the same revision and share one read of the ring buffer.
            let mut shared: Option<(i64, Option<Recent>)> = None;
            for id in behind {
                self.advance(id, published, &mut shared).await?;
            }
        }
    }

    async fn advance(
        &mut self,
        id: i64,
        published: i64,
        shared: &mut Option<(i64, Option<Recent>)>,
    ) -> Result<(), Disconnected> {
        let Some(watcher) = self.watchers.get(&id) else { return Ok(()) };
        let from = watcher.next;
        if !watcher.synced && from < self.mvcc.compacted() {
            return self.compacted(id).await;
        }
        if shared.as_ref().is_none_or(|(at, _)| *at != from) {
            *shared = Some((from, self.hub.recent(from, RESPONSE_BYTES)));
        }
        let recent =
            shared.as_ref().and_then(|(_, recent)| recent.as_ref()).and_then(|recent| from_ring(watcher, recent));
        let step = match recent {
            Some(step) => Ok(step),
            None => self.read_from_disk(id, from, published).await,
        };
        match step {
            Ok(step) => {
                let caught_up = step.through >= published;
                self.deliver(id, step).await?;
                if let Some(watcher) = self.watchers.get_mut(&id).filter(|_| caught_up) {
                    watcher.synced = true;
                }
                Ok(())
            }
            Err(Error::Rejected(Rejection::Compacted)) => self.compacted(id).await,
            Err(error) => {
                tracing::error!(%error, "cancelling a watch: cannot read the history");
                let _ = self.out.send(Err(error.into())).await;
                Err(Disconnected)
            }
        }
    }

    /// Cancels a watcher whose next revision is compacted, and tells it the compacted revision.
    async fn compacted(&mut self, id: i64) -> Result<(), Disconnected> {
        self.remove(id);
        let compact_revision = self.mvcc.compacted();
        let header = self.header(self.mvcc.revision());
        self.send(pb::WatchResponse { header, watch_id: id, canceled: true, compact_revision, ..Default::default() })
            .await
    }

    async fn read_from_disk(&self, id: i64, from: i64, to: i64) -> Result<Step, Error> {
        let Some(watcher) = self.watchers.get(&id) else { return Ok(Step { events: Vec::new(), through: to }) };
        let mvcc = self.mvcc.clone();
        let range = watcher.range.clone();
        let prev_kv = watcher.prev_kv;
        let filters = watcher.filters.clone();
        let read = move || read_history(&mvcc, &range, prev_kv, &filters, from, to);
        tokio::task::spawn_blocking(read).await.unwrap_or_else(|e| Err(Error::Consensus(e.to_string())))
    }

    async fn deliver(&mut self, id: i64, step: Step) -> Result<(), Disconnected> {
        let header = self.header(step.through);
        let Some(watcher) = self.watchers.get_mut(&id) else { return Ok(()) };
        watcher.next = step.through + 1;
        if step.events.is_empty() {
            return Ok(());
        }
        watcher.active = true;
        let mut parts = if watcher.fragment { fragments(step.events) } else { vec![step.events] };
        let last = parts.pop();
        for events in parts {
            self.send(pb::WatchResponse { header, watch_id: id, fragment: true, events, ..Default::default() }).await?;
        }
        self.send(pb::WatchResponse { header, watch_id: id, events: last.unwrap_or_default(), ..Default::default() })
            .await
    }

    fn header(&self, revision: i64) -> Option<pb::ResponseHeader> {
        Some(pb::ResponseHeader { revision, ..self.header })
    }

    async fn send(&self, response: pb::WatchResponse) -> Result<(), Disconnected> {
        self.out.send(Ok(response)).await.map_err(|_| Disconnected)
    }
}

/// Formats an error like gRPC-Go, since etcd's server puts that text into the response.
fn grpc_go_message(rejection: Rejection) -> String {
    format!("rpc error: code = {:?} desc = {}", rejection.code(), rejection.text())
}

fn event(tombstone: bool, kv: KeyValue, prev_kv: Option<KeyValue>) -> Event {
    let kind = if tombstone { EventType::Delete } else { EventType::Put };
    Event { r#type: kind.into(), kv: Some(kv), prev_kv }
}

/// Selects the events of a watcher from the ring buffer; `None` if it needs replaced values that are missing there.
fn from_ring(watcher: &Watcher, recent: &Recent) -> Option<Step> {
    let mut events = Vec::new();
    for batch in &recent.batches {
        for (place, change) in batch.changes.iter().enumerate() {
            if !watcher.wants(change.tombstone, &change.kv.key) {
                continue;
            }
            let previous = match (&batch.previous, change.previous) {
                (Some(previous), _) if watcher.prev_kv => previous.get(place).cloned().flatten(),
                (None, Some(_)) if watcher.prev_kv => return None,
                _ => None,
            };
            events.push(event(change.tombstone, change.kv.clone(), previous));
        }
    }
    Some(Step { events, through: recent.through })
}

fn read_history(
    mvcc: &Mvcc,
    range: &KeyRange,
    prev_kv: bool,
    filters: &[FilterType],
    from: i64,
    to: i64,
) -> Result<Step, Error> {
    let mut step = Step { events: Vec::new(), through: to };
    let mut bytes = 0;
    let mut records = 0;
    let mut last = from;
    mvcc.history(range, from, to, |revision, tombstone, kv| {
        if revision.main != last && (bytes > RESPONSE_BYTES || records >= HISTORY_RECORDS) {
            // A step ends only between revisions.
            step.through = revision.main - 1;
            return Ok(false);
        }
        last = revision.main;
        records += 1;
        let filter = if tombstone { FilterType::Nodelete } else { FilterType::Noput };
        if range.contains(&kv.key) && !filters.contains(&filter) {
            let previous = if prev_kv { mvcc.before(&kv.key, revision.main)? } else { None };
            bytes += kv.encoded_len() + previous.as_ref().map_or(0, Message::encoded_len);
            step.events.push(event(tombstone, kv, previous));
        }
        Ok(true)
    })?;
    Ok(step)
}

/// Splits events into responses of limited size. The result is never empty.
fn fragments(events: Vec<Event>) -> Vec<Vec<Event>> {
    let mut parts = vec![Vec::new()];
    let mut bytes = 0;
    for event in events {
        let size = event.encoded_len();
        if bytes > 0 && bytes + size > RESPONSE_BYTES {
            parts.push(Vec::new());
            bytes = 0;
        }
        bytes += size;
        if let Some(part) = parts.last_mut() {
            part.push(event);
        }
    }
    parts
}
