//! Accessors for the replica counts, annotations and hashes of a Deployment and its ReplicaSets.

use std::cmp::Ordering;

use apimachinery::intstr::{self, Round};
use apimachinery::{meta, tree};
use serde_json::{Value, json};

use crate::{hash, pods};

pub(super) const HASH_LABEL: &str = "pod-template-hash";
pub(super) const REVISION: &str = "deployment.kubernetes.io/revision";
const REVISION_HISTORY: &str = "deployment.kubernetes.io/revision-history";
const DESIRED: &str = "deployment.kubernetes.io/desired-replicas";
const MAX: &str = "deployment.kubernetes.io/max-replicas";
/// Deployment annotations that are not copied to ReplicaSets.
const NOT_COPIED: [&str; 6] = [
    "kubectl.kubernetes.io/last-applied-configuration",
    "deprecated.deployment.rollback.to",
    REVISION,
    REVISION_HISTORY,
    DESIRED,
    MAX,
];

/// A view of a Deployment's spec with defaults applied.
pub(super) struct Deployment<'a>(pub(super) &'a Value);

impl Deployment<'_> {
    pub(super) fn replicas(&self) -> i64 {
        tree::int_at(self.0, &["spec", "replicas"]).unwrap_or(1)
    }

    pub(super) fn is_rolling(&self) -> bool {
        tree::str_at(self.0, &["spec", "strategy", "type"]) != "Recreate"
    }

    pub(super) fn is_paused(&self) -> bool {
        self.0["spec"]["paused"] == true
    }

    /// Resolves maxSurge (rounded up) and maxUnavailable (rounded down) to pod counts. They are never both zero.
    fn surge_and_unavailable(&self) -> (i64, i64) {
        let rolling = &self.0["spec"]["strategy"]["rollingUpdate"];
        let surge = scaled(&rolling["maxSurge"], self.replicas(), Round::Up);
        let unavailable = scaled(&rolling["maxUnavailable"], self.replicas(), Round::Down);
        if surge == 0 && unavailable == 0 { (0, 1) } else { (surge, unavailable) }
    }

    pub(super) fn max_surge(&self) -> i64 {
        if self.is_rolling() { self.surge_and_unavailable().0 } else { 0 }
    }

    pub(super) fn max_unavailable(&self) -> i64 {
        if !self.is_rolling() || self.replicas() == 0 { 0 } else { self.surge_and_unavailable().1.min(self.replicas()) }
    }

    pub(super) fn min_ready_seconds(&self) -> i64 {
        tree::int_at(self.0, &["spec", "minReadySeconds"]).unwrap_or(0)
    }

    /// Returns the progress deadline in seconds, or `None` if it is disabled.
    pub(super) fn progress_deadline(&self) -> Option<i64> {
        tree::int_at(self.0, &["spec", "progressDeadlineSeconds"]).filter(|s| *s < i64::from(i32::MAX))
    }

    fn copied_annotations(&self) -> impl Iterator<Item = (&String, &Value)> {
        let all = tree::map_at(self.0, &["metadata", "annotations"]).into_iter().flatten();
        all.filter(|(name, _)| !NOT_COPIED.contains(&name.as_str()))
    }
}

/// Resolves a number or percentage. Validation rejects other values, so the default of 25% applies only if it is unset.
fn scaled(value: &Value, total: i64, round: Round) -> i64 {
    let default = || intstr::scaled_value(&json!("25%"), total, round);
    intstr::scaled_value(value, total, round).or_else(|_| default()).unwrap_or(0)
}

/// A working copy of a ReplicaSet. Its changes become steps when the plan is finished.
#[derive(Clone, Debug)]
pub(super) struct ReplicaSet {
    pub(super) object: Value,
    before: Value,
    /// True if the ReplicaSet has yet to be created.
    pub(super) fresh: bool,
}

impl ReplicaSet {
    pub(super) fn observed(object: Value) -> Self {
        ReplicaSet { before: object.clone(), object, fresh: false }
    }

    pub(super) fn name(&self) -> &str {
        meta::name(&self.object)
    }

    pub(super) fn uid(&self) -> &str {
        meta::uid(&self.object)
    }

    pub(super) fn replicas(&self) -> i64 {
        tree::int_at(&self.object, &["spec", "replicas"]).unwrap_or(1)
    }

    pub(super) fn replicas_before(&self) -> i64 {
        if self.fresh { 0 } else { tree::int_at(&self.before, &["spec", "replicas"]).unwrap_or(1) }
    }

    /// Reads a count from the status, or 0 if it is absent.
    pub(super) fn observed_count(&self, field: &str) -> i64 {
        tree::int_at(&self.object, &["status", field]).unwrap_or(0)
    }

    pub(super) fn available(&self) -> i64 {
        self.observed_count("availableReplicas")
    }

    pub(super) fn created(&self) -> (&str, &str) {
        (tree::str_at(&self.object, &["metadata", "creationTimestamp"]), self.name())
    }

    pub(super) fn revision(&self) -> i64 {
        self.number(REVISION).unwrap_or(0)
    }

    pub(super) fn number(&self, annotation: &str) -> Option<i64> {
        meta::annotation(&self.object, annotation)?.parse().ok()
    }

    pub(super) fn desired(&self) -> Option<i64> {
        self.number(DESIRED)
    }

    pub(super) fn max(&self) -> Option<i64> {
        self.number(MAX)
    }

    pub(super) fn is_terminating(&self) -> bool {
        pods::is_terminating(&self.object)
    }

    /// Tells whether this ReplicaSet has all of the Deployment's replicas and all are available.
    pub(super) fn is_saturated(&self, deployment: &Deployment<'_>) -> bool {
        let desired = deployment.replicas();
        self.replicas() == desired && self.desired() == Some(desired) && self.available() == desired
    }

    /// Sets `spec.replicas` and the desired-replicas and max-replicas annotations.
    pub(super) fn scale(&mut self, replicas: i64, deployment: &Deployment<'_>) {
        self.object["spec"]["replicas"] = replicas.into();
        self.annotate_replicas(deployment);
    }

    pub(super) fn annotate_replicas(&mut self, deployment: &Deployment<'_>) {
        self.annotate(DESIRED, &deployment.replicas().to_string());
        self.annotate(MAX, &(deployment.replicas() + deployment.max_surge()).to_string());
    }

    fn annotate(&mut self, name: &str, value: &str) {
        meta::set_annotation(&mut self.object, name, value);
    }

    /// Copies the Deployment's annotations. If `revision` is newer, sets it and moves the old one to the history.
    pub(super) fn sync_annotations(&mut self, deployment: &Deployment<'_>, revision: i64) {
        for (name, value) in deployment.copied_annotations() {
            self.annotate(name, value.as_str().unwrap_or_default());
        }
        let old = self.revision();
        if old >= revision {
            return;
        }
        if old > 0 {
            let history = meta::annotation(&self.object, REVISION_HISTORY).unwrap_or_default();
            let history = if history.is_empty() { old.to_string() } else { format!("{history},{old}") };
            self.annotate(REVISION_HISTORY, &history);
        }
        self.annotate(REVISION, &revision.to_string());
    }

    /// Returns a merge patch with the changes, if there are any.
    pub(super) fn patch(&self) -> Option<Value> {
        if self.object == self.before {
            return None;
        }
        let metadata = &self.object["metadata"];
        Some(json!({
            "metadata": {"annotations": metadata["annotations"], "uid": metadata["uid"],
                         "resourceVersion": metadata["resourceVersion"]},
            "spec": {"replicas": self.replicas(), "minReadySeconds": self.object["spec"]["minReadySeconds"]},
        }))
    }
}

/// Orders by creation time, then by name.
pub(super) fn by_creation(a: &ReplicaSet, b: &ReplicaSet) -> Ordering {
    a.created().cmp(&b.created())
}

/// Finds the oldest ReplicaSet whose template equals the Deployment's, ignoring the hash label.
pub(super) fn position_of_new(deployment: &Value, sets: &[ReplicaSet]) -> Option<usize> {
    let desired = without_hash(&deployment["spec"]["template"]);
    sets.iter().position(|set| without_hash(&set.object["spec"]["template"]) == desired)
}

/// Removes the pod-template-hash label and empty metadata, for comparison and hashing.
fn without_hash(template: &Value) -> Value {
    let mut template = template.clone();
    if let Some(labels) = template.pointer_mut("/metadata/labels").and_then(Value::as_object_mut) {
        labels.remove(HASH_LABEL);
    }
    if let Some(metadata) = template.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.retain(|_, value| !value.is_null() && value.as_object().is_none_or(|m| !m.is_empty()));
    }
    template
}

/// Compares the templates, ignoring the hash label.
pub(super) fn same_template(deployment: &Value, set: &Value) -> bool {
    without_hash(&deployment["spec"]["template"]) == without_hash(&set["spec"]["template"])
}

/// Builds an empty ReplicaSet for the Deployment's current template.
pub(super) fn new_set(deployment: &Value) -> ReplicaSet {
    let hash = template_hash(deployment);
    let mut template = deployment["spec"]["template"].clone();
    template["metadata"]["labels"][HASH_LABEL] = hash.as_str().into();
    let mut selector = deployment["spec"]["selector"].clone();
    selector["matchLabels"][HASH_LABEL] = hash.as_str().into();
    let object = json!({
        "apiVersion": "apps/v1", "kind": "ReplicaSet",
        "metadata": {
            "name": format!("{}-{hash}", meta::name(deployment)),
            "namespace": meta::namespace(deployment),
            "labels": template["metadata"]["labels"],
            "ownerReferences": [meta::controller_reference(deployment)],
        },
        "spec": {
            "replicas": 0, "minReadySeconds": Deployment(deployment).min_ready_seconds(),
            "selector": selector, "template": template,
        },
    });
    ReplicaSet { before: object.clone(), object, fresh: true }
}

/// Hashes the template together with the collision count.
fn template_hash(deployment: &Value) -> String {
    let text = without_hash(&deployment["spec"]["template"]).to_string();
    hash::label(&text, tree::int_at(deployment, &["status", "collisionCount"]))
}
