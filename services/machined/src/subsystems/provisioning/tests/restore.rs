//! Tests that an erase request (a value of `spec.erase`) does not survive a restore of the store. [`World`] fails a
//! test in which data is erased without the administrator's consent.

use std::sync::Arc;

use futures_util::FutureExt as _;
use metal_api::MachineSpec;

use super::super::attempt::{self, Environment as _};
use super::super::kinds::MachineView;
use super::world::{DATA, Host, World};
use super::{machine, snapshot};

fn stored(world: &World) -> Arc<MachineView> {
    world.hosts.borrow()[0].machine.clone().unwrap()
}

fn edit(world: &World, change: impl FnOnce(&mut MachineSpec)) {
    change(&mut Arc::make_mut(world.hosts.borrow_mut()[0].machine.as_mut().unwrap()).spec);
}

/// Makes three attempts, as far as they are needed. That is enough to reach a state that lasts.
fn provision(world: &World) {
    for _ in 0..3 {
        let context = snapshot(vec![stored(world)]).contexts.remove(0);
        if context.needs_attempt(world.now()) {
            let mut attempt = attempt::run(world, context).boxed_local();
            while (&mut attempt).now_or_never().is_none() {}
        }
    }
}

#[test]
fn a_restored_erase_request_is_refused_and_a_new_one_is_followed() {
    // Columns: the spec when the snapshot is taken, whether the server has had a Node, and the reason in the end.
    for (spec, had_node, expected) in [
        ("accepted: true", true, "EraseRefused"),
        ("accepted: true, paused: true", true, "EraseRefused"),
        ("accepted: false", true, "EraseRefused"),
        ("accepted: true", false, "DiskHasData"),
    ] {
        let status = format!("provisioning: {{address: 0.0.0.0, hadNode: {had_node}}}");
        let mut machine = machine("m", &format!("macs: ['0'], erase: disk, {spec}"), &status);
        "0".clone_into(&mut Arc::make_mut(&mut machine).metadata.uid);
        let host = Host { machine: Some(machine), contents: DATA, accepted_at: Some(0), ..Host::default() };
        let world = World { hosts: vec![host].into(), ..World::default() };
        // The server is off, so the request is still pending in the snapshot.
        provision(&world);
        assert!(stored(&world).pending_erase_request().is_some(), "{spec}");
        // The snapshot is restored after the server has got new data. The server then boots from the network.
        world.restores.set(1);
        world.hosts.borrow_mut()[0].is_in_maintenance = true;
        edit(&world, |spec| (spec.accepted, spec.paused) = (true, false));
        provision(&world);
        let status = stored(&world).status.clone();
        assert_eq!(status.reason, expected, "{spec}");
        assert_eq!(status.used_erase_requests, ["disk"]);
        assert_eq!(status.message.contains("restored"), had_node, "{}", status.message);
        // The administrator repeats the request.
        world.hosts.borrow_mut()[0].may_be_erased = true;
        edit(&world, |spec| spec.erase = Some("disk#2".to_owned()));
        provision(&world);
        assert_eq!(world.hosts.borrow()[0].erasures, 1, "{spec}");
    }
}
