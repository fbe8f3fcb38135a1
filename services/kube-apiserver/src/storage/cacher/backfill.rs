//! Fetches the events before a cache's list from the store, when a watch first asks for them.
//!
//! Not in upstream, where a restarted server answers 410 and all nodes list everything (kubernetes/kubernetes#86483).

use super::{Cacher, PROGRESS_RETRY_INTERVAL, create_request, progress_request};
use crate::storage::cache::{BUDGET, Change};
use crate::storage::etcd::StoreError;
use std::ops::Range;
use std::time::{Duration, Instant};
use store_api::mvccpb::Event;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

/// Time for which a watch waits. Generous, since the alternative is a list on a server that is busy already.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Each makes the store scan its history, and any client can cause one. Watches that arrive in random order need about
/// the logarithm of their number. After these, attempts must be [`INTERVAL`] apart.
const FREE_ATTEMPTS: usize = 64;
const INTERVAL: Duration = Duration::from_secs(1);
/// The revision of an empty store. No list has had it.
const EMPTY_STORE: i64 = 1;

#[derive(Default)]
pub(super) struct Attempts {
    count: usize,
    last: Option<Instant>,
    /// The newest revision that was out of reach.
    refused: i64,
}

impl Cacher {
    /// Extends the history back to `revision`, if the store still has those events and they fit.
    ///
    /// A custom resource's cache also restarts with its definition, and its clients should then see the new schema.
    pub async fn backfill(&self, revision: i64) {
        if revision <= EMPTY_STORE || revision >= self.oldest_revision() || self.res.custom.is_some() {
            return;
        }
        let attempt = async {
            let mut attempts = self.backfill.lock().await;
            let (missing, room) = (revision..self.oldest_revision(), self.cache.read().room());
            let is_too_soon =
                attempts.count >= FREE_ATTEMPTS && attempts.last.is_some_and(|at| at.elapsed() < INTERVAL);
            if missing.is_empty() || room == 0 || revision <= attempts.refused || is_too_soon {
                return;
            }
            (attempts.count, attempts.last) = (attempts.count + 1, Some(Instant::now()));
            match self.read_changes(&missing, room).await {
                Ok(changes) => self.cache.write().prepend(missing, changes, Instant::now()),
                Err(StoreError::Unavailable(_) | StoreError::Timeout) => {}
                Err(error) => {
                    tracing::debug!(resource = ?self.res, revision, %error, "a watch from before the list cannot resume");
                    attempts.refused = revision;
                }
            }
        };
        let _ = timeout(TIMEOUT, attempt).await;
    }

    async fn read_changes(&self, revisions: &Range<i64>, room: usize) -> Result<Vec<Change>, StoreError> {
        let prefix = self.store.prefix(&self.res);
        let mut changes = Vec::new();
        for event in self.read_events(&prefix, revisions, room).await? {
            changes.extend(self.decode_change(&prefix, &event).await?.map(|(_, change)| change));
        }
        Ok(changes)
    }

    /// Reads the events after `revisions.start` up to `revisions.end`, of which there must be fewer than `room`.
    async fn read_events(&self, prefix: &str, revisions: &Range<i64>, room: usize) -> Result<Vec<Event>, StoreError> {
        // Only a progress notification tells that no more events will come.
        if !self.store.supports_progress_requests().await? {
            return Err(StoreError::Unimplemented);
        }
        let (requests, receiver) = mpsc::channel(2);
        let _ = requests.try_send(create_request(prefix, revisions.start + 1, true));
        let mut stream = self.store.watch(ReceiverStream::new(receiver)).await?;
        let (mut events, mut bytes) = (Vec::new(), 0);
        // etcd ignores requests for progress until the watcher has caught up.
        let mut ask = tokio::time::interval(PROGRESS_RETRY_INTERVAL);
        loop {
            let reply = tokio::select! {
                reply = stream.message() => reply?.ok_or_else(|| StoreError::Unavailable("stream ended".into()))?,
                _ = ask.tick() => {
                    let _ = requests.try_send(progress_request());
                    continue;
                }
            };
            if reply.canceled {
                return Err(StoreError::Compacted);
            }
            let is_progress = reply.events.is_empty() && !reply.created;
            if is_progress && reply.header.is_some_and(|header| header.revision >= revisions.end) {
                return Ok(events);
            }
            for event in reply.events {
                if event.kv.as_ref().is_some_and(|entry| entry.mod_revision > revisions.end) {
                    return Ok(events);
                }
                bytes += [&event.kv, &event.prev_kv].into_iter().flatten().map(|it| it.value.len()).sum::<usize>();
                events.push(event);
                if events.len() >= room || bytes > BUDGET {
                    return Err(StoreError::TooLarge);
                }
            }
        }
    }
}
