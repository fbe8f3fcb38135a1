//! Scenarios in which machined waits for a server to boot from the network. In a history, `Network!` is a power-on
//! with the override for a network boot.

use metal_api::ProvisioningStep;

use super::*;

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
fn an_erase_request_cuts_the_power_once_whoever_leads() {
    let cycle = "PoweringOff ForceOff! PoweringOn Network!";
    for entry in cycle.split(' ') {
        let mut world = awaited(Some("serial"));
        until(&mut world, entry);
        world.elect(1);
        expect(&mut world, WORKER, cycle, "None");
        world.machine(WORKER).spec.erase = Some("serial#2".into());
        expect(&mut world, WORKER, cycle, "None");
        for (step, history) in [(ProvisioningStep::Failed, "Cancelled"), (ProvisioningStep::Booting, "")] {
            world.set_provisioning_step(WORKER, step);
            expect(&mut world, WORKER, history, "None");
        }
    }
}

#[test]
fn any_doubt_prevents_the_power_cycle_of_an_erase_request() {
    let table: [(Change, &str, &str); 8] = [
        (
            |world| {
                (world.servers[WORKER].bmc, world.machine(WORKER).spec.erase) =
                    (BmcBehavior::Stuck(Power::Changing), None)
            },
            "",
            "NotConfirmed",
        ),
        (|world| world.servers[WORKER].is_blank = false, "", "None"),
        (|world| world.machine(WORKER).status.fleet.control_plane = true, "", "None"),
        (
            |world| {
                world.machine(WORKER).status.provisioning.as_mut().unwrap().used_erase_requests.push("serial".into())
            },
            "",
            "None",
        ),
        (|world| world.machine(WORKER).spec.paused = true, "", "Paused"),
        (|world| world.servers[WORKER].bmc = BmcBehavior::Miswired(6), "", "WrongServer"),
        (|world| (world.servers[WORKER].has_ipmi, world.machine(WORKER).spec.uuid) = (true, None), "", "Unverified"),
        (|world| world.use_wake_on_lan(WORKER), "PoweringOn On!", "None"),
    ];
    for (change, history, blocked) in table {
        let mut world = awaited(Some("serial"));
        change(&mut world);
        expect(&mut world, WORKER, history, blocked);
    }
}

#[test]
fn a_joining_node_is_not_repaired() {
    let mut world = hung(|world| world.set_provisioning_step(WORKER, ProvisioningStep::Joining));
    expect(&mut world, WORKER, "", "Provisioning");
    world.set_provisioning_step(WORKER, ProvisioningStep::Provisioned);
    expect(&mut world, WORKER, &format!("{FENCED} {RETURNED}"), "None");
}

#[test]
fn the_phase_follows_the_installation() {
    let mut world = awaited(None);
    world.machine(WORKER).spec.accepted = false;
    for (step, expected) in [
        (ProvisioningStep::Discovered, "Discovered NotAccepted"),
        (ProvisioningStep::Booting, "Installing Provisioning"),
        (ProvisioningStep::Joining, "Installing Provisioning"),
        (ProvisioningStep::Failed, "Failed ProvisioningFailed"),
        (ProvisioningStep::Provisioned, "Available NoNode"),
    ] {
        world.set_provisioning_step(WORKER, step);
        world.pass();
        let status = &world.machine(WORKER).status.fleet;
        assert_eq!(format!("{} {}", status.phase, status.conditions[0].reason), expected);
    }
    world.servers[WORKER].is_blank = false;
    world.pass();
    let writes = plan(&world.view(), &mut HashMap::new()).writes;
    assert!(matches!(&writes[0], Write::MachineSpec(_, spec) if *spec == json!({"accepted": true})), "{writes:?}");
}
