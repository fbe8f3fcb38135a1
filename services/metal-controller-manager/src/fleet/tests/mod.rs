//! Runs the real fleet controller, with its informers, writes and BMC jobs, on a simulated cluster whose caches lag,
//! whose writes conflict or lose their reply, and whose leader changes.
//!
//! The safety rules are checked after every write to the API server (see [`add_invariants`]) and before every power
//! command (see [`servers`]). The scenarios check progress.

mod servers;

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use api_types::{Condition, CustomResource as _};
use client::resource::{CUSTOMRESOURCEDEFINITIONS, NODES, PODS, SECRETS};
use controller_testing::{Cluster, simulate};
use metal_api::{MACHINE_POOLS, MACHINES, Machine, OperationStep};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::kinds::{Health, Node, SECRET_NAMESPACE};
use servers::{Rack, address};

/// The first [`CONTROL_PLANES`] servers form the control plane, and the others are workers.
const SERVERS: usize = 7;
const CONTROL_PLANES: usize = 3;
const MAX_UNHEALTHY: usize = 2;
const REPAIR_AFTER: Duration = Duration::from_secs(30);
const SEEDS: Range<u64> = 0..3;

fn name(index: usize) -> String {
    format!("server-{index}")
}

fn mac(index: usize) -> String {
    format!("02:00:00:00:00:{index:02x}")
}

/// Starts a cluster of healthy servers, each with one pod and a BMC, in one pool that has a repair policy.
async fn start(cluster: &Cluster) -> Rack {
    for index in 0..SERVERS {
        let mut metadata = json!({"name": name(index), "annotations": {"corten.dev/macs": mac(index)}});
        if index < CONTROL_PLANES {
            metadata["labels"] = json!({"node-role.kubernetes.io/control-plane": ""});
        }
        let status = json!({
            "addresses": [{"type": "InternalIP", "address": address(index).to_string()}],
            "conditions": [{"type": "Ready", "status": "True"}],
        });
        cluster.create(NODES, json!({"metadata": metadata, "status": status}));
        let metadata = json!({"namespace": "default", "name": name(index)});
        cluster.create(PODS, json!({"metadata": metadata, "spec": {"nodeName": name(index)}}));
    }
    // These are "user" and "secret" in base64.
    let credentials = json!({"username": "dXNlcg==", "password": "c2VjcmV0"});
    cluster.create(SECRETS, json!({"metadata": {"namespace": SECRET_NAMESPACE, "name": "bmc"}, "data": credentials}));
    let rack = Rack::start(cluster);
    let shared = rack.clone();
    cluster.start_replicas(2, move |client| {
        let rack = shared.clone();
        async move { super::run_with(&client, rack, &name(0)).await }
    });
    let has_machines = || cluster.serves(MACHINE_POOLS) && cluster.list::<Machine>().len() == SERVERS;
    cluster.wait_until("each Node has a Machine", has_machines).await;
    for index in 0..SERVERS {
        let bmc = json!({"url": format!("redfish://{index}"), "secretRef": {"name": "bmc"}});
        patch_machine(cluster, index, &json!({"spec": {"bmc": bmc}}));
    }
    let repair = json!({"after": format!("{}s", REPAIR_AFTER.as_secs()), "maxUnhealthy": MAX_UNHEALTHY});
    cluster.create(MACHINE_POOLS, json!({"metadata": {"name": "all"}, "spec": {"selector": {}, "repair": repair}}));
    // This simulates kube-controller-manager, which force-deletes the pods of a Node that is out of service.
    cluster.add_actor(Duration::from_secs(10), |cluster| {
        for node in cluster.list::<Node>().iter().filter(|node| node.out_of_service.is_some()) {
            cluster.delete(PODS, "default", &node.metadata.name);
        }
    });
    add_invariants(cluster, &rack);
    rack
}

/// Adds three safety rules: a server gets the out-of-service taint only while it is off, a tainted server is powered
/// on only after its pod is gone, and at most [`MAX_UNHEALTHY`] servers are being repaired at once. A server whose
/// Node is Ready again no longer counts, even if its repair has yet to be marked as finished.
fn add_invariants(cluster: &Cluster, rack: &Rack) {
    let is_on = rack.power_probe();
    let mut tainted = BTreeSet::new();
    cluster.add_invariant(move |objects| {
        let mut repairs = 0;
        for index in 0..SERVERS {
            let node: Node = objects.get("", &name(index)).unwrap();
            let machine: Machine = objects.get("", &name(index)).unwrap();
            if node.out_of_service.is_none() {
                tainted.remove(&index);
            } else if tainted.insert(index) {
                assert!(!is_on(index), "server {index} gets the out-of-service taint while it is on");
            }
            if machine.is_being_repaired() && node.health != Health::Ready {
                repairs += 1;
            }
            if tainted.contains(&index) && machine.operation_step() == Some(OperationStep::PoweringOn) {
                let pod = objects.get_json(PODS, "default", &name(index));
                assert!(pod.is_none(), "server {index} is started before its pod has left");
            }
        }
        assert!(repairs <= MAX_UNHEALTHY, "{repairs} servers are being repaired at once");
    });
}

fn machine(cluster: &Cluster, index: usize) -> Machine {
    cluster.get("", &name(index)).unwrap()
}

fn patch_machine(cluster: &Cluster, index: usize, patch: &Value) {
    assert!(cluster.patch(MACHINES, "", &name(index), patch));
}

/// Waits until a Machine's condition `Blocked` has this reason. "TooManyUnhealthy" means that the pool exceeds
/// [`MAX_UNHEALTHY`], and "Quorum" that a power-off would cost the control plane its majority.
async fn wait_until_blocked(cluster: &Cluster, index: usize, reason: &str) {
    let is_blocked = || {
        let conditions = machine(cluster, index).status.fleet.conditions;
        Condition::find(&conditions, "Blocked").is_some_and(|blocked| blocked.reason == reason)
    };
    cluster.wait_until(&format!("server {index} is blocked by {reason}"), is_blocked).await;
}

/// Waits until a server has been through an operation, and its Node is Ready and has no taint.
async fn wait_until_back(cluster: &Cluster, index: usize) {
    let is_back = || {
        let node: Node = cluster.get("", &name(index)).unwrap();
        let has_succeeded = machine(cluster, index).operation_step() == Some(OperationStep::Succeeded);
        has_succeeded && node.health == Health::Ready && node.out_of_service.is_none()
    };
    cluster.wait_until(&format!("server {index} is back"), is_back).await;
}

async fn dead_nodes_are_repaired(cluster: &Cluster) {
    let rack = start(cluster).await;
    // Server 4 is a worker, and server 1 belongs to the control plane. The status fields of other controllers must
    // survive the repair.
    let other_fields = json!({"autoscaler": {"reason": "MinOn"}, "inventory": {"processors": 4}});
    patch_machine(cluster, 4, &json!({"status": other_fields}));
    let before = machine(cluster, 4).status;
    rack.server(4).is_hung = true;
    cluster.sleep_up_to(Duration::from_secs(60)).await;
    rack.server(1).is_hung = true;
    wait_until_back(cluster, 4).await;
    wait_until_back(cluster, 1).await;
    let after = machine(cluster, 4).status;
    assert_eq!((after.autoscaler, after.inventory), (before.autoscaler, before.inventory));
    for index in [0, 2, 3, 5, 6] {
        assert_eq!(rack.server(index).power_offs, 0);
    }
}

/// A worker is cut off from the network and ignores its BMC's power-off commands. Its repair must wait until it obeys.
async fn a_running_server_is_not_tainted(cluster: &Cluster) {
    let rack = start(cluster).await;
    rack.server(5).ignores_commands = true;
    rack.server(5).is_partitioned = true;
    cluster.wait_until("the power-off has been repeated", || rack.server(5).power_offs >= 3).await;
    assert_eq!(machine(cluster, 5).operation_step(), Some(OperationStep::PoweringOff));
    rack.server(5).ignores_commands = false;
    cluster
        .wait_until("the pod has left", || cluster.read(|all| all.get_json(PODS, "default", &name(5)).is_none()))
        .await;
    rack.server(5).is_partitioned = false;
    wait_until_back(cluster, 5).await;
}

/// Three servers fail, which exceeds [`MAX_UNHEALTHY`]. The controller cannot parse the Machine of one of them, because
/// its `spec.power` has a value from a later release. The unreadable Machine must count as unhealthy nevertheless.
async fn a_large_outage_stops_repairs(cluster: &Cluster) {
    let rack = start(cluster).await;
    // A later release replaces the CustomResourceDefinition, and adds the value "Later" for `spec.power`.
    let mut later = Machine::definition();
    later["metadata"]["annotations"] = json!({"metal.corten.dev/release": "999.0.0"});
    let power = "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/power/enum";
    *later.pointer_mut(power).unwrap() = json!(["Auto", "On", "Off", "Later"]);
    cluster.patch(CUSTOMRESOURCEDEFINITIONS, "", "machines.metal.corten.dev", &later);
    patch_machine(cluster, 6, &json!({"spec": {"power": "Later"}}));
    for index in 4..SERVERS {
        rack.server(index).is_hung = true;
    }
    wait_until_blocked(cluster, 4, "TooManyUnhealthy").await;
    // This is long enough for a wrong repair to begin.
    sleep(3 * REPAIR_AFTER).await;
    assert!((0..SERVERS).all(|index| rack.server(index).power_offs == 0));
    // One server recovers, which brings the pool within `MAX_UNHEALTHY`. Only the readable Machine is then repaired.
    rack.server(5).is_hung = false;
    wait_until_back(cluster, 4).await;
    assert_eq!([5, 6].map(|index| rack.server(index).power_offs), [0, 0]);
    assert_eq!(machine(cluster, 6).status.fleet.last_operation, None);
}

/// Two of the three control-plane servers are asked to power off. Only one of them may be off at a time.
async fn the_quorum_survives_requests_to_power_off(cluster: &Cluster) {
    start(cluster).await;
    let set_power = |index: usize, power: &str| patch_machine(cluster, index, &json!({"spec": {"power": power}}));
    set_power(1, "Off");
    set_power(2, "Off");
    let asleep_server = || [1, 2].into_iter().find(|index| machine(cluster, *index).status.fleet.phase == "Asleep");
    cluster.wait_until("one of the two is off", || asleep_server().is_some()).await;
    let first = asleep_server().unwrap();
    let second = if first == 1 { 2 } else { 1 };
    wait_until_blocked(cluster, second, "Quorum").await;
    set_power(first, "Auto");
    wait_until_back(cluster, first).await;
    cluster.wait_until("the other one is off", || asleep_server() == Some(second)).await;
}

/// Server 2 is asked to power off just after server 1 has hung, while the Node of server 1 is still Ready. To notice
/// that the power-off would cost the quorum, the controller must first probe the API server on server 1.
async fn the_quorum_survives_an_unnoticed_failure(cluster: &Cluster) {
    let rack = start(cluster).await;
    let is_verified = || {
        let conditions = machine(cluster, 2).status.fleet.conditions;
        Condition::find(&conditions, "PowerControl").is_some_and(Condition::is_true)
    };
    cluster.wait_until("the BMC is verified", is_verified).await;
    rack.server(1).is_hung = true;
    patch_machine(cluster, 2, &json!({"spec": {"power": "Off"}}));
    // The simulated BMC fails the test if server 2 is powered off while server 1 is down.
    sleep(3 * REPAIR_AFTER).await;
    patch_machine(cluster, 2, &json!({"spec": {"power": "Auto"}}));
    wait_until_back(cluster, 1).await;
}

#[test]
fn dead_nodes_are_repaired_and_other_writers_keep_their_status() {
    simulate(SEEDS, dead_nodes_are_repaired);
}

#[test]
fn a_server_that_ignores_its_power_off_is_not_tainted() {
    simulate(SEEDS, a_running_server_is_not_tainted);
}

#[test]
fn nothing_is_repaired_beyond_max_unhealthy_and_an_unreadable_machine_counts() {
    simulate(SEEDS, a_large_outage_stops_repairs);
}

#[test]
fn no_power_off_costs_the_quorum() {
    simulate(SEEDS, the_quorum_survives_requests_to_power_off);
    simulate(SEEDS, the_quorum_survives_an_unnoticed_failure);
}

#[test]
#[ignore = "takes minutes"]
fn soak_the_controller_with_other_seeds() {
    let seeds = SEEDS.end..40;
    simulate(seeds.clone(), dead_nodes_are_repaired);
    simulate(seeds.clone(), a_running_server_is_not_tainted);
    simulate(seeds.clone(), a_large_outage_stops_repairs);
    simulate(seeds.clone(), the_quorum_survives_requests_to_power_off);
    simulate(seeds, the_quorum_survives_an_unnoticed_failure);
}
