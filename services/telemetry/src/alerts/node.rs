//! The fields of Node objects that the cluster's alert rules read. Only the leader watches Nodes.

use api_types::{ObjectMeta, impl_object};
use client::Client;
use client::resource::NODES;
use controller::Informer;
use serde::Deserialize;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Node {
    pub metadata: ObjectMeta,
    status: NodeStatus,
}

impl_object!(Node, NODES);

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct NodeStatus {
    conditions: Vec<NodeCondition>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct NodeCondition {
    #[serde(rename = "type")]
    kind: String,
    status: String,
}

impl Node {
    pub fn watch_all(client: &Client) -> Informer<Node> {
        Informer::<Node>::builder(client).trim(Node::trim).start()
    }

    /// Returns the status of the condition Ready: `True`, `False` or `Unknown`.
    pub fn readiness(&self) -> &str {
        let ready = self.status.conditions.iter().find(|condition| condition.kind == "Ready");
        ready.map_or("Unknown", |condition| &condition.status)
    }

    /// Returns true if the condition of this type has the status `True`.
    pub fn has_condition(&self, kind: &str) -> bool {
        self.status.conditions.iter().any(|condition| condition.kind == kind && condition.status == "True")
    }

    /// Drops everything that the methods above do not need, since the cache holds all Nodes of the cluster.
    fn trim(&mut self) {
        let ObjectMeta { name, uid, resource_version, .. } = std::mem::take(&mut self.metadata);
        self.metadata = ObjectMeta { name, uid, resource_version, ..ObjectMeta::default() };
        self.status.conditions.retain(|condition| condition.kind == "Ready" || condition.status == "True");
        self.status.conditions.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn all_fields_exist() {
        controller_testing::schemas::assert_fields_exist::<Node>();
    }

    #[test]
    fn trimming_keeps_what_the_rules_read() {
        let conditions = [("Ready", "False"), ("DiskPressure", "True"), ("PIDPressure", "False")];
        let conditions = conditions.map(|(kind, status)| json!({"type": kind, "status": status}));
        let mut node: Node = serde_json::from_value(json!({"status": {"conditions": conditions}})).unwrap();
        node.trim();
        assert_eq!(node.readiness(), "False");
        assert!(node.has_condition("DiskPressure") && !node.has_condition("PIDPressure"));
    }
}
