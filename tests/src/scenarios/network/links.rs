//! An administrator looks at the cards of a machine in maintenance mode, builds bonds, VLANs and a bridge on them, and
//! takes those apart again on the running machine.

use std::fs;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use qemu::hardware::{Card, VIRTIO_CARD};
use qemu::{Hardware, up};
use serde_json::{Value, json};

use crate::context::Context;

const CLUSTER: &str = "e2elinks";

pub fn run(context: &Context) -> Result<()> {
    let hardware = Hardware { cards: vec![Card::new(VIRTIO_CARD); 3], maintenance: true, ..Hardware::default() };
    context.on_machine(CLUSTER, &hardware, |machine| {
        up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;
        let cards = links(machine, &["--insecure"])?;
        let first = cards.iter().find(|link| has(link, "addresses", "10.0.2.15/24")).context("the first card")?;
        ensure!(first["driver"] == "virtio_net" && has(first, "busPath", "0000:00:"), "{first}");
        build(machine, first)?;
        take_apart(machine, first)
    })
}

fn build(machine: &Context, first: &Value) -> Result<()> {
    let name = first["name"].as_str().context("the card's name")?;
    let interfaces = json!([
        {
            "interface": "bond0",
            "bond": {"mode": "active-backup", "deviceSelectors": [{"hardwareAddr": first["mac"]}], "primary": name},
            "dhcp": true,
            "vlans": [{"vlanId": 7, "addresses": ["fd00:7::5/64"]}, {"vlanId": 8}],
        },
        {"interface": "br0", "bridge": {"interfaces": ["bond0.8"]}, "addresses": ["192.0.2.5/24"]},
        {
            "interface": "bond1",
            "mtu": 9000,
            "bond": {
                "mode": "802.3ad",
                "lacpRate": "fast",
                "xmitHashPolicy": "layer3+4",
                "deviceSelectors": [{"driver": "virtio*"}],
            },
        },
    ]);
    apply(machine, interfaces, &["--insecure"])?;
    // The machine API is reachable only through the bond's lease. QEMU's router advertises fec0::/64.
    let found = expect(
        machine,
        &[
            (name, "master", "bond0"),
            ("bond0", "addresses", "10.0.2.15/24"),
            ("bond0", "addresses", "fec0::"),
            ("bond0.7", "addresses", "fd00:7::5/64"),
            ("bond0.8", "master", "br0"),
            ("br0", "addresses", "192.0.2.5/24"),
        ],
    )?;
    let members = found.iter().filter(|link| link["master"] == "bond1" && link["mtu"] == 9000);
    ensure!(members.count() == 2, "bond1 lacks members: {found:#?}");
    ensure!(!machine.console().contains("network: "), "the console reports a problem");
    Ok(())
}

fn take_apart(machine: &Context, first: &Value) -> Result<()> {
    let name = first["name"].as_str().context("the card's name")?;
    apply(machine, json!([{"deviceSelector": {"busPath": first["busPath"]}, "dhcp": true}]), &[])?;
    let found = expect(machine, &[(name, "addresses", "10.0.2.15/24"), (name, "addresses", "fec0::")])?;
    for link in found.iter().filter(|link| link["name"] != "lo" && link["name"] != name) {
        ensure!(link["type"] == "ethernet" && link["state"] == "down" && link["mtu"] == 1500, "left over: {link}");
    }
    Ok(())
}

fn apply(machine: &Context, interfaces: Value, flags: &[&str]) -> Result<()> {
    let file = machine.cluster.machine_config(machine.node());
    let mut config: Value = serde_json::from_slice(&fs::read(&file)?)?;
    config["machine"]["network"]["interfaces"] = interfaces;
    config["machine"]["kubelet"]["nodeIP"] = "10.0.2.15".into();
    fs::write(&file, config.to_string())?;
    let node = machine.node().machine_endpoint();
    let file = file.display().to_string();
    machine.cortenctl(&[&["-n", &node, "apply-config", "-f", &file], flags].concat()).map(drop)
}

/// Waits until each named link has a field that contains a text, and returns all links.
pub(super) fn expect(machine: &Context, expected: &[(&str, &str, &str)]) -> Result<Vec<Value>> {
    let mut found = Vec::new();
    machine.eventually("the links", || {
        found = links(machine, &[])?;
        for (name, field, text) in expected {
            let is_there = found.iter().any(|link| link["name"] == *name && has(link, field, text));
            ensure!(is_there, "{name} lacks {text} in {field}: {found:#?}");
        }
        Ok(())
    })?;
    Ok(found)
}

fn links(machine: &Context, flags: &[&str]) -> Result<Vec<Value>> {
    let node = machine.node().machine_endpoint();
    Ok(serde_json::from_str(&machine.cortenctl(&[&["-n", &node, "links", "-o", "json"], flags].concat())?)?)
}

fn has(link: &Value, field: &str, text: &str) -> bool {
    link[field].as_str().is_some_and(|value| value.contains(text))
}
