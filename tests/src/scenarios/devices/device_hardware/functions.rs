//! SR-IOV: the functions that the configuration asks for, in pods and back on the machine.

use anyhow::{Context as _, Result, ensure};
use qemu::Node;
use qemu::drivers::Qemu;
use qemu::hardware::Expansion;
use qemu::switch::Faults;
use serde_json::{Value, json};

use super::{Ask, CARD, contains, create_pod, device, devices, exec, has_only_nodes_of, remove_pods, until};
use super::{wait_for_allocatable, wait_for_pods, worker};
use crate::context::Context;
use crate::support::inspector;

/// Function 0, which has a MAC address and a class of its own.
const FAST: &str = "0000:01:10.0";
/// The address of function 3.
const VFIO: &str = "0000:01:10.6";
/// An empty slot, and the address of what is plugged into it.
const NEW_CARD: (usize, &str) = (4, "0000:06:00.0");

pub fn class() -> Value {
    let network = json!({"mtu": 1400, "pools": [{"subnet": "192.168.50.0/24"}]});
    json!({"name": "fast", "selector": format!("address == '{FAST}'"), "network": network})
}

/// Returns `machine.devices.sriov`. Its second card is not there at first.
pub fn entries(node: &Node) -> Value {
    let functions = json!([
        {"number": 0, "mac": mac(node)},
        {"number": 1, "vlan": 200, "trust": true, "spoofCheck": false},
        {"number": 3, "driver": "vfio-pci"},
    ]);
    json!([
        {"selector": format!("address == '{CARD}'"), "count": 4, "vlan": 100, "spoofCheck": true,
            "functions": functions},
        {"selector": format!("address == '{}'", NEW_CARD.1), "count": 2},
    ])
}

fn mac(node: &Node) -> String {
    format!("02:00:00:00:00:{:02x}", node.address.octets()[3])
}

pub fn as_configured(pair: &Context) -> Result<()> {
    let node = worker(pair);
    for (class, count) in [("fast", 1), ("sriov", 2), ("vfio", 1)] {
        wait_for_allocatable(pair, node, class, count)?;
    }
    is_at_rest(pair, node)?;
    let kernel = pair.cortenctl_on(node, &["dmesg"])?;
    for line in ["VLAN 100, QOS 0x0 on VF 0", "VLAN 200, QOS 0x0 on VF 1", "VF 1 is trusted"] {
        contains(&kernel, line)?;
    }
    let log = pair.cortenctl_on(node, &["logs", "machined"])?;
    ensure!(!log.contains("machine.devices.sriov[0]"), "machined reports a problem: {log}");
    // The kernel does not log spoof checks. But machined reads them back, and sets each one that differs, again and
    // again. So a single step means that the check is off for function 1 and on for the others.
    let steps: Vec<&str> = log.lines().filter(|line| line.contains(" spoofCheck ")).collect();
    ensure!(matches!(steps[..], [step] if step.contains("function 1 spoofCheck false")), "machined has set {steps:?}");
    Ok(())
}

/// Checks that function 0 is on the machine, free and left alone. Returns the name of its interface.
fn is_at_rest(pair: &Context, node: &Node) -> Result<String> {
    let status = device(pair, node, FAST)?;
    let interface = status.device.interfaces.first().with_context(|| format!("no interface: {status:?}"))?;
    ensure!(interface.mac == mac(node) && status.allocations.is_empty(), "{status:?}");
    let links = pair.cortenctl_on(node, &["links"])?;
    let row = links.lines().find(|row| row.contains(FAST)).with_context(|| format!("no link: {links}"))?;
    ensure!(row.contains(" down ") && row.contains(" 1500") && !row.contains("192.168."), "{row}");
    Ok(interface.name.clone())
}

/// Each node gives its function away in both ways, one after the other.
pub fn in_pods(pair: &Context) -> Result<()> {
    let nodes = [pair.node(), worker(pair)];
    let names = nodes.iter().map(|node| is_at_rest(pair, node)).collect::<Result<Vec<_>>>()?;
    for (round, asks) in [[Ask::Annotation, Ask::Claim], [Ask::Claim, Ask::Annotation]].into_iter().enumerate() {
        for ((pod, node), ask) in ["near", "far"].into_iter().zip(nodes).zip(asks) {
            create_pod(pair, pod, node, "fast", ask)?;
        }
        wait_for_pods(pair)?;
        let facts = exec(pair, "far", &["cat", "/sys/class/net/net1/address", "/sys/class/net/net1/mtu"])?;
        ensure!(facts.split_whitespace().eq([mac(nodes[1]).as_str(), "1400"]), "the pod's net1 has {facts}");
        if round == 0 {
            changes_are_refused(pair)?;
            restart_touches_nothing(pair)?;
        }
        talk(pair)?;
        remove_pods(pair)?;
        for (node, name) in nodes.iter().zip(&names) {
            until(pair, "the function's return", || {
                let now = is_at_rest(pair, node)?;
                ensure!(now == *name, "{name} has come back as {now}");
                Ok(())
            })?;
        }
    }
    Ok(())
}

/// A pod gets its function back, with its address, after the kernel has made the interface anew.
pub fn rebound(pair: &Context) -> Result<()> {
    create_pod(pair, "near", worker(pair), "fast", Ask::Claim)?;
    create_pod(pair, "far", pair.node(), "fast", Ask::Annotation)?;
    wait_for_pods(pair)?;
    let before = address(pair)?;
    inspector::on_every_node(pair, &[])?;
    let host = inspector::Host::of(pair, pair.node())?;
    host.run(&["write", "/sys/bus/pci/drivers/igbvf/unbind", FAST])?;
    host.run(&["write", "/sys/bus/pci/drivers_probe", FAST])?;
    until(pair, "the function in its pod", || contains(&address(pair)?, &before))?;
    talk(pair)?;
    let restarts = pair.kubectl("get pod far -o jsonpath={.status.containerStatuses[0].restartCount}")?;
    ensure!(restarts.trim() == "0", "the container has restarted {restarts} times");
    pair.kubectl("delete daemonset/inspectors -n kube-system --cascade=foreground")?;
    remove_pods(pair)
}

/// Returns the address that the pod `far` has from the pool.
fn address(pair: &Context) -> Result<String> {
    let table = exec(pair, "far", &["cat", "/proc/net/fib_trie"])?;
    let is_host = |word: &&str| word.strip_prefix("192.168.50.").is_some_and(|n| matches!(n.parse(), Ok(1..=254_u8)));
    let address = table.split_whitespace().find(is_host).with_context(|| format!("no address of the pool: {table}"))?;
    Ok(address.to_owned())
}

/// Only the functions lead to the pool's subnet.
fn talk(pair: &Context) -> Result<()> {
    let url = format!("http://{}:8080/", address(pair)?);
    until(pair, "an answer over the functions", || contains(&exec(pair, "near", &["get", &url])?, "far"))
}

fn changes_are_refused(pair: &Context) -> Result<()> {
    let node = worker(pair);
    for (pointer, value, field) in [
        ("/0/count", json!(5), "count"),
        ("/0/vlan", json!(101), "vlan"),
        ("/0/functions/0/mac", json!("02:00:00:00:01:01"), "mac"),
        ("/0/functions/0", json!({"number": 0, "mac": mac(node), "driver": "vfio-pci"}), "driver"),
        ("", json!([]), "count"),
    ] {
        let error = change(pair, pointer, value).err().with_context(|| format!("a change of {field} was accepted"))?;
        let expected = format!("{field} cannot change while function 0 ({FAST}) is held by ResourceClaim default/far");
        contains(&format!("{error:#}"), &expected)?;
    }
    Ok(())
}

/// Gives the worker its first entries, with the part at a JSON pointer replaced.
fn change(pair: &Context, pointer: &str, value: Value) -> Result<String> {
    let mut entries = entries(worker(pair));
    *entries.pointer_mut(pointer).context("no such field")? = value;
    let mut config: Value = serde_json::from_slice(&std::fs::read(pair.cluster.machine_config(worker(pair)))?)?;
    config["machine"]["devices"]["sriov"] = entries;
    let file = pair.cluster.folder.join("changed.json");
    qemu::cluster::write_secret(&file, config.to_string().as_bytes())?;
    pair.cortenctl_on(worker(pair), &["apply-config", "-f", &file.display().to_string()])
}

fn restart_touches_nothing(pair: &Context) -> Result<()> {
    let node = worker(pair);
    let count = || {
        let log = pair.cortenctl_on(node, &["logs", "machined"])?;
        anyhow::Ok((log.matches("stage=\"sriov\"").count(), log.matches(&format!("device {CARD}: ")).count()))
    };
    let (passes, steps) = count()?;
    pair.cortenctl_on(node, &["services", "restart", "machined"])?;
    until(pair, "machined's restart", || {
        ensure!(count()?.0 > passes, "its log has no further pass over the cards");
        Ok(())
    })?;
    ensure!(steps > 0 && count()?.1 == steps, "machined has touched the card again");
    Ok(())
}

pub fn for_vfio(pair: &Context) -> Result<()> {
    let node = worker(pair);
    create_pod(pair, "vfio", node, "vfio", Ask::Resource(1))?;
    wait_for_pods(pair)?;
    let group = device(pair, node, VFIO)?.device.iommu_group.context("no IOMMU group")?;
    exec(pair, "vfio", &["stat", "/dev/vfio/vfio", &format!("/dev/vfio/{group}")])?;
    has_only_nodes_of(pair, "vfio", node, VFIO)?;
    contains(&exec(pair, "vfio", &["env"])?, &format!("PCIDEVICE_CORTEN_DEV_VFIO={VFIO}"))?;
    remove_pods(pair)
}

/// The functions of a card are offered only while it has a carrier.
pub fn without_carrier(pair: &Context) -> Result<()> {
    let node = worker(pair);
    let set_cable = |cut| Qemu::link(&pair.cluster, node, 1, Some(Faults { cut, ..Faults::default() }));
    set_cable(true)?;
    let noticed =
        ["fast", "sriov", "vfio"].into_iter().try_for_each(|class| wait_for_allocatable(pair, node, class, 0));
    let function = device(pair, node, FAST);
    // Before any failure is returned, because later steps need the cable.
    set_cable(false)?;
    noticed?;
    let problem = function?.device.problem.context("the function is listed as healthy")?;
    contains(&problem.reason, &format!("its physical function {CARD} has no carrier"))?;
    for (class, count) in [("fast", 1), ("sriov", 2), ("vfio", 1)] {
        wait_for_allocatable(pair, node, class, count)?;
    }
    let card = device(pair, node, CARD)?.device;
    let has_link = card.interfaces.iter().any(|interface| interface.carrier == Some(true));
    ensure!(has_link && card.problem.is_none(), "{card:?}");
    Ok(())
}

pub fn on_new_card(pair: &Context) -> Result<()> {
    let node = worker(pair);
    let (slot, address) = NEW_CARD;
    let has_functions = |drivers: &[&str]| {
        until(pair, &format!("functions with {drivers:?}"), || {
            let card = Some(device(pair, node, address)?.device.name);
            let functions = devices(pair, node)?.into_iter().filter(|status| status.device.parent == card);
            let found: Vec<String> = functions.map(|status| status.device.driver.unwrap_or_default()).collect();
            ensure!(found == drivers, "they have {found:?}");
            Ok(())
        })
    };
    Qemu::plug(&pair.cluster, node, slot, Expansion::Igb)?;
    has_functions(&["igbvf", "igbvf"])?;
    wait_for_allocatable(pair, node, "sriov", 4)?;
    let entry =
        |count: u16| json!({"selector": format!("address == '{address}'"), "count": count, "driver": "vfio-pci"});
    change(pair, "/1", entry(1))?;
    has_functions(&["vfio-pci"])?;
    let too_many = format!("machine.devices.sriov[1]: device {address}: count is 8, but it can have only 7 functions");
    contains(&change(pair, "/1", entry(8))?, &too_many)?;
    until(pair, "the machine's event", || contains(&pair.cortenctl_on(node, &["events"])?, &too_many))?;
    change(pair, "/1/count", json!(1))?;
    has_functions(&["igbvf"])?;
    change(pair, "", json!([entries(node)[0]]))?;
    has_functions(&[])
}

/// The pod keeps its allocation through the reboot, and gets the function that is made anew.
pub fn after_reboot(pair: &Context) -> Result<()> {
    let node = worker(pair);
    create_pod(pair, "near", pair.node(), "fast", Ask::Annotation)?;
    create_pod(pair, "far", node, "fast", Ask::Annotation)?;
    wait_for_pods(pair)?;
    let boot = || pair.kubectl(&format!("get node {} -o jsonpath={{.status.nodeInfo.bootID}}", node.name));
    let before = boot()?;
    Qemu::reset(&pair.cluster, node)?;
    pair.eventually("another boot", || {
        ensure!(boot()? != before, "still boot {before}");
        Ok(())
    })?;
    for (class, count) in [("fast", 1), ("sriov", 2), ("vfio", 1)] {
        wait_for_allocatable(pair, node, class, count)?;
    }
    until(pair, "the pod's interface", || {
        contains(&exec(pair, "far", &["cat", "/sys/class/net/net1/address"])?, &mac(node))
    })?;
    talk(pair)
}
