//! Stories of sleep. `tell` and `untell` set and remove the annotation, and `delete` is that of the Node.

use super::*;

const ASLEEP: &str = "ShuttingDown tell delete Asleep";
const AWAKE: &str = "PoweringOn On! Succeeded";

/// Returns a cluster in which the autoscaler has just drained the worker.
fn drained(prepare: Change) -> World {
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
fn it_sleeps_and_wakes_whoever_leads() {
    let table: [Change; 3] = [|_| {}, |it| it.servers[WORKER].bmc = BmcBehavior::Slow, |it| it.use_wake_on_lan(WORKER)];
    for (prepare, entry) in table.into_iter().flat_map(|it| ASLEEP.split(' ').map(move |entry| (it, entry))) {
        let mut world = drained(prepare);
        until(&mut world, entry);
        world.elect(1);
        expect(&mut world, WORKER, ASLEEP, "None");
        assert!(world.servers[WORKER].is_off && world.machine(WORKER).status.phase == "Asleep");
        world.set_sleep(WORKER, false);
        world.elect(2);
        expect(&mut world, WORKER, AWAKE, "None");
    }
}

#[test]
fn neither_the_grace_period_nor_a_reading_is_awaited() {
    let mut world = drained(|_| {});
    until(&mut world, "delete");
    assert_eq!(world.node(WORKER).health, Health::NotReady);
    world.run(1);
    world.set_sleep(WORKER, false);
    world.pass();
    world.observed.values_mut().for_each(|memory| memory.is_busy = true);
    let mut orders = || Vec::from_iter(plan(&world.view(), &mut world.observed).jobs.iter().map(|job| job.order));
    assert_eq!([orders(), orders()], [vec![Some(Action::On)], vec![]]);
}

#[test]
fn it_wakes_in_the_middle_of_its_shutdown() {
    let table: [(Change, &str, &str); 5] = [
        (|_| {}, "ShuttingDown", "PoweringOn Succeeded"),
        (|_| {}, "tell", "PoweringOn untell On! Succeeded"),
        (|it| it.use_wake_on_lan(WORKER), "tell", "PoweringOn untell On! Succeeded"),
        (|it| it.servers[WORKER].ignores_annotation = true, "tell", "PoweringOn untell Succeeded"),
        (|_| {}, "delete", AWAKE),
    ];
    for (prepare, entry, history) in table {
        let mut world = drained(prepare);
        until(&mut world, entry);
        world.history[WORKER].clear();
        world.set_sleep(WORKER, false);
        expect(&mut world, WORKER, history, "None");
        (world.node(WORKER).is_shutdown_requested, world.servers[WORKER].ignores_annotation) = (true, false);
        expect(&mut world, WORKER, "PoweringOn untell On! Succeeded", "None");
    }
}

#[test]
fn what_cannot_wake_or_is_not_drained_stays_on() {
    let table: [(Change, &str); 8] = [
        (|it| it.machine(WORKER).spec.bmc = None, "NoBMC"),
        (|it| it.servers[WORKER].bmc = BmcBehavior::Unreachable, "Unreachable"),
        (|it| it.servers[WORKER].bmc = BmcBehavior::Miswired(6), "WrongServer"),
        (|it| it.servers[WORKER].bmc = BmcBehavior::Stuck(Power::Off), "Contradicted"),
        (|it| it.machine(WORKER).spec.paused = true, "Paused"),
        (|it| it.machine(WORKER).spec.power = PowerPolicy::On, "None"),
        (|it| it.node(WORKER).is_control_plane = true, "None"),
        (|it| it.node(WORKER).is_to_be_deleted = false, "None"),
    ];
    for (prepare, blocked) in table {
        let mut world = drained(prepare);
        prepare(&mut world);
        expect(&mut world, WORKER, "", blocked);
    }
}

#[test]
fn the_bmc_is_a_late_fallback_and_never_under_pods() {
    let table: [(Change, &str); 3] = [
        (|it| it.servers[WORKER].ignores_annotation = true, "SoftOff! delete"),
        (|it| it.servers[WORKER].fault = Some(Fault::Hung), "PoweringOff ForceOff! delete"),
        (
            |it| {
                (it.servers[WORKER].bmc, it.servers[WORKER].cut_off_until) = (BmcBehavior::Stuck(Power::Off), u64::MAX)
            },
            "delete",
        ),
    ];
    for (change, history) in table {
        let mut world = drained(|_| {});
        until(&mut world, "ShuttingDown");
        change(&mut world);
        world.servers[WORKER].has_workload = true;
        expect(&mut world, WORKER, "ShuttingDown tell", "NotEvacuated");
        world.servers[WORKER].has_workload = false;
        expect(&mut world, WORKER, &format!("{history} Asleep"), "None");
    }
}

#[test]
fn a_pod_that_tolerates_everything_only_delays_it() {
    let mut world = drained(|_| {});
    world.servers[WORKER].has_workload = true;
    world.run(5);
    assert!(!world.servers[WORKER].has_no_node);
    expect(&mut world, WORKER, ASLEEP, "None");
}

#[test]
fn one_that_starts_unasked_stays_on_until_it_is_drained_again() {
    let mut world = asleep();
    (world.servers[WORKER].is_off, world.servers[WORKER].is_blank) = (false, true);
    expect(&mut world, WORKER, "", "Started");
    world.servers[WORKER].is_blank = false;
    expect(&mut world, WORKER, "PoweringOn Succeeded", "None");
    world.set_sleep(WORKER, true);
    expect(&mut world, WORKER, ASLEEP, "None");
}

#[test]
fn one_that_does_not_come_back_has_failed_until_it_does() {
    let table: [(Change, &str, &str, &str); 3] = [
        (|it| it.servers[WORKER].fault = Some(Fault::Broken), "On! Failed", "None", "Succeeded"),
        (|it| it.servers[WORKER].bmc = BmcBehavior::IgnoresCommands, "On! Failed On!", "NotConfirmed", "On! Succeeded"),
        (|it| it.servers[WORKER].bmc = BmcBehavior::Unreachable, "Failed", "Unreachable", "On! Succeeded"),
    ];
    for (change, history, blocked, afterwards) in table {
        let mut world = asleep();
        change(&mut world);
        world.set_sleep(WORKER, false);
        expect(&mut world, WORKER, &format!("PoweringOn {history}"), blocked);
        assert_eq!(world.machine(WORKER).status.phase, "Failed");
        (world.servers[WORKER].fault, world.servers[WORKER].bmc) = (None, BmcBehavior::Normal);
        expect(&mut world, WORKER, afterwards, "None");
    }
}

#[test]
fn sleepers_are_not_unhealthy_even_while_they_have_nodes() {
    let mut world = hung(|_| {});
    (3..WORKER).for_each(|index| world.set_sleep(index, true));
    world.servers[3..WORKER].iter_mut().for_each(|server| server.bmc = BmcBehavior::Stuck(Power::On));
    expect(&mut world, WORKER, &format!("{FENCED} {RETURNED}"), "None");
    expect(&mut world, 3, "ShuttingDown tell PoweringOff ForceOff!", "NotConfirmed");
}

#[test]
fn it_wakes_even_if_another_operation_has_replaced_its_sleep() {
    let mut world = asleep();
    world.set_sleep(WORKER, false);
    (world.machine(WORKER).status.last_operation, world.machine(WORKER).should_wake) = (None, true);
    expect(&mut world, WORKER, "On!", "None");
}
