mod simulation;
mod world;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use jiff::Timestamp;
use machine_api::v1::{Disk, Link};
use machine_config::{DiskSelector, Document};
use serde_json::{Value, json};

use super::disk::{Target, choose};
use super::kinds::{Machine, Pool};
use super::plan::MachineContext;
use super::server::Server;
use super::snapshot::{MAX_WAITING, Snapshot};
use super::worker_config::WorkerConfig;

fn yaml(fields: &str) -> Value {
    apimachinery::yaml::parse(format!("---\n{{{fields}}}").as_bytes()).unwrap().0
}

fn machine(name: &str, spec: &str, status: &str) -> Arc<Machine> {
    Arc::new(Machine::from(&json!({"metadata": {"name": name}, "spec": yaml(spec), "status": yaml(status)})))
}

fn fleet(machines: Vec<Arc<Machine>>) -> Snapshot {
    Snapshot::new(machines, &[], &[], &BTreeMap::new())
}

/// `disks` has a `SERIAL=CONTENTS;` for each, and they are named by their numbers.
fn server(macs: &str, disks: &str) -> Server {
    let disk = |(number, (serial, contents)): (usize, (&str, &str))| Disk {
        device: format!("/dev/{number}"),
        size_bytes: if serial == "tiny" { 1 << 20 } else { 1 << 40 },
        serial: serial.to_owned(),
        contents: contents.to_owned(),
        ..Disk::default()
    };
    Server {
        address: Ipv4Addr::LOCALHOST,
        fingerprint: "now".to_owned(),
        uuid: Some("u".to_owned()),
        model: String::new(),
        cpus: 1,
        memory_bytes: 1,
        nics: macs.split(' ').map(|mac| Link { hardware_address: mac.to_owned(), ..Link::default() }).collect(),
        disks: disks.split(';').filter_map(|disk| disk.split_once('=')).enumerate().map(disk).collect(),
        has_mounted_data: disks.contains("in use"),
        is_install_only: false,
    }
}

#[test]
fn data_goes_only_by_a_new_order() {
    let begun = "spentOrders: [a], erasing: a, erasingOn: now";
    for (spec, record, serial, disks, expected) in [
        ("", "", "*", "a=ext4;b=blank;tiny=blank", "install /dev/1"),
        ("", "", "*", "a=blank;b=blank", "SeveralDisks"),
        ("", "", "b", "a=blank;b=blank", "install /dev/1"),
        ("", "", "a", "a=ext4;b=blank", "DiskHasData"),
        ("", "", "*", "a=Corten with data", "DiskHasData"),
        ("", "", "c", "a=blank", "NoDisk"),
        ("", "", "*", "a=blank;b=Corten without data", "install /dev/1"),
        ("", "awaitsNode: true", "*", "a=blank;b=Corten without data", "configure /dev/1"),
        ("", "", "*", "a=blank;b=Corten without data, boot medium", "configure /dev/1"),
        ("", "", "*", "a=blank;b=Corten with data, in use", "configure "),
        ("erase: a", "", "*", "a=ext4;b=Corten with data, in use", "DiskHasData"),
        ("erase: a", "", "b", "a=ext4;b=blank", "erase /dev/0"),
        ("erase: a", "", "*", "a=ext4;a=ext4", "SeveralDisks"),
        ("erase: '*'", "", "*", "a=ext4", "NoDisk"),
        ("erase: '#2'", "", "*", "=ext4", "NoDisk"),
        ("erase: /dev/0", "", "*", "a=ext4", "NoDisk"),
        ("erase: /dev/0", "", "*", "=ext4", "erase /dev/0"),
        ("erase: a", "spentOrders: [a]", "*", "a=ext4", "DiskHasData"),
        ("erase: 'a#2'", "spentOrders: [a]", "*", "a=ext4", "erase /dev/0"),
        ("erase: a", begun, "*", "a=ext4", "erase /dev/0"),
        ("", begun, "*", "a=ext4", "DiskHasData"),
        ("erase: a", "spentOrders: [a], erasing: a, erasingOn: before", "*", "a=ext4;b=blank", "DiskHasData"),
    ] {
        let machine = machine("m", spec, &format!("provisioning: {{{record}}}"));
        let selector = DiskSelector { serial: Some(serial.to_owned()), ..DiskSelector::default() };
        let found = match choose(&machine, &selector, &server("a", disks)) {
            Ok(Target::Install { device, erases }) => format!("{} {device}", if erases { "erase" } else { "install" }),
            Ok(Target::Installed { device }) => format!("configure {}", device.unwrap_or_default()),
            Err(why) => why.name.to_owned(),
        };
        assert_eq!(found, expected, "{spec} | {record} | {serial} | {disks}");
    }
}

#[test]
fn only_unfinished_machines_are_answered() {
    for (spec, status, is_answered) in [
        ("", "", true),
        ("accepted: true", "hardware: {architecture: ''}", true),
        ("paused: true", "", false),
        ("accepted: true", "hardware: {architecture: amd64}", false),
        ("accepted: true", "lastNode: {}", false),
        ("accepted: true", "provisioning: {step: Failed, awaitsNode: true}", false),
        ("accepted: true", "provisioning: {step: OfALaterRelease}", false),
        ("erase: a", "provisioning: {hadNode: true}", true),
        ("erase: a", "provisioning: {hadNode: true, spentOrders: [a]}", false),
        ("erase: a", "controlPlane: true", false),
    ] {
        let clients = fleet(vec![machine("m", &format!("macs: [a], {spec}"), status)]).clients(true);
        assert_eq!(clients.boot.contains("a"), is_answered, "{spec} | {status}");
    }
}

#[test]
fn disks_stay_unmounted_before_acceptance_and_before_erasure() {
    for (spec, status, expected) in [
        ("accepted: false", "", [0, 0]),
        ("accepted: true", "", [1, 1]),
        ("accepted: true, erase: a", "", [1, 1]),
        ("accepted: false, erase: a", "lastNode: {}", [1, 1]),
        ("accepted: true, erase: a", "lastNode: {}", [0, 1]),
        ("accepted: true, erase: a", "provisioning: {step: Failed, awaitsNode: true}", [0, 1]),
    ] {
        let fleet = fleet(vec![machine("m", &format!("macs: [a], {spec}"), status)]);
        assert_eq!([false, true].map(|is_signed| fleet.with_disks(is_signed).count()), expected, "{spec} | {status}");
    }
}

#[test]
fn an_order_does_not_lie_in_wait() {
    let paused = machine("m", "paused: true, erase: a", "");
    let context = MachineContext { machine: paused, node: Some(Arc::default()), ..MachineContext::default() };
    assert!(context.needs_attempt(Timestamp::UNIX_EPOCH));
    assert_eq!(context.finished(Timestamp::UNIX_EPOCH).used_erase_requests, ["a"]);
}

#[test]
fn a_shared_uuid_does_no_harm_but_a_shared_card_does() {
    for (spec, cards, expected) in [
        ("macs: [a], uuid: u", "a c", ""),
        ("", "a", "NoMACs"),
        ("macs: [a, b]", "a", "MACClash"),
        ("macs: [a]", "a b", "MACClash"),
        ("macs: [a], uuid: v", "a", "WrongUUID"),
    ] {
        let fleet = fleet(vec![machine("m", spec, ""), machine("other", "macs: [b], uuid: u", "")]);
        assert_eq!(fleet.contexts[0].identify(Some(&server(cards, ""))).err().map_or("", |why| why.name), expected);
    }
}

#[test]
fn strangers_are_bounded_and_take_nothing_from_others() {
    for (others, count, cards, expected) in [
        ("macs: [c]", 1, "a b", Ok("macs: [a, b], uuid: u")),
        ("uuid: u", 1, "a", Ok("macs: [a]")),
        ("macs: [b]", 1, "a b", Err("MACClash")),
        ("", 1, "b", Err("NotFound")),
        ("", MAX_WAITING, "a", Err("TooMany")),
    ] {
        let fleet = fleet(vec![machine("m-0", others, ""); count]);
        let made = fleet.discover("a", &server(cards, ""));
        assert_eq!(made.map(|it| it["spec"].clone()).map_err(|why| why.name), expected.map(yaml));
        assert_eq!(fleet.clients(true).discovery, count == 1);
    }
}

#[test]
fn an_absent_server_has_its_time() {
    for (record, seconds, expected) in [
        ("step: Discovered", 0, "NotFound"),
        ("step: Installing, reason: Erasing", 599, "Erasing"),
        ("step: Installing", 600, "NotFound"),
        ("step: Joining, awaitsNode: true", 3599, "Joining"),
        ("step: Joining, awaitsNode: true", 3600, "NotJoined"),
        ("step: Failed, awaitsNode: true, reason: NotJoined", 0, "NotJoined"),
        ("step: Failed, awaitsNode: true, reason: ConfigureFailed", 0, "Joining"),
    ] {
        let status = format!("provisioning: {{since: '1970-01-01T00:00:00Z', {record}}}");
        let context = MachineContext { machine: machine("m", "", &status), ..MachineContext::default() };
        assert_eq!(context.absent(None, Timestamp::from_second(seconds).unwrap()).reason, expected, "{record}");
    }
}

fn worker(control_plane: &Document, pools: &[&str], spec: &str) -> Result<WorkerConfig, super::kinds::Reason> {
    let pool = |spec: &&str| Arc::new(Pool::from(&json!({"metadata": {"name": "p"}, "spec": yaml(spec)})));
    let context = MachineContext {
        machine: machine("m", spec, ""),
        pools: pools.iter().map(pool).collect(),
        ..MachineContext::default()
    };
    WorkerConfig::new(control_plane.tree(), &context)
}

#[test]
fn a_worker_has_the_shared_settings_and_no_secret_of_the_control_plane() {
    let own = "
machine: {time: {disabled: true}, kubelet: {nodeIP: 192.0.2.1}, registries: {config: {r: {auth: {password: p}}}}}
cluster: {dashboard: {oidc: {clientSecret: s}}, machines: {enabled: true, netboot: {enabled: true}}}";
    let own = Document::read("c", &crate::tests::document().0).unwrap().patch("p", own).unwrap();
    let pool = "install: {disk: {type: ssd}}, patch: {machine: {sysctls: {vm.a: '1', vm.b: '1'}}}";
    let made = worker(&own, &[pool], r#"patch: "machine: {sysctls: {vm.b: null}}""#).unwrap();
    assert_eq!(made.selector.kind.as_deref(), Some("ssd"));
    let token = "ghijkl.0123456789abcdef";
    let text = made.text(&Target::Installed { device: Some("/dev/a".to_owned()) }, Some(token)).unwrap();
    let made = Document::read("w", &text).unwrap();
    made.check().unwrap();
    assert_eq!(made.redacted().secrets, [token]);
    let mut expected = yaml("type: worker, time: {disabled: true}, network: {hostname: m}, install: {disk: /dev/a}");
    expected["ca"] = json!({"crt": own.tree()["machine"]["ca"]["crt"]});
    (expected["token"], expected["sysctls"]) = (token.into(), yaml("vm.a: '1'"));
    assert_eq!(made.tree()["machine"], expected);
    let mut shared = own.cluster_settings();
    shared.retain(|path, _| !machine_config::is_for_control_planes(path));
    assert_eq!(made.cluster_settings(), shared);
}

#[test]
fn a_bad_patch_is_named() {
    let own = Document::read("c", &crate::tests::document().0).unwrap();
    for (pools, patch, expected) in [
        (&["", ""][..], "", "the pools p, p"),
        (&["patch: {machine: {typo: 1}}"], "", "spec.patch of the pool p:1: machine.typo"),
        (&["install: {disk: {size: big}}"], "", "spec.install.disk of the pool p"),
        (&[], "type: controlplane", "machine.ca.key"),
        (&[], "network: {hostname: other}", "machine.network.hostname"),
        (&[], "token: abcdef.0123456789abcdef", "machine.token"),
        (&[], "install: {disk: /dev/a, wipe: true}", "only spec.erase"),
        (&[], "volumes: [{name: a, diskSelector: {serial: a}, wipe: true}]", "only spec.erase"),
    ] {
        let message = worker(&own, pools, &format!("patch: {{machine: {{{patch}}}}}")).err().unwrap().message;
        assert!(message.contains(expected), "{message}");
    }
}
