//! Stories of installation. `Network!` is a start with the boot override.

use super::*;
use crate::fleet::kinds::ProvisioningStep;

/// Returns a cluster in which machined awaits a server that is on.
fn awaited(erase: Option<&str>) -> World {
    let mut world = World::new(8, 3);
    (world.servers[WORKER].is_blank, world.servers[WORKER].has_no_node) = (true, true);
    world.machine(WORKER).spec.erase = erase.map(str::to_owned);
    world.set_provisioning_step(WORKER, ProvisioningStep::Booting);
    world
}

#[test]
fn a_server_is_started_if_it_is_off_and_accepted() {
    let mut world = awaited(None);
    expect(&mut world, WORKER, "", "None");
    (world.servers[WORKER].is_off, world.machine(WORKER).spec.accepted) = (true, false);
    expect(&mut world, WORKER, "", "None");
    world.machine(WORKER).spec.accepted = true;
    expect(&mut world, WORKER, "PoweringOn Network!", "None");
    world.set_provisioning_step(WORKER, ProvisioningStep::Installing);
    expect(&mut world, WORKER, "Succeeded", "None");
}

#[test]
fn an_order_to_erase_cuts_the_power_once_whoever_leads() {
    let cycle = "PoweringOff ForceOff! PoweringOn Network!";
    for entry in cycle.split(' ') {
        let mut world = awaited(Some("serial"));
        until(&mut world, entry);
        world.elect(1);
        expect(&mut world, WORKER, cycle, "None");
        world.machine(WORKER).spec.erase = Some("serial#2".into());
        expect(&mut world, WORKER, cycle, "None");
        for (stage, history) in [(ProvisioningStep::Failed, "Cancelled"), (ProvisioningStep::Booting, "")] {
            world.set_provisioning_step(WORKER, stage);
            expect(&mut world, WORKER, history, "None");
        }
    }
}

#[test]
fn doubts_prevent_that() {
    let table: [(Change, &str, &str); 8] = [
        (
            |it| (it.servers[WORKER].bmc, it.machine(WORKER).spec.erase) = (BmcBehavior::Stuck(Power::Changing), None),
            "",
            "NotConfirmed",
        ),
        (|it| it.servers[WORKER].is_blank = false, "", "None"),
        (|it| it.machine(WORKER).status.control_plane = true, "", "None"),
        (|it| it.machine(WORKER).provisioning.as_mut().unwrap().used_erase_requests.push("serial".into()), "", "None"),
        (|it| it.machine(WORKER).spec.paused = true, "", "Paused"),
        (|it| it.servers[WORKER].bmc = BmcBehavior::Miswired(6), "", "WrongServer"),
        (|it| (it.servers[WORKER].has_ipmi, it.machine(WORKER).spec.uuid) = (true, None), "", "Unverified"),
        (|it| it.use_wake_on_lan(WORKER), "PoweringOn On!", "None"),
    ];
    for (change, history, blocked) in table {
        let mut world = awaited(Some("serial"));
        change(&mut world);
        expect(&mut world, WORKER, history, blocked);
    }
}

#[test]
fn a_joining_node_is_not_repaired() {
    let mut world = hung(|it| it.set_provisioning_step(WORKER, ProvisioningStep::Joining));
    expect(&mut world, WORKER, "", "Provisioning");
    world.set_provisioning_step(WORKER, ProvisioningStep::Provisioned);
    expect(&mut world, WORKER, &format!("{FENCED} {RETURNED}"), "None");
}

#[test]
fn the_phase_follows_the_installation() {
    let mut world = awaited(None);
    world.machine(WORKER).spec.accepted = false;
    for (stage, expected) in [
        (ProvisioningStep::Discovered, "Discovered NotAccepted"),
        (ProvisioningStep::Booting, "Installing Provisioning"),
        (ProvisioningStep::Joining, "Installing Provisioning"),
        (ProvisioningStep::Failed, "Failed ProvisioningFailed"),
        (ProvisioningStep::Provisioned, "Available NoNode"),
    ] {
        world.set_provisioning_step(WORKER, stage);
        world.pass();
        let status = &world.machine(WORKER).status;
        assert_eq!(format!("{} {}", status.phase, status.conditions[0].reason), expected);
    }
    world.servers[WORKER].is_blank = false;
    world.pass();
    let writes = plan(&world.view(), &mut HashMap::new()).writes;
    assert!(matches!(&writes[0], Write::Learn(_, spec) if *spec == json!({"accepted": true})), "{writes:?}");
}
