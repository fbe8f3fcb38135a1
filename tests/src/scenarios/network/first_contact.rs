//! A machine on a network without DHCP gets an address before it has a configuration, and keeps that address.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use disk_layout::{ESP, Table, esp};
use qemu::drivers::Qemu;
use qemu::drivers::namespace::{self, BRIDGE_ADDRESS};
use qemu::hardware::{Boot, Card, VIRTIO_CARD};
use qemu::kubectl::output;
use qemu::{Cluster, Hardware, Size, up};
use serde_json::{Value, json};

use super::links;
use crate::context::Context;
use crate::scenarios::boot::flash::switch_off;
use crate::scenarios::boot::install::install;
use crate::scenarios::config::apply::contains;

/// Kernel arguments give the machine a /32 address, so it answers only if its off-link gateway works.
pub fn from_kernel_arguments(context: &Context) -> Result<()> {
    context.on_cluster("e2econtact", Size::from(1), |machine| {
        let node = machine.node();
        machine.patch_configs(&json!({"machine": {"network": {"interfaces": null}}}))?;
        // The driver puts this text after `corten.config=`. The missing file leads to maintenance mode.
        let arguments = format!("/nonexistent ip={}::{BRIDGE_ADDRESS}:32::eth0:none", node.address);
        let with_arguments = Cluster { config_argument: Some(arguments), ..machine.cluster.clone() };
        up::power_on(&with_arguments, &machine.artifacts, Instant::now())?;
        up::wait_for_maintenance(&machine.cluster, &machine.artifacts, Instant::now())?;
        contains(&machine.console(), "initial network from kernel arguments")?;
        configure(machine)?;

        // The next boot has no such arguments.
        machine.driver().power_off(&machine.cluster, node)?;
        machine.boot_again()?;
        let namespace = namespace::node_namespace(&machine.cluster, node);
        contains(&namespace::ip(&namespace, "address show eth0")?, &format!("{}/32", node.address))?;
        let routes = namespace::ip(&namespace, "route show default")?;
        ensure!(routes.contains(&format!("via {BRIDGE_ADDRESS} dev eth0")), "no default route: {routes}");
        Ok(())
    })
}

/// The machine API is reachable only through the bond's lease. The links outlast the first configuration.
pub fn through_bond(context: &Context) -> Result<()> {
    let hardware = Hardware { cards: vec![Card::new(VIRTIO_CARD); 2], ..Hardware::default() };
    context.on_machine("e2ebond", &hardware, |machine| {
        let links = "bond=bond0:eth0,eth1:mode=active-backup,primary=eth0 vlan=vlan100:bond0";
        let addresses = "ip=bond0:dhcp ip=[fd00:100::5]:::64::vlan100:none";
        let arguments = format!("/nonexistent {links} {addresses}");
        let with_arguments = Cluster { config_argument: Some(arguments), ..machine.cluster.clone() };
        up::power_on(&with_arguments, &machine.artifacts, Instant::now())?;
        up::wait_for_maintenance(&machine.cluster, &machine.artifacts, Instant::now())?;
        let expected = [
            ("eth0", "master", "bond0"),
            ("eth1", "master", "bond0"),
            ("bond0", "addresses", "10.0.2.15/24"),
            ("bond0.100", "addresses", "fd00:100::5/64"),
        ];
        configure(machine)?;
        links::expect(machine, &expected)?;

        // The next boot has no such arguments.
        switch_off(machine)?;
        machine.boot_again()?;
        links::expect(machine, &expected).map(drop)
    })
}

/// The machine boots the ISO, gets its address from the form on its display, and still has it after the installation.
/// It keeps that address on the same card when another card is added, which the kernel finds first because it is on the
/// root bus.
pub fn from_form(context: &Context) -> Result<()> {
    let first = Card::new(VIRTIO_CARD).in_slot();
    let hardware = Hardware { boot: Boot::Cd, cards: vec![first.clone()], maintenance: true, ..Hardware::default() };
    context.on_machine("e2eform", &hardware, |machine| {
        up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;
        fill_in_form(machine)?;
        install(machine, &["--serial", "disk0"])?;
        contains(&machine.console(), "initial network from the installation")?;
        let before = addressed_card(machine, &["--insecure"])?;
        ensure!(esp_has_network(machine)?, "the ESP lacks the initial network");
        configure(machine)?;

        switch_off(machine)?;
        ensure!(!esp_has_network(machine)?, "the ESP of a configured machine still has the initial network");
        let mut cluster = machine.cluster.clone();
        cluster.equip(&Hardware { cards: vec![first, Card::new(VIRTIO_CARD)], ..hardware.clone() })?;
        up::power_on(&cluster, &machine.artifacts, Instant::now())?;
        machine.eventually("the card's old name", || contains(&machine.console(), "renamed eth1 to eth0"))?;
        up::wait_until_ready(&cluster, &machine.artifacts, Instant::now())?;
        let after = addressed_card(machine, &[])?;
        ensure!(after["name"] == "eth0" && after["mac"] == before["mac"], "{before} has become {after}");
        Ok(())
    })
}

/// Types the answers, several times if necessary. The dashboard takes the display once, shortly after the boot, and the
/// keys that follow are lost. Ctrl+D cancels a form that was left unfinished.
fn fill_in_form(machine: &Context) -> Result<()> {
    let press = |key: &str| Qemu::press_key(&machine.cluster, machine.node(), key);
    for _ in 0..3 {
        press("alt-f3")?;
        for character in "\nnetwork\neth0\n\n10.0.2.15/32\n10.0.2.2\n10.0.2.3\n".chars() {
            match character {
                '\n' => press("ret")?,
                '.' => press("dot")?,
                '/' => press("slash")?,
                other => press(&other.to_string())?,
            }
        }
        let is_accepted = || contains(&machine.console(), "initial network from console form");
        if machine.within(Duration::from_secs(30), "the form's settings", is_accepted).is_ok() {
            return Ok(());
        }
        // Ctrl+D works only on an empty line, so Ctrl+U erases what was typed.
        for key in ["alt-f3", "ctrl-u", "ctrl-d"] {
            press(key)?;
        }
    }
    bail!("the machine did not accept the form")
}

fn esp_has_network(machine: &Context) -> Result<bool> {
    let offset = Table::image().find(ESP).context("an ESP")?.start;
    let drive = format!("{}@@{offset}", machine.cluster.disk_image(machine.node(), 0).display());
    Ok(output(Command::new("mdir").args(["-i", &drive, "-b", "::/"]))?.contains(esp::INITIAL_NETWORK))
}

/// Returns the link that has the address from the form. DHCP would have given it the prefix /24. `options` are passed
/// to cortenctl.
fn addressed_card(machine: &Context, options: &[&str]) -> Result<Value> {
    let arguments = [&["links", "-o", "json"], options].concat();
    let links: Vec<Value> = serde_json::from_str(&machine.cortenctl_on(machine.node(), &arguments)?)?;
    let has_address = |link: &&Value| link["addresses"].as_str().is_some_and(|list| list.contains("10.0.2.15/32"));
    links.iter().find(has_address).cloned().with_context(|| format!("no link has the address: {links:#?}"))
}

/// Applies the generated configuration in maintenance mode, and waits for a Ready Node.
fn configure(machine: &Context) -> Result<()> {
    let arguments = up::apply_config_arguments(&machine.cluster, machine.node());
    machine.cortenctl(&arguments.iter().map(String::as_str).collect::<Vec<_>>())?;
    up::wait_until_ready(&machine.cluster, &machine.artifacts, Instant::now())
}
