//! With SeaBIOS, a machine installs itself from the ISO, takes kernel arguments, is upgraded and rolled back, and
//! survives an image that panics. The raw image and the ISO on a stick boot too.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use qemu::hardware::Boot;
use qemu::{Hardware, up};
use serde_json::json;

use super::flash::{node_status, root_is_verified};
use super::install::{configure, install, shows};
use super::upgrade::{self, images::Images};
use crate::context::Context;
use crate::scenarios::config::apply::contains;

const CLUSTER: &str = "e2ebios";
const INSTALLED: &str = "Corten without data, boot medium";

pub fn run(context: &Context) -> Result<()> {
    let hardware =
        |boot| Hardware { boot, legacy_bios: true, maintenance: true, watchdog: true, ..Hardware::default() };
    // Build the media once for all machines.
    let artifacts = context.artifacts.for_hardware(&hardware(Boot::Disk))?;
    let context = Context { cluster: context.cluster.clone(), artifacts };
    for (boot, contents) in [(Boot::Disk, INSTALLED), (Boot::Usb, "blank")] {
        println!("  booting from {boot:?}");
        // SeaBIOS tries only one hard disk, and a stick counts as one.
        let hardware = Hardware { prefers_medium: true, ..hardware(boot) };
        let outcome = context.on_machine(CLUSTER, &hardware, |machine| {
            up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;
            shows(machine, "disk0", contents)
        });
        outcome.with_context(|| format!("boot from {boot:?}"))?;
    }
    println!("  installing from a CD");
    context.on_machine(CLUSTER, &hardware(Boot::Cd), |machine| {
        up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;
        install(machine, &["--serial", "disk0"])?;
        shows(machine, "disk0", INSTALLED)?;
        configure(machine)?;
        root_is_verified(machine)?;
        // Other machines get these two from the host. They make the remaining boots faster.
        reboot_with_arguments(machine, &["corten.emulated", "tsc=reliable"])?;
        contains(&machine.console(), "emulated CPU: ")?;
        let images = Images::new(machine)?;
        images.trust()?;
        upgrade::there_and_back_with(machine, &images)?;
        let trials = machine.console().matches("the software watchdog resets the machine in").count();
        ensure!(trials == 2, "the upgrade and the rollback should be the only trials, but there were {trials}");
        upgrade::rollback::survives_a_panic(machine, &images)
    })
}

/// Replaces `machine.kernel.args`, and waits until the machine is Ready with them.
pub(super) fn reboot_with_arguments(machine: &Context, arguments: &[&str]) -> Result<()> {
    println!("  rebooting with {arguments:?}");
    let before = node_status(machine, "nodeInfo.bootID")?;
    let start = Instant::now();
    let patch = json!({"machine": {"kernel": {"args": arguments}}}).to_string();
    machine.cortenctl(&["patch", "-p", &patch, "--mode", "reboot"])?;
    machine.eventually("another boot", || {
        ensure!(node_status(machine, "nodeInfo.bootID")? != before, "still boot {before}");
        Ok(())
    })?;
    up::wait_until_ready(&machine.cluster, &machine.artifacts, start)?;
    machine.cortenctl(&["health", "--wait", "2m"])?;
    contains(&machine.cortenctl(&["boot-report"])?, " in effect")
}
