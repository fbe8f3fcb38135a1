//! Tests of scale-up: which Machines wake for which pods, and how a woken Machine gets its Node back.
//!
//! A sleeping Machine is powered off and has no Node. `after_scale_down` lets all unneeded Machines fall asleep.
//! `cluster.node` and `cluster.machine` patch an object, and `PLAIN` is the empty patch. For a sleeping Machine,
//! `cluster.node` registers its Node again. `cluster.after(seconds)` advances the clock and returns the next plan.
//!
//! `cluster.expect(seconds, reasons)` advances the clock, and checks the autoscaler's reason for each Machine in the
//! order of their names (`-` if it has none). `cluster.pod` takes a name, a node (empty for a pending pod), a CPU
//! request and a patch. By default, a Machine has four CPUs, and is drained after 60 seconds of being unneeded.
//! `pod_statuses` lists, for each pending pod, the Machine that wakes for it, `fits` for a running node, or the reason
//! that the pod waits. A number in such a reason counts Machines: `3 Insufficient cpu` means that three are too small.
//!
//! The reason `PodsExpected` means that a running Machine stays on because pending pods need it. `MinOn` means that it
//! stays on for its pool's `minOn`, and `PowerPolicy` that it stays on because `spec.power` is not `Auto`.

use super::*;

#[test]
fn pods_wake_the_smallest_machines_that_fit_and_no_more() {
    let tolerant = json!({"spec": {"tolerations": [{"key": "gpu", "operator": "Exists"}]}});
    // The columns are the number of pods, the CPU request and the patch of each, and the expected `pod_statuses`. `big`
    // has eight CPUs, and `gpu` has a taint and one GPU.
    for (replicas, cpu, patch, expected) in [
        (3, "2", PLAIN, "small; small; big"),
        (1, "6", PLAIN, "big"),
        (1, "9", PLAIN, "3 Insufficient cpu"),
        // `apart` is pod anti-affinity, and `spread` is a topology spread constraint. `HOST` is the host name label.
        (2, "1", apart("web"), "small; big"),
        // Sleeping Machines are not topology domains, so one node satisfies the constraint.
        (2, "1", spread("web", HOST), "small; small"),
        (1, "1", json!({"spec": {"nodeSelector": {HOST: "big"}}}), "big"),
        (1, "1", tolerant.clone(), "small"),
        (2, "1", with(tolerant, &requesting(json!({"x/gpu": "1"}))), "gpu; 2 Insufficient x/gpu"),
        // A pod needs a priority of at least -10 to wake a Machine.
        (1, "1", json!({"spec": {"priority": -10}}), "small"),
        (1, "1", json!({"spec": {"priority": -11}}), "its priority is below -10"),
        // A pod is ignored if it is not marked as unschedulable, or if it belongs to a DaemonSet.
        (1, "1", json!({"status": null}), ""),
        (1, "1", json!({"metadata": {"ownerReferences": [{"kind": "DaemonSet", "controller": true}]}}), ""),
    ] {
        let mut cluster = Cluster::new(&["big", "gpu", "small"]);
        cluster.node("big", json!({"status": {"allocatable": {"cpu": "8"}}}));
        let taints = json!([{"key": "gpu", "effect": "NoSchedule"}]);
        cluster.node("gpu", json!({"spec": {"taints": taints}, "status": {"allocatable": {"x/gpu": "1"}}}));
        let mut cluster = cluster.after_scale_down();
        for number in 0..replicas {
            cluster.pod(&format!("p{number}"), "", cpu, &patch);
        }
        assert_eq!(pod_statuses(&cluster.after(0)), expected, "{patch}");
        let states = ["big", "gpu", "small"].map(|name| if expected.contains(name) { "Waking" } else { "Asleep" });
        cluster.expect(60, &states.join(" "));
    }
}

#[test]
fn an_unsuitable_machine_does_not_rule_out_machines_with_other_labels_or_taints() {
    let requiring = |field: &str, key: &str, operator: &str, value: &str| {
        let terms = json!({"nodeSelectorTerms": [{field: [{"key": key, "operator": operator, "values": [value]}]}]});
        json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}}})
    };
    let nowhere = "3 node(s) didn't match Pod's node affinity/selector, 1 node(s) had untolerated taint(s)";
    // Each row is a pod's spec and the Machine that wakes for it. `a` is tainted, and only `d` is in rack 2.
    for (spec, expected) in [
        (json!({}), "b"),
        (json!({"nodeSelector": {"rack": "1"}}), "b"),
        (json!({"nodeSelector": {"rack": "2"}}), "d"),
        (json!({"nodeSelector": {"rack": "3"}}), nowhere),
        (requiring("matchExpressions", "rack", "NotIn", "1"), "d"),
        (requiring("matchFields", "metadata.name", "In", "c"), "c"),
    ] {
        let mut cluster = Cluster::new(&["a", "b", "c", "d"]);
        for (name, rack) in [("a", "1"), ("b", "1"), ("c", "1"), ("d", "2")] {
            cluster.node(name, json!({"metadata": {"labels": {"rack": rack}}}));
        }
        cluster.node("a", json!({"spec": {"taints": [{"key": "gpu", "effect": "NoSchedule"}]}}));
        let mut cluster = cluster.after_scale_down();
        cluster.pod("p", "", "1", &json!({"spec": spec}));
        assert_eq!(pod_statuses(&cluster.after(0)), expected, "{spec}");
    }
}

#[test]
fn daemon_sets_take_their_capacity_once() {
    let mut cluster = Cluster::new(&["a", "b"]).after_scale_down();
    // The DaemonSet takes two of the four CPUs of `a`, so `p` must wake `b`, while `q` fits on `a`.
    let spec = json!({"nodeSelector": {HOST: "a"}, "containers": [{"resources": {"limits": {"cpu": "2"}}}]});
    cluster.state.set_daemon_set(identity("set"), serde_json::from_value(json!({"spec": spec})).unwrap());
    cluster.pod("p", "", "3", &PLAIN);
    cluster.expect(0, "Asleep Waking");
    cluster.pod("q", "", "2", &PLAIN);
    cluster.expect(0, "Waking Waking");
    // The real DaemonSet pod replaces the expected one, so `q` still fits.
    let owner = json!({"kind": "DaemonSet", "controller": true, "uid": "set"});
    cluster.pod("daemon", "a", "2", &json!({"metadata": {"ownerReferences": [owner]}}));
    assert_eq!(pod_statuses(&cluster.after(0)), "b; a");
}

#[test]
fn devices_count_while_asleep_and_until_their_driver_is_back() {
    let mut cluster = Cluster::new(&["a", "b", "c"]);
    // `b` and `c` each have a ResourceSlice with one device. The slice of `b` is deleted while `b` sleeps.
    for node in ["b", "c"] {
        cluster.slice(node);
    }
    let mut cluster = cluster.after_scale_down();
    cluster.state.apply(Update::ResourceSlice(deleted("b")));
    // Each of these patches makes a pod claim one device.
    let [p, q, r] = ["p", "q", "r"].map(|name| cluster.device_claim(name, PLAIN));
    cluster.pod("p", "", "1", &p);
    cluster.expect(0, "Asleep Waking Asleep");
    // The Node is back, but the Machine counts as waking until its ResourceSlice is back too.
    cluster.node("b", PLAIN);
    cluster.expect(60, "Asleep Waking Asleep");
    cluster.slice("b");
    cluster.expect(0, "Asleep PodsExpected Asleep");
    cluster.pod("q", "", "1", &q);
    cluster.pod("r", "", "1", &r);
    // There are two devices for three pods. One pod wakes `c`, one fits on the running `b`, and one must wait.
    assert_eq!(pod_statuses(&cluster.after(0)), "c; fits; 1 cannot allocate all claims");
}

#[test]
fn storage_counts_while_asleep() {
    let mut cluster = Cluster::new(&["a", "b"]);
    // Only `b` has room for the volume. Its CSIStorageCapacity is deleted while it sleeps.
    cluster.capacity("a", "1Gi");
    cluster.capacity("b", "9Gi");
    let mut cluster = cluster.after_scale_down();
    cluster.state.apply(Update::StorageCapacity(deleted("b")));
    let patch = cluster.volume_claim("data", "5Gi");
    cluster.pod("p", "", "1", &patch);
    cluster.expect(0, "Asleep Waking");
}

#[test]
fn another_machine_is_woken_when_a_wake_up_times_out() {
    let mut cluster = Cluster::new(&["a", "b", "c"]).after_scale_down();
    // Only one Machine may be on. `a` lacks the condition that says it can be woken.
    cluster.pool["maxOn"] = 1.into();
    cluster.machine("a", json!({"status": {"conditions": []}}));
    for name in ["p", "q"] {
        cluster.pod(name, "", "3", &PLAIN);
    }
    let plan = cluster.expect(0, "CannotWake Waking Asleep");
    assert_eq!(pod_statuses(&plan), "b; 1 machine(s) cannot be powered on, 1 max node group size reached");
    // The wake-up of `b` times out after 900 seconds, and `c` is then woken instead.
    assert_eq!(cluster.expect(899, "CannotWake Waking Asleep").next_pass, cluster.now + Duration::from_secs(1));
    cluster.expect(1, "CannotWake WakeTimedOut Waking");
    // A new leader learns of the timeout from the status.
    cluster.planner = Planner::default();
    cluster.expect(1, "CannotWake WakeTimedOut Waking");
    cluster.node("b", PLAIN);
    cluster.expect(1, "CannotWake PodsExpected Waking");
}

#[test]
fn a_nominated_pod_wakes_nothing_but_holds_its_capacity() {
    let mut cluster = Cluster::new(&["a", "b"]);
    // `p` is nominated to `a`, where it preempts `victim`. That leaves one CPU, so `q` must wake `b`.
    cluster.pod("victim", "a", "2", &PLAIN);
    let mut cluster = cluster.after_scale_down();
    cluster.pod("p", "", "3", &json!({"status": {"nominatedNodeName": "a"}}));
    cluster.expect(0, "PodsExpected Asleep");
    cluster.pod("q", "", "2", &PLAIN);
    cluster.expect(0, "PodsExpected Waking");
}

#[test]
fn sleeping_machines_wake_without_pods() {
    type Change = fn(&mut Cluster);
    // Each row has a change that wakes the Machine, and the reason that the Machine gets once its Node is back.
    let cases: [(Change, &str); 4] = [
        (|cluster| cluster.pool["minOn"] = 1.into(), "MinOn"),
        (|cluster| cluster.pool["sleepAfter"] = Value::Null, "-"),
        (|cluster| cluster.pool["selector"] = json!({"matchLabels": {"other": "pool"}}), "-"),
        (|cluster| cluster.machine("a", json!({"spec": {"power": "On"}})), "PowerPolicy"),
    ];
    for (cause, final_reason) in cases {
        let mut cluster = Cluster::new(&["a"]).after_scale_down();
        cause(&mut cluster);
        cluster.expect(1, "Waking");
        cluster.node("a", PLAIN);
        cluster.expect(1, final_reason);
        assert!(cluster.machines["a"]["status"]["lastNode"].is_null());
    }
}

#[test]
fn labels_and_taints_are_restored_once_even_after_a_manual_power_on() {
    let mut cluster = Cluster::new(&["a"]);
    let taints = ["mine", "node.kubernetes.io/disk-pressure"].map(|key| json!({"key": key, "effect": "NoSchedule"}));
    let labels = json!({"team": "x", "rack": "1", "feature.node.kubernetes.io/y": "true"});
    cluster.node("a", json!({"metadata": {"labels": labels}, "spec": {"taints": taints}}));
    let mut cluster = cluster.after_scale_down();
    // The new Node keeps its own value for `rack`. Labels from hardware detection (`feature.node.kubernetes.io`) and
    // temporary taints (`disk-pressure`) are not restored.
    cluster.node("a", json!({"metadata": {"labels": {"rack": "2"}}}));
    cluster.expect(0, "Waking");
    assert_eq!(cluster.nodes["a"]["metadata"]["labels"], json!({HOST: "a", "team": "x", "rack": "2"}));
    assert_eq!(cluster.taints("a"), ["mine"]);
    // A restored taint that an administrator removes does not come back.
    cluster.node("a", json!({"spec": {"taints": []}}));
    cluster.after(0);
    assert!(cluster.taints("a").is_empty());
    // The detected label never returns, so the wake-up only ends with its timeout of 900 seconds.
    cluster.expect(900, "Unneeded");
}

#[test]
fn a_pod_that_does_not_fit_after_all_causes_no_cycle() {
    let mut cluster = Cluster::new(&["a"]).after_scale_down();
    cluster.pod("p", "", "3", &PLAIN);
    cluster.expect(0, "Waking");
    // The new Node is too small for the pod. The Machine stays on, because the pod would wake it again each time it
    // went to sleep.
    cluster.node("a", json!({"status": {"allocatable": {"cpu": "2"}}}));
    cluster.expect(60, "PodsExpected");
    cluster.state.apply(Update::Pod(Box::new(deleted("p"))));
    cluster.expect(0, "Unneeded");
}

#[test]
fn a_paused_machine_gets_its_labels_back() {
    let mut cluster = Cluster::new(&["a"]);
    cluster.node("a", json!({"metadata": {"labels": {"team": "x"}}}));
    let mut cluster = cluster.after_scale_down();
    cluster.machine("a", json!({"spec": {"paused": true}}));
    cluster.node("a", PLAIN);
    cluster.after(0);
    assert_eq!(cluster.nodes["a"]["metadata"]["labels"]["team"], "x");
}
