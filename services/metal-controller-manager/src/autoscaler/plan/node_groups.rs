//! Groups nodes that look the same to a pod, because they have the same taints and the same values for the labels that
//! the pod selects by. If a filter on taints or labels rejects one node of a group, the search skips all the others.
//!
//! Upstream's autoscaler gets its node groups from the cloud provider. Here they are computed for each set of label
//! keys.

use std::collections::{BTreeSet, HashMap};

use component_helpers::node_affinity::NAME_FIELD;
use scheduler_framework::node::Node;
use scheduler_framework::pod::Pod;

/// The scheduler's filter plugins that give the same result for all nodes of a group.
pub const GROUP_FILTERS: [&str; 2] = ["TaintToleration", "NodeAffinity"];
/// Tenants choose the label keys, and each set of keys takes memory for every node, so the cache is bounded.
const MAX_GROUPINGS: usize = 64;

/// Caches the groupings of one list of nodes, by their label keys. A node must not change after it has been grouped.
#[derive(Default)]
pub struct NodeGroups(HashMap<BTreeSet<String>, Grouping>);

impl NodeGroups {
    /// Returns the grouping by the label keys in the pod's node selector and required node affinity.
    pub fn for_pod(&mut self, pod: &Pod) -> &mut Grouping {
        if self.0.len() > MAX_GROUPINGS {
            self.0.clear();
        }
        let keys = pod.spec.required_node_affinity.keys().map(str::to_owned).collect();
        self.0.entry(keys).or_insert_with_key(|keys| Grouping { label_keys: keys.clone(), ..Grouping::default() })
    }
}

/// Assigns nodes to groups, which are numbered from 0.
#[derive(Default)]
pub struct Grouping {
    label_keys: BTreeSet<String>,
    /// A node's signature is a text with its taints and its values for `label_keys`. Equal signatures form one group.
    group_by_signature: HashMap<String, usize>,
    group_by_node_index: Vec<Option<usize>>,
}

impl Grouping {
    /// Returns the group of a node. `index` is the node's position in the list.
    pub fn group_of(&mut self, index: usize, node: &Node) -> usize {
        if let Some(Some(group)) = self.group_by_node_index.get(index) {
            return *group;
        }
        let labels: Vec<_> = node.labels.iter().filter(|(key, _)| self.label_keys.contains(*key)).collect();
        // If the pod selects nodes by name, each node is a group of its own.
        let name = if self.label_keys.contains(NAME_FIELD) { Some(&node.name) } else { None };
        let signature = format!("{:?}", (name, labels, &node.taints));
        let new_group = self.group_by_signature.len();
        let group = *self.group_by_signature.entry(signature).or_insert(new_group);
        if self.group_by_node_index.len() <= index {
            self.group_by_node_index.resize(index + 1, None);
        }
        self.group_by_node_index[index] = Some(group);
        group
    }
}
