use serde_json::{Value, json};

use super::graph::{Graph, Identity, Owner, Work, owners_of};
use super::plan::{self, Decision, OwnerState};

fn object(uid: &str, owners: &[&str]) -> Value {
    let references: Vec<Value> = owners
        .iter()
        .map(|o| json!({"apiVersion": "v1", "kind": "ConfigMap", "name": o, "uid": o, "blockOwnerDeletion": true}))
        .collect();
    json!({"apiVersion": "v1", "kind": "ConfigMap",
           "metadata": {"name": uid, "namespace": "n", "uid": uid, "resourceVersion": "7", "ownerReferences": references}})
}

fn being_deleted(mut object: Value, finalizer: &str) -> Value {
    object["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    object["metadata"]["finalizers"] = json!([finalizer]);
    object
}

fn delete(uid: &str) -> Work {
    Work::Delete(uid.into())
}

#[test]
fn absent_virtual_owner_releases_dependents() {
    let mut graph = Graph::default();
    assert_eq!(graph.observe(&object("pod", &["set"])), [delete("set")]);
    assert!(!graph.node("set").unwrap().seen);
    assert_eq!(graph.missing(&Identity::of(&object("set", &[]))), [delete("pod")]);
}

/// A reference with the right UID but a wrong name or namespace must not harm dependents with correct references.
#[test]
fn an_invalid_reference_affects_only_its_dependent() {
    let elsewhere = |uid: &str, owners: &[&str]| {
        let mut object = object(uid, owners);
        object["metadata"]["namespace"] = "elsewhere".into();
        object
    };
    let mut renamed = object("renamed", &["set"]);
    renamed["metadata"]["ownerReferences"][0]["name"] = "other".into();
    let set = object("set", &[]);

    let mut seen_first = Graph::default();
    seen_first.observe(&set);
    assert!(seen_first.observe(&object("pod", &["set"])).is_empty());
    assert_eq!(seen_first.observe(&elsewhere("far", &["set"])), [delete("far")]);
    assert_eq!(seen_first.observe(&renamed), [delete("renamed")]);
    assert_eq!(seen_first.missing(&Identity::of(&elsewhere("set", &[]))), [delete("far")]);
    assert!(seen_first.node("set").is_some() && !seen_first.is_absent(&Identity::of(&set)));

    let mut seen_last = Graph::default();
    assert_eq!(seen_last.observe(&elsewhere("far", &["set"])), [delete("set")]);
    assert_eq!(
        seen_last.observe(&object("pod", &["set"])),
        [delete("pod")],
        "conflicting owner references are unresolved"
    );
    let next = seen_last.missing(&Identity::of(&elsewhere("set", &[])));
    assert_eq!(next, [delete("far"), delete("set")], "the owner is looked up at the other reference's coordinates");
    assert_eq!(*seen_last.node("set").unwrap().identity, Identity::of(&set));
    seen_last.observe(&renamed);
    assert_eq!(seen_last.observe(&set), [delete("far"), delete("renamed")]);
}

#[test]
fn cluster_scoped_owners_match_any_namespace() {
    let mut graph = Graph::default();
    let mut node = object("node", &[]);
    node["metadata"]["namespace"] = Value::Null;
    graph.observe(&node);
    assert!(graph.observe(&object("pod", &["node"])).is_empty());
    graph.removed("node");
    assert!(graph.is_absent(&graph.node("pod").unwrap().owners[0].owner));
}

#[test]
fn background_deletion_reaches_dependents_when_the_owner_is_gone() {
    let mut graph = Graph::default();
    graph.observe(&object("set", &[]));
    assert!(graph.observe(&object("pod", &["set"])).is_empty());
    let set = Identity::of(&object("set", &[]));
    assert!(!graph.is_absent(&set));
    assert_eq!(graph.removed("set"), [delete("pod")]);
    assert!(graph.node("pod").unwrap().dependents.is_empty());
    assert!(graph.is_absent(&set), "the owner is cached as absent");
}

#[test]
fn foreground_deletion_processes_dependents_before_owner() {
    let mut graph = Graph::default();
    graph.observe(&object("set", &[]));
    graph.observe(&object("pod", &["set"]));
    assert_eq!(graph.observe(&being_deleted(object("set", &[]), "foregroundDeletion")), [delete("pod"), delete("set")]);
    assert_eq!(graph.observe(&object("late", &["set"])), [delete("late")], "a dependent that appears meanwhile");
    let dependents = graph.dependents("set");
    assert_eq!(plan::blocking("set", &dependents).len(), 2);
    graph.removed("late");
    assert_eq!(graph.removed("pod"), [delete("set")]);
}

#[test]
fn removed_reference_unblocks_owner() {
    let mut graph = Graph::default();
    graph.observe(&object("pod", &["set"]));
    graph.observe(&being_deleted(object("set", &[]), "foregroundDeletion"));
    assert_eq!(graph.observe(&object("pod", &[])), [delete("set")]);
    assert!(graph.dependents("set").is_empty());
}

#[test]
fn orphaning_starts_once() {
    let mut graph = Graph::default();
    graph.observe(&object("set", &[]));
    let dying = being_deleted(object("set", &[]), "orphan");
    assert_eq!(graph.observe(&dying), [Work::Orphan("set".into())]);
    assert!(graph.observe(&dying).is_empty());
}

#[test]
fn decisions() {
    use OwnerState::{Absent, Solid, Unresolvable, Waiting};
    let plain = Decision::Delete { policy: "Background", unblock: false };
    let keep_one = |dead: &[&str]| Decision::DropReferences(dead.iter().map(|d| (*d).to_owned()).collect());
    let foreground = |unblock| Decision::Delete { policy: "Foreground", unblock };
    let mut graph = Graph::default();
    graph.observe(&object("x", &[]));
    graph.observe(&object("leaf", &["x"]));
    graph.observe(&being_deleted(object("ring", &["x"]), "foregroundDeletion"));
    let none: Vec<&super::graph::Node> = Vec::new();
    let leaf = vec![graph.node("leaf").unwrap()];
    let cycle = vec![graph.node("ring").unwrap()];

    let cases = [
        (vec![], &none, Decision::Keep),
        (vec![("a", Solid)], &none, Decision::Keep),
        (vec![("a", Unresolvable), ("b", Absent)], &none, Decision::Keep),
        (vec![("a", Solid), ("b", Absent)], &none, keep_one(&["b"])),
        (vec![("a", Solid), ("b", Waiting)], &leaf, keep_one(&["b"])),
        (vec![("a", Absent)], &leaf, plain),
        (vec![("a", Waiting)], &none, Decision::Delete { policy: "Background", unblock: false }),
        (vec![("a", Waiting)], &leaf, foreground(false)),
        (vec![("a", Waiting)], &cycle, foreground(true)),
    ];
    for (states, dependents, expected) in cases {
        let owner = |uid: &str| owners_of(&object("o", &[uid])).remove(0);
        let states: Vec<(Owner, OwnerState)> = states.iter().map(|(uid, state)| (owner(uid), *state)).collect();
        assert_eq!(plan::decide(&object("o", &[]), &states, dependents), expected, "{states:?}");
    }
    let orphaning = being_deleted(object("o", &["a"]), "orphan");
    let states = [(owners_of(&orphaning).remove(0), Absent)];
    assert_eq!(plan::decide(&orphaning, &states, &none), Decision::Delete { policy: "Orphan", unblock: false });
}

#[test]
fn patches_are_exact() {
    let patch = plan::without_owners(&object("o", &["a", "b"]), &["a".to_owned()]);
    assert_eq!(patch["metadata"]["resourceVersion"], "7");
    assert_eq!(patch["metadata"]["ownerReferences"].as_array().unwrap().len(), 1);
    assert!(plan::without_owners(&object("o", &["a"]), &["a".to_owned()])["metadata"]["ownerReferences"].is_null());
    assert_eq!(
        plan::without_blocking(&object("o", &["a"]))["metadata"]["ownerReferences"][0]["blockOwnerDeletion"],
        false
    );
}
