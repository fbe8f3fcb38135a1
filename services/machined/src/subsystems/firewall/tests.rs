//! Tests of the firewall's rules, and of loading them into the kernel in a network namespace of the test's own.
//!
//! A *trial* applies a configuration temporarily. The machine reverts it unless a new connection confirms that the
//! machine is still reachable.

use std::sync::LazyLock;

use client::follow::{Delta, Identity};
use machine_config::Document;
use nix::sched::{CloneFlags, unshare};
use serde_json::json;

use super::*;
use crate::config::apply::Proposal;
use crate::config::apply::plan::Action;
use crate::config::{Publisher, ValidConfig};

/// A patch that enables every feature that adds rules. Its port ranges and networks overlap on purpose.
const EVERYTHING: &str = "
cluster:
  virtualIP: {address: 10.0.0.9}
  gateway: {enabled: true}
  machines: {enabled: true, netboot: {enabled: true, relays: [10.8.0.1]}}
machine:
  network:
    bgp: {asn: 65001, peers: [{address: 10.0.0.1, asn: 65000}, {link: eth1, asn: 65000}]}
    firewall:
      default: drop
      rules:
        - {ports: [80, 80, 70-90, 85-65535], from: [10.1.0.0/16, 10.0.0.0/8, 'fd00::1']}
        - {ports: [1-65535], protocol: udp, from: [0.0.0.0/0, '::/0']}
        - {ports: [9], protocol: sctp, from: []}
";

fn patched(patch: &str) -> ValidConfig {
    // The base configuration is shared, since its keys take long to generate.
    static BASE: LazyLock<String> = LazyLock::new(|| crate::tests::document().0);
    ValidConfig::new(Document::read("c", &BASE).unwrap().patch("p", patch).unwrap()).unwrap()
}

/// Returns a configuration with this YAML as `machine.network.firewall`.
fn with_firewall(firewall: &str) -> ValidConfig {
    patched(&format!("machine: {{network: {{firewall: {firewall}}}}}"))
}

async fn ruleset() -> String {
    netlink::nft("list ruleset").await.unwrap()
}

#[test]
fn the_rules_of_a_feature_exist_only_if_it_is_enabled() {
    let subnets = ["10.0.0.5/24", "10.0.0.9/32"].map(|net| net.parse().unwrap());
    let [plain, full] = [with_firewall("{default: accept}").config, patched(EVERYTHING).config]
        .map(|config| rules::external_rules(config.machine.network.firewall.as_ref().unwrap(), &config, &subnets));
    // `full` must have every rule. `is_always` says whether `plain`, which enables no features, has the rule too.
    // 50000 is the machine API, protocol 112 is VRRP, 179 is BGP, 3784 is BFD, and 67, 69, 4011 and 10269 are for
    // netboot. 2379 and 2380 are etcd, 10250 is the kubelet, 10261 is telemetry, and 61000 is the port at which the
    // control plane detects a gateway. The bare `counter drop` comes from `default: drop`.
    for (rule, is_always) in [
        ("ip saddr { 10.0.0.0/24 } tcp dport 50000 accept", true),
        ("tcp dport { 2379, 2380, 10250, 10261 } counter drop", true),
        ("ip saddr { 10.0.0.0/24 } meta l4proto 112 accept", false),
        ("ip saddr 10.0.0.1 tcp dport 179 accept", false),
        ("ip saddr 10.0.0.1 udp dport 3784 accept", false),
        ("iifname \"eth1\" ip6 saddr fe80::/10 udp dport 3784 accept", false),
        ("udp dport 3784 counter drop", false),
        ("ip saddr { 10.8.0.1, 0.0.0.0 } udp dport 67 accept", false),
        ("ip saddr { 10.0.0.0/24 } udp dport { 67, 69, 4011 } accept", false),
        ("tcp dport 10269 counter drop", false),
        ("tcp dport 61000 counter drop", false),
        ("sctp dport { 9 } counter drop", false),
        ("counter drop", false),
    ] {
        let rule = rule.to_owned();
        assert_eq!((plain.contains(&rule), full.contains(&rule)), (is_always, true), "{rule}: {full:#?}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn nft_accepts_the_rules_and_the_addresses_of_5000_nodes_are_updated() {
    unshare(CloneFlags::CLONE_NEWNET).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let machine = Machine::new(dir.path().to_owned());
    let config = patched(EVERYTHING).config;
    let subnets = ["10.0.0.5/24", "fd00::5/64"].map(|net| net.parse().unwrap());
    let rules = rules::render(config.machine.network.firewall.as_ref().unwrap(), &config, &subnets);
    // Node `n` has the addresses 172.16.0.0 + n and fd01::n:1.
    let node = |n: u16| [IpAddr::V4((0xac10_0000 + u32::from(n)).into()), [0xfd01, 0, 0, 0, 0, 0, n, 1].into()];
    let mut table = None;
    for nodes in [1..5001, 2..5002] {
        let began = Instant::now();
        converge(&machine, &mut table, rules.clone(), Some(nodes.flat_map(node).collect())).await.unwrap();
        println!("5,000 nodes: {:?}", began.elapsed());
    }
    // Node 5001 (172.16.19.137) was added, and node 1 was removed.
    let has_updated_nodes = |text: String| text.contains("172.16.19.137") && !text.contains("fd01::1:1");
    assert!(has_updated_nodes(ruleset().await));
    // This simulates a restart of machined while the API server is down.
    converge(&machine, &mut None, rules, None).await.unwrap();
    assert!(has_updated_nodes(ruleset().await));
    remove(&machine.paths).await.unwrap();
    assert_eq!((ruleset().await.as_str(), machine.paths.at(RECORD).exists()), ("", false));
}

#[tokio::test]
#[ignore = "needs root"]
async fn only_a_connection_through_the_new_rules_confirms_them() {
    unshare(CloneFlags::CLONE_NEWNET).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let machine = Arc::new(Machine::new(dir.path().to_owned()));
    let config = with_firewall("{default: drop}").config;
    let publisher = Publisher::new(&machine, config.clone());
    // `RECORD` is the file that saves the Nodes' addresses. A directory in its place makes the first attempt to load
    // the rules fail.
    std::fs::create_dir_all(machine.paths.at(RECORD)).unwrap();
    tokio::spawn(run(machine.clone(), publisher.subscribe(NAME)));
    // `applied` waits for the subsystem, and returns its error messages.
    assert!(publisher.applied(LINGER).await[0].starts_with("machine.network.firewall: "));
    let before_loading = Instant::now();
    assert!(!trial::has_passed(&machine, &config, before_loading));

    std::fs::remove_dir(machine.paths.at(RECORD)).unwrap();
    publisher.publish(config.clone());
    assert_eq!(publisher.applied(LINGER).await, [""; 0]);
    // The last argument is the time at which the connection was opened. The connection must be newer than the rules,
    // and the rules must be those of the given configuration.
    assert!(trial::has_passed(&machine, &config, Instant::now()));
    assert!(!trial::has_passed(&machine, &config, before_loading));
    assert!(!trial::has_passed(&machine, &with_firewall("{default: accept}").config, Instant::now()));
}

#[test]
fn a_change_needs_a_trial_and_must_admit_the_caller() {
    let shuts_caller_out = "{default: accept, rules: [{ports: [40000-60000], from: [10.0.0.0/8]}]}";
    let admits_caller = "{default: drop, rules: [{ports: [50000], from: []}, {ports: [50000], from: [192.0.2.0/24]}]}";
    // `expected` says whether `require_trial` and `require_caller_admitted` pass. The caller is 192.0.2.1, and the
    // machine API's port is 50000.
    // "null" means no firewall. Both checks pass if the firewall is unchanged or removed. Otherwise the first needs
    // `Action::Try`, and the second fails only if there are TCP rules for that port and none of them admits the caller.
    for (old, new, action, expected) in [
        ("null", "{default: drop}", Action::Try, (true, true)),
        ("null", "{default: drop}", Action::Apply, (false, true)),
        ("null", shuts_caller_out, Action::Try, (true, false)),
        ("null", "{default: drop, rules: [{ports: [50000], protocol: udp, from: []}]}", Action::Try, (true, true)),
        (shuts_caller_out, admits_caller, Action::Stage, (false, true)),
        (shuts_caller_out, shuts_caller_out, Action::Reboot, (true, true)),
        (shuts_caller_out, "null", Action::Apply, (true, true)),
    ] {
        let proposal = Proposal { action, ..Proposal::new(Some(&with_firewall(old)), with_firewall(new)) };
        let admitted = trial::require_caller_admitted(&proposal, [192, 0, 2, 1].into());
        assert_eq!((trial::require_trial(&proposal).is_ok(), admitted.is_ok()), expected, "{old} to {new}");
    }
}

#[test]
fn only_changed_addresses_are_reported_and_their_number_is_limited() {
    // Builds the update for a Node with `count` addresses of the type `kind`, starting at 10.0.0.0.
    let node = |name: &str, kind: &str, count: u8| {
        let addresses = Vec::from_iter((0..count).map(|n| json!({"type": kind, "address": format!("10.0.0.{n}")})));
        let object = json!({"metadata": {"name": name}, "status": {"addresses": addresses}});
        Delta::Applied(serde_json::from_value(object).unwrap())
    };
    let mut nodes = Nodes::default();
    // `expected` says whether a change is reported, and how many addresses are known afterwards.
    for (delta, expected) in [
        // No addresses are known until the initial list is complete.
        (node("a", "InternalIP", 1), (false, None)),
        (Delta::Synced, (true, Some(1))),
        (node("a", "InternalIP", 1), (false, Some(1))),
        // The new Node counts as a change, but adds no address, because only InternalIPs are kept.
        (node("b", "ExternalIP", 1), (true, Some(1))),
        // Only the first 8 of the 200 addresses are kept. The ninth is that of node `a`: an address that two Nodes
        // share is counted twice.
        (node("b", "InternalIP", 200), (true, Some(9))),
        (Delta::Deleted(Identity { name: "b".into(), ..Identity::default() }), (true, Some(1))),
    ] {
        assert_eq!((nodes.apply(delta), nodes.addresses().map(|all| all.len())), expected);
    }
}
