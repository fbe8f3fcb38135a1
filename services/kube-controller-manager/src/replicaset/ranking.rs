//! Ranks pods for deletion during scale-down, in upstream's order.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::sync::Arc;

use jiff::Timestamp;

use crate::pods::{Phase, Pod};

/// Selects `count` active pods to delete. `related` are the pods of all ReplicaSets with the same controller.
pub(super) fn victims(owned: &[Arc<Pod>], related: &[Arc<Pod>], count: usize, now: Timestamp) -> Vec<Arc<Pod>> {
    let mut per_node: HashMap<&str, usize> = HashMap::new();
    for pod in related.iter().filter(|pod| pod.is_active()) {
        *per_node.entry(&pod.node).or_default() += 1;
    }
    let active = owned.iter().filter(|pod| pod.is_active());
    let colocated = |pod: &Pod| per_node.get(&*pod.node).copied().unwrap_or(0);
    let mut ranked: Vec<(Rank, &Arc<Pod>)> = active.map(|pod| (Rank::of(pod, colocated(pod), now), pod)).collect();
    ranked.sort_by(|a, b| a.0.compare(&b.0));
    ranked.into_iter().take(count).map(|(_, pod)| Arc::clone(pod)).collect()
}

/// The sort criteria, most significant first.
struct Rank<'a> {
    assigned: bool,
    phase: Phase,
    ready: bool,
    cost: i32,
    colocated: usize,
    /// Logarithmic time since the pod became ready, if known.
    ready_age: Option<u32>,
    restarts: i64,
    age: Option<u32>,
    uid: &'a str,
}

impl<'a> Rank<'a> {
    fn of(pod: &'a Pod, colocated: usize, now: Timestamp) -> Self {
        Rank {
            assigned: !pod.node.is_empty(),
            phase: pod.phase,
            ready: pod.is_ready,
            cost: pod.deletion_cost,
            colocated,
            ready_age: pod.ready_since.map(|since| bucket(since, now)),
            restarts: pod.restarts,
            age: pod.created.map(|created| bucket(created, now)),
            uid: &pod.uid,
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
            .then(self.uid.cmp(other.uid))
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
