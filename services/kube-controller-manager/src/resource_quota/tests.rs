use std::sync::Arc;

use apimachinery::quantity::Quantity;
use component_helpers::resource::ResourceList;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::plan::{Charged, count, kinds};

fn now() -> Timestamp {
    "2026-01-02T00:00:00Z".parse().unwrap()
}

#[test]
fn status_is_recomputed_and_overrides_user_edits() {
    let mut quota =
        json!({"spec": {"hard": {"pods": "5", "count/deployments.apps": "1", "services": "2", "configmaps": "3"}}});
    let found: Vec<String> = kinds(&quota).iter().map(|(group, plural)| format!("{group}/{plural}")).collect();
    assert_eq!(found, ["/configmaps", "/pods", "/services", "apps/deployments"]);
    let of = |group: &str, plural: &str, count: usize| {
        (
            (group.to_owned(), plural.to_owned()),
            std::iter::repeat_with(|| Arc::new(json!({}))).take(count).collect::<Vec<_>>(),
        )
    };
    let objects = [of("", "pods", 2), of("apps", "deployments", 1), of("", "configmaps", 1)];
    let first = count(&quota, objects.clone(), ResourceList::new(), None, now()).status.unwrap();
    assert_eq!(first["used"], json!({"pods": "2", "count/deployments.apps": "1", "services": "0", "configmaps": "1"}));
    quota["status"] = first;
    assert!(count(&quota, objects.clone(), ResourceList::new(), None, now()).status.is_none(), "settled");
    quota["status"]["used"]["pods"] = "4".into();
    assert_eq!(count(&quota, objects.clone(), ResourceList::new(), None, now()).status.unwrap()["used"]["pods"], "2");
    quota["status"]["used"]["pods"] = "2000m".into();
    assert!(count(&quota, objects.clone(), ResourceList::new(), None, now()).status.is_none(), "the same amount");
}

/// Admission has charged a quota for objects that are not there yet.
#[test]
fn pending_charges_are_kept() {
    let quota = json!({"spec": {"hard": {"pods": "5"}}, "status": {"hard": {"pods": "5"}, "used": {"pods": "3"}}});
    let pod = json!({});
    let leaving = |at: &str| json!({"metadata": {"deletionTimestamp": at, "deletionGracePeriodSeconds": 0}});
    let counted = "2026-01-01T23:59:00Z";
    // (existing pods, deleted pods, expected usage)
    let cases = [
        ("two are on their way", vec![pod.clone()], 0, None, true),
        ("one of them, and one has gone", vec![pod.clone()], 1, Some("2"), true),
        ("all that is left is there", vec![pod.clone()], 2, Some("1"), false),
        ("more are there than were charged", vec![pod.clone(); 4], 0, Some("4"), false),
        ("one has left by itself", vec![pod.clone(), leaving("2026-01-01T23:59:30Z")], 0, Some("2"), true),
        ("that was known before", vec![pod, leaving("2026-01-01T23:58:30Z")], 0, None, true),
    ];
    for (case, pods, released, used, has_pending_charges) in cases {
        let released = ResourceList::from([("pods".to_owned(), Quantity::from_value(released))]);
        let charged = Charged { released, counted: counted.parse().unwrap() };
        let pods = ((String::new(), "pods".to_owned()), pods.into_iter().map(Arc::new).collect::<Vec<_>>());
        let found = count(&quota, [pods], ResourceList::new(), Some(charged), now());
        let status = found.status.map(|status| status["used"]["pods"].clone());
        assert_eq!((status, found.has_pending_charges), (used.map(Value::from), has_pending_charges), "{case}");
    }
}

#[test]
fn pods_past_grace_period_use_no_quota() {
    let quota = json!({"spec": {"hard": {"pods": "5", "count/pods": "5"}}});
    let pod = |deleted: &str| json!({"metadata": {"deletionTimestamp": deleted, "deletionGracePeriodSeconds": 30}});
    let cases = [
        ("not deleted", json!({}), "1", None),
        ("is ending", pod("2026-01-02T00:00:10Z"), "1", Some("2026-01-02T00:00:40Z")),
        ("may still end", pod("2026-01-01T23:59:30Z"), "1", Some("2026-01-02T00:00:00Z")),
        ("is stuck", pod("2026-01-01T23:59:29Z"), "0", None),
    ];
    for (case, pod, used, next) in cases {
        let found =
            count(&quota, [((String::new(), "pods".to_owned()), [Arc::new(pod)])], ResourceList::new(), None, now());
        assert_eq!(found.status.unwrap()["used"], json!({"pods": used, "count/pods": "1"}), "{case}");
        assert_eq!(found.next, next.map(|then| then.parse().unwrap()), "{case}");
    }
}
