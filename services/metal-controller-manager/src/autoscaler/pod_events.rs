//! Chooses the next pending pod to be told why it waits. Pure.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::plan::{PendingPod, ScaleUpStatus};

/// Events expire after an hour.
const REPEAT: Duration = Duration::from_secs(1800);

#[derive(Default)]
pub struct PodEventQueue {
    /// By the pod's UID.
    told: HashMap<Arc<str>, (ScaleUpStatus, Instant)>,
    /// The next one is last.
    queue: Vec<PendingPod>,
}

impl PodEventQueue {
    /// Takes the outlook of all pending pods, and queues what is news. Namespaces take turns.
    pub fn replace(&mut self, notices: Vec<PendingPod>, now: Instant) {
        let mut old = std::mem::take(&mut self.told);
        let mut turns: HashMap<String, usize> = HashMap::new();
        let mut queue = Vec::new();
        for notice in notices {
            let told = old.remove_entry(&notice.pod.uid).filter(|(_, (_, at))| now - *at < REPEAT);
            // Every pod fits a running node just before it gets one.
            if told.as_ref().is_none_or(|(_, (it, _))| *it != notice.outlook && notice.outlook != ScaleUpStatus::Fits) {
                let turn = turns.entry(notice.pod.spec.namespace.clone()).or_default();
                *turn += 1;
                queue.push(((*turn, told.is_some()), notice));
            }
            self.told.extend(told);
        }
        queue.sort_by_key(|(rank, _)| *rank);
        self.queue = queue.into_iter().rev().map(|(_, notice)| notice).collect();
    }

    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub fn pop(&mut self, now: Instant) -> Option<PendingPod> {
        let notice = self.queue.pop()?;
        self.told.insert(Arc::clone(&notice.pod.uid), (notice.outlook.clone(), now));
        Some(notice)
    }
}
