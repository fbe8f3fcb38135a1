//! Ranks pods for deletion during scale-down, in upstream's order.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::sync::Arc;

use apimachinery::{meta, tree};
use jiff::Timestamp;
use serde_json::Value;

use crate::{clock, pods};

const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

/// Selects `count` active pods to delete. `related` are the pods of all ReplicaSets with the same controller.
pub(super) fn victims(owned: &[Arc<Value>], related: &[Arc<Value>], count: usize, now: Timestamp) -> Vec<Arc<Value>> {
    let mut per_node: HashMap<&str, usize> = HashMap::new();
    for pod in related.iter().filter(|pod| pods::is_active(pod)) {
        *per_node.entry(node(pod)).or_default() += 1;
    }
    let active = owned.iter().filter(|pod| pods::is_active(pod));
    let rank = |pod: &Arc<Value>| Rank::of(pod, per_node.get(node(pod)).copied().unwrap_or(0), now);
    let mut ranked: Vec<(Rank, Arc<Value>)> = active.map(|pod| (rank(pod), Arc::clone(pod))).collect();
    ranked.sort_by(|a, b| a.0.compare(&b.0));
    ranked.into_iter().take(count).map(|(_, pod)| pod).collect()
}

fn node(pod: &Value) -> &str {
    tree::str_at(pod, &["spec", "nodeName"])
}

/// The sort criteria, most significant first.
struct Rank {
    assigned: bool,
    phase: u8,
    ready: bool,
    cost: i32,
    colocated: usize,
    /// Logarithmic time since the pod became ready, if known.
    ready_age: Option<u32>,
    restarts: i64,
    age: Option<u32>,
    uid: String,
}

impl Rank {
    fn of(pod: &Value, colocated: usize, now: Timestamp) -> Rank {
        let created = clock::parse(tree::str_at(pod, &["metadata", "creationTimestamp"]));
        Rank {
            assigned: !node(pod).is_empty(),
            phase: match tree::str_at(pod, &["status", "phase"]) {
                "Running" => 2,
                "Unknown" => 1,
                _ => 0,
            },
            ready: pods::is_ready(pod),
            cost: meta::annotation(pod, DELETION_COST).and_then(|cost| cost.parse().ok()).unwrap_or(0),
            colocated,
            ready_age: pods::ready_since(pod).map(|since| bucket(since, now)),
            restarts: tree::items(pod, &["status", "containerStatuses"])
                .iter()
                .filter_map(|c| tree::int_at(c, &["restartCount"]))
                .max()
                .unwrap_or(0),
            age: created.map(|created| bucket(created, now)),
            uid: meta::uid(pod).to_owned(),
        }
    }

    /// `Less` means: delete first.
    fn compare(&self, other: &Rank) -> Ordering {
        self.assigned
            .cmp(&other.assigned)
            .then(self.phase.cmp(&other.phase))
            .then(self.ready.cmp(&other.ready))
            .then(self.cost.cmp(&other.cost))
            .then(other.colocated.cmp(&self.colocated))
            .then(younger_first(self.ready_age, other.ready_age))
            .then(other.restarts.cmp(&self.restarts))
            .then(younger_first(self.age, other.age))
            .then(self.uid.cmp(&other.uid))
    }
}

/// Orders unknown ages first, then younger before older.
fn younger_first(a: Option<u32>, b: Option<u32>) -> Ordering {
    match (a, b) {
        (Some(a), Some(b)) => a.cmp(&b),
        (a, b) => a.is_some().cmp(&b.is_some()),
    }
}

/// Returns the base-2 logarithm of an age. Pods of similar age are then ordered by UID, so that a scale-down does not
/// always hit the newest node.
fn bucket(since: Timestamp, now: Timestamp) -> u32 {
    let nanos = u128::try_from(now.duration_since(since).as_nanos()).unwrap_or(0);
    nanos.checked_ilog2().map_or(0, |log| log + 1)
}
