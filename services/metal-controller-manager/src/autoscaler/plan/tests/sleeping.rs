//! Tests of scale-down: what keeps a Machine awake, and how a drain proceeds or is undone.
//!
//! `cluster.expect(seconds, reasons)` advances the clock, and checks the autoscaler's reason for each Machine in the
//! order of their names (`-` if it has none). `cluster.pod` takes a name, a node (empty for a pending pod), a CPU
//! request and a patch. By default, a Machine has four CPUs, and is drained after 60 seconds of being unneeded.
//! `cluster.after(seconds)` advances the clock without a check, and `PLAIN` is the empty patch.
//!
//! The reason `PodsExpected` means that a Machine stays awake for a pending pod, or for the pods of an unneeded
//! Machine. `CannotWake` means that a Machine lacks the conditions which show that it could be started again.

use super::*;
use crate::autoscaler::kinds::{CANDIDATE, TO_BE_DELETED};

/// Returns a cluster with the pod `p` on the node `a`, and enough free capacity for that pod on `b`.
fn pair() -> Cluster {
    let mut cluster = Cluster::new(&["a", "b"]);
    cluster.pod("p", "a", "1", &PLAIN);
    cluster.pod("q", "b", "2", &PLAIN);
    cluster
}

/// Returns [`pair`] at the moment when the eviction of `p` begins, two seconds after `a` was tainted.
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

/// Sets a PodDisruptionBudget that selects all pods and allows this many disruptions.
fn budget(cluster: &mut Cluster, name: &str, allowed: i64) {
    let budget = json!({"spec": {"selector": {}}, "status": {"disruptionsAllowed": allowed}});
    cluster.state.apply(Update::DisruptionBudget(applied(name, budget)));
}

#[test]
fn some_pods_keep_their_machine_awake() {
    let bare = json!({"metadata": {"ownerReferences": []}});
    let scratch = json!({"spec": {"volumes": [{"name": "v", "emptyDir": {}}]}});
    let large = requesting(json!({"cpu": "3"}));
    let daemon = json!({"metadata": {"ownerReferences": [{"kind": "DaemonSet", "controller": true}]}});
    // Each row is a patch for the pod `p`, and the resulting reason of its Machine `a`.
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
        // The pod's anti-affinity keeps it away from the pod on `b`.
        (apart("web"), "NoPlaceToMovePods"),
        // The drained node would still count as an empty topology domain, so a second pod on `b` is too much skew.
        (spread("web", HOST), "NoPlaceToMovePods"),
        // Memory counts towards the utilization too.
        (requesting(json!({"memory": "8Gi"})), "NotUnderutilized"),
        // DaemonSet pods and pods with a priority below -10 do not count towards the utilization.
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
fn a_reason_to_stay_awake_also_undoes_a_drain() {
    type Change = fn(&mut Cluster);
    let volume: Change = |cluster| {
        let term = json!({"matchExpressions": [{"key": "any", "operator": "In", "values": ["a"]}]});
        let spec = json!({"claimRef": {}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}});
        cluster.state.apply(Update::PersistentVolume(applied("v", json!({"spec": spec}))));
    };
    // Each case is a change during the drain of `a`, and the reason that `a` has afterwards.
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
        // A pending pod with three CPUs fits on `a`, but not on `b`, which has only two free.
        (|cluster| cluster.pod("new", "", "3", &PLAIN), "PodsExpected"),
        (
            |cluster| {
                budget(cluster, "x", 1);
                budget(cluster, "y", 1);
            },
            "NotEnoughPdb",
        ),
        // A new planner stands for a new leader, which starts to wait for `sleepAfter` again.
        (|cluster| cluster.planner = Planner::default(), "Unneeded"),
    ];
    for (change, expected) in cases {
        let mut cluster = draining();
        change(&mut cluster);
        assert!(cluster.expect(0, &format!("{expected} NotUnderutilized")).evictions.is_empty());
        assert!(!cluster.taints("a").contains(&TO_BE_DELETED));
        assert_eq!(cluster.events, ["ScaleDown", "ScaleDownFailed"]);
    }
    // Without `sleepAfter`, the pool does not scale down at all, which also undoes the drain.
    let mut cluster = draining();
    cluster.pool["sleepAfter"] = Value::Null;
    cluster.expect(0, "- -");
    assert!(cluster.taints("a").is_empty() && !cluster.snapshot().has_work());
}

#[test]
fn a_drain_waits_for_budgets_but_not_for_ever() {
    let mut cluster = draining();
    budget(&mut cluster, "x", 0);
    // The drain times out after 600 seconds, and is not tried again for 1800 seconds.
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
fn a_machine_sleeps_once_its_last_pod_is_gone_and_stays_tainted_during_the_shutdown() {
    let mut cluster = draining();
    cluster.pod("p", "a", "1", &json!({"metadata": {"deletionTimestamp": "now"}}));
    assert!(cluster.expect(30, "Draining NotUnderutilized").evictions["a"].is_empty());
    cluster.state.apply(Update::Pod(Box::new(deleted("p"))));
    cluster.expect(0, "Asleep NotUnderutilized");
    let operation = json!({"cause": "Sleep", "step": "ShuttingDown", "since": "", "attempts": 0});
    cluster.machine("a", json!({"status": {"lastOperation": operation}}));
    // A new pod needs `a` while it is shutting down. Its Node stays tainted until the power operation has ended.
    cluster.pod("new", "", "3", &PLAIN);
    cluster.expect(0, "Waking NotUnderutilized");
    assert_eq!(cluster.taints("a"), [TO_BE_DELETED]);
    cluster.machine("a", json!({"status": {"lastOperation": {"step": "Succeeded"}}}));
    cluster.expect(0, "PodsExpected NotUnderutilized");
    assert!(cluster.taints("a").is_empty());
}

#[test]
fn a_drain_taint_that_is_about_to_be_removed_wakes_no_machine() {
    // `a` is asleep from the start, and the empty Machine `b` begins to drain.
    let mut cluster = Cluster::new(&["a"]).after_scale_down();
    cluster.add("b");
    cluster.after(0);
    cluster.expect(60, "Asleep Draining");
    // A new leader undoes the drain of `b`. The pod fits there once the taint is removed, so `a` stays asleep.
    cluster.planner = Planner::default();
    cluster.pod("p", "", "1", &PLAIN);
    cluster.expect(0, "Asleep PodsExpected");
}

#[test]
fn a_tenth_of_the_machines_drain_at_once_and_give_up_if_no_shutdown_begins() {
    let mut cluster = Cluster::new(&[]);
    for number in 0..29 {
        cluster.add(&format!("m{number}"));
    }
    cluster.after(0);
    // A tenth of 29 rounds down to two Machines. Each row advances the clock, and names the reason that those two
    // Machines must have afterwards. The scale-down fails because no shutdown begins within 600 seconds.
    for (seconds, reason) in [(60, "Draining"), (2, "Asleep"), (599, "Asleep"), (1, "ScaleDownFailed")] {
        cluster.after(seconds);
        assert_eq!(cluster.reasons().matches(reason).count(), 2, "{}", cluster.reasons());
    }
}

#[test]
fn free_capacity_is_counted_for_only_one_drain() {
    let mut cluster = Cluster::new(&["a", "b", "c"]);
    for node in ["a", "b", "c"] {
        cluster.pod(node, node, "1500m", &PLAIN);
    }
    // A node has room for two pods. The pod of `a` moves to `c`, which leaves no room for the pod of `b`.
    cluster.expect(0, "Unneeded NoPlaceToMovePods PodsExpected");
}

#[test]
fn a_pod_with_a_device_only_moves_to_a_node_with_a_free_device() {
    let mut cluster = pair();
    // `slice` gives a node one device. At first only `a` has a device, which is allocated to the pod `p`.
    cluster.slice("a");
    let own = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["a"]}]});
    let allocation = json!({"devices": {"results": [{"driver": "d", "pool": "a", "device": "0"}]},
        "nodeSelector": {"nodeSelectorTerms": [own]}});
    let patch = cluster.device_claim("c", json!({"allocation": allocation, "reservedFor": [{"uid": "p"}]}));
    cluster.pod("p", "a", "1", &patch);
    cluster.expect(0, "NoPlaceToMovePods NotUnderutilized");
    cluster.slice("b");
    cluster.expect(0, "Unneeded NotUnderutilized");
    // Simulating the move must leave the real claim (`c` in the namespace `n`) allocated.
    assert!(cluster.state.cache.devices.claim("n", "c").unwrap().is_allocated());
}

#[test]
fn a_recreated_machine_loses_the_taint_of_its_drain() {
    let mut cluster = draining();
    // The new Machine has no status from the autoscaler, and is in no pool.
    cluster.pool["selector"] = json!({"matchLabels": {"lost": "label"}});
    cluster.add("a");
    cluster.after(0);
    assert!(cluster.taints("a").is_empty());
}

#[test]
fn a_cordon_after_the_drain_cancels_the_sleep() {
    let mut cluster = draining();
    cluster.state.apply(Update::Pod(Box::new(deleted("p"))));
    cluster.expect(30, "Asleep NotUnderutilized");
    cluster.node("a", json!({"spec": {"unschedulable": true}}));
    cluster.expect(0, "Cordoned NotUnderutilized");
}
