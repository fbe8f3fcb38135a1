//! Groups the nodes that a pod cannot tell apart by taints and labels, so that one's refusal stands for all.
//!
//! Upstream's autoscaler is told its node groups. Here they follow from the label keys that the pod selects by.

use std::collections::{BTreeSet, HashMap};

use component_helpers::node_affinity::NAME_FIELD;
use scheduler_framework::node::Node;
use scheduler_framework::pod::Pod;

/// The filters whose verdict is the same for a whole group.
pub const GROUP_FILTERS: [&str; 2] = ["TaintToleration", "NodeAffinity"];
/// Tenants choose the keys, and each set of them takes memory for every node.
const MAX_GROUPINGS: usize = 64;

/// The groupings of one list of nodes, in which a node must not change once it was asked for.
#[derive(Default)]
pub struct NodeGroups(HashMap<BTreeSet<String>, Grouping>);

impl NodeGroups {
    pub fn for_pod(&mut self, pod: &Pod) -> &mut Grouping {
        if self.0.len() > MAX_GROUPINGS {
            self.0.clear();
        }
        let keys = pod.spec.required_node_affinity.keys().map(str::to_owned).collect();
        self.0.entry(keys).or_insert_with_key(|keys| Grouping { keys: keys.clone(), ..Grouping::default() })
    }
}

#[derive(Default)]
pub struct Grouping {
    keys: BTreeSet<String>,
    by_signature: HashMap<String, usize>,
    by_index: Vec<Option<usize>>,
}

impl Grouping {
    /// Returns the group of the node at `index`. Groups are numbered from 0.
    pub fn of(&mut self, index: usize, node: &Node) -> usize {
        if let Some(Some(group)) = self.by_index.get(index) {
            return *group;
        }
        let labels = Vec::from_iter(node.labels.iter().filter(|(key, _)| self.keys.contains(*key)));
        let name = self.keys.contains(NAME_FIELD).then_some(&node.name);
        let next = self.by_signature.len();
        let group = *self.by_signature.entry(format!("{:?}", (name, labels, &node.taints))).or_insert(next);
        self.by_index.resize(self.by_index.len().max(index + 1), None);
        self.by_index[index] = Some(group);
        group
    }
}
