//! An index of the free space for new volumes, which CSI drivers publish as CSIStorageCapacity objects.
//!
//! As in upstream, each claim is checked on its own, and scheduled claims are not subtracted from the free space. If
//! the space has run out by the time of provisioning, the driver rejects the node.

use std::collections::{BTreeSet, HashMap};

use apimachinery::selector::{LabelSelector, Operator};
use component_helpers::resource::quantity;

use crate::objects::{CapacityObject, Labels};
use crate::selectors::label;

/// Namespace and name of a CSIStorageCapacity.
type Key = (Box<str>, Box<str>);
/// Maps the key and the value of a node label to the CSIStorageCapacity objects whose node selector requires that
/// label. If a selector does not fix any label to one value, the object is stored under an empty label key and value.
type ByLabel = HashMap<Box<str>, HashMap<Box<str>, BTreeSet<Key>>>;

#[derive(Debug, PartialEq)]
struct Capacity {
    class: Box<str>,
    nodes: LabelSelector,
    /// Size of the largest volume that can be made, in bytes.
    largest: i64,
    /// The total free bytes, or `largest` if the driver does not report them.
    free: i64,
}

impl Capacity {
    /// Returns `None` if the object offers no space, because it has no size or no valid node selector.
    fn read(object: &CapacityObject) -> Option<Capacity> {
        let largest = quantity(&object.maximum_volume_size).or_else(|| quantity(&object.capacity))?.value();
        if !object.node_topology.is_object() {
            return None;
        }
        let nodes = LabelSelector::from_object(&object.node_topology).ok()?;
        let free = quantity(&object.capacity).map_or(largest, |free| free.value());
        Some(Capacity { class: object.storage_class_name.clone(), nodes, largest, free })
    }

    /// Returns the key and value under which the object is indexed: the first label for which its selector allows
    /// exactly one value, or two empty strings if there is none.
    fn required_label(&self) -> (&str, &str) {
        let mut requirements = self.nodes.requirements().into_iter().flatten();
        let single = requirements.find_map(|requirement| match (requirement.operator(), requirement.values()) {
            (Operator::Equals | Operator::In, [value]) => Some((requirement.key(), value.as_str())),
            _ => None,
        });
        single.unwrap_or_default()
    }
}

/// All CSIStorageCapacity objects. A driver for local storage publishes one per node and class, so they are indexed by
/// node label to avoid scanning all of them for each node.
#[derive(Debug, Default)]
pub struct StorageCapacities {
    all: HashMap<Key, Capacity>,
    by_class: HashMap<Box<str>, ByLabel>,
}

impl StorageCapacities {
    /// Adds or updates an object. Returns true if a volume may fit now that did not before.
    pub fn set(&mut self, object: &CapacityObject) -> bool {
        let key = (object.metadata.namespace.clone(), object.metadata.name.clone());
        let old = self.take(&key);
        let Some(new) = Capacity::read(object) else { return false };
        let is_gain =
            old.is_none_or(|old| new.largest > old.largest || old.class != new.class || old.nodes != new.nodes);
        let (name, value) = new.required_label();
        let by_value = self.by_class.entry(new.class.clone()).or_default().entry(name.into()).or_default();
        by_value.entry(value.into()).or_default().insert(key.clone());
        self.all.insert(key, new);
        is_gain
    }

    pub fn remove(&mut self, namespace: &str, name: &str) {
        self.take(&(namespace.into(), name.into()));
    }

    fn take(&mut self, key: &Key) -> Option<Capacity> {
        let old = self.all.remove(key)?;
        let (name, value) = old.required_label();
        let by_label = self.by_class.get_mut(&old.class)?;
        let by_value = by_label.get_mut(name)?;
        let keys = by_value.get_mut(value)?;
        keys.remove(key);
        if keys.is_empty() {
            by_value.remove(value);
        }
        if by_value.is_empty() {
            by_label.remove(name);
        }
        if by_label.is_empty() {
            self.by_class.remove(&old.class);
        }
        Some(old)
    }

    /// Returns the free bytes of the largest capacity in which a volume of this class and size can be created for a
    /// node with these labels, or `None` if the volume fits nowhere.
    pub fn free_space(&self, class: &str, bytes: i64, labels: &Labels) -> Option<i64> {
        let by_label = self.by_class.get(class).into_iter().flatten();
        // For each indexed label key, look up the node's value. No node has a label with an empty key, so that lookup
        // yields the empty value, and finds the objects that are not indexed by any label.
        let keys = by_label.filter_map(|(name, by_value)| by_value.get(label(labels, name).unwrap_or_default()));
        let candidates = keys.flatten().filter_map(|key| self.all.get(key));
        let usable = candidates.filter(|capacity| capacity.largest >= bytes && capacity.nodes.matches(Some(labels)));
        usable.map(|capacity| capacity.free).max()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn object(mut fields: Value) -> CapacityObject {
        fields["metadata"] = json!({"namespace": "n", "name": "c"});
        fields["storageClassName"] = "fast".into();
        serde_json::from_value(fields).unwrap()
    }

    #[test]
    fn free_space_is_found_by_size_and_topology() {
        let labels = Labels::from_iter([("zone".to_owned(), json!("a"))]);
        let here = json!({"matchLabels": {"zone": "a"}});
        let several = json!({"matchExpressions": [{"key": "zone", "operator": "In", "values": ["a", "b"]}]});
        let mut capacities = StorageCapacities::default();
        // Each row has the fields of the only object, and whether a volume of 5 bytes fits on a node in zone a.
        for (fields, expected) in [
            (json!({"nodeTopology": here, "capacity": "5"}), true),
            (json!({"nodeTopology": here, "capacity": "4"}), false),
            (json!({"nodeTopology": here, "capacity": "9", "maximumVolumeSize": "4"}), false),
            (json!({"nodeTopology": here, "capacity": "1", "maximumVolumeSize": "5"}), true),
            (json!({"nodeTopology": here}), false),
            (json!({"nodeTopology": {"matchLabels": {"zone": "b"}}, "capacity": "9"}), false),
            (json!({"nodeTopology": {"matchLabels": {"zone": "a", "rack": "1"}}, "capacity": "9"}), false),
            (json!({"nodeTopology": several, "capacity": "9"}), true),
            // A missing topology selects no node, whereas an empty topology selects all nodes.
            (json!({"capacity": "9"}), false),
            (json!({"nodeTopology": {}, "capacity": "9"}), true),
        ] {
            capacities.set(&object(fields.clone()));
            assert_eq!(capacities.free_space("fast", 5, &labels).is_some(), expected, "{fields}");
            assert_eq!(capacities.free_space("slow", 5, &labels), None);
        }
        capacities.remove("n", "c");
        assert!(capacities.all.is_empty() && capacities.by_class.is_empty());
    }

    #[test]
    fn set_returns_true_only_for_a_new_object_or_more_space() {
        let mut capacities = StorageCapacities::default();
        let gains =
            ["5", "5", "4", "6"].map(|size| capacities.set(&object(json!({"nodeTopology": {}, "capacity": size}))));
        assert_eq!(gains, [true, false, false, true]);
    }
}
