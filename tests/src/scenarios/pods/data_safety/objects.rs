//! The manifests of the pods, and the questions that the scenario asks about its objects.

use apimachinery::meta;
use apimachinery::tree::{items, str_at};
use serde_json::{Value, json};

use crate::scenarios::pods::local_storage::lab;

/// Returns the pod that appends to the claim of the same name. It is critical, so that a full disk does not evict it.
pub fn writer(claim: &str, origin: &str) -> Value {
    let mut pod = lab::pod(claim, claim);
    pod["metadata"]["labels"] = json!({"app": "storage"});
    pod["spec"]["containers"][0]["args"] = json!(["journal", "/data/records", origin]);
    pod["spec"]["automountServiceAccountToken"] = false.into();
    pod["spec"]["priorityClassName"] = "system-node-critical".into();
    pod
}

pub fn preferring(mut pod: Value, node: &str) -> Value {
    let expression = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [node]});
    let terms = json!([{"weight": 100, "preference": {"matchExpressions": [expression]}}]);
    pod["spec"]["affinity"] = json!({"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": terms}});
    pod
}

/// A list of pods, claims and PersistentVolumes.
pub struct Objects(pub Value);

impl Objects {
    /// Returns null if there is no such object.
    pub fn find(&self, kind: &str, name: &str) -> &Value {
        let mut all = items(&self.0, &["items"]).iter();
        all.find(|object| object["kind"] == kind && meta::name(object) == name).unwrap_or(&Value::Null)
    }

    fn persistent_volume(&self, claim: &str) -> &Value {
        self.find("PersistentVolume", str_at(self.find("PersistentVolumeClaim", claim), &["spec", "volumeName"]))
    }

    /// Returns the name of the claim's LocalVolume, or an empty string.
    pub fn volume_of(&self, claim: &str) -> &str {
        str_at(self.persistent_volume(claim), &["spec", "csi", "volumeHandle"])
    }

    /// Returns true if the claim's volume has left the node of its pod.
    pub fn is_stranded(&self, claim: &str) -> bool {
        let terms = &self.persistent_volume(claim)["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"];
        let of_volume = &terms[0]["matchExpressions"][0]["values"][0];
        let of_pod = &self.find("Pod", claim)["spec"]["nodeName"];
        of_volume.is_string() && of_pod.is_string() && of_volume != of_pod
    }
}
