//! A disk with a copy of the raw image becomes a Ready node, is upgraded and rolled back. A second disk with foreign
//! data stays as it was, and the shutdown leaves DATA clean.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use apimachinery::quantity::Quantity;
use disk_layout::{MIB, Table};
use qemu::drivers::Qemu;
use qemu::hardware::{Boot, Controller, Disk};
use qemu::{Hardware, up};

use super::upgrade;
use crate::context::Context;
use crate::scenarios::disks::data;
use crate::scenarios::operations::inspect;
use crate::support::digest;

const SYSTEM: Disk = Disk { bytes: 8 << 30, ..Disk::new(Controller::Virtio) };
/// Large enough to be mistaken for a system disk.
const FOREIGN: Disk = Disk { bytes: 4 << 30, ..Disk::new(Controller::Virtio) };

pub fn run(context: &Context) -> Result<()> {
    let disks = vec![SYSTEM, FOREIGN];
    let hardware = Hardware { boot: Boot::Disk, disks, maintenance: true, watchdog: true, ..Hardware::default() };
    context.on_machine("e2eflash", &hardware, |machine| {
        let foreign = machine.cluster.disk_image(machine.node(), 1);
        fill(&foreign)?;
        let before = digest::of_file(&foreign)?;
        configure(machine)?;
        root_is_verified(machine)?;
        upgrade::there_and_back(machine)?;
        switch_off(machine)?;
        ensure!(digest::of_file(&foreign)? == before, "the foreign disk has changed");
        let mut system = File::open(machine.cluster.disk_image(machine.node(), 0))?;
        let table = Table::read(&mut system, 512, SYSTEM.bytes)?.context("the system disk has no partition table")?;
        ensure!(!table.is_image(), "the system disk still has the GUIDs of the raw image");
        data::is_clean_xfs(machine)
    })
}

/// Spreads data over the whole disk. Its start stays zero, like that of a RAID member with metadata at the end.
fn fill(disk: &Path) -> Result<()> {
    let file = File::create(disk)?;
    let stripe = b"foreign data....".repeat(1 << 16);
    for end in (1..=16).map(|part| FOREIGN.bytes / 16 * part) {
        file.write_all_at(&stripe, end - MIB)?;
    }
    Ok(())
}

fn configure(machine: &Context) -> Result<()> {
    let start = Instant::now();
    up::boot(&machine.cluster, &machine.artifacts, start)?;
    let bundle = inspect::bundle(machine, &format!("-n {} --insecure", machine.node().machine_endpoint()))?;
    let has = |file: &str, text: &str| bundle.get(file).is_some_and(|content| content.contains(text));
    ensure!(has("disks.txt", "/dev/vdb") && has("errors.txt", "maintenance mode"), "the support bundle: {bundle:?}");
    let arguments = up::apply_config_arguments(&machine.cluster, machine.node());
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let preview = machine.cortenctl(&[&arguments[..], &["--dry-run"]].concat())?;
    ensure!(preview.contains("would format STATE and DATA on /dev/vda"), "a dry run says: {preview}");
    machine.cortenctl(&arguments)?;
    up::wait_until_ready(&machine.cluster, &machine.artifacts, start)?;
    let capacity = node_status(machine, "capacity.ephemeral-storage")?;
    let bytes = capacity.parse::<Quantity>()?.value();
    ensure!(bytes > 6 << 30, "DATA has not grown to fill the disk: {capacity}");
    Ok(())
}

/// The mapping and its loop device are not mistaken for disks.
pub fn root_is_verified(machine: &Context) -> Result<()> {
    let report = machine.cortenctl(&["boot-report"])?;
    ensure!(report.contains("squashfs on /dev/dm-0, verified by dm-verity"), "the boot report:\n{report}");
    let log = machine.cortenctl(&["dmesg"])?;
    let hash = log.lines().find(|line| line.contains("verity: sha256 using"));
    ensure!(hash.is_some_and(|line| !line.contains("generic")), "not the processor's own SHA-256: {hash:?}");
    let disks = machine.cortenctl(&["disks"])?;
    ensure!(!disks.contains("/dev/dm-") && !disks.contains("/dev/loop"), "the disks:\n{disks}");
    Ok(())
}

/// QEMU flushes all disks when it exits, so any write to them becomes visible.
pub fn switch_off(machine: &Context) -> Result<()> {
    Qemu::press_power_button(&machine.cluster, machine.node())?;
    let off = machine.eventually("a machine that is off", || {
        ensure!(!machine.driver().is_on(&machine.cluster, machine.node()), "it is on");
        Ok(())
    });
    off.map(drop)
}

pub fn node_status(machine: &Context, field: &str) -> Result<String> {
    machine.kubectl(&format!("get node {} --request-timeout=10s -o jsonpath={{.status.{field}}}", machine.node().name))
}
