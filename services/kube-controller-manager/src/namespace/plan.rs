//! Computes the conditions and finalizers of a terminating namespace. Pure.

use std::collections::BTreeMap;

use apimachinery::{meta, time, tree};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::object;

const FINALIZER: &str = "kubernetes";

/// Tells whether the namespace accepts new objects.
pub fn is_active(namespace: &Value) -> bool {
    meta::deletion_timestamp(namespace).is_none() && tree::str_at(namespace, &["status", "phase"]) != "Terminating"
}

/// Tells whether the namespace is terminating and still has this controller's finalizer.
pub fn needs_finalization(namespace: &Value) -> bool {
    meta::deletion_timestamp(namespace).is_some()
        && tree::items(namespace, &["spec", "finalizers"]).iter().any(|f| f == FINALIZER)
}

/// Returns the namespace without this controller's finalizer, for the `finalize` subresource.
pub fn finalized(namespace: &Value) -> Value {
    let mut released = namespace.clone();
    if let Some(finalizers) = released["spec"]["finalizers"].as_array_mut() {
        finalizers.retain(|f| f != FINALIZER);
    }
    released
}

/// The remaining objects of one resource.
#[derive(Debug, Default)]
pub struct Remaining {
    pub count: usize,
    /// Number of objects per finalizer.
    pub finalizers: BTreeMap<String, usize>,
}

/// The outcome of one attempt to empty a namespace.
#[derive(Debug, Default)]
pub struct DeletionResult {
    /// Discovery errors, one per group version.
    pub undiscovered: Vec<String>,
    /// Deletion errors, one per resource.
    pub failures: Vec<String>,
    /// Remaining objects by resource and group.
    pub remaining: BTreeMap<(String, String), Remaining>,
}

impl DeletionResult {
    /// Tells whether discovery and all deletions succeeded.
    pub fn is_complete(&self) -> bool {
        self.undiscovered.is_empty() && self.failures.is_empty()
    }

    /// Tells whether all deletions succeeded and no object remains.
    pub fn is_clean(&self) -> bool {
        self.failures.is_empty() && self.remaining.is_empty()
    }
}

/// The new status, or `None` if it is unchanged.
pub fn status(namespace: &Value, found: &DeletionResult, now: Timestamp) -> Option<Value> {
    let mut status = namespace["status"].clone();
    let mut conditions = tree::items(namespace, &["status", "conditions"]).to_vec();
    let mut changed = false;
    for condition in conditions_of(found) {
        changed |= object::set_condition(&mut conditions, condition, &time::rfc3339(now));
    }
    status["conditions"] = conditions.into();
    changed.then_some(status)
}

fn conditions_of(found: &DeletionResult) -> [Value; 5] {
    let condition = |kind: &str, bad: Option<(&str, String)>, good: (&str, &str)| {
        let state = if bad.is_some() { "True" } else { "False" };
        let (reason, message) = bad.unwrap_or((good.0, good.1.to_owned()));
        json!({"type": kind, "status": state, "reason": reason, "message": message})
    };
    let undiscovered = (!found.undiscovered.is_empty()).then(|| {
        let count = found.undiscovered.len();
        let groups = found.undiscovered.join(", ");
        let cause = format!("unable to retrieve the complete list of server APIs: {groups}");
        ("DiscoveryFailed", format!("Discovery failed for some groups, {count} failing: {cause}"))
    });
    let mut failures = found.failures.clone();
    // A finalizer can hold a pod indefinitely, so report what blocks the namespace.
    let pods = found.remaining.get(&("pods".to_owned(), String::new()));
    if pods.is_some_and(|pods| !pods.finalizers.is_empty()) {
        failures.push("unexpected items still remain in namespace for gvr: /v1, Resource=pods".to_owned());
    }
    failures.sort();
    let failed = (!failures.is_empty()).then(|| {
        let text =
            format!("Failed to delete all resource types, {} remaining: {}", failures.len(), failures.join(", "));
        ("ContentDeletionFailed", text)
    });
    let remaining = (!found.remaining.is_empty()).then(|| {
        let each = found.remaining.iter();
        let text: Vec<String> =
            each.map(|((plural, group), r)| format!("{plural}.{group} has {} resource instances", r.count)).collect();
        ("SomeResourcesRemain", format!("Some resources are remaining: {}", text.join(", ")))
    });
    let mut finalizers: BTreeMap<&str, usize> = BTreeMap::new();
    for (name, count) in found.remaining.values().flat_map(|r| &r.finalizers) {
        *finalizers.entry(name).or_default() += count;
    }
    let held = (!finalizers.is_empty()).then(|| {
        let text: Vec<String> =
            finalizers.iter().map(|(name, count)| format!("{name} in {count} resource instances")).collect();
        ("SomeFinalizersRemain", format!("Some content in the namespace has finalizers remaining: {}", text.join(", ")))
    });
    [
        condition(
            "NamespaceDeletionDiscoveryFailure",
            undiscovered,
            ("ResourcesDiscovered", "All resources successfully discovered"),
        ),
        condition(
            "NamespaceDeletionGroupVersionParsingFailure",
            None,
            ("ParsedGroupVersions", "All legacy kube types successfully parsed"),
        ),
        condition(
            "NamespaceDeletionContentFailure",
            failed,
            ("ContentDeleted", "All content successfully deleted, may be waiting on finalization"),
        ),
        condition("NamespaceContentRemaining", remaining, ("ContentRemoved", "All content successfully removed")),
        condition(
            "NamespaceFinalizersRemaining",
            held,
            ("ContentHasNoFinalizers", "All content-preserving finalizers finished"),
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_report_remaining_content() {
        let namespace = json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"finalizers": ["kubernetes", "mine"]}, "status": {"phase": "Terminating"}});
        assert!(needs_finalization(&namespace) && !is_active(&namespace));
        let now = Timestamp::UNIX_EPOCH;
        let mut found = DeletionResult::default();
        let one = Remaining { count: 1, finalizers: [("a/b".to_owned(), 1)].into() };
        found.remaining.insert(("pods".to_owned(), String::new()), one);
        let status = status(&namespace, &found, now).unwrap();
        let find = |kind: &str| {
            let all = status["conditions"].as_array().unwrap();
            all.iter().find(|c| c["type"] == kind).map(|c| (c["status"].clone(), c["message"].clone())).unwrap()
        };
        assert_eq!(
            find("NamespaceContentRemaining"),
            ("True".into(), "Some resources are remaining: pods. has 1 resource instances".into())
        );
        assert_eq!(find("NamespaceFinalizersRemaining").0, "True");
        assert_eq!(find("NamespaceDeletionContentFailure").0, "True");

        let again = json!({"metadata": namespace["metadata"], "status": status});
        assert!(super::status(&again, &found, now).is_none(), "the status is unchanged");
        assert_eq!(finalized(&namespace)["spec"]["finalizers"], json!(["mine"]));
    }

    #[test]
    fn discovery_failures_block_finalization() {
        let found = DeletionResult {
            undiscovered: vec!["metrics.k8s.io/v1beta1: 503".to_owned()],
            ..DeletionResult::default()
        };
        assert!(found.is_clean() && !found.is_complete());
        assert!(DeletionResult::default().is_complete());
        let status = status(&json!({}), &found, Timestamp::UNIX_EPOCH).unwrap();
        let condition = &status["conditions"][0];
        assert_eq!((&condition["status"], &condition["reason"]), (&json!("True"), &json!("DiscoveryFailed")));
    }
}
