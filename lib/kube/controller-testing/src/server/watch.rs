//! Serves a watch in the simulated API server, from the log of changes to one resource (a *collection*). Events arrive
//! in order, but each may be delayed.

use std::collections::VecDeque;

use bytes::Bytes;
use client::transport::Body;
use daemon::Failure;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use serde_json::{Value, json};
use tokio::time::sleep_until;

use super::handler::ApiRequest;
use super::objects::LogEntry;
use super::{ApiError, Link};

struct Watch {
    /// The client's connection to the simulated server.
    link: Link,
    request: ApiRequest,
    /// The events that are ready to be sent, such as those for the objects that existed at the start.
    pending: VecDeque<Bytes>,
    /// The index of the next entry in the collection's log.
    position: usize,
    has_ended: bool,
}

/// Begins a watch, and returns the body of its response.
pub(super) fn start(link: Link, request: ApiRequest) -> Result<Body, ApiError> {
    let mut objects = link.server.objects.lock();
    // Fail with 404 if the resource is not served.
    objects.kind(&request.key)?;
    let mut pending = VecDeque::new();
    // A watch without a resource version, or with version 0, starts with an ADDED event for each existing object.
    let revision = match request.parameter("resourceVersion").parse::<u64>() {
        Ok(revision) if revision > 0 => revision,
        _ => {
            pending.extend(request.selected(&mut objects).iter().map(|object| event("ADDED", object)));
            objects.revision()
        }
    };
    // The bookmark tells the client that the initial events are complete.
    if request.parameter("sendInitialEvents") == "true" {
        pending.push_back(event("BOOKMARK", &json!({"metadata": {"resourceVersion": revision.to_string()}})));
    }
    let position = objects.collection(&request.key).log.partition_point(|entry| entry.revision <= revision);
    drop(objects);
    let watch = Watch { link, request, pending, position, has_ended: false };
    let frames = futures_util::stream::unfold(watch, |mut watch| async move {
        let line = watch.next_line().await?;
        Some((Ok::<_, Failure>(Frame::data(line)), watch))
    });
    Ok(StreamBody::new(frames).boxed_unsync())
}

impl Watch {
    /// Waits for the next event. Returns `None` when the watch has ended.
    async fn next_line(&mut self) -> Option<Bytes> {
        if let Some(line) = self.pending.pop_front() {
            return Some(line);
        }
        while !self.has_ended {
            let entry = self.next_entry().await;
            let Some(line) = self.to_event(&entry) else { continue };
            // The fault injector decides how long the event is delayed, and whether the watch expires.
            let lag = self.link.server.injector.lock().watch_lag();
            sleep_until(entry.time + lag).await;
            if !self.link.is_connected() {
                break;
            }
            if self.link.server.injector.lock().watch_expires() {
                self.has_ended = true;
                return Some(event("ERROR", &ApiError::new(410, "Expired", "too old resource version").to_status()));
            }
            return Some(line);
        }
        None
    }

    async fn next_entry(&mut self) -> LogEntry {
        loop {
            let mut appended = {
                let mut objects = self.link.server.objects.lock();
                let collection = objects.collection(&self.request.key);
                if let Some(entry) = collection.log.get(self.position) {
                    self.position += 1;
                    return entry.clone();
                }
                collection.appended.subscribe()
            };
            let _ = appended.changed().await;
        }
    }

    /// Converts a change into an event. Returns `None` if the object matches the watch's namespace and selectors
    /// neither before nor after the change.
    fn to_event(&self, entry: &LogEntry) -> Option<Bytes> {
        let old = entry.old.as_deref().filter(|old| self.request.selects(old));
        let new = entry.new.as_deref().filter(|new| self.request.selects(new));
        match (old, new) {
            (None, None) => None,
            (None, Some(new)) => Some(event("ADDED", new)),
            (Some(_), Some(new)) => Some(event("MODIFIED", new)),
            (Some(old), None) => {
                // As in the real API server, the event has the old object with the resource version of the change.
                let mut last = old.clone();
                last["metadata"]["resourceVersion"] = entry.revision.to_string().into();
                Some(event("DELETED", &last))
            }
        }
    }
}

fn event(kind: &str, object: &Value) -> Bytes {
    format!("{{\"type\":\"{kind}\",\"object\":{object}}}\n").into()
}
