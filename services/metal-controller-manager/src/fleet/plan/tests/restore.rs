//! Scenarios in which a snapshot of the store is taken during an operation, and restored once the server is healthy.

use super::install::awaited;
use super::sleep::drained;
use super::*;

/// Takes a snapshot, lets the worker become healthy, and restores its Machine and its Node. The kubelet then needs over
/// five minutes to correct the Node, or two minutes to register a missing one.
fn recover_and_restore(world: &mut World) {
    let (machine, node) = (world.machine(WORKER).clone(), world.node(WORKER).clone());
    let has_no_node = world.servers[WORKER].has_no_node;
    world.machine(WORKER).spec.power = PowerPolicy::Auto;
    world.machine(WORKER).status.provisioning = None;
    world.set_sleep(WORKER, false);
    world.servers[WORKER] = server::Server::default();
    world.run(30);
    assert!(world.node(WORKER).health == Health::Ready && world.machine(WORKER).active_operation().is_none());
    *world.machine(WORKER) = machine;
    *world.node(WORKER) = node;
    let server = &mut world.servers[WORKER];
    server.has_no_node = has_no_node;
    // The restored Node has these pods.
    server.has_stuck_pod = true;
    server.has_workload = false;
    server.cut_off_until = world.time + if has_no_node { 120 } else { 330 };
    world.history[WORKER].clear();
}

fn switched_off() -> World {
    let mut world = World::new(8, 3);
    world.machine(WORKER).spec.power = PowerPolicy::Off;
    world
}

#[test]
fn a_restored_operation_does_not_cut_the_power_of_a_healthy_server() {
    type Start = fn() -> World;
    let hung_shutdown: Start = || {
        let mut world = drained(|_| {});
        until(&mut world, "ShuttingDown");
        world.servers[WORKER].fault = Some(Fault::Hung);
        world
    };
    let in_order = format!("ShuttingDown SoftOff! {FENCED}");
    // The columns are the cluster, the history entry at which the snapshot is taken (none for the first pass), and the
    // history and the reason of Blocked after the restore.
    let table: [(Start, Option<&str>, &str, &str); 9] = [
        (|| hung(|_| {}), Some("PoweringOff"), "Cancelled", "None"),
        (|| hung(|_| {}), Some("Fenced"), "Cancelled", "None"),
        (|| hung(|_| {}), Some("taint"), "Cancelled untaint", "None"),
        (switched_off, Some("Fenced"), "", "Started"),
        (switched_off, Some("taint"), "", "Started"),
        // A shutdown that had not ended begins again, in order.
        (switched_off, Some("PoweringOff"), &in_order, "None"),
        (hung_shutdown, Some("PoweringOff"), "delete Asleep", "None"),
        (|| awaited(Some("serial")), None, "", "None"),
        (|| awaited(Some("serial")), Some("PoweringOff"), "Cancelled", "None"),
    ];
    let mut found = Vec::new();
    let mut expected = Vec::new();
    for (row, (start, entry, history, blocked)) in table.into_iter().enumerate() {
        for has_new_leader in [false, true] {
            let mut world = start();
            match entry {
                Some(entry) => until(&mut world, entry),
                None => world.pass(),
            }
            recover_and_restore(&mut world);
            if has_new_leader {
                world.elect(1);
            }
            world.run(60);
            let conditions = &world.api.machines[WORKER].status.fleet.conditions;
            let reason = &api_types::Condition::find(conditions, "Blocked").unwrap().reason;
            found.push(format!("{row}: {} ({reason})", world.history[WORKER].join(" ")));
            expected.push(format!("{row}: {history} ({blocked})"));
        }
    }
    assert_eq!(found, expected);
}

#[test]
fn a_server_that_is_left_on_loses_its_taint_once_spec_power_is_auto() {
    let mut world = switched_off();
    until(&mut world, "taint");
    recover_and_restore(&mut world);
    expect(&mut world, WORKER, "", "Started");
    world.machine(WORKER).spec.power = PowerPolicy::Auto;
    expect(&mut world, WORKER, "Cancelled untaint", "None");
}

#[test]
fn a_restored_fence_cuts_the_power_if_the_node_stays_silent() {
    let mut world = hung(|_| {});
    until(&mut world, "taint");
    recover_and_restore(&mut world);
    world.servers[WORKER].cut_off_until = u64::MAX;
    expect(&mut world, WORKER, "ForceOff!", "NotEvacuated");
}
