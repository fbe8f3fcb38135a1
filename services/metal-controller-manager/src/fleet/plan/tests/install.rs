//! Scenarios in which machined waits for a server to boot from the network in order to install it. Setting `spec.erase`
//! to a new value is an *erase request*, which asks for the reinstallation of a running server.
//!
//! `expect` runs for an hour, and then checks the server's *history* since the last check and the reason of its
//! condition Blocked. A history lists the recorded steps, the power commands (ending in `!`), and the changes of the
//! Node. `Network!` is a power-on with the override for a network boot. The reason `None` means that nothing is
//! blocked.

use metal_api::ProvisioningStep;

use super::*;

/// Returns a cluster in which machined waits for the worker to boot from the network. The worker is on, but has no
/// operating system and no Node. `erase` is its `spec.erase`.
pub fn awaited(erase: Option<&str>) -> World {
    let servers = 8;
    let control_planes = 3;
    let mut world = World::new(servers, control_planes);
    world.servers[WORKER].is_blank = true;
    world.servers[WORKER].has_no_node = true;
    world.machine(WORKER).spec.erase = erase.map(str::to_owned);
    world.set_provisioning_step(WORKER, ProvisioningStep::Booting);
    world.machine(WORKER).status.provisioning.as_mut().unwrap().since = world.api.time.to_string();
    world
}

#[test]
fn a_server_is_started_if_it_is_off_and_accepted() {
    let mut world = awaited(None);
    expect(&mut world, WORKER, "", "None");
    world.servers[WORKER].is_off = true;
    world.machine(WORKER).spec.accepted = false;
    expect(&mut world, WORKER, "", "None");
    world.machine(WORKER).spec.accepted = true;
    expect(&mut world, WORKER, "PoweringOn Network!", "None");
    world.set_provisioning_step(WORKER, ProvisioningStep::Installing);
    expect(&mut world, WORKER, "Succeeded", "None");
}

#[test]
fn an_erase_request_cuts_the_power_once_even_if_the_leader_changes() {
    let cycle = "PoweringOff ForceOff! PoweringOn Network!";
    // The controller on server 1 takes over as the leader after each entry of the history in turn. `until` runs until
    // that entry appears, and is not a check, so the next `expect` still sees the whole cycle.
    for entry in cycle.split(' ') {
        let mut world = awaited(Some("serial"));
        until(&mut world, entry);
        world.elect(1);
        expect(&mut world, WORKER, cycle, "None");
        world.machine(WORKER).spec.erase = Some("serial#2".into());
        expect(&mut world, WORKER, cycle, "None");
        // The second request has had its power cycle, so a retry of the provisioning causes no further one.
        for (step, history) in [(ProvisioningStep::Failed, "Cancelled"), (ProvisioningStep::Booting, "")] {
            world.set_provisioning_step(WORKER, step);
            expect(&mut world, WORKER, history, "None");
        }
    }
}

#[test]
fn any_doubt_prevents_the_power_cycle_of_an_erase_request() {
    // The columns are a change to the cluster, the expected history, and the expected reason of Blocked.
    let table: [(Change, &str, &str); 8] = [
        // This row has no erase request. It shows that even a plain power-on waits while the power state is unclear.
        (
            |world| {
                world.servers[WORKER].bmc = BmcBehavior::Stuck(Power::Changing);
                world.machine(WORKER).spec.erase = None;
            },
            "",
            "NotConfirmed",
        ),
        // The server registers a Node, so it is in use.
        (|world| world.servers[WORKER].is_blank = false, "", "None"),
        // The Machine is recorded as a member of the control plane.
        (|world| world.machine(WORKER).status.fleet.control_plane = true, "", "None"),
        // The erase request has been used already.
        (
            |world| {
                world.machine(WORKER).status.provisioning.as_mut().unwrap().used_erase_requests.push("serial".into())
            },
            "",
            "None",
        ),
        (|world| world.machine(WORKER).spec.paused = true, "", "Paused"),
        // The BMC controls server 6 instead.
        (|world| world.servers[WORKER].bmc = BmcBehavior::Miswired(6), "", "WrongServer"),
        // The Machine has no UUID with which to verify that its IPMI BMC belongs to this server.
        (
            |world| {
                world.servers[WORKER].has_ipmi = true;
                world.machine(WORKER).spec.uuid = None;
            },
            "",
            "Unverified",
        ),
        // Wake-on-LAN cannot cut the power, so the server only gets a power-on.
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
    // Once it is provisioned, the hung server is repaired: it is powered off, tainted and started again.
    expect(&mut world, WORKER, &format!("{FENCED} {RETURNED}"), "None");
}

#[test]
fn the_phase_follows_the_installation() {
    let mut world = awaited(None);
    world.machine(WORKER).spec.accepted = false;
    // `expected` is the phase, followed by the reason of the condition Ready.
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
    // Once the server has registered a Node, its Machine is accepted automatically.
    world.servers[WORKER].is_blank = false;
    world.pass();
    let writes = plan(&world.view(), &mut HashMap::new()).writes;
    assert!(matches!(&writes[0], Write::MachineSpec(_, spec) if *spec == json!({"accepted": true})), "{writes:?}");
}
