//! What a pod's owner, annotations and volumes mean for a drain. The rules are upstream's.

use scheduler_framework::objects::{PodObject, Volume};
use scheduler_framework::pod::Pod;
use serde_json::Value;

const SAFE_TO_EVICT: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict";
const SAFE_VOLUMES: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes";
const EXPENDABLE_PRIORITY_CUTOFF: i64 = -10;

pub fn is_expendable(pod: &Pod) -> bool {
    pod.spec.priority < EXPENDABLE_PRIORITY_CUTOFF
}

#[derive(Debug, PartialEq)]
pub enum Drainability {
    /// It ends with its node: a static pod, or one of the DaemonSet with this UID.
    Daemon(Box<str>),
    /// With a reason and the end of a sentence.
    Blocking(&'static str, &'static str),
    Movable {
        needs_budget: bool,
        /// Its successor comes only when it has ended.
        is_stateful: bool,
    },
}

impl From<&PodObject> for Drainability {
    fn from(pod: &PodObject) -> Self {
        let annotation = |key: &str| pod.metadata.annotations.get(key).and_then(Value::as_str);
        let owner = pod.metadata.owner_references.iter().find(|owner| owner.controller);
        let kind = owner.map(|owner| &*owner.kind);
        if kind == Some("DaemonSet") || annotation("kubernetes.io/config.mirror").is_some() {
            return Self::Daemon(owner.map(|owner| owner.uid.clone()).unwrap_or_default());
        }
        let safe: std::collections::HashSet<&str> = annotation(SAFE_VOLUMES).unwrap_or_default().split(',').collect();
        let is_local = |volume: &Volume| {
            let is_on_disk = volume.empty_dir.as_ref().is_some_and(|it| it["medium"] != "Memory");
            (is_on_disk || volume.host_path.is_some()) && !safe.contains(&*volume.name)
        };
        let is_stateful = kind == Some("StatefulSet");
        match annotation(SAFE_TO_EVICT) {
            Some("true") => Self::Movable { needs_budget: false, is_stateful },
            Some("false" | "on-completion") => Self::Blocking("NotSafeToEvict", "is annotated as not safe to evict"),
            _ if owner.is_none() => Self::Blocking("NotReplicated", "has no controller"),
            _ if pod.spec.volumes.iter().any(is_local) => {
                Self::Blocking("LocalStorageRequested", "has an emptyDir or a hostPath")
            }
            _ => Self::Movable { needs_budget: &*pod.metadata.namespace == "kube-system", is_stateful },
        }
    }
}
