//! Releases a worker's name and keeps its Node, so that a new machine inherits the labels, taints and pods.
//!
//! The permission to take the Node over is an annotation on the Lease `kube-system/machine-NAME`, which no kubelet can
//! write. Join removes it when it records the next holder.

use client::resource::{LEASES, NODES};
use client::{Client, Patch};
use serde_json::{Value, json};

use super::plan::Node;
use super::{NAMESPACE, owner_reference};
use crate::identity::join::lease_name;

/// Its value is the UID of the released Node, or empty if the name had no Node.
pub(super) const ANNOTATION: &str = "corten.dev/released-node";

pub(super) fn read(lease: &Value) -> Option<&str> {
    lease["metadata"]["annotations"][ANNOTATION].as_str()
}

/// Records the release. Fails with a conflict if a machine has taken the name since `lease` was read.
pub(super) async fn record(
    api: &Client,
    name: &str,
    node: Option<&Node>,
    lease: Option<&Value>,
) -> Result<(), client::Error> {
    let uid = node.map_or("", |node| &node.uid);
    let is_free = node.is_none() && lease.is_none();
    if is_free || lease.and_then(read) == Some(uid) {
        return Ok(());
    }
    let lease_name = lease_name(name);
    let mut metadata = json!({"name": lease_name, "annotations": {ANNOTATION: uid}});
    if node.is_some() {
        metadata["ownerReferences"] = json!([owner_reference(name, uid)]);
    }
    let mut new = json!({"apiVersion": LEASES.api_version(), "kind": LEASES.kind, "metadata": metadata});
    match lease {
        None => api.create(LEASES, Some(NAMESPACE), &new).await.map(drop),
        Some(old) => {
            new["metadata"]["resourceVersion"] = old["metadata"]["resourceVersion"].clone();
            api.patch(LEASES, Some(NAMESPACE), &lease_name, None, &Patch::Merge(new)).await.map(drop)
        }
    }
}

/// Withdraws what the former machine has reported. Its addresses would keep other machines from joining with them.
pub(super) async fn clear_status(api: &Client, node: &Node) -> Result<(), client::Error> {
    // A repeated request must not overwrite the first report of the successor.
    if node.addresses.is_empty() {
        return Ok(());
    }
    let ready = json!({
        "type": "Ready", "status": "Unknown", "reason": "MachineReplaced",
        "message": "The node waits for a new machine to join under its name.",
        "lastTransitionTime": apimachinery::time::now_rfc3339(),
    });
    let patch = Patch::Strategic(json!({"status": {"addresses": null, "conditions": [ready]}}));
    api.patch(NODES, None, &node.name, Some("status"), &patch).await.map(drop)
}

#[cfg(test)]
mod tests {
    use controller_testing::{Faults, simulate};

    use super::super::{holder, record_holder};
    use super::*;
    use crate::identity::tenure;

    #[test]
    fn a_release_keeps_the_node_and_ends_with_the_next_holder() {
        simulate(0..1, async |cluster| {
            cluster.set_faults(Faults::NONE);
            let api = cluster.client();
            let addresses = json!([{"type": "InternalIP", "address": "192.0.2.1"}]);
            let status = json!({"addresses": addresses, "conditions": [{"type": "Ready", "status": "True"}]});
            let metadata = json!({"name": "w1", "labels": {"rack": "a"}});
            let created = cluster.create(NODES, json!({"metadata": metadata, "status": status}));
            let uid = created["metadata"]["uid"].as_str().unwrap().to_owned();
            let node = Node { name: "w1".into(), uid, addresses: vec!["192.0.2.1".into()], is_control_plane: false };
            let lease_name = lease_name("w1");
            let get_lease = async || tenure::lease(&api, &lease_name).await.unwrap();
            // The first round has to create the Lease, and the second finds that of the first round's successor.
            for key in ["second", "third"] {
                record(&api, "w1", Some(&node), get_lease().await.as_ref()).await.unwrap();
                let released = get_lease().await;
                assert_eq!(released.as_ref().and_then(read), Some(node.uid.as_str()));
                let taken = record_holder(&api, "w1", key, released.clone()).await.unwrap();
                assert_eq!((read(&taken), holder(&taken).unwrap().key.as_str()), (None, key));
                assert!(record_holder(&api, "w1", "rival", released).await.unwrap_err().is_conflict());
            }
            clear_status(&api, &node).await.unwrap();
            let kept = api.get(NODES, None, "w1").await.unwrap();
            assert!(kept["status"]["addresses"].is_null() && kept["metadata"]["labels"]["rack"] == "a", "{kept}");
            assert_eq!(kept["status"]["conditions"][0]["status"], "Unknown");
        });
    }
}
