//! Tests of scale-down: what keeps a Machine awake, and how a drain proceeds or is undone.

use super::*;
use crate::autoscaler::kinds::{CANDIDATE, TO_BE_DELETED};

/// Returns a cluster with the pod `p` on the node `a`, and enough free capacity for that pod on `b`.
fn pair() -> Cluster {
    let mut cluster = Cluster::new(&["a", "b"]);
    cluster.pod("p", "a", "1", &PLAIN);
    cluster.pod("q", "b", "2", &PLAIN);
    cluster
}

fn draining() -> Cluster {
    let mut cluster = pair();
    cluster.expect(0, "Unneeded NotUnderutilized");
    cluster.expect(59, "Unneeded NotUnderutilized");
    assert_eq!(cluster.taints("a"), [CANDIDATE]);
    assert!(cluster.expect(1, "Draining NotUnderutilized").evictions.is_empty());
    assert_eq!(cluster.taints("a"), [TO_BE_DELETED]);
    assert_eq!(cluster.after(2).evictions["a"].len(), 1);
    cluster
}

fn annotated(key: &str, value: &str) -> Value {
    json!({"metadata": {"annotations": {format!("cluster-autoscaler.kubernetes.io/{key}"): value}}})
}

fn budget(cluster: &mut Cluster, name: &str, allowed: i64) {
    let budget = json!({"spec": {"selector": {}}, "status": {"disruptionsAllowed": allowed}});
    cluster.state.apply(Update::DisruptionBudget(applied(name, budget)));
}

#[test]
fn pods_that_keep_a_machine() {
    let bare = json!({"metadata": {"ownerReferences": []}});
    let scratch = json!({"spec": {"volumes": [{"name": "v", "emptyDir": {}}]}});
    let large = requesting(json!({"cpu": "3"}));
    let daemon = json!({"metadata": {"ownerReferences": [{"kind": "DaemonSet", "controller": true}]}});
    for (patch, expected) in [
        (annotated("safe-to-evict", "false"), "NotSafeToEvict"),
        (bare.clone(), "NotReplicated"),
        (with(bare, &annotated("safe-to-evict", "true")), "Unneeded"),
        (scratch.clone(), "LocalStorageRequested"),
        (with(scratch, &annotated("safe-to-evict-local-volumes", "u,v")), "Unneeded"),
        (json!({"spec": {"volumes": [{"name": "v", "emptyDir": {"medium": "Memory"}}]}}), "Unneeded"),
        (json!({"spec": {"volumes": [{"name": "v", "hostPath": {}}]}}), "LocalStorageRequested"),
        (json!({"metadata": {"namespace": "kube-system"}}), "UnmovableKubeSystemPod"),
        (json!({"spec": {"tolerations": [{"operator": "Exists"}]}}), "ToleratesDrain"),
        (apart("web"), "NoPlaceToMovePods"),
        // The tainted node would still count as an empty domain.
        (spread("web", HOST), "NoPlaceToMovePods"),
        (requesting(json!({"memory": "8Gi"})), "NotUnderutilized"),
        (with(daemon, &large), "Unneeded"),
        (with(json!({"spec": {"priority": -11}}), &large), "Unneeded"),
    ] {
        let mut cluster = pair();
        cluster.pod("p", "a", "1", &patch);
        cluster.after(0);
        assert_eq!(cluster.reasons(), format!("{expected} NotUnderutilized"), "{patch}");
    }
}

#[test]
fn what_keeps_a_machine_also_undoes_its_drain() {
    type Change = fn(&mut Cluster);
    let volume: Change = |cluster| {
        let term = json!({"matchExpressions": [{"key": "any", "operator": "In", "values": ["a"]}]});
        let spec = json!({"claimRef": {}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}});
        cluster.state.apply(Update::PersistentVolume(applied("v", json!({"spec": spec}))));
    };
    let cases: [(Change, &str); 11] = [
        (volume, "LocalVolume"),
        (|cluster| cluster.node("a", annotated("scale-down-disabled", "true")), "ScaleDownDisabled"),
        (|cluster| cluster.node("a", json!({"spec": {"unschedulable": true}})), "Cordoned"),
        (|cluster| cluster.node("b", json!({"status": {"allocatable": {"cpu": "2"}}})), "NoPlaceToMovePods"),
        (|cluster| cluster.machine("a", json!({"status": {"controlPlane": true}})), "ControlPlane"),
        (|cluster| cluster.machine("a", json!({"status": {"conditions": []}})), "NotReady"),
        (
            |cluster| cluster.machine("a", json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}})),
            "CannotWake",
        ),
        (|cluster| cluster.pool["minOn"] = 2.into(), "MinOn"),
        (|cluster| cluster.pod("new", "", "3", &PLAIN), "PodsExpected"),
        (
            |cluster| {
                budget(cluster, "x", 1);
                budget(cluster, "y", 1);
            },
            "NotEnoughPdb",
        ),
        (|cluster| cluster.planner = Planner::default(), "Unneeded"),
    ];
    for (change, expected) in cases {
        let mut cluster = draining();
        change(&mut cluster);
        assert!(cluster.expect(0, &format!("{expected} NotUnderutilized")).evictions.is_empty());
        assert!(!cluster.taints("a").contains(&TO_BE_DELETED));
        assert_eq!(cluster.events, ["ScaleDown", "ScaleDownFailed"]);
    }
    let mut cluster = draining();
    cluster.pool["sleepAfter"] = Value::Null;
    cluster.expect(0, "- -");
    assert!(cluster.taints("a").is_empty() && !cluster.snapshot().has_work());
}

#[test]
fn a_drain_waits_for_budgets_but_not_for_ever() {
    let mut cluster = draining();
    budget(&mut cluster, "x", 0);
    cluster.expect(590, "Draining NotUnderutilized");
    cluster.expect(10, "ScaleDownFailed NotUnderutilized");
    assert!(cluster.taints("a").is_empty());
    cluster.expect(1799, "ScaleDownFailed NotUnderutilized");
    cluster.expect(1, "NotEnoughPdb NotUnderutilized");
    budget(&mut cluster, "x", 1);
    cluster.expect(0, "Unneeded NotUnderutilized");
    cluster.expect(59, "Unneeded NotUnderutilized");
}

#[test]
fn sleep_follows_the_last_pod_and_the_taint_outlasts_a_shutdown() {
    let mut cluster = draining();
    cluster.pod("p", "a", "1", &json!({"metadata": {"deletionTimestamp": "now"}}));
    assert!(cluster.expect(30, "Draining NotUnderutilized").evictions["a"].is_empty());
    cluster.state.apply(Update::Pod(Box::new(deleted("p"))));
    cluster.expect(0, "Asleep NotUnderutilized");
    let operation = json!({"cause": "Sleep", "step": "ShuttingDown", "since": "", "attempts": 0});
    cluster.machine("a", json!({"status": {"lastOperation": operation}}));
    cluster.pod("new", "", "3", &PLAIN);
    cluster.expect(0, "Waking NotUnderutilized");
    assert_eq!(cluster.taints("a"), [TO_BE_DELETED]);
    cluster.machine("a", json!({"status": {"lastOperation": {"step": "Succeeded"}}}));
    cluster.expect(0, "PodsExpected NotUnderutilized");
    assert!(cluster.taints("a").is_empty());
}

#[test]
fn a_taint_that_is_about_to_go_wakes_nobody() {
    let mut cluster = Cluster::new(&["a"]).after_scale_down();
    cluster.add("b");
    cluster.after(0);
    cluster.expect(60, "Asleep Draining");
    cluster.planner = Planner::default();
    cluster.pod("p", "", "1", &PLAIN);
    cluster.expect(0, "Asleep PodsExpected");
}

#[test]
fn a_tenth_goes_at_a_time_and_a_shutdown_that_does_not_begin_is_undone() {
    let mut cluster = Cluster::new(&[]);
    for number in 0..29 {
        cluster.add(&format!("m{number}"));
    }
    cluster.after(0);
    for (seconds, reason) in [(60, "Draining"), (2, "Asleep"), (599, "Asleep"), (1, "ScaleDownFailed")] {
        cluster.after(seconds);
        assert_eq!(cluster.reasons().matches(reason).count(), 2, "{}", cluster.reasons());
    }
}

#[test]
fn capacity_is_promised_only_once() {
    let mut cluster = Cluster::new(&["a", "b", "c"]);
    for node in ["a", "b", "c"] {
        cluster.pod(node, node, "1500m", &PLAIN);
    }
    cluster.expect(0, "Unneeded NoPlaceToMovePods PodsExpected");
}

#[test]
fn a_pod_with_a_device_needs_another() {
    let mut cluster = pair();
    cluster.slice("a");
    let own = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["a"]}]});
    let allocation = json!({"devices": {"results": [{"driver": "d", "pool": "a", "device": "0"}]},
        "nodeSelector": {"nodeSelectorTerms": [own]}});
    let patch = cluster.device_claim("c", json!({"allocation": allocation, "reservedFor": [{"uid": "p"}]}));
    cluster.pod("p", "a", "1", &patch);
    cluster.expect(0, "NoPlaceToMovePods NotUnderutilized");
    cluster.slice("b");
    cluster.expect(0, "Unneeded NotUnderutilized");
    assert!(cluster.state.cache.devices.claim("n", "c").unwrap().is_allocated());
}

#[test]
fn a_machine_that_is_made_again_loses_the_taint_of_its_drain() {
    let mut cluster = draining();
    cluster.pool["selector"] = json!({"matchLabels": {"lost": "label"}});
    cluster.add("a");
    cluster.after(0);
    assert!(cluster.taints("a").is_empty());
}

#[test]
fn a_late_cordon_calls_the_sleep_off() {
    let mut cluster = draining();
    cluster.state.apply(Update::Pod(Box::new(deleted("p"))));
    cluster.expect(30, "Asleep NotUnderutilized");
    cluster.node("a", json!({"spec": {"unschedulable": true}}));
    cluster.expect(0, "Cordoned NotUnderutilized");
}
