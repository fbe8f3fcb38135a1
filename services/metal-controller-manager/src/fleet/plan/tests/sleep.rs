//! Scenarios in which the autoscaler puts a server to sleep and wakes it.
//!
//! `expect` runs for an hour, and then checks the server's *history* since the last check and the reason of its
//! condition Blocked. A history lists the recorded steps, the power commands (ending in `!`), and the changes of the
//! Node. `annotate` and `unannotate` set and remove the Node's shutdown annotation, and `delete` deletes the Node.
//! The reason `None` means that nothing is blocked. `World::run(n)` simulates `n` minutes, and `World::pass` runs the
//! controller once.

use super::*;

/// The history of a server that goes to sleep.
const ASLEEP: &str = "ShuttingDown annotate delete Asleep";
/// The history of a server that wakes.
const AWAKE: &str = "PoweringOn On! Succeeded";

/// Returns a cluster of eight servers, three of them in the control plane, in which the autoscaler has just drained the
/// worker. `prepare` is applied a minute before the drain.
pub fn drained(prepare: Change) -> World {
    let mut world = World::new(8, 3);
    prepare(&mut world);
    world.run(1);
    world.set_sleep(WORKER, true);
    world
}

fn asleep() -> World {
    let mut world = drained(|_| {});
    expect(&mut world, WORKER, ASLEEP, "None");
    world
}

#[test]
fn a_server_sleeps_and_wakes_across_leader_changes() {
    // The kinds of server: one with a normal BMC, one with a slow BMC, and one that uses Wake-on-LAN.
    let table: [Change; 3] =
        [|_| {}, |world| world.servers[WORKER].bmc = BmcBehavior::Slow, |world| world.use_wake_on_lan(WORKER)];
    // For each kind of server, a new leader takes over after each entry of the history in turn.
    for prepare in table {
        for entry in ASLEEP.split(' ') {
            let mut world = drained(prepare);
            until(&mut world, entry);
            // The argument is the index of the control-plane server that becomes the leader.
            world.elect(1);
            expect(&mut world, WORKER, ASLEEP, "None");
            assert!(world.servers[WORKER].is_off && world.machine(WORKER).status.fleet.phase == "Asleep");
            world.set_sleep(WORKER, false);
            world.elect(2);
            expect(&mut world, WORKER, AWAKE, "None");
        }
    }
}

#[test]
fn sleep_does_not_wait_for_unknown_health_and_waking_does_not_wait_for_a_bmc_reading() {
    let mut world = drained(|_| {});
    until(&mut world, "delete");
    // The Node is deleted without waiting for its health to become Unknown.
    assert_eq!(world.node(WORKER).health, Health::NotReady);
    world.run(1);
    world.set_sleep(WORKER, false);
    world.pass();
    // Pretend that a job is still reading the BMC. The first call of `plan` must replace that job with a power-on
    // command, and the second call must not send the command again.
    for observed in world.observed.values_mut() {
        observed.has_job = true;
    }
    let mut commands = || Vec::from_iter(plan(&world.view(), &mut world.observed).jobs.iter().map(|job| job.command));
    let first_plan = commands();
    let second_plan = commands();
    assert_eq!([first_plan, second_plan], [vec![Some(Action::On)], vec![]]);
}

#[test]
fn a_server_wakes_in_the_middle_of_its_shutdown() {
    // The columns are a change to the cluster, the history entry at which the server is woken, and the history after.
    let table: [(Change, &str, &str); 5] = [
        (|_| {}, "ShuttingDown", "PoweringOn Succeeded"),
        (|_| {}, "annotate", "PoweringOn unannotate On! Succeeded"),
        (|world| world.use_wake_on_lan(WORKER), "annotate", "PoweringOn unannotate On! Succeeded"),
        (|world| world.servers[WORKER].ignores_annotation = true, "annotate", "PoweringOn unannotate Succeeded"),
        (|_| {}, "delete", AWAKE),
    ];
    for (prepare, entry, history) in table {
        let mut world = drained(prepare);
        until(&mut world, entry);
        world.history[WORKER].clear();
        world.set_sleep(WORKER, false);
        expect(&mut world, WORKER, history, "None");
        // A shutdown request that appears only after the operation has ended must reopen the operation.
        world.node(WORKER).is_shutdown_requested = true;
        world.servers[WORKER].ignores_annotation = false;
        expect(&mut world, WORKER, "PoweringOn unannotate On! Succeeded", "None");
    }
}

#[test]
fn a_server_that_cannot_wake_or_is_not_drained_stays_on() {
    // Each row is a change that prevents sleep, and the expected reason of Blocked.
    let table: [(Change, &str); 8] = [
        (|world| world.machine(WORKER).spec.bmc = None, "NoBMC"),
        (|world| world.servers[WORKER].bmc = BmcBehavior::Unreachable, "Unreachable"),
        // The worker's BMC controls server 6 instead.
        (|world| world.servers[WORKER].bmc = BmcBehavior::Miswired(6), "WrongServer"),
        // The BMC reports Off although the Node stays Ready.
        (|world| world.servers[WORKER].bmc = BmcBehavior::Stuck(Power::Off), "Contradicted"),
        (|world| world.machine(WORKER).spec.paused = true, "Paused"),
        // In the last three rows, the server is not meant to sleep at all, so nothing counts as blocked.
        (|world| world.machine(WORKER).spec.power = PowerPolicy::On, "None"),
        (|world| world.node(WORKER).is_control_plane = true, "None"),
        (|world| world.node(WORKER).is_to_be_deleted = false, "None"),
    ];
    for (prepare, blocked) in table {
        let mut world = drained(prepare);
        // Apply the change again, because `drained` ends by setting `is_to_be_deleted`, which undoes the last row.
        prepare(&mut world);
        expect(&mut world, WORKER, "", blocked);
    }
}

#[test]
fn the_bmc_ends_an_overdue_shutdown_only_after_the_pods_have_left() {
    // Each row is a fault that prevents the shutdown, and the history once the Node's last pod has left.
    let table: [(Change, &str); 3] = [
        (|world| world.servers[WORKER].ignores_annotation = true, "SoftOff! delete"),
        (|world| world.servers[WORKER].fault = Some(Fault::Hung), "PoweringOff ForceOff! delete"),
        // The server is unreachable for good, and its BMC already reports Off.
        (
            |world| {
                world.servers[WORKER].bmc = BmcBehavior::Stuck(Power::Off);
                world.servers[WORKER].cut_off_until = u64::MAX;
            },
            "delete",
        ),
    ];
    for (change, history) in table {
        let mut world = drained(|_| {});
        until(&mut world, "ShuttingDown");
        change(&mut world);
        world.servers[WORKER].has_workload = true;
        expect(&mut world, WORKER, "ShuttingDown annotate", "NotEvacuated");
        world.servers[WORKER].has_workload = false;
        expect(&mut world, WORKER, &format!("{history} Asleep"), "None");
    }
}

#[test]
fn a_pod_that_tolerates_everything_only_delays_the_sleep() {
    let mut world = drained(|_| {});
    // The pod arrives after the drain. Five minutes later the Node still exists, but it is deleted in the end.
    world.servers[WORKER].has_workload = true;
    world.run(5);
    assert!(!world.servers[WORKER].has_no_node);
    expect(&mut world, WORKER, ASLEEP, "None");
}

#[test]
fn a_server_that_starts_unasked_stays_on_until_it_is_drained_again() {
    let mut world = asleep();
    // Someone powers the server on. While it is blank (has no operating system), it registers no Node.
    // The reason `Started` says that a server which should be asleep is on.
    world.servers[WORKER].is_off = false;
    world.servers[WORKER].is_blank = true;
    expect(&mut world, WORKER, "", "Started");
    world.servers[WORKER].is_blank = false;
    expect(&mut world, WORKER, "PoweringOn Succeeded", "None");
    world.set_sleep(WORKER, true);
    expect(&mut world, WORKER, ASLEEP, "None");
}

#[test]
fn a_server_that_does_not_wake_is_in_phase_failed_until_the_fault_is_fixed() {
    // The columns are a fault, the history and the reason of Blocked while it lasts, and the history once it is fixed.
    let table: [(Change, &str, &str, &str); 3] = [
        (|world| world.servers[WORKER].fault = Some(Fault::Broken), "On! Failed", "None", "Succeeded"),
        (
            |world| world.servers[WORKER].bmc = BmcBehavior::IgnoresCommands,
            "On! Failed On!",
            "NotConfirmed",
            "On! Succeeded",
        ),
        (|world| world.servers[WORKER].bmc = BmcBehavior::Unreachable, "Failed", "Unreachable", "On! Succeeded"),
    ];
    for (change, history, blocked, afterwards) in table {
        let mut world = asleep();
        change(&mut world);
        world.set_sleep(WORKER, false);
        expect(&mut world, WORKER, &format!("PoweringOn {history}"), blocked);
        assert_eq!(world.machine(WORKER).status.fleet.phase, "Failed");
        world.servers[WORKER].fault = None;
        world.servers[WORKER].bmc = BmcBehavior::Normal;
        expect(&mut world, WORKER, afterwards, "None");
    }
}

#[test]
fn sleeping_servers_are_not_unhealthy_even_while_they_have_nodes() {
    let mut world = hung(|_| {});
    // All other workers are put to sleep, but stay on. They must not count against `maxUnhealthy`, so the hung worker
    // is still repaired.
    for index in 3..WORKER {
        world.set_sleep(index, true);
        world.servers[index].bmc = BmcBehavior::Stuck(Power::On);
    }
    // This is the history of a repair: the server is forced off and its Node tainted, and then it is started again.
    expect(&mut world, WORKER, &format!("{FENCED} {RETURNED}"), "None");
    // Server 3 is one of the sleepers. Its BMC keeps reporting On, so the power-off is never confirmed.
    expect(&mut world, 3, "ShuttingDown annotate PoweringOff ForceOff!", "NotConfirmed");
}

#[test]
fn a_server_wakes_even_if_another_operation_has_replaced_its_sleep() {
    let mut world = asleep();
    world.set_sleep(WORKER, false);
    // The record of the sleep operation is lost. Only `last_node` shows that the server has had a Node.
    world.machine(WORKER).status.fleet.last_operation = None;
    world.machine(WORKER).status.last_node = Some(metal_api::LastNode::default());
    expect(&mut world, WORKER, "On!", "None");
}
