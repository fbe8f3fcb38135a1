//! Computes a Deployment's ReplicaSet writes and status. Pure.
//!
//! Each plan advances the rollout by one step. The resulting ReplicaSet status changes trigger the next.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::{meta, time, tree};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::sets::{self, Deployment, REVISION, ReplicaSet};
use super::status;
use crate::{object, pods};

pub(super) struct Observed<'a> {
    pub(super) deployment: &'a Value,
    pub(super) sets: Vec<Value>,
    /// The pods of these ReplicaSets. Only the Recreate strategy uses them.
    pub(super) pods: &'a [Arc<Value>],
    pub(super) now: Timestamp,
}

/// A write to the API.
#[derive(Debug, PartialEq)]
pub(super) enum Step {
    Create(Value),
    /// Merge-patch a ReplicaSet. `from` and `to` are its old and new replica counts.
    Patch {
        name: String,
        patch: Value,
        from: i64,
        to: i64,
    },
    /// Delete a ReplicaSet of an old revision.
    Delete {
        name: String,
        uid: String,
    },
}

/// The writes that one sync should perform, in order.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) steps: Vec<Step>,
    /// The new status, if it or the revision differs.
    pub(super) status: Option<Value>,
    /// The new revision annotation. It is written with the status, which leaves the generation unchanged.
    pub(super) revision: Option<String>,
    /// Delay after which to sync again even if nothing changes.
    pub(super) next: Option<Duration>,
}

/// The working state from which a plan is built.
pub(super) struct Rollout<'a> {
    pub(super) deployment: Deployment<'a>,
    pub(super) now: Timestamp,
    /// All ReplicaSets including the new one, oldest first.
    pub(super) sets: Vec<ReplicaSet>,
    pub(super) new: Option<usize>,
    pub(super) conditions: Vec<Value>,
    steps: Vec<Step>,
    revision: Option<String>,
}

pub(super) fn plan(observed: Observed<'_>) -> Plan {
    let mut all: Vec<ReplicaSet> = observed.sets.into_iter().map(ReplicaSet::observed).collect();
    all.sort_by(sets::by_creation);
    let mut rollout = Rollout {
        deployment: Deployment(observed.deployment),
        now: observed.now,
        new: sets::position_of_new(observed.deployment, &all),
        sets: all,
        conditions: tree::items(observed.deployment, &["status", "conditions"]).to_vec(),
        steps: Vec::new(),
        revision: None,
    };
    let mut complete = true;
    if !pods::is_terminating(observed.deployment) {
        rollout.update_paused_condition();
        complete = rollout.advance(observed.pods);
    }
    rollout.finish(complete)
}

impl<'a> Rollout<'a> {
    /// Performs one step. Returns whether to evaluate progress, which is skipped while paused or scaling.
    fn advance(&mut self, pods: &[Arc<Value>]) -> bool {
        if self.deployment.is_paused() || self.is_scaling() {
            if self.new.is_some() {
                self.sync_new_revision();
            }
            self.scale_proportionally();
            if self.deployment.is_paused() {
                self.delete_old_revisions();
            }
            return false;
        }
        if self.deployment.is_rolling() {
            self.roll()
        } else {
            self.recreate(pods)
        }
        if status::is_complete(&self.deployment, &status::counts(self)) {
            self.delete_old_revisions();
        }
        true
    }

    /// Detects a scaling event: an active ReplicaSet's desired-replicas annotation differs from `spec.replicas`.
    fn is_scaling(&self) -> bool {
        let desired_replicas = self.deployment.replicas();
        self.active().any(|i| self.sets[i].desired().is_some_and(|desired| desired != desired_replicas))
    }

    pub(super) fn active(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.sets.len()).filter(|i| self.sets[*i].replicas() > 0)
    }

    pub(super) fn old(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.sets.len()).filter(|i| Some(*i) != self.new)
    }

    pub(super) fn total(&self) -> i64 {
        self.sets.iter().map(ReplicaSet::replicas).sum()
    }

    pub(super) fn set_replicas(&mut self, index: usize, replicas: i64) {
        self.sets[index].scale(replicas, &self.deployment);
    }

    /// Finds or creates the ReplicaSet for the current template and returns its index.
    pub(super) fn ensure_new(&mut self) -> usize {
        let index = match self.new {
            Some(index) => index,
            None => {
                self.sets.push(sets::new_set(self.deployment.0));
                let index = self.sets.len() - 1;
                self.new = Some(index);
                let size = self.size_of_new();
                self.set_replicas(index, size);
                index
            }
        };
        self.sync_new_revision();
        if self.deployment.progress_deadline().is_some() {
            let name = self.sets[index].name();
            if self.sets[index].fresh {
                let message = format!("Created new replica set {name:?}");
                self.progress("True", "NewReplicaSetCreated", message);
            } else if object::find_condition(&self.conditions, "Progressing").is_none() {
                let message = format!("Found new replica set {name:?}");
                self.progress("True", "FoundNewReplicaSet", message);
            }
        }
        index
    }

    fn sync_new_revision(&mut self) {
        let Some(index) = self.new else { return };
        let revision = self.old().map(|i| self.sets[i].revision()).max().unwrap_or(0) + 1;
        let set = &mut self.sets[index];
        set.sync_annotations(&self.deployment, revision);
        let min_ready = self.deployment.min_ready_seconds();
        if tree::int_at(&set.object, &["spec", "minReadySeconds"]).unwrap_or(0) != min_ready {
            set.object["spec"]["minReadySeconds"] = min_ready.into();
        }
        let revision = set.revision().to_string();
        if meta::annotation(self.deployment.0, REVISION) != Some(revision.as_str()) {
            self.revision = Some(revision);
        }
    }

    /// Returns the number of replicas that the new ReplicaSet can have now.
    pub(super) fn size_of_new(&self) -> i64 {
        let desired = self.deployment.replicas();
        let current = self.new.map_or(0, |i| self.sets[i].replicas());
        if !self.deployment.is_rolling() {
            return desired;
        }
        let room = desired + self.deployment.max_surge() - self.total();
        if room <= 0 { current } else { current + room.min(desired - current) }
    }

    /// Scales the old ReplicaSets to zero, and scales up the new one once all old pods have terminated.
    fn recreate(&mut self, pods: &[Arc<Value>]) {
        let old: Vec<usize> = self.old().filter(|i| self.sets[*i].replicas() > 0).collect();
        if !old.is_empty() {
            for index in old {
                self.set_replicas(index, 0);
            }
            return;
        }
        let new_uid = self.new.map(|i| self.sets[i].uid().to_owned());
        let is_old = |pod: &Arc<Value>| {
            let owner = meta::controller_of(pod).and_then(|c| c["uid"].as_str());
            owner.is_some() && owner != new_uid.as_deref() && !pods::is_finished(pod)
        };
        if pods.iter().any(is_old) {
            return;
        }
        let index = self.ensure_new();
        let desired = self.deployment.replicas();
        if self.sets[index].replicas() != desired {
            self.set_replicas(index, desired);
        }
    }

    /// Deletes the oldest ReplicaSets beyond `spec.revisionHistoryLimit`, once they have no pods.
    fn delete_old_revisions(&mut self) {
        let limit = tree::int_at(self.deployment.0, &["spec", "revisionHistoryLimit"]).unwrap_or(10);
        let Ok(limit) = usize::try_from(limit) else { return };
        let mut old: Vec<usize> = self.old().filter(|i| !self.sets[*i].is_terminating()).collect();
        old.sort_by_key(|i| self.sets[*i].revision());
        for index in old.iter().take(old.len().saturating_sub(limit)) {
            let set = &self.sets[*index];
            let observed = tree::int_at(&set.object, &["status", "observedGeneration"]).unwrap_or(0);
            let settled = meta::generation(&set.object) <= observed;
            if settled && set.replicas() == 0 && set.observed_count("replicas") == 0 {
                self.steps.push(Step::Delete { name: set.name().to_owned(), uid: set.uid().to_owned() });
            }
        }
    }

    /// Records a pause or resume in the Progressing condition. The progress deadline does not run while paused.
    fn update_paused_condition(&mut self) {
        if self.deployment.progress_deadline().is_none() {
            return;
        }
        let progressing = object::find_condition(&self.conditions, "Progressing");
        let reason = progressing.and_then(|c| c["reason"].as_str()).unwrap_or_default().to_owned();
        if reason == "ProgressDeadlineExceeded" {
            return;
        }
        if self.deployment.is_paused() && reason != "DeploymentPaused" {
            self.progress("Unknown", "DeploymentPaused", "Deployment is paused".to_owned());
        } else if !self.deployment.is_paused() && reason == "DeploymentPaused" {
            self.progress("Unknown", "DeploymentResumed", "Deployment is resumed".to_owned());
        }
    }

    /// Sets the Progressing condition, whose update time starts the progress deadline.
    pub(super) fn progress(&mut self, state: &str, reason: &str, message: String) {
        let now = time::rfc3339(self.now);
        let new = json!({"type": "Progressing", "status": state, "reason": reason, "message": message,
                         "lastUpdateTime": now});
        status::set_condition(&mut self.conditions, new, &now);
    }

    fn finish(mut self, track_progress: bool) -> Plan {
        let next = status::update(&mut self, track_progress);
        let status = status::build(&self);
        let mut steps = Vec::new();
        for set in &self.sets {
            if set.fresh {
                steps.push(Step::Create(set.object.clone()));
            } else if let Some(patch) = set.patch() {
                let from = set.replicas_before();
                let to = set.replicas();
                steps.push(Step::Patch { name: set.name().to_owned(), patch, from, to });
            }
        }
        // Create the new ReplicaSet first, so that failed writes to old ones cannot block it.
        steps.sort_by_key(|step| !matches!(step, Step::Create(_)));
        steps.extend(self.steps);
        let changed = self.revision.is_some() || !status::same(&status, &self.deployment.0["status"]);
        Plan { steps, status: changed.then_some(status), revision: self.revision, next }
    }
}
