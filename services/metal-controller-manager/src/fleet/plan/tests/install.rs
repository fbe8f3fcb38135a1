//! Stories of installation. `Network!` is a start with the boot override.

use super::*;
use crate::fleet::kinds::Stage;

/// Returns a cluster in which machined awaits a server that is on.
fn awaited(erase: Option<&str>) -> World {
    let mut world = World::new(8, 3);
    (world.servers[W].is_blank, world.servers[W].has_no_node) = (true, true);
    world.machine(W).spec.erase = erase.map(str::to_owned);
    world.set_stage(W, Stage::Booting);
    world
}

#[test]
fn a_server_is_started_if_it_is_off_and_accepted() {
    let mut world = awaited(None);
    expect(&mut world, W, "", "None");
    (world.servers[W].is_off, world.machine(W).spec.accepted) = (true, false);
    expect(&mut world, W, "", "None");
    world.machine(W).spec.accepted = true;
    expect(&mut world, W, "PoweringOn Network!", "None");
    world.set_stage(W, Stage::Installing);
    expect(&mut world, W, "Succeeded", "None");
}

#[test]
fn an_order_to_erase_cuts_the_power_once_whoever_leads() {
    let cycle = "PoweringOff ForceOff! PoweringOn Network!";
    for entry in cycle.split(' ') {
        let mut world = awaited(Some("serial"));
        until(&mut world, entry);
        world.elect(1);
        expect(&mut world, W, cycle, "None");
        world.machine(W).spec.erase = Some("serial#2".into());
        expect(&mut world, W, cycle, "None");
        for (stage, history) in [(Stage::Failed, "Cancelled"), (Stage::Booting, "")] {
            world.set_stage(W, stage);
            expect(&mut world, W, history, "None");
        }
    }
}

#[test]
fn doubts_prevent_that() {
    let table: [(Change, &str, &str); 8] = [
        (
            |it| (it.servers[W].habit, it.machine(W).spec.erase) = (Habit::Stuck(Power::Changing), None),
            "",
            "NotConfirmed",
        ),
        (|it| it.servers[W].is_blank = false, "", "None"),
        (|it| it.machine(W).status.control_plane = true, "", "None"),
        (|it| it.machine(W).provisioning.as_mut().unwrap().spent_orders.push("serial".into()), "", "None"),
        (|it| it.machine(W).spec.paused = true, "", "Paused"),
        (|it| it.servers[W].habit = Habit::Miswired(6), "", "WrongServer"),
        (|it| (it.servers[W].has_ipmi, it.machine(W).spec.uuid) = (true, None), "", "Unverified"),
        (|it| it.use_wake_on_lan(W), "PoweringOn On!", "None"),
    ];
    for (change, history, blocked) in table {
        let mut world = awaited(Some("serial"));
        change(&mut world);
        expect(&mut world, W, history, blocked);
    }
}

#[test]
fn a_joining_node_is_not_repaired() {
    let mut world = hung(|it| it.set_stage(W, Stage::Joining));
    expect(&mut world, W, "", "Provisioning");
    world.set_stage(W, Stage::Provisioned);
    expect(&mut world, W, &format!("{FENCED} {RETURNED}"), "None");
}

#[test]
fn the_phase_follows_the_installation() {
    let mut world = awaited(None);
    world.machine(W).spec.accepted = false;
    for (stage, expected) in [
        (Stage::Discovered, "Discovered NotAccepted"),
        (Stage::Booting, "Installing Provisioning"),
        (Stage::Joining, "Installing Provisioning"),
        (Stage::Failed, "Failed ProvisioningFailed"),
        (Stage::Provisioned, "Available NoNode"),
    ] {
        world.set_stage(W, stage);
        world.pass();
        let status = &world.machine(W).status;
        assert_eq!(format!("{} {}", status.phase, status.conditions[0].reason), expected);
    }
    world.servers[W].is_blank = false;
    world.pass();
    let writes = plan(&world.view(), &mut HashMap::new()).writes;
    assert!(matches!(&writes[0], Write::Learn(_, spec) if *spec == json!({"accepted": true})), "{writes:?}");
}
