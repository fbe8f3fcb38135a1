//! The status of a CustomResourceDefinition: which of its names are accepted, and its conditions.

use apimachinery::meta::{self, Condition};
use apimachinery::tree::{items, str_at};
use serde_json::Value;

use crate::strategy::tree::{each, object, restore, set};

/// Keeps a definition until its objects are deleted.
pub const FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";
const APPROVAL: &str = "api-approved.kubernetes.io";
const APPROVAL_PROCESS: &str = "https://github.com/kubernetes/enhancements/pull/1111";

const DELETION_PENDING: Condition<'_> = terminating(
    "True",
    "InstanceDeletionPending",
    "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon",
);
pub const DELETION_IN_PROGRESS: Condition<'_> =
    terminating("True", "InstanceDeletionInProgress", "CustomResource deletion is in progress");
pub const DELETION_COMPLETED: Condition<'_> =
    terminating("False", "InstanceDeletionCompleted", "removed all instances");
pub const OVERLAPS_BUILTIN: Condition<'_> =
    terminating("False", "OverlappingBuiltInResource", "instances overlap with built-in resources in storage");

const fn terminating(status: &'static str, reason: &'static str, message: &'static str) -> Condition<'static> {
    Condition { kind: "Terminating", status, reason, message }
}

/// The fields of `spec.names` that can conflict, with the reason for it. The last conflict is the one reported.
const NAMES: [(&str, &str); 5] = [
    ("plural", "PluralConflict"),
    ("singular", "SingularConflict"),
    ("shortNames", "ShortNamesConflict"),
    ("kind", "KindConflict"),
    ("listKind", "ListKindConflict"),
];

/// An accepted name. Kinds conflict only with kinds, and the names of resources with each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    is_kind: bool,
    name: String,
}

/// Returns the names that a definition holds within its group.
pub fn claims(crd: &Value) -> Vec<Claim> {
    NAMES.iter().flat_map(|(field, _)| claims_in(&crd["status"]["acceptedNames"], field)).collect()
}

fn claims_in(names: &Value, field: &str) -> Vec<Claim> {
    let value = &names[field];
    let all = items(value, &[]).iter().chain([value]).filter_map(Value::as_str).filter(|name| !name.is_empty());
    all.map(|name| Claim { is_kind: matches!(field, "kind" | "listKind"), name: name.into() }).collect()
}

/// Accepts the names that no other definition of the group has `taken`, and sets the conditions.
pub fn update(crd: &mut Value, taken: &[&Claim], now: &str) {
    let conflict = accept_names(crd, taken);
    let (status, reason, message) = match &conflict {
        None => ("True", "NoConflicts", "no conflicts found"),
        Some((reason, message)) => ("False", *reason, message.as_str()),
    };
    meta::set_condition(crd, Condition { kind: "NamesAccepted", status, reason, message }, now);
    // A later conflict leaves the definition served under the names that it has.
    if !meta::is_condition_true(crd, "Established") {
        let (reason, message) = match conflict {
            None => ("InitialNamesAccepted", "the initial names have been accepted"),
            Some(_) => ("NotAccepted", "not all names are accepted"),
        };
        meta::set_condition(crd, Condition { kind: "Established", status, reason, message }, now);
    }
    if let Some((status, reason, message)) = approval(crd) {
        let kind = "KubernetesAPIApprovalPolicyConformant";
        meta::set_condition(crd, Condition { kind, status, reason, message: &message }, now);
    }
}

/// Sets the condition Terminating of a definition that has just got its deletionTimestamp.
pub(crate) fn mark_deleted(crd: &mut Value) {
    let now = meta::deletion_timestamp(crd).unwrap_or_default().to_owned();
    meta::set_condition(crd, DELETION_PENDING, &now);
}

/// Records the generation that the status and its conditions describe.
pub fn observe_generation(crd: &mut Value) {
    let generation = meta::generation(crd);
    let status = object(crd, "status");
    set(status, "observedGeneration", generation);
    each(status, "conditions", |condition| {
        // That one keeps the generation with which a migration began.
        if condition["type"] != "StorageMigrating" {
            set(condition, "observedGeneration", generation);
        }
    });
}

/// Returns the reason and message of a conflict, if there is one.
fn accept_names(crd: &mut Value, taken: &[&Claim]) -> Option<(&'static str, String)> {
    let requested = crd["spec"]["names"].clone();
    let own = claims(crd);
    let accepted = object(object(crd, "status"), "acceptedNames");
    restore(accepted, &requested, "categories");
    let mut conflict = None;
    for (field, reason) in NAMES {
        let wanted = claims_in(&requested, field);
        let refused = wanted.iter().filter(|claim| taken.contains(claim) && !own.contains(claim));
        let problems: Vec<String> = refused.map(|claim| format!("{:?} is already in use", claim.name)).collect();
        match problems.as_slice() {
            [] => restore(accepted, &requested, field),
            [one] => conflict = Some((reason, one.clone())),
            several => conflict = Some((reason, format!("[{}]", several.join(", ")))),
        }
    }
    conflict
}

/// Judges the approval annotation, which only the groups of the Kubernetes project need.
fn approval(crd: &Value) -> Option<(&'static str, &'static str, String)> {
    let group = format!(".{}", str_at(crd, &["spec", "group"]));
    if !group.ends_with(".k8s.io") && !group.ends_with(".kubernetes.io") {
        return None;
    }
    let text = meta::annotation(crd, APPROVAL).unwrap_or_default();
    let needed = format!("protected groups must have approval annotation {APPROVAL:?}");
    let is_url = text.split_once("://").is_some_and(|(scheme, rest)| !scheme.is_empty() && !rest.is_empty());
    Some(match text {
        "" => ("False", "MissingAnnotation", format!("{needed}, see {APPROVAL_PROCESS}")),
        _ if text.starts_with("unapproved") => ("False", "UnapprovedAnnotation", format!("not approved: {text:?}")),
        _ if is_url => ("True", "ApprovedAnnotation", format!("approved in {text}")),
        _ => (
            "False",
            "InvalidAnnotation",
            format!("{needed} with either a URL or a reason starting with \"unapproved\", see {APPROVAL_PROCESS}"),
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn crd(plural: &str, kind: &str, short_names: &[&str]) -> Value {
        json!({"spec": {"group": "g.io", "names": {"plural": plural, "kind": kind, "shortNames": short_names}}})
    }

    fn reasons(crd: &mut Value, taken: &[Claim]) -> Vec<String> {
        update(crd, &taken.iter().collect::<Vec<_>>(), "2026-01-01T00:00:00Z");
        items(crd, &["status", "conditions"]).iter().map(|c| str_at(c, &["reason"]).to_owned()).collect()
    }

    #[test]
    fn names_are_accepted_unless_they_are_taken() {
        let mut first = crd("widgets", "Widget", &["w", "wd"]);
        assert_eq!(reasons(&mut first, &[]), ["NoConflicts", "InitialNamesAccepted"]);
        let taken = claims(&first);
        for (plural, kind, short_names, want) in [
            ("gadgets", "widgets", &["g"][..], ["NoConflicts", "InitialNamesAccepted"]),
            ("wd", "Gadget", &[], ["PluralConflict", "NotAccepted"]),
            ("gadgets", "Gadget", &["w", "widgets"], ["ShortNamesConflict", "NotAccepted"]),
            ("w", "Widget", &[], ["KindConflict", "NotAccepted"]),
        ] {
            let mut second = crd(plural, kind, short_names);
            assert_eq!(reasons(&mut second, &taken), want, "{second}");
            assert!(claims(&second).iter().all(|claim| !taken.contains(claim)), "{second}");
            assert_eq!(reasons(&mut second, &[]), ["NoConflicts", "InitialNamesAccepted"], "the first is gone");
        }
    }

    #[test]
    fn an_established_definition_keeps_its_names_in_a_conflict() {
        let mut first = crd("widgets", "Widget", &["w"]);
        let mut second = crd("gadgets", "Gadget", &["g"]);
        reasons(&mut first, &[]);
        reasons(&mut second, &[]);
        second["spec"]["names"]["shortNames"] = json!(["w"]);
        assert_eq!(reasons(&mut second, &claims(&first)), ["ShortNamesConflict", "InitialNamesAccepted"]);
        assert_eq!(second["status"]["acceptedNames"]["shortNames"], json!(["g"]));
    }

    #[test]
    fn only_protected_groups_need_approval() {
        for (group, text, want) in [
            ("notk8s.io", "", None),
            ("k8s.io", "", Some("MissingAnnotation")),
            ("a.kubernetes.io", "unapproved, experimental", Some("UnapprovedAnnotation")),
            ("a.k8s.io", "https://example.com/1", Some("ApprovedAnnotation")),
            ("a.k8s.io", "yes", Some("InvalidAnnotation")),
        ] {
            let crd = json!({"metadata": {"annotations": {APPROVAL: text}}, "spec": {"group": group}});
            assert_eq!(approval(&crd).map(|(_, reason, _)| reason), want, "{group} {text}");
        }
    }
}
