//! Computes the status of a ResourceQuota. Pure.

use std::collections::BTreeSet;
use std::sync::Arc;

use apimachinery::quantity::Quantity;
use apimachinery::tree;
use component_helpers::quota::{self, counted_resource, in_scope, object_usage};
use component_helpers::resource::{Amount as _, ResourceList};
use jiff::Timestamp;
use serde_json::{Map, Value, json};

/// A resource by group and plural.
pub(super) type Kind = (String, String);

/// Returns the resources whose objects a quota counts.
pub(super) fn kinds(quota: &Value) -> BTreeSet<Kind> {
    let hard = tree::map_at(quota, &["spec", "hard"]).into_iter().flatten();
    hard.filter_map(|(name, _)| counted_resource(name)).map(|(group, plural)| (group.into(), plural.into())).collect()
}

/// The state of a recently charged quota. Admission charges before the object exists, so a recount may lower the usage
/// only by what has been released since.
#[derive(Clone, Debug)]
pub(super) struct Charged {
    /// Usage released by deleted or shrunk objects.
    pub(super) released: ResourceList,
    /// Time of the previous recount.
    pub(super) counted: Timestamp,
}

/// The result of a recount.
#[derive(Debug, Default)]
pub(super) struct Count {
    /// The new status, or `None` if it is unchanged.
    pub(super) status: Option<Value>,
    /// True if the status includes charges for objects that have not been observed yet.
    pub(super) has_pending_charges: bool,
    /// The earliest time at which a terminating pod stops counting.
    pub(super) next: Option<Timestamp>,
}

/// Returns an object's usage under a quota, which is empty outside the quota's scopes.
pub(super) fn uses(quota: &Value, group: &str, plural: &str, object: &Value, now: Timestamp) -> ResourceList {
    if in_scope(quota, group, plural, object) { object_usage(group, plural, object, now) } else { ResourceList::new() }
}

/// Recounts a quota. `sum` is what all but `objects` use. With `charged`, charges that no object explains are kept.
pub(super) fn count<Objects>(
    quota: &Value,
    objects: impl IntoIterator<Item = (Kind, Objects)>,
    mut sum: ResourceList,
    charged: Option<Charged>,
    now: Timestamp,
) -> Count
where
    Objects: IntoIterator<Item = Arc<Value>>,
{
    let mut next = None;
    let mut charged = charged;
    for ((group, plural), all) in objects {
        for object in all {
            let uses = uses(quota, &group, &plural, &object, now);
            let counted_until =
                quota::counted_until(&object).filter(|_| group.is_empty() && plural == "pods" && !uses.is_empty());
            if let (Some(then), Some(charged)) = (counted_until, &mut charged)
                && (charged.counted..now).contains(&then)
            {
                let mut released = object_usage(&group, &plural, &object, then);
                subtract(&mut released, &uses);
                charged.released.add(&released);
            }
            next = [next, counted_until.filter(|then| *then >= now)].into_iter().flatten().min();
            sum.add(&uses);
        }
    }
    let hard = tree::map_at(quota, &["spec", "hard"]).cloned().unwrap_or_default();
    let mut has_pending_charges = false;
    let mut amount = |name: &String| {
        let found = sum.get(name).copied().unwrap_or(Quantity::ZERO);
        let left = charged.as_ref().and_then(|charged| {
            let before = Quantity::parse(quota["status"]["used"][name].as_str()?).ok()?;
            Some(before.sub(charged.released.get(name).copied().unwrap_or(Quantity::ZERO)))
        });
        let used = left.filter(|left| *left > found);
        has_pending_charges |= used.is_some();
        used.unwrap_or(found).to_string()
    };
    let counted = hard.keys().filter(|name| counted_resource(name).is_some());
    let used: Map<String, Value> = counted.map(|name| (name.clone(), amount(name).into())).collect();
    let settled = same(&hard, &quota["status"]["hard"]) && same(&used, &quota["status"]["used"]);
    Count { status: (!settled).then(|| json!({"hard": hard, "used": used})), has_pending_charges, next }
}

/// Compares two resource lists by value, ignoring the notation of quantities.
fn same(new: &Map<String, Value>, old: &Value) -> bool {
    let amount = |value: &Value| value.as_str().and_then(|text| Quantity::parse(text).ok());
    old.as_object().map_or(new.is_empty(), |old| {
        old.len() == new.len() && new.iter().all(|(name, value)| old.get(name).map(amount) == Some(amount(value)))
    })
}

/// Subtracts `less` from `sum` and removes entries that are no longer positive.
pub(super) fn subtract(sum: &mut ResourceList, less: &ResourceList) {
    for (name, amount) in less {
        if let Some(left) = sum.get_mut(name) {
            *left = left.sub(*amount);
        }
    }
    sum.retain(|_, amount| amount.sign() > 0);
}
