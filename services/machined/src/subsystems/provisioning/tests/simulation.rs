//! The real visits on 1,000 servers, with stale caches, leaders that die or overlap, addresses that swap, power cuts,
//! and orders that are applied again. [`World`] checks each call; once the faults end, all that may must join.

use std::collections::{BTreeMap, HashMap};
use std::net::Ipv4Addr;
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use machine_api::disk_contents::BLANK;
use netboot_api::{Client, Clients};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};

use super::super::attempt::{Environment as _, visit};
use super::super::kinds::{Machine, Node, ProvisioningStep};
use super::super::snapshot::Snapshot;
use super::world::{DATA, Host, World};

const HOSTS: usize = 1000;
const STORMY_TICKS: i64 = 150;
const CALM_TICKS: i64 = 40;

#[test]
fn no_data_is_lost_and_no_stranger_gets_a_credential() {
    simulate(1);
}

#[test]
#[ignore = "takes minutes"]
fn soak_provisioning() {
    (2..40).for_each(simulate);
}

fn simulate(seed: u64) {
    println!("seed {seed}");
    let random = &mut SmallRng::seed_from_u64(seed);
    let host = |address| Host { address, contents: if address % 3 == 0 { DATA } else { BLANK }, ..Host::default() };
    let world = World { hosts: Vec::from_iter((0..HOSTS).map(host)).into(), ..World::default() };
    let mut heard = BTreeMap::new();
    let mut fleet = read(&world, &heard);
    // By the leader's term and the Machine.
    let mut visits: BTreeMap<(u32, String), LocalBoxFuture<'_, ()>> = BTreeMap::new();
    let (mut term, mut orders) = (0, HashMap::new());
    for tick in 0..STORMY_TICKS + CALM_TICKS {
        world.tick.set(tick);
        let is_stormy = tick < STORMY_TICKS;
        if !is_stormy || random.random_bool(0.3) {
            fleet = read(&world, &heard);
        }
        if is_stormy && random.random_bool(0.1) {
            term += 1;
            visits.retain(|_, _| random.random_bool(0.3));
        }
        let clients = fleet.clients(true);
        for number in 0..HOSTS {
            let hosts = &mut *world.hosts.borrow_mut();
            if is_stormy && random.random_bool(0.02) {
                let other = random.random_range(0..HOSTS);
                (hosts[number].address, hosts[other].address) = (hosts[other].address, hosts[number].address);
            }
            if is_stormy {
                meddle(&mut hosts[number], orders.entry(number).or_default(), random);
            }
            live(&mut hosts[number], &number.to_string(), &clients, tick);
            if !is_stormy || random.random_bool(0.2) {
                let address = Some(Ipv4Addr::from_bits(hosts[number].address as u32));
                heard.insert(number.to_string(), Client { address, ..Client::default() });
            }
        }
        discover(&world, &fleet);
        for context in fleet.contexts.iter().filter(|context| context.needs_attempt(world.now())) {
            let begin = || visit(&world, context.clone()).map(drop).boxed_local();
            visits.entry((term, context.machine.uid.clone())).or_insert_with(begin);
        }
        visits.retain(|_, visit| visit.now_or_never().is_none());
    }
    judge(&world.hosts.borrow());
}

fn read(world: &World, heard: &BTreeMap<String, Client>) -> Snapshot {
    let hosts = world.hosts.borrow();
    let node = |machine: &Arc<Machine>| Arc::new(Node { name: machine.name.clone(), ..Node::default() });
    let nodes: Vec<_> = hosts.iter().filter(|it| it.has_node).flat_map(|it| &it.machine).map(node).collect();
    Snapshot::new(hosts.iter().flat_map(|it| it.machine.clone()).collect(), &[], &nodes, heard)
}

fn discover(world: &World, fleet: &Snapshot) {
    for (mac, address, _) in fleet.unknown_clients.iter().take(if fleet.is_full() { 0 } else { 100 }) {
        if let Ok(object) = world.at(*address).and_then(|server| fleet.discover(mac, &server)) {
            let machine = Arc::new(Machine { uid: mac.clone(), ..Machine::from(&object) });
            world.hosts.borrow_mut()[mac.parse::<usize>().unwrap()].machine.get_or_insert(machine);
        }
    }
}

/// What owners and accidents do.
fn meddle(host: &mut Host, orders: &mut u32, random: &mut SmallRng) {
    let event = random.random_range(0..100);
    let Some(machine) = host.machine.as_mut().filter(|_| event < 32).map(Arc::make_mut) else { return };
    let is_pending = machine.pending_erase_request().is_some();
    match event {
        0..20 => machine.spec.accepted = !machine.uid.ends_with("00"),
        20..22 if !machine.record.awaits_node && !machine.had_node => machine.spec.accepted = false,
        22..24 => host.is_in_maintenance = false,
        24..26 if !is_pending => {
            *orders += 1;
            machine.spec.erase = Some(format!("disk#{orders}"));
            (host.is_given_up, host.is_retired) = (!host.is_configured, host.is_configured);
        }
        // GitOps goes back to an earlier commit.
        26..30 if !is_pending => {
            machine.spec.erase = Some(random.random_range(0..=*orders)).filter(|n| *n > 0).map(|n| format!("disk#{n}"));
        }
        // It is put to another use, or gets a new disk, and is then started from a stick.
        30..32 if host.has_node && !is_pending && machine.record.step == ProvisioningStep::Provisioned => {
            (host.has_node, host.is_configured, host.is_given_up, host.is_retired) = (false, false, false, true);
            (host.is_in_maintenance, host.boots) = (true, host.boots + 1);
            host.contents = if event == 30 { DATA } else { BLANK };
        }
        _ => {}
    }
}

/// What the firmware, the system and the other controllers do.
fn live(host: &mut Host, mac: &str, clients: &Clients, tick: i64) {
    let is_answered = clients.boot.contains(mac) || (clients.discovery && !clients.known.contains(mac));
    let is_installed = ![DATA, BLANK].contains(&host.contents);
    if !host.is_in_maintenance && !host.is_configured && (is_answered || is_installed) {
        host.is_install_only = host.machine.as_ref().is_none_or(|it| !it.boots_with_disks());
        (host.is_in_maintenance, host.boots) = (true, host.boots + 1);
    }
    let Some(machine) = &mut host.machine else { return };
    if machine.spec.accepted {
        host.accepted_at = Some(tick);
    }
    host.has_token &= machine.needs_token();
    if host.is_configured && host.has_token && tick % 5 == 0 {
        (host.has_node, Arc::make_mut(machine).had_node) = (true, true);
    }
}

fn judge(hosts: &[Host]) {
    for host in hosts {
        let Some(machine) = host.machine.as_ref().filter(|it| it.spec.accepted) else { continue };
        let is_kept =
            host.is_retired || (machine.record.reason == "DiskHasData" && machine.pending_erase_request().is_none());
        let has_joined = host.has_node && machine.record.step == ProvisioningStep::Provisioned && !host.has_token;
        assert!(has_joined || (is_kept && !host.is_configured), "stuck: {host:?}");
    }
    let joined = hosts.iter().filter(|it| it.has_node).count();
    let erasures: u32 = hosts.iter().map(|it| it.erasures).sum();
    println!("{joined} have joined, after {erasures} erasures");
    assert!(joined > 200 && erasures > 50, "too little has happened");
}
