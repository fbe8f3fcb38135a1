//! Recording of core/v1 Events, which `kubectl describe` and `kubectl get events` show.
//!
//! Events are best effort. They wait in a short queue and are dropped when it is full, as in client-go.

mod correlator;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use apimachinery::field_mask::FieldMask;
use daemon::backoff::Backoff;
use daemon::task;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tracing::debug;

use crate::error::Error;
use crate::params::Patch;
use crate::requests::Client;
use crate::resource;
use correlator::{Correlator, Occurrence, Series};

/// Total capacity of the queue, as in client-go.
const QUEUE_CAPACITY: usize = 1000;
/// Number of concurrent writes. It is low, because other requests matter more.
const WORKERS: usize = 4;

/// Attempts per event while the API server is unreachable, as in client-go.
const ATTEMPTS: usize = 12;
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

/// Records events in the background. The queue is bounded so that an event storm can neither exhaust memory nor
/// overload the API server. It is sharded by object name, which keeps each object's events in order.
#[derive(Clone, Debug)]
pub struct EventQueue(Arc<[mpsc::Sender<QueuedEvent>]>);

#[derive(Debug)]
struct QueuedEvent {
    recorder: EventRecorder,
    event: Event,
}

#[derive(Debug)]
struct Event {
    involved_object: Value,
    kind: &'static str,
    reason: String,
    message: String,
    at: Timestamp,
}

impl EventQueue {
    /// Spawns the workers, which run until the last clone of the queue is dropped.
    pub fn start() -> Self {
        let start_worker = |_| {
            let (sender, mut waiting) = mpsc::channel::<QueuedEvent>(QUEUE_CAPACITY / WORKERS);
            tokio::spawn(task::finite("events", async move {
                while let Some(QueuedEvent { recorder, event }) = waiting.recv().await {
                    recorder.record(&event, ATTEMPTS).await;
                }
            }));
            sender
        };
        EventQueue((0..WORKERS).map(start_worker).collect())
    }

    /// Enqueues an event about `object`. `kind` is `Normal` or `Warning`. Reads only the identifying fields and an
    /// optional top-level `fieldPath`.
    pub fn note(&self, recorder: &EventRecorder, object: &Value, kind: &'static str, reason: &str, message: String) {
        let mut hasher = DefaultHasher::new();
        object["metadata"]["name"].as_str().hash(&mut hasher);
        let shard = usize::try_from(hasher.finish() % WORKERS as u64).unwrap_or(0);
        let event = Event::now(object, kind, reason, message);
        if let Err(error) = self.0[shard].try_send(QueuedEvent { recorder: recorder.clone(), event }) {
            debug!(reason, %error, "dropping event");
        }
    }
}

impl Event {
    fn now(object: &Value, kind: &'static str, reason: &str, message: String) -> Self {
        Event { involved_object: reference(object), kind, reason: reason.to_owned(), message, at: Timestamp::now() }
    }

    fn namespace(&self) -> &str {
        self.involved_object["namespace"].as_str().filter(|namespace| !namespace.is_empty()).unwrap_or("default")
    }
}

/// Builds the v1.ObjectReference to an object.
fn reference(object: &Value) -> Value {
    let metadata = &object["metadata"];
    let fields = [
        ("apiVersion", &object["apiVersion"]),
        ("kind", &object["kind"]),
        ("name", &metadata["name"]),
        ("namespace", &metadata["namespace"]),
        ("uid", &metadata["uid"]),
        ("resourceVersion", &metadata["resourceVersion"]),
        ("fieldPath", &object["fieldPath"]),
    ];
    let given = fields.into_iter().filter(|(_, value)| value.as_str().is_some_and(|text| !text.is_empty()));
    given.map(|(name, value)| (name.to_owned(), value.clone())).collect::<serde_json::Map<_, _>>().into()
}

/// Records events; failures are logged and otherwise ignored, as events are best effort.
#[derive(Clone, Debug)]
pub struct EventRecorder {
    client: Client,
    component: String,
    host: String,
    correlator: Arc<Mutex<Correlator>>,
}

impl EventRecorder {
    /// Creates a recorder. `component` and `node_name` become the source of its events.
    pub fn new(client: Client, component: &str, node_name: Option<&str>) -> Self {
        EventRecorder {
            // The responses are not used, so none of their fields are decoded.
            client: client.with_mask(&FieldMask::Only(&[])),
            component: component.to_owned(),
            host: node_name.unwrap_or_default().to_owned(),
            correlator: Arc::default(),
        }
    }

    /// Writes an event in a single attempt and waits for it. [`EventQueue::note`] does not wait.
    pub async fn event(&self, object: &Value, kind: &'static str, reason: &str, message: &str) {
        let attempts = 1;
        self.record(&Event::now(object, kind, reason, message.to_owned()), attempts).await;
    }

    async fn record(&self, event: &Event, attempts: usize) {
        let Some(series) = self.correlate(event) else {
            debug!(reason = event.reason, "event dropped by the spam filter");
            return;
        };
        let mut retry = RETRY;
        for attempt in 1..=attempts {
            match self.write(event, &series).await {
                Err(error @ Error::Connection { .. }) if attempt < attempts => {
                    debug!(%error, reason = event.reason, "failed to record event, retrying");
                    tokio::time::sleep(retry.next_delay()).await;
                }
                Err(error) => {
                    debug!(%error, reason = event.reason, "failed to record event");
                    return;
                }
                Ok(()) => return,
            }
        }
    }

    /// Assigns the event to a series, which is a group of repeated or similar events that share one Event object.
    /// Returns `None` if the spam filter drops the event.
    fn correlate(&self, event: &Event) -> Option<Series> {
        let text = |field: &str| event.involved_object[field].as_str().unwrap_or_default();
        let object = ["apiVersion", "kind", "namespace", "name", "uid"].map(text).join("/");
        let observed = Occurrence {
            object: &object,
            field_path: text("fieldPath"),
            kind: event.kind,
            reason: &event.reason,
            message: &event.message,
        };
        self.correlator.lock().correlate(&observed, event.at)
    }

    async fn write(&self, event: &Event, series: &Series) -> Result<(), Error> {
        let object = self.build(event, series);
        // A repeated event updates the Event that its first occurrence created.
        if series.count > 1 {
            let fields = ["count", "lastTimestamp", "message"].map(|field| (field.to_owned(), object[field].clone()));
            let patch = Patch::Merge(Value::Object(fields.into_iter().collect()));
            let name = object["metadata"]["name"].as_str().unwrap_or_default();
            match self.client.patch(resource::EVENTS, Some(event.namespace()), name, None, &patch).await {
                // The Event has expired (its TTL is an hour), so create it again.
                Err(error) if error.is_not_found() => {}
                response => return response.map(drop),
            }
        }
        self.client.create(resource::EVENTS, Some(event.namespace()), &object).await.map(drop)
    }

    fn build(&self, event: &Event, series: &Series) -> Value {
        let name = event.involved_object["name"].as_str().unwrap_or_default();
        let time = |at: Timestamp| at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
        let message = if series.combined {
            format!("(combined from similar events): {}", event.message)
        } else {
            event.message.clone()
        };
        json!({
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": {"name": format!("{name}.{:016x}", series.id), "namespace": event.namespace()},
            "involvedObject": event.involved_object,
            "reason": event.reason,
            "message": message,
            "type": event.kind,
            "source": {"component": self.component, "host": self.host},
            "reportingComponent": self.component,
            "reportingInstance": self.host,
            "firstTimestamp": time(series.first),
            "lastTimestamp": time(event.at),
            "count": series.count,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_object_reference_is_queued() {
        let object = json!({"kind": "Pod", "metadata": {"name": "p", "uid": "u", "namespace": "", "labels": {"a": "b"}},
            "fieldPath": "spec.containers{c}", "spec": {}});
        let expected = json!({"kind": "Pod", "name": "p", "uid": "u", "fieldPath": "spec.containers{c}"});
        assert_eq!(reference(&object), expected);
    }
}
