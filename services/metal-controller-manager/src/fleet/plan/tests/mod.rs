//! Scenarios for the plan on eight simulated machines, of which the first three are the control plane.
//!
//! Each scenario compares the *history* of a machine with the expected one. A history lists the recorded steps, such as
//! `Fenced`, the power commands, which end in `!`, and the changes of the Node, such as `taint`.
//!
//! To *fence* a server is to power it off and give its Node the out-of-service taint, so that its pods can move. The
//! Machine's condition Blocked says why the controller does not act, and has the reason `None` if nothing blocks it.
//! `World::run` takes minutes, and `World::pass` runs the controller once.

mod install;
mod restore;
mod server;
mod simulation;
mod sleep;
mod world;

use std::collections::HashMap;

use bmc::{Action, Power};
use metal_api::{Machine, PowerPolicy};
use serde_json::json;

use super::{Write, identity, plan};
use crate::fleet::kinds::{Health, Node, TaintOwner};
use server::{BmcBehavior, Fault};
use world::{World, mac, parse, pool, uuid};

/// The index of the worker that most scenarios are about.
const WORKER: usize = 7;
/// The history of a server until it is off and its Node has the out-of-service taint.
const FENCED: &str = "PoweringOff ForceOff! Fenced taint";
/// The history of a fenced server that is started again.
const RETURNED: &str = "PoweringOn On! Succeeded untaint";

/// A modification of the simulated cluster.
type Change = fn(&mut World);

/// Returns a cluster in which the worker has just hung. `prepare` is applied six minutes earlier, which is long enough
/// for the controller to detect a BMC that wrongly reports Off.
fn hung(prepare: Change) -> World {
    let mut world = World::new(8, 3);
    prepare(&mut world);
    world.run(6);
    world.servers[WORKER].fault.get_or_insert(Fault::Hung);
    world
}

/// Runs until the worker's history ends with `entry`. Panics once two hours (7200 s) have been simulated.
fn until(world: &mut World, entry: &str) {
    while world.history[WORKER].last().is_none_or(|last| last != entry) {
        assert!(world.time < 7200, "no {entry} in {:?}", world.history[WORKER]);
        world.pass();
    }
}

/// Runs for another hour, checks a server's history and the reason of its condition Blocked, and clears the history.
#[track_caller]
fn expect(world: &mut World, index: usize, history: &str, blocked: &str) {
    world.run(60);
    let condition =
        world.api.machines[index].status.fleet.conditions.iter().find(|condition| condition.kind == "Blocked").unwrap();
    assert_eq!((world.history[index].join(" ").as_str(), condition.reason.as_str()), (history, blocked));
    world.history[index].clear();
}

/// Disconnects servers from the control plane until the time `until`, in seconds.
fn cut_off(world: &mut World, servers: std::ops::Range<usize>, until: u64) {
    for server in &mut world.servers[servers] {
        server.cut_off_until = until;
    }
}

#[test]
fn an_unready_node_is_fenced_and_returns() {
    // None of these variations changes the course of the repair.
    let table: [Change; 7] = [
        |_| {},
        |world| world.servers[WORKER].bmc = BmcBehavior::Slow,
        |world| world.servers[WORKER].has_ipmi = true,
        |world| world.servers[WORKER].fault = Some(Fault::KubeletNotReady),
        |world| world.machine(WORKER).spec.power = PowerPolicy::On,
        |world| world.servers[WORKER].is_off = true,
        |world| world.share_uuid(WORKER, 6),
    ];
    for prepare in table {
        let mut world = hung(|_| {});
        prepare(&mut world);
        expect(&mut world, WORKER, &format!("{FENCED} {RETURNED}"), "None");
    }
}

#[test]
fn a_repair_that_is_unsafe_or_over_a_limit_is_blocked_with_a_reason() {
    // Each row is a change that prevents the repair, and the expected reason of Blocked. The second argument of `pool`
    // is `maxUnhealthy`, which is 25% in the default pool. The controller runs on server 0, and 6 is another worker.
    let table: &[(Change, &str)] = &[
        (|world| world.api.pools.clear(), "NoPolicy"),
        (|world| world.api.pools.push(pool("other", json!(1))), "SeveralPools"),
        (|world| world.api.pools = vec![pool("all", json!(0))], "TooManyUnhealthy"),
        // Three of eight Nodes are unready.
        (|world| cut_off(world, 5..8, u64::MAX), "TooManyUnhealthy"),
        // Most Nodes are unready, so the fault may be the control plane's.
        (|world| cut_off(world, 3..8, u64::MAX), "CutOff"),
        // The controller's own Node is unready.
        (|world| cut_off(world, 0..1, u64::MAX), "CutOff"),
        (|world| world.machine(WORKER).spec.paused = true, "Paused"),
        (|world| world.node(WORKER).is_cordoned = true, "Cordoned"),
        (|world| world.node(WORKER).out_of_service = Some(TaintOwner::Foreign), "OutOfService"),
        (|world| world.machine(WORKER).spec.bmc = None, "NoBMC"),
        (|world| world.servers[WORKER].bmc = BmcBehavior::Unreachable, "Unreachable"),
        // The BMC already reported Off while the Node was still Ready, so it is not trusted.
        (|world| world.servers[WORKER].bmc = BmcBehavior::Stuck(Power::Off), "Contradicted"),
        // The worker's BMC address leads to the BMC of server 6.
        (|world| world.servers[WORKER].bmc = BmcBehavior::Miswired(6), "WrongServer"),
        (
            |world| {
                world.servers[WORKER].bmc = BmcBehavior::Miswired(6);
                world.servers[WORKER].has_ipmi = true;
            },
            "WrongServer",
        ),
        // IPMI reports no MAC addresses, and the UUID is not unique, so nothing identifies the server.
        (
            |world| {
                world.servers[WORKER].has_ipmi = true;
                world.share_uuid(WORKER, 6)
            },
            "Unverified",
        ),
        (|world| world.machine(6).spec.macs.push(mac(WORKER)), "MACClash"),
        (|world| world.node(WORKER).macs.clear(), "NoMACs"),
        (|world| world.node(WORKER).macs = vec![mac(6)], "NodeMismatch"),
        (|world| world.node(WORKER).uuid = Some(uuid(6)), "NodeMismatch"),
    ];
    for (prepare, blocked) in table {
        let mut world = hung(*prepare);
        world.elect(0);
        expect(&mut world, WORKER, "", blocked);
        assert!(world.history.iter().all(Vec::is_empty), "{blocked}");
    }
}

#[test]
fn without_a_confirmed_off_there_is_no_taint() {
    // The columns are the BMC's behavior, the server's fault, and the expected reason of Blocked.
    for (bmc, fault, blocked) in [
        (BmcBehavior::IgnoresCommands, Fault::Hung, "NotConfirmed"),
        (BmcBehavior::Stuck(Power::Changing), Fault::Hung, "NotConfirmed"),
        (BmcBehavior::Stuck(Power::Off), Fault::KubeletNotReady, "StillRunning"),
    ] {
        let mut world = hung(|_| {});
        world.servers[WORKER].bmc = bmc;
        world.servers[WORKER].fault = Some(fault);
        expect(&mut world, WORKER, "PoweringOff ForceOff!", blocked);
        // The server recovers by itself, and a new leader cancels the repair.
        world.servers[WORKER].bmc = BmcBehavior::IgnoresCommands;
        world.servers[WORKER].fault = None;
        world.elect(0);
        expect(&mut world, WORKER, "Cancelled", "None");
    }
}

#[test]
fn a_new_leader_goes_on_from_any_step() {
    for entry in format!("{FENCED} {RETURNED}").split(' ') {
        let mut world = hung(|_| {});
        until(&mut world, entry);
        world.elect(1);
        // A new leader confirms the power-off again before it adds the taint.
        let fenced = if entry == "Fenced" { "PoweringOff ForceOff! Fenced ForceOff! taint" } else { FENCED };
        expect(&mut world, WORKER, &format!("{fenced} {RETURNED}"), "None");
    }
}

#[test]
fn a_fenced_machine_is_kept_off_until_its_pods_have_left() {
    let mut world = hung(|world| world.servers[WORKER].has_stuck_pod = true);
    expect(&mut world, WORKER, FENCED, "NotEvacuated");
    // Someone else powers the server on.
    world.servers[WORKER].receive_command(Action::On, 0);
    expect(&mut world, WORKER, "ForceOff!", "NotEvacuated");
    world.servers[WORKER].has_stuck_pod = false;
    world.machine(WORKER).spec.paused = true;
    expect(&mut world, WORKER, "", "Paused");
    world.machine(WORKER).spec.paused = false;
    expect(&mut world, WORKER, RETURNED, "None");
}

#[test]
fn a_server_is_not_started_while_the_cache_lacks_its_new_taint() {
    let mut world = hung(|world| world.servers[WORKER].has_stuck_pod = true);
    world.machine(WORKER).spec.power = PowerPolicy::Off;
    until(&mut world, "taint");
    world.history[WORKER].clear();
    world.machine(WORKER).spec.power = PowerPolicy::Auto;
    // The taint is hidden for one pass, as if the cache lagged.
    let taint = world.node(WORKER).out_of_service.take();
    world.pass();
    world.node(WORKER).out_of_service = taint;
    expect(&mut world, WORKER, "", "NotEvacuated");
}

#[test]
fn a_server_is_left_off_after_the_last_retry() {
    let mut world = hung(|world| world.servers[WORKER].fault = Some(Fault::Broken));
    // The pool allows one retry, so the server is started twice.
    // The third repair only fences the server, and then ends with Failed.
    let again = "PoweringOn On! PoweringOff ForceOff! Fenced";
    expect(&mut world, WORKER, &format!("{FENCED} {again} {again} Failed"), "None");
    // An administrator fixes the server and asks for power.
    world.servers[WORKER].fault = None;
    world.machine(WORKER).spec.power = PowerPolicy::On;
    expect(&mut world, WORKER, "On! Succeeded untaint", "None");
}

#[test]
fn the_last_node_to_return_from_an_outage_is_not_repaired() {
    let mut world = World::new(8, 3);
    // Three workers return after 1000 seconds. That restarts the five minutes before a repair, and the last worker
    // returns within that time, 200 seconds later.
    cut_off(&mut world, 4..7, 1000);
    cut_off(&mut world, 7..8, 1200);
    expect(&mut world, WORKER, "", "None");
}

#[test]
fn power_follows_the_spec_within_the_quorum() {
    let mut world = hung(|_| {});
    for index in [1, 2, WORKER] {
        world.machine(index).spec.power = PowerPolicy::Off;
    }
    // Servers 1 and 2 belong to the control plane of three, so only one of them may be off at a time.
    let asleep = format!("ShuttingDown SoftOff! {FENCED}");
    expect(&mut world, WORKER, &asleep, "None");
    expect(&mut world, 1, &asleep, "None");
    assert_eq!(world.machine(1).status.fleet.phase, "Asleep");
    expect(&mut world, 2, "", "Quorum");
    // Server 2 is not repaired either while server 1 is off.
    world.servers[2].fault = Some(Fault::KubeletNotReady);
    world.machine(2).spec.power = PowerPolicy::Auto;
    expect(&mut world, 2, "", "Quorum");
    world.machine(1).spec.power = PowerPolicy::Auto;
    expect(&mut world, 1, RETURNED, "None");
    expect(&mut world, 2, &format!("{FENCED} {RETURNED}"), "None");
}

#[test]
fn two_control_plane_shutdowns_do_not_block_each_other_forever() {
    let mut world = World::new(8, 3);
    world.run(1);
    // Both shutdowns have begun, although the quorum allows only one.
    for index in [1, 2] {
        let operation = json!({"cause": "Request", "step": "ShuttingDown", "since": "", "attempts": 0});
        world.machine(index).status.fleet.last_operation = Some(parse(&operation));
        world.machine(index).spec.power = PowerPolicy::Off;
    }
    expect(&mut world, 1, &format!("Cancelled ShuttingDown SoftOff! {FENCED}"), "None");
    expect(&mut world, 2, "Cancelled", "Quorum");
}

#[test]
fn a_machine_that_cannot_be_decoded_is_left_alone_and_not_relied_on_for_the_quorum() {
    let mut world = World::new(8, 3);
    world.run(1);
    let status = json!({"controlPlane": true, "lastOperation": {"step": "OfALaterRelease"}});
    *world.machine(1) = parse(&json!({"metadata": {"name": "1", "uid": "1"}, "status": status}));
    let before = world.machine(1).clone();
    world.machine(2).spec.power = PowerPolicy::Off;
    expect(&mut world, 2, "", "Quorum");
    assert_eq!(*world.machine(1), before);
}

#[test]
fn a_wrong_password_is_rarely_tried_and_wake_on_lan_needs_no_power_state() {
    let mut world = hung(|world| world.servers[WORKER].bmc = BmcBehavior::WrongPassword);
    expect(&mut world, WORKER, "", "Unauthorized");
    // The password is tried once every ten minutes during the 66 minutes of the test.
    assert_eq!(world.servers[WORKER].bmc_jobs, 7);
    // With Wake-on-LAN, the first job powers the server on without reading its power state.
    let spec = &mut world.machine(WORKER).spec;
    spec.bmc.as_mut().unwrap().url = "wol://192.0.2.255".into();
    spec.power = PowerPolicy::On;
    assert_eq!(plan(&world.api, &mut HashMap::new()).jobs[0].command, Some(Action::On));
}

#[test]
fn a_new_node_gets_a_machine_and_fills_in_only_missing_spec_fields() {
    // The invalid MAC address must be ignored. The UUID of index 10 ends in a letter, which must become lowercase.
    let annotations = json!({"corten.dev/macs": format!("{},nonsense", mac(1))});
    let status = json!({"nodeInfo": {"systemUUID": uuid(10).to_uppercase()}});
    let node = parse::<Node>(&json!({"metadata": {"name": "new", "annotations": annotations}, "status": status}));
    assert_eq!(node.health, Health::NotReady);
    // Each row is a Machine's spec and the fields that are copied from the Node. A mismatch copies nothing.
    for (spec, expected) in [
        (json!({}), Some(json!({"macs": [mac(1)], "uuid": uuid(10)}))),
        (json!({"macs": [mac(1), mac(2)]}), Some(json!({"uuid": uuid(10)}))),
        (json!({"macs": [mac(2)]}), None),
        (json!({"uuid": uuid(2)}), None),
    ] {
        assert_eq!(identity::missing_spec_fields(&parse::<Machine>(&json!({"spec": spec})), &node), expected);
    }
    // A Machine is created for a Node that has none.
    let mut world = hung(|_| {});
    world.api.nodes.push(node.into());
    let writes = plan(&world.api, &mut HashMap::new()).writes;
    assert!(matches!(&writes[..], [Write::PoolStatus(..), Write::CreateMachine(name)] if name == "new"), "{writes:?}");
}
