//! Computes a StatefulSet's pod actions and status. Pure.
//!
//! With `OrderedReady`, each pod waits for those with lower ordinals, or higher ones when scaling down. With
//! `Parallel`, only rolling updates are ordered.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use apimachinery::intstr::{self, Round};
use apimachinery::{meta, tree};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::pod;
use crate::clock;
use crate::object::Object as _;
use crate::pod_control::burst;
use crate::pods::{Availability, Phase, Pod};
use crate::revisions::HASH_LABEL;

pub(super) struct Observed<'a> {
    pub(super) set: &'a Value,
    pub(super) pods: &'a [Arc<Pod>],
    /// The revision that pods below the partition have.
    pub(super) current: &'a Value,
    /// The revision of the set's template.
    pub(super) update: &'a Value,
    pub(super) collisions: Option<i64>,
    pub(super) now: Timestamp,
}

#[derive(Debug)]
pub(super) enum Action {
    /// Create the pod, after its claims.
    Create(Value),
    /// Create the missing PVCs of a pending pod.
    Claims(Arc<Pod>),
    /// Delete a terminated pod so that it can be recreated.
    Replace(Arc<Pod>),
    /// Delete a pod that is scaled away or outdated.
    Delete(Arc<Pod>),
}

/// The writes that one sync should perform.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) actions: Vec<Action>,
    /// The new status, or `None` if it is unchanged.
    pub(super) status: Option<Value>,
    /// Delay after which to sync again even if nothing changes.
    pub(super) next: Option<Duration>,
}

/// The relevant fields of the spec, with defaults applied.
pub(super) struct Spec {
    pub(super) start: i64,
    pub(super) replicas: i64,
    ordered: bool,
    rolls: bool,
    partition: i64,
    max_unavailable: i64,
    min_ready: i64,
}

impl Spec {
    pub(super) fn of(set: &Value) -> Self {
        let replicas = tree::int_at(set, &["spec", "replicas"]).unwrap_or(1);
        let rolling = &set["spec"]["updateStrategy"]["rollingUpdate"];
        let max_unavailable = intstr::scaled_value(&rolling["maxUnavailable"], replicas, Round::Up).unwrap_or(1);
        Spec {
            start: tree::int_at(set, &["spec", "ordinals", "start"]).unwrap_or(0),
            replicas,
            ordered: tree::str_at(set, &["spec", "podManagementPolicy"]) != "Parallel",
            rolls: tree::str_at(set, &["spec", "updateStrategy", "type"]) != "OnDelete",
            partition: tree::int_at(rolling, &["partition"]).unwrap_or(0),
            max_unavailable: max_unavailable.max(1),
            min_ready: tree::int_at(set, &["spec", "minReadySeconds"]).unwrap_or(0),
        }
    }

    pub(super) fn wants(&self, ordinal: i64) -> bool {
        (self.start..self.start + self.replicas).contains(&ordinal)
    }
}

struct Planner<'a> {
    observed: &'a Observed<'a>,
    spec: Spec,
    by_ordinal: BTreeMap<i64, Arc<Pod>>,
    actions: Vec<Action>,
}

pub(super) fn plan(observed: &Observed<'_>) -> Plan {
    let name = meta::name(observed.set);
    let numbered = observed.pods.iter().filter_map(|p| Some((pod::ordinal(name, p.name())?, Arc::clone(p))));
    let mut planner =
        Planner { observed, spec: Spec::of(observed.set), by_ordinal: numbered.collect(), actions: Vec::new() };
    let status = planner.status();
    if meta::deletion_timestamp(observed.set).is_none() && planner.scale_up() && planner.scale_down() {
        planner.rolling_update();
    }
    let next = planner.next();
    let status = (!same(&status, &observed.set["status"])).then_some(status);
    Plan { actions: planner.actions, status, next }
}

impl Planner<'_> {
    fn is_available(&self, pod: &Pod) -> bool {
        pod.phase == Phase::Running && pod.availability(self.spec.min_ready, self.observed.now) == Availability::Now
    }

    fn is_healthy(&self, pod: &Pod) -> bool {
        self.is_available(pod) && !pod.is_terminating
    }

    /// Returns the wanted ordinals that have a pod, and one burst of those that have none.
    fn ordinals(&self) -> BTreeSet<i64> {
        let wanted = self.spec.start..self.spec.start + self.spec.replicas;
        let missing = wanted.filter(|ordinal| !self.by_ordinal.contains_key(ordinal));
        let burst = burst(&self.observed.set["spec"]).min(burst(&self.observed.current["data"]));
        self.by_ordinal.keys().copied().filter(|ordinal| self.spec.wants(*ordinal)).chain(missing.take(burst)).collect()
    }

    /// Creates missing pods in ascending order. Returns false if the sync must wait for a pod.
    fn scale_up(&mut self) -> bool {
        for ordinal in self.ordinals() {
            let found = self.by_ordinal.get(&ordinal).cloned();
            let Some(pod) = found else {
                let revision = self.revision_for(ordinal);
                self.actions.push(Action::Create(pod::build(self.observed.set, ordinal, revision)));
                if self.spec.ordered {
                    return false;
                }
                continue;
            };
            if pod.is_finished() {
                if !pod.is_terminating {
                    self.actions.push(Action::Replace(pod));
                }
                if self.spec.ordered {
                    return false;
                }
                continue;
            }
            if pod.phase == Phase::Pending {
                self.actions.push(Action::Claims(Arc::clone(&pod)));
            }
            if self.spec.ordered && !self.is_healthy(&pod) {
                return false;
            }
        }
        true
    }

    /// Selects the revision for a new pod. Ordinals below the partition keep the current revision during a rollout.
    fn revision_for(&self, ordinal: i64) -> &Value {
        let kept = self.spec.rolls && ordinal < self.spec.start + self.spec.partition;
        if kept { self.observed.current } else { self.observed.update }
    }

    /// Deletes condemned pods in descending order. Returns whether the rolling update can proceed.
    fn scale_down(&mut self) -> bool {
        let condemned = |(ordinal, _): &(&i64, &Arc<Pod>)| !self.spec.wants(**ordinal);
        let condemned: Vec<Arc<Pod>> =
            self.by_ordinal.iter().rev().filter(condemned).map(|(_, pod)| Arc::clone(pod)).collect();
        let lowest_unhealthy = self.by_ordinal.values().find(|pod| !self.is_healthy(pod)).map(|p| p.uid());
        let mut victims = Vec::new();
        for pod in &condemned {
            let terminating = pod.is_terminating;
            if !self.spec.ordered {
                if !terminating {
                    victims.push(Arc::clone(pod));
                }
                continue;
            }
            // An unhealthy pod blocks the scale-down, unless it is the unhealthy pod with the lowest ordinal.
            let at_fault = lowest_unhealthy == Some(pod.uid());
            if !terminating && (self.is_available(pod) || at_fault) {
                victims.push(Arc::clone(pod));
            }
            break;
        }
        self.actions.extend(victims.into_iter().map(Action::Delete));
        condemned.is_empty() || !self.spec.ordered
    }

    /// Replaces pods of older revisions, from the highest ordinal down to the partition.
    fn rolling_update(&mut self) {
        if !self.spec.rolls {
            return;
        }
        let desired: Vec<(i64, Arc<Pod>)> = self.by_ordinal.iter().map(|(o, pod)| (*o, Arc::clone(pod))).collect();
        let desired: Vec<_> = desired.into_iter().filter(|(ordinal, _)| self.spec.wants(*ordinal)).collect();
        let mut room = self.spec.max_unavailable;
        if room > 1 {
            room -= i64::try_from(desired.iter().filter(|(_, pod)| !self.is_healthy(pod)).count()).unwrap_or(room);
        }
        let update = meta::name(self.observed.update);
        for (ordinal, pod) in desired.iter().rev() {
            if *ordinal < self.spec.start + self.spec.partition || room <= 0 && self.spec.max_unavailable == 1 {
                break;
            }
            let stale = pod.labels.get(HASH_LABEL) != Some(update);
            let healthy = self.is_healthy(pod);
            if stale && !pod.is_terminating {
                // With maxUnavailable above 1, unhealthy pods are already counted, so replacing them is free.
                if room > 0 || !healthy {
                    self.actions.push(Action::Delete(Arc::clone(pod)));
                    room -= i64::from(healthy || self.spec.max_unavailable == 1);
                }
            } else if !healthy && self.spec.max_unavailable == 1 {
                break;
            }
        }
    }

    fn next(&self) -> Option<Duration> {
        let available = |pod: &Arc<Pod>| match pod.availability(self.spec.min_ready, self.observed.now) {
            Availability::At(then) => Some(clock::until(self.observed.now, then)),
            _ => None,
        };
        self.by_ordinal.values().filter_map(available).min()
    }

    fn status(&self) -> Value {
        let observed = self.observed;
        let current = meta::name(observed.current);
        let update = meta::name(observed.update);
        let count = |matches: &dyn Fn(&Pod) -> bool| self.by_ordinal.values().filter(|pod| matches(pod)).count();
        let of = |pod: &Pod, revision: &str| !pod.is_terminating && pod.labels.get(HASH_LABEL) == Some(revision);
        let replicas = count(&|_| true);
        let ready = count(&Pod::is_running_and_ready);
        let mut status = json!({
            "observedGeneration": meta::generation(observed.set),
            "replicas": replicas, "readyReplicas": ready, "availableReplicas": count(&|pod| self.is_available(pod)),
            "currentReplicas": count(&|pod| of(pod, current)), "updatedReplicas": count(&|pod| of(pod, update)),
            "currentRevision": current, "updateRevision": update,
            "collisionCount": observed.collisions.unwrap_or(0),
        });
        let all = u64::try_from(self.spec.replicas).ok();
        let reached = |field: &str| status[field].as_u64() == all;
        if ["updatedReplicas", "readyReplicas", "replicas"].into_iter().all(reached) {
            status["currentReplicas"] = status["updatedReplicas"].clone();
            status["currentRevision"] = update.into();
        }
        if let Some(conditions) = observed.set["status"].get("conditions") {
            status["conditions"] = conditions.clone();
        }
        status
    }
}

/// Compares two statuses, treating omitted counts as zero.
fn same(new: &Value, old: &Value) -> bool {
    let counts = ["observedGeneration", "replicas", "readyReplicas", "availableReplicas", "currentReplicas"];
    let count = |status: &Value, field: &str| tree::int_at(status, &[field]).unwrap_or(0);
    !old["replicas"].is_null()
        && counts.iter().chain(&["updatedReplicas", "collisionCount"]).all(|f| count(new, f) == count(old, f))
        && ["currentRevision", "updateRevision"].iter().all(|field| new[field] == old[field])
}
