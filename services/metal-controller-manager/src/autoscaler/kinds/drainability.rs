//! Classifies a pod by whether a drain may evict it, from its owner, its annotations and its volumes. The rules are
//! those of upstream's cluster autoscaler.

use std::collections::HashSet;

use scheduler_framework::objects::{PodObject, Volume};
use scheduler_framework::pod::Pod;
use serde_json::Value;

const SAFE_TO_EVICT: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict";
/// This annotation lists the names of local volumes whose loss is acceptable, separated by commas.
const SAFE_VOLUMES: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes";
/// The default of upstream's `--expendable-pods-priority-cutoff`.
const EXPENDABLE_PRIORITY_CUTOFF: i64 = -10;

/// Returns true for a pod whose priority is so low that it neither wakes a Machine nor keeps one awake.
pub fn is_expendable(pod: &Pod) -> bool {
    pod.spec.priority < EXPENDABLE_PRIORITY_CUTOFF
}

#[derive(Debug, PartialEq)]
pub enum Drainability {
    /// A DaemonSet pod or a static pod, with the UID of its owner. It is not evicted, and stops together with its node.
    Daemon(Box<str>),
    /// The pod keeps its node awake.
    Blocking {
        reason: &'static str,
        /// Completes a sentence that begins with the name of the pod.
        explanation: &'static str,
    },
    Movable {
        /// True if the pod may only be evicted when a PodDisruptionBudget covers it.
        needs_budget: bool,
        /// True if the pod belongs to a StatefulSet, which creates the replacement only after the pod has terminated.
        is_stateful: bool,
    },
}

impl From<&PodObject> for Drainability {
    fn from(pod: &PodObject) -> Self {
        let annotation = |key: &str| pod.metadata.annotations.get(key).and_then(Value::as_str);
        let owner = pod.metadata.owner_references.iter().find(|owner| owner.controller);
        let owner_kind = owner.map(|owner| &*owner.kind);
        if owner_kind == Some("DaemonSet") || annotation("kubernetes.io/config.mirror").is_some() {
            return Self::Daemon(owner.map(|owner| owner.uid.clone()).unwrap_or_default());
        }
        let safe_volumes: HashSet<&str> = annotation(SAFE_VOLUMES).unwrap_or_default().split(',').collect();
        let holds_local_data = |volume: &Volume| {
            let is_empty_dir_on_disk = volume.empty_dir.as_ref().is_some_and(|source| source["medium"] != "Memory");
            (is_empty_dir_on_disk || volume.host_path.is_some()) && !safe_volumes.contains(&*volume.name)
        };
        let is_stateful = owner_kind == Some("StatefulSet");
        match annotation(SAFE_TO_EVICT) {
            Some("true") => Self::Movable { needs_budget: false, is_stateful },
            Some("false" | "on-completion") => {
                Self::Blocking { reason: "NotSafeToEvict", explanation: "is annotated as not safe to evict" }
            }
            _ if owner.is_none() => Self::Blocking { reason: "NotReplicated", explanation: "has no controller" },
            _ if pod.spec.volumes.iter().any(holds_local_data) => {
                Self::Blocking { reason: "LocalStorageRequested", explanation: "has an emptyDir or a hostPath" }
            }
            _ => Self::Movable { needs_budget: &*pod.metadata.namespace == "kube-system", is_stateful },
        }
    }
}
