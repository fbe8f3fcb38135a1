//! Prunes the entries of a StorageVersion. Pure.

use apimachinery::{meta, tree};
use serde_json::{Value, json};

use crate::object;

/// Marks the Leases of API servers.
const IDENTITY_LABEL: &str = "apiserver.kubernetes.io/identity";

#[derive(Debug, PartialEq)]
pub(super) enum Step {
    /// No running API server has an entry.
    Delete,
    /// The status computed from the remaining entries.
    Status(Value),
}

/// Tells whether a Lease is an API server's identity Lease.
pub(super) fn is_identity(lease: &Value) -> bool {
    lease["metadata"]["labels"][IDENTITY_LABEL] == "kube-apiserver"
}

/// Plans one sync. `is_alive` tells whether the API server with that ID still has a Lease.
pub(super) fn plan(version: &Value, is_alive: impl Fn(&str) -> bool, now: &str) -> Option<Step> {
    let entries = tree::items(version, &["status", "storageVersions"]);
    let left: Vec<&Value> = entries.iter().filter(|entry| is_alive(tree::str_at(entry, &["apiServerID"]))).collect();
    if left.len() == entries.len() || meta::deletion_timestamp(version).is_some() {
        return None;
    }
    let Some(first) = left.first() else { return Some(Step::Delete) };
    let common = left.iter().all(|entry| entry["encodingVersion"] == first["encodingVersion"]);
    let mut conditions = tree::items(version, &["status", "conditions"]).to_vec();
    let condition = if common {
        json!({"type": "AllEncodingVersionsEqual", "status": "True", "reason": "CommonEncodingVersionSet",
               "message": "Common encoding version set"})
    } else {
        json!({"type": "AllEncodingVersionsEqual", "status": "False", "reason": "CommonEncodingVersionUnset",
               "message": "Common encoding version unset"})
    };
    object::set_condition(&mut conditions, condition, now);
    let mut status = json!({"storageVersions": left, "conditions": conditions});
    if common {
        status["commonEncodingVersion"] = first["encodingVersion"].clone();
    }
    Some(Step::Status(status))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: &str = "2026-01-01T00:00:00Z";

    #[test]
    fn entries_of_removed_servers_are_pruned() {
        let entry = |server: &str, version: &str| json!({"apiServerID": server, "encodingVersion": version});
        let version = |entries: &[Value]| json!({"metadata": {"name": "apps.deployments"}, "status": {"storageVersions": entries}});
        let a = entry("a", "v1");
        let b = entry("b", "v2");
        let c = entry("c", "v1");
        let is_alive = |server: &str| server != "b";
        assert_eq!(plan(&version(std::slice::from_ref(&a)), is_alive, NOW), None);
        assert_eq!(plan(&version(std::slice::from_ref(&b)), is_alive, NOW), Some(Step::Delete));
        let Some(Step::Status(status)) = plan(&version(&[a.clone(), b.clone(), c.clone()]), is_alive, NOW) else {
            panic!()
        };
        assert_eq!((&status["storageVersions"], &status["commonEncodingVersion"]), (&json!([a, c]), &json!("v1")));
        assert_eq!(status["conditions"][0]["status"], "True");
        let Some(Step::Status(status)) = plan(&version(&[a, b, entry("d", "v3")]), is_alive, NOW) else { panic!() };
        assert!(status["commonEncodingVersion"].is_null());
        assert_eq!(status["conditions"][0]["status"], "False");
        assert!(is_identity(&json!({"metadata": {"labels": {IDENTITY_LABEL: "kube-apiserver"}}})));
    }
}
