//! Lists the machine's devices, and reviews the device classes of a new configuration.
//!
//! The list comes from the service `device-manager`, or from sysfs if that service is not running. A class selects
//! devices that are offered to pods.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use device_api::{Class, Device, DeviceStatus, Kind, STATUS_SOCKET};
use ipnet::IpNet;
use machine_config::{Config, Devices};
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;

use crate::machine::{Machine, Paths};

const TIMEOUT: Duration = Duration::from_secs(5);

/// Asks `device-manager` for the devices with their classes and allocations. Fails if it does not run.
pub(crate) async fn status(paths: &Paths) -> io::Result<Vec<DeviceStatus>> {
    ask(&paths.at(STATUS_SOCKET)).await
}

/// Returns true if `device-manager` has no arguments file, which means that it is disabled or not set up yet.
pub(crate) fn is_switched_off(paths: &Paths) -> bool {
    node_services::SERVICES.iter().any(|spec| spec.name == "device-manager" && !paths.at(spec.args_file()).exists())
}

async fn ask(socket: &Path) -> io::Result<Vec<DeviceStatus>> {
    let mut json = Vec::new();
    tokio::time::timeout(TIMEOUT, async { UnixStream::connect(socket).await?.read_to_end(&mut json).await }).await??;
    Ok(serde_json::from_slice(&json)?)
}

/// Returns the directory below which `device-manager` looks for `/sys` and `/dev`.
pub(crate) fn host_root(paths: &Paths, config: Option<&Devices>) -> PathBuf {
    let flag_values = config.and_then(|devices| devices.extra_args.get("host-root"));
    match flag_values.and_then(|values| values.last()) {
        Some(root) => paths.at(root),
        None => paths.at("/"),
    }
}

/// Lists the devices below `root` without classes and allocations. This may block, since drivers may ask their
/// hardware.
pub(crate) fn scan(root: &Path) -> Vec<DeviceStatus> {
    let status = |device| {
        let sensors = device_inventory::sensors(root, &device);
        DeviceStatus { device, sensors, ..DeviceStatus::default() }
    };
    device_inventory::scan(root).into_iter().map(status).collect()
}

/// The error for a configuration that gives whole NICs both to pods and to the machine's own network.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.join("; "))]
pub(crate) struct Conflicts(Vec<String>);

/// Checks the classes of `new` against the machine's devices and addresses, and returns *notes*: warnings for the user
/// that do not reject the configuration. `old` is `None` for a first configuration.
pub(crate) async fn review(machine: &Machine, old: Option<&Config>, new: &Config) -> Result<Vec<String>, Conflicts> {
    let competing_before = old.map(competing_classes).unwrap_or_default();
    let competing = competing_classes(new);
    let old = old.map(|old| &old.machine.devices).filter(|old| old.enabled);
    let new = &new.machine.devices;
    let classes = &new.settings.classes;
    let is_changed = |class: &&Class| old.is_none_or(|old| !old.settings.classes.contains(class));
    let changed: Vec<&Class> = classes.iter().filter(is_changed).collect();
    if !new.enabled || (changed.is_empty() && competing.is_empty()) {
        return Ok(Vec::new());
    }
    let root = host_root(&machine.paths, Some(new));
    let mut found = tokio::task::spawn_blocking(move || device_inventory::scan(&root)).await.unwrap_or_default();
    found.retain(|device| device.kind != Kind::Bridge);
    let mut notes = review_nics(competing_before, competing, &found)?;
    notes.extend(overlap_notes(classes, &changed, &found));
    // A scan sees neither MIG instances (partitions of a GPU) nor the virtual functions that this change is about to
    // create. If the configuration asks for such devices, a class that selects nothing in the scan may be correct.
    let adds_functions = !new.sriov.is_empty() && old.is_none_or(|old| old.sriov != new.sriov);
    if new.settings.mig.is_empty() && !adds_functions {
        notes.extend(changed.iter().filter_map(|class| empty_class_note(class, &found)));
    }
    let own: Vec<IpNet> = machine.network.borrow().addresses.iter().filter_map(|net| net.parse().ok()).collect();
    for net in own {
        notes.extend(changed.iter().filter_map(|class| own_address_note(class, net.addr())));
    }
    Ok(notes)
}

/// Returns a note for each set of classes that select the same devices, if one of them has changed.
fn overlap_notes(classes: &[Class], changed: &[&Class], found: &[Device]) -> Vec<String> {
    let mut shared: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for device in found {
        let selecting: Vec<&Class> = classes.iter().filter(|c| c.selector.matches(device).unwrap_or(false)).collect();
        if selecting.len() > 1 && selecting.iter().any(|class| changed.contains(class)) {
            let names: Vec<&str> = selecting.iter().map(|class| class.name.as_str()).collect();
            shared.entry(names.join(" and ")).or_default().push(&device.name);
        }
    }
    let note = |(names, devices): (String, Vec<&str>)| {
        format!(
            "device classes {names} select the same devices, which are therefore not offered: {}",
            devices.join(", ")
        )
    };
    shared.into_iter().map(note).collect()
}

/// Returns a note if a class selects no device. The selector `false` gets no note, since it is the way to switch a
/// default class off.
fn empty_class_note(class: &Class, found: &[Device]) -> Option<String> {
    let selects = |device: &Device| class.selector.matches(device).unwrap_or(false);
    if String::from(class.selector.clone()).trim() == "false" || found.iter().any(selects) {
        return None;
    }
    Some(format!(
        "device class {} selects no device that this machine has now: `cortenctl describe device` shows what to select \
         by",
        class.name
    ))
}

/// Returns a note if an address pool of the class could assign the machine's address `own` to a pod. A pool never
/// assigns its gateway address, so there is no note if the machine is the pool's gateway.
fn own_address_note(class: &Class, own: IpAddr) -> Option<String> {
    let pool = class.network.pools.iter().find(|pool| {
        let (first, last) = pool.range;
        (first..=last).contains(&own) && pool.gateway != Some(own)
    })?;
    Some(format!(
        "the pool {} of device class {} contains the machine's own address {own}: give it a range without that address",
        pool.subnet, class.name
    ))
}

/// Rejects a class that selects a whole NIC while the machine's network uses all NICs. `before` and `classes` are the
/// [`competing_classes`] of the old and the new configuration. If `before` already selected the NIC, the conflict
/// causes only a note, so that it does not block unrelated changes of the configuration.
///
/// machined cannot resolve the conflict by excluding the selected NICs from its own network, since one of them may be
/// the only way to reach the machine.
fn review_nics(before: &[Class], classes: &[Class], found: &[Device]) -> Result<Vec<String>, Conflicts> {
    let without_old_conflict = found.iter().filter(|device| nic_conflict(before, device).is_none());
    let errors: Vec<String> = without_old_conflict.filter_map(|device| nic_conflict(classes, device)).collect();
    if !errors.is_empty() {
        return Err(Conflicts(errors));
    }
    Ok(found.iter().filter_map(|device| nic_conflict(classes, device)).collect())
}

/// Returns the classes that compete with the machine's own network for NICs. They compete only if no interfaces are
/// listed, because the machine then runs DHCP on all NICs.
fn competing_classes(config: &Config) -> &[Class] {
    let devices = &config.machine.devices;
    if devices.enabled && config.machine.network.interfaces.is_empty() { &devices.settings.classes } else { &[] }
}

/// Returns a message if the device is a whole NIC, not a virtual function, and one of the classes selects it.
fn nic_conflict(classes: &[Class], device: &Device) -> Option<String> {
    if device.kind != Kind::Network || device.function.is_some() || device.interfaces.is_empty() {
        return None;
    }
    let class = classes.iter().find(|class| class.selector.matches(device).unwrap_or(false))?;
    Some(format!(
        "device class {} selects the NIC {}, on which the machine runs DHCP too: list the machine's own NICs in \
         machine.network.interfaces",
        class.name, device.name
    ))
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use device_inventory::fixture::Tree;
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::UnixListener;

    use super::*;

    /// Parses a worker's configuration with these further fields of `machine`, given in YAML's flow style.
    fn config(fields: &str) -> Config {
        let ca = format!("ca: {{crt: {}}}", STANDARD.encode("-----BEGIN CERTIFICATE-----\n"));
        let text = format!(
            "version: v1\nmachine: {{type: worker, {ca}, {fields}}}\n\
             cluster: {{name: demo, endpoint: 'https://h:6443', {ca}}}\n"
        );
        machine_config::parse("c", &text).unwrap()
    }

    #[tokio::test]
    async fn a_change_that_gives_a_nic_to_both_pods_and_the_machine_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let tree = Tree::new(dir.path()).unwrap();
        tree.add_card("0000:01:00.0", "eth0", &["vf0"]).unwrap();
        tree.add_card("0000:02:00.0", "eth1", &[]).unwrap();
        let machine = Machine::new(dir.path().to_owned());
        // The selector `sriov` matches both NICs, and `virtualFunction >= 0` matches only the function vf0.
        let class = |selector: &str| format!("devices: {{classes: [{{name: fast, selector: '{selector}'}}]}}");
        let one = config(&class(r#"address == "0000:02:00.0""#));
        let all = config(&class("sriov"));
        let functions = config(&class("virtualFunction >= 0"));
        let listed = config(&(class("sriov") + ", network: {interfaces: [{interface: eth0, dhcp: true}]}"));
        let mut off = all.clone();
        off.machine.devices.enabled = false;
        // `Ok(n)` means accepted with notes about n NICs, and `Err(n)` means rejected because of n NICs.
        for (case, old, new, expected) in [
            ("a first configuration", None, &one, Err(1)),
            ("every card", None, &all, Err(2)),
            ("only functions", None, &functions, Ok(0)),
            ("the machine's cards are listed", None, &listed, Ok(0)),
            ("switched off", None, &off, Ok(0)),
            ("a changed class", Some(&functions), &one, Err(1)),
            ("the list is removed", Some(&listed), &all, Err(2)),
            ("switched on", Some(&off), &all, Err(2)),
            ("a further card", Some(&one), &all, Err(1)),
            ("no change", Some(&all), &all, Ok(2)),
            ("fewer cards", Some(&all), &one, Ok(1)),
        ] {
            let count = |text: String| text.matches("machine.network.interfaces").count();
            let found = review(&machine, old, new).await;
            let found = found.map(|notes| count(notes.concat())).map_err(|refusal| count(refusal.to_string()));
            assert_eq!(found, expected, "{case}");
        }
    }

    #[tokio::test]
    async fn a_new_or_changed_class_that_cannot_work_gets_a_note() {
        let dir = tempfile::tempdir().unwrap();
        Tree::new(dir.path().join("made")).unwrap().add_nvme("0000:01:00.0", 0).unwrap();
        let machine = Machine::new(dir.path().to_owned());
        machine.network.send_modify(|network| network.addresses = vec!["10.0.2.15/24".to_owned()]);
        let with = |classes: &str, rest: &str| {
            config(&format!("devices: {{extraArgs: {{host-root: /made}}, classes: [{classes}]{rest}}}"))
        };
        // The machine has one NVMe disk. `all` selects it, `none` does not, and `both` has two classes that select it.
        let all = "{name: a, selector: 'true'}";
        let none = "{name: b, selector: rdma}";
        let both = format!("{all}, {{name: b, selector: 'numaNode == 0'}}");
        let pool =
            |rest: &str| format!("{{name: a, selector: 'true', network: {{pools: [{{subnet: 10.0.2.0/24{rest}}}]}}}}");
        let conflict =
            "device classes a and b select the same devices, which are therefore not offered: pci-0000-01-00-0";
        // Each row has the old classes, the new configuration, and a part of the single note that is expected, if any.
        for (old, new, expected) in [
            ("", with(all, ""), None),
            (all, with(&both, ""), Some(conflict)),
            (both.as_str(), with(&format!("{both}, {{name: c, selector: 'false'}}"), ""), None),
            ("", with(none, ""), Some("device class b selects no device")),
            (none, with(&format!("{all}, {none}"), ""), None),
            ("", with(none, ", disabled: true"), None),
            ("", with(none, ", sriov: [{selector: sriov, count: 2}]"), None),
            ("", with(none, ", mig: [{selector: render, profiles: [3g.40gb]}]"), None),
            (all, with(&pool(""), ""), Some("of device class a contains the machine's own address 10.0.2.15")),
            (all, with(&pool(", range: 10.0.2.100-10.0.2.200"), ""), None),
            (all, with(&pool(", gateway: 10.0.2.15"), ""), None),
        ] {
            let notes = review(&machine, Some(&with(old, "")), &new).await.unwrap();
            assert_eq!(notes.len(), usize::from(expected.is_some()), "{notes:?} for {:?}", new.machine.devices);
            assert!(notes.concat().contains(expected.unwrap_or_default()), "{notes:?}");
        }
    }

    #[test]
    fn only_a_whole_nic_that_a_class_selects_is_contested() {
        let interfaces = vec![device_api::Interface::default()];
        let nic = Device { name: "pci-1".into(), kind: Kind::Network, interfaces, ..Device::default() };
        // `expected` is true if the device is contested. A virtual function or a NIC without an interface never is.
        for (selector, device, expected) in [
            ("kind == 'network'", nic.clone(), true),
            ("kind == 'nvme'", nic.clone(), false),
            ("true", Device { function: Some(0), ..nic.clone() }, false),
            ("true", Device { interfaces: Vec::new(), ..nic.clone() }, false),
        ] {
            let class = serde_json::json!({"name": "fast", "selector": selector, "resourceName": "a/b", "replicas": 1});
            let class: Class = serde_json::from_value(class).unwrap();
            let note = nic_conflict(&[class], &device).unwrap_or_default();
            assert_eq!(note.starts_with("device class fast selects the NIC pci-1"), expected, "{selector} {device:?}");
        }
    }

    /// A truncated answer must be an error, because treating it as an empty list would hide allocations.
    #[tokio::test]
    async fn only_a_complete_answer_counts() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("status.sock");
        assert_eq!(ask(&socket).await.unwrap_err().kind(), io::ErrorKind::NotFound);
        let listener = UnixListener::bind(&socket).unwrap();
        for (answer, expected) in [(r#"[{"name": "usb-1-1", "replicas": 2}]"#, Some(2)), ("[{", None), ("", None)] {
            let serve = async { listener.accept().await.unwrap().0.write_all(answer.as_bytes()).await.unwrap() };
            let (found, ()) = tokio::join!(ask(&socket), serve);
            assert_eq!(found.ok().map(|devices| devices[0].replicas), expected, "{answer}");
        }
    }
}
