//! Chooses the order in which pending pods get an Event that tells whether a Machine is woken for them.
//!
//! There can be thousands of such pods, and Events are sent at a limited rate. A pod only gets an Event when its status
//! has changed or its last Event is about to expire. This module performs no I/O.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::plan::{PendingPod, ScaleUpStatus};

/// The API server deletes Events after an hour, so they are repeated before then.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1800);

#[derive(Default)]
pub struct PodEventQueue {
    /// The last Event of each pending pod, by the pod's UID.
    sent: HashMap<Arc<str>, SentEvent>,
    /// The pods that are due for an Event. The next one is at the end.
    queue: Vec<PendingPod>,
}

struct SentEvent {
    status: ScaleUpStatus,
    at: Instant,
}

/// The sort key of a pod in the queue. The fields are compared from top to bottom, and the smallest rank is served
/// first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// The nth queued pod of each namespace is in round n.
    round: usize,
    /// Within a round, pods without a recent Event come first.
    has_recent_event: bool,
}

impl PodEventQueue {
    /// Rebuilds the queue from all pods that are pending now. Namespaces are served round-robin.
    pub fn replace(&mut self, pending_pods: Vec<PendingPod>, now: Instant) {
        let mut previous = std::mem::take(&mut self.sent);
        let mut queued_by_namespace: HashMap<String, usize> = HashMap::new();
        let mut queue = Vec::new();
        for pending in pending_pods {
            let last = previous.remove(&pending.pod.uid).filter(|event| now - event.at < REPEAT_INTERVAL);
            let has_recent_event = last.is_some();
            let is_due = match &last {
                None => true,
                // Every pod changes to this status just before it is scheduled, which is not worth a new Event.
                Some(_) if pending.status == ScaleUpStatus::FitsRunningNode => false,
                Some(event) => event.status != pending.status,
            };
            if let Some(event) = last {
                self.sent.insert(Arc::clone(&pending.pod.uid), event);
            }
            if is_due {
                let round = queued_by_namespace.entry(pending.pod.spec.namespace.clone()).or_default();
                *round += 1;
                queue.push((Rank { round: *round, has_recent_event }, pending));
            }
        }
        queue.sort_by_key(|(rank, _)| *rank);
        self.queue = queue.into_iter().rev().map(|(_, pending)| pending).collect();
    }

    /// Returns the next pod, and records that it gets its Event now.
    pub fn pop(&mut self, now: Instant) -> Option<PendingPod> {
        let pending = self.queue.pop()?;
        self.sent.insert(Arc::clone(&pending.pod.uid), SentEvent { status: pending.status.clone(), at: now });
        Some(pending)
    }
}
