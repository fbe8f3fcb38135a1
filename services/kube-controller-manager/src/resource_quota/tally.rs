//! A running sum of what the objects of one resource use of a quota, so that a recount reads only those that have
//! changed. Pure.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use apimachinery::meta;
use apimachinery::quantity::Quantity;
use client::Resource;
use component_helpers::resource::{Amount as _, ResourceList};
use jiff::Timestamp;
use serde_json::Value;

use super::plan;

#[derive(Default)]
pub(super) struct Tally {
    pub(super) sum: ResourceList,
    /// The names of the objects that are not in the sum, and have to be read for each recount.
    pub(super) left_out: HashSet<String>,
    by_name: HashMap<Box<str>, Arc<ResourceList>>,
    /// Replicas use the same, and share one list.
    distinct: BTreeSet<Arc<ResourceList>>,
}

impl Tally {
    /// Adds an object that is not in the sum, or leaves it out: what a terminating pod uses depends on
    /// the time, and an amount that saturates the sum could not be subtracted again.
    pub(super) fn add(&mut self, quota: &Value, resource: Resource<'_>, object: &Value, now: Timestamp) {
        let uses = plan::uses(quota, resource.group, resource.plural, object, now);
        if uses.is_empty() {
            return;
        }
        let is_huge = uses.values().any(|amount| *amount > Quantity::from_value(i64::MAX));
        if is_huge || meta::deletion_timestamp(object).is_some() {
            self.left_out.insert(meta::name(object).to_owned());
            return;
        }
        self.sum.add(&uses);
        let shared = self.distinct.get(&uses).cloned().unwrap_or_else(|| Arc::new(uses));
        self.distinct.insert(Arc::clone(&shared));
        self.by_name.insert(meta::name(object).into(), shared);
    }

    pub(super) fn remove(&mut self, name: &str) {
        let Some(uses) = self.by_name.remove(name) else { return };
        plan::subtract(&mut self.sum, &uses);
        // This reference and that of the set.
        if Arc::strong_count(&uses) == 2 {
            self.distinct.remove(&uses);
        }
    }
}

#[cfg(test)]
mod tests {
    use client::resource::PODS;
    use serde_json::json;

    use super::*;

    #[test]
    fn the_sum_follows_the_objects_and_leaves_out_terminating_ones() {
        let mut tally = Tally::default();
        for (name, deleted) in [("a", None), ("b", None), ("c", Some("2026-01-01T00:00:00Z"))] {
            let pod = json!({"metadata": {"name": name, "deletionTimestamp": deleted}});
            tally.add(&json!({}), PODS, &pod, Timestamp::UNIX_EPOCH);
            assert_eq!(tally.left_out.contains(name), deleted.is_some());
        }
        for (name, pods, lists) in [("c", Some(2), 1), ("a", Some(1), 1), ("a", Some(1), 1), ("b", None, 0)] {
            tally.remove(name);
            assert_eq!(tally.sum.get("pods").copied(), pods.map(Quantity::from_value), "{name}");
            assert_eq!(tally.distinct.len(), lists, "{name}");
        }
    }
}
