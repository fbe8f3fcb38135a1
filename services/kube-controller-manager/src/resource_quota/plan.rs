//! Computes the status of a ResourceQuota. Pure.

use std::collections::BTreeSet;
use std::sync::Arc;

use apimachinery::quantity::Quantity;
use apimachinery::tree;
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::usage::{self, Usage};
use crate::volumes;

/// A resource by group and plural.
pub(super) type Kind = (String, String);

/// Returns the resources whose objects a quota counts.
pub(super) fn kinds(quota: &Value) -> BTreeSet<Kind> {
    let core = |plural: &str| (String::new(), plural.to_owned());
    let kind = |name: &String| {
        if let Some(counted) = name.strip_prefix("count/") {
            let (plural, group) = counted.split_once('.').unwrap_or((counted, ""));
            return (group.to_owned(), plural.to_owned());
        }
        match name.as_str() {
            "services" | "services.nodeports" | "services.loadbalancers" => core("services"),
            "configmaps" | "secrets" | "replicationcontrollers" | "resourcequotas" => core(name),
            "persistentvolumeclaims" | "requests.storage" => core("persistentvolumeclaims"),
            _ if name.contains(".storageclass.storage.k8s.io/") => core("persistentvolumeclaims"),
            _ if name.ends_with(usage::DEVICE_CLASS) => ("resource.k8s.io".to_owned(), "resourceclaims".to_owned()),
            _ => core("pods"),
        }
    };
    tree::map_at(quota, &["spec", "hard"]).into_iter().flatten().map(|(name, _)| kind(name)).collect()
}

/// The state of a recently charged quota. Admission charges before the object exists, so a recount may lower the usage
/// only by what has been released since.
#[derive(Clone, Debug)]
pub(super) struct Charged {
    /// Usage released by deleted or shrunk objects.
    pub(super) released: Usage,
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
pub(super) fn uses(quota: &Value, group: &str, plural: &str, object: &Value, now: Timestamp) -> Usage {
    if !is_in_scopes(quota, group, plural, object) {
        return Usage::new();
    }
    let mut uses = usage::of(group, plural, object, now);
    let name = if group.is_empty() { format!("count/{plural}") } else { format!("count/{plural}.{group}") };
    uses.insert(name, Quantity::from_value(1));
    uses
}

/// Recounts a quota. `objects` covers each of [`kinds`], and `charged` is set if admission charged it recently.
pub(super) fn count<Objects>(
    quota: &Value,
    objects: impl IntoIterator<Item = (Kind, Objects)>,
    charged: Option<Charged>,
    now: Timestamp,
) -> Count
where
    Objects: IntoIterator<Item = Arc<Value>>,
{
    let (mut sum, mut next, mut charged) = (Usage::new(), None, charged);
    for ((group, plural), all) in objects {
        for object in all {
            let uses = uses(quota, &group, &plural, &object, now);
            let counted_until =
                usage::counted_until(&object).filter(|_| group.is_empty() && plural == "pods" && !uses.is_empty());
            if let (Some(then), Some(charged)) = (counted_until, &mut charged)
                && (charged.counted..now).contains(&then)
            {
                usage::add(&mut charged.released, usage::of(&group, &plural, &object, then));
            }
            next = [next, counted_until.filter(|then| *then >= now)].into_iter().flatten().min();
            usage::add(&mut sum, uses);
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
    let used: Map<String, Value> = hard.keys().map(|name| (name.clone(), amount(name).into())).collect();
    let settled = same(&hard, &quota["status"]["hard"]) && same(&used, &quota["status"]["used"]);
    Count { status: (!settled).then(|| json!({"hard": hard, "used": used})), has_pending_charges, next }
}

/// Compares two resource lists by value, ignoring the notation of quantities.
fn same(new: &Map<String, Value>, old: &Value) -> bool {
    let amount = |value: &Value| value.as_str().and_then(|text| Quantity::parse(text).ok());
    old.as_object().is_some_and(|old| {
        old.len() == new.len() && new.iter().all(|(name, value)| old.get(name).map(amount) == Some(amount(value)))
    })
}

/// Tells whether an object matches all of the quota's scopes.
pub(super) fn is_in_scopes(quota: &Value, group: &str, plural: &str, object: &Value) -> bool {
    let kind = if group.is_empty() { plural } else { "" };
    let plain = tree::items(quota, &["spec", "scopes"]).iter().filter_map(Value::as_str);
    let mut plain = plain.map(|scope| applies(kind, object, scope, "Exists", &[]));
    let selected = |expression: &Value| {
        let (scope, operator) = (tree::str_at(expression, &["scopeName"]), tree::str_at(expression, &["operator"]));
        applies(kind, object, scope, operator, tree::items(expression, &["values"]))
    };
    plain.all(|applies| applies)
        && tree::items(quota, &["spec", "scopeSelector", "matchExpressions"]).iter().all(selected)
}

fn applies(kind: &str, object: &Value, scope: &str, operator: &str, values: &[Value]) -> bool {
    let ends = tree::int_at(object, &["spec", "activeDeadlineSeconds"]).is_some_and(|seconds| seconds >= 0);
    match (kind, scope) {
        ("pods", "Terminating") => ends,
        ("pods", "NotTerminating") => !ends,
        ("pods", "BestEffort") => is_best_effort(object),
        ("pods", "NotBestEffort") => !is_best_effort(object),
        ("pods", "PriorityClass") => {
            is_named(&[tree::str_at(object, &["spec", "priorityClassName"])], operator, values)
        }
        ("pods", "CrossNamespacePodAffinity") => crosses_namespaces(object),
        ("persistentvolumeclaims", "VolumeAttributesClass") => {
            is_named(&volumes::attributes_classes(object), operator, values)
        }
        _ => false,
    }
}

/// Evaluates a scope selector requirement against class names. Empty names count as unset.
fn is_named(names: &[&str], operator: &str, values: &[Value]) -> bool {
    let mut names = names.iter().filter(|name| !name.is_empty()).peekable();
    let is_among = |name: &&str| values.iter().any(|value| value == *name);
    match operator {
        "In" => names.any(is_among),
        "NotIn" => names.peek().is_none() || names.any(|name| !is_among(name)),
        "Exists" => names.peek().is_some(),
        "DoesNotExist" => names.peek().is_none(),
        _ => false,
    }
}

/// Tells whether the pod has no CPU or memory requests or limits.
fn is_best_effort(pod: &Value) -> bool {
    let containers =
        tree::items(pod, &["spec", "containers"]).iter().chain(tree::items(pod, &["spec", "initContainers"]));
    let mut resources = containers.map(|c| &c["resources"]).chain([&pod["spec"]["resources"]]);
    !resources.any(|r| {
        ["requests", "limits"].iter().any(|which| ["cpu", "memory"].iter().any(|name| !r[which][name].is_null()))
    })
}

fn crosses_namespaces(pod: &Value) -> bool {
    ["podAffinity", "podAntiAffinity"].iter().any(|kind| {
        let affinity = &pod["spec"]["affinity"][kind];
        let required = tree::items(affinity, &["requiredDuringSchedulingIgnoredDuringExecution"]).iter();
        let preferred = tree::items(affinity, &["preferredDuringSchedulingIgnoredDuringExecution"]).iter();
        let mut terms = required.chain(preferred.map(|p| &p["podAffinityTerm"]));
        terms.any(|term| !tree::items(term, &["namespaces"]).is_empty() || term["namespaceSelector"].is_object())
    })
}
