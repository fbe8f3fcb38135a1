//! A machine refuses images that its owner has not signed, upgrades to one that is signed, and rolls back on request.

pub mod batches;
pub mod by_file;
pub mod cluster;
pub mod cuts;
pub mod earlier;
mod earlier_build;
pub mod images;
pub mod level;
pub mod loader;
pub mod resources;
pub mod rollback;
pub mod server;
pub mod worker;

use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use disk_layout::{ESP, Table};
use qemu::hardware::Boot;
use qemu::kubectl::output;
use qemu::{Hardware, up};
use serde_json::json;

use super::flash::node_status;
use super::layers::Site;
use crate::context::Context;
use crate::scenarios::pods::workload;
use images::Images;

const CLUSTER: &str = "e2eupgrade";

fn hardware() -> Hardware {
    Hardware { boot: Boot::Disk, watchdog: true, ..Hardware::default() }
}

pub fn run(context: &Context) -> Result<()> {
    context.on_machine(CLUSTER, &hardware(), |machine| {
        up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;
        machine.prepare()?;
        workload::bring_up(machine)?;
        let images = Images::new(machine)?;
        let newer = images.sign("newer", &images.of_version(9)?)?;
        fails(machine, &["upgrade", "--image", &newer], "cortenctl gen upgrade-key")?;
        images.trust()?;
        refusals(machine, &images, &newer)?;

        println!("  upgrading from a file");
        passes(machine, &["upgrade", "--image", &newer], "b")?;
        has_slots(machine, "corten-a+0.efi corten-b.efi")?;
        for line in ["the software watchdog resets the machine in", "hardware watchdog: armed"] {
            ensure!(machine.console().matches(line).count() == 1, "the console should say once: {line}");
        }
        workload::comes_back(machine)?;
        let again = machine.cortenctl(&["upgrade", "--image", &newer])?;
        ensure!(again.contains("runs this image already"), "the same upgrade again says:\n{again}");

        println!("  rolling back to the lower version");
        passes(machine, &["rollback"], "a")?;
        has_slots(machine, "corten-a.efi corten-b+0.efi")?;

        println!("  upgrading from a registry");
        let endpoint = server::registry(&images.oci(&newer)?)?;
        let mirror = json!({"images.invalid": {"endpoints": [endpoint], "skipFallback": true}});
        machine.cortenctl(&["patch", "-p", &json!({"machine": {"registries": {"mirrors": mirror}}}).to_string()])?;
        passes(machine, &["upgrade", "--image", "oci://images.invalid/corten:1"], "b")?;
        workload::comes_back(machine)?;
        mounts_released_layer(machine)
    })
}

/// No other scenario of a release uses its layer, or the manifest of that layer.
fn mounts_released_layer(machine: &Context) -> Result<()> {
    let Some(release) = machine.artifacts.release() else { return Ok(()) };
    println!("  adding the layer storage of the release");
    let site = Site::open(machine)?;
    let layers = [("storage", site.publish_storage_of(release)?)];
    site.configure(&layers)?;
    site.all_are_mounted(&layers)
}

/// Upgrades and rolls back, in two boots. What each system has stored comes back from the disk alone.
pub fn there_and_back(machine: &Context) -> Result<()> {
    let images = Images::new(machine)?;
    images.trust()?;
    there_and_back_with(machine, &images)
}

/// Like [`there_and_back`], on a machine that already trusts the key of `images`.
pub fn there_and_back_with(machine: &Context, images: &Images) -> Result<()> {
    let newer = images.sign("newer", &images.of_version(9)?)?;
    let steps: [(&[&str], &str, &str); 2] = [
        (&["upgrade", "--image", &newer], "b", "corten-a+0.efi corten-b.efi"),
        (&["rollback"], "a", "corten-a.efi corten-b+0.efi"),
    ];
    for (arguments, slot, files) in steps {
        println!("  {} to slot {slot}", arguments[0]);
        machine.kubectl(&format!("create configmap before-{slot}"))?;
        let before = node_status(machine, "nodeInfo.bootID")?;
        let start = Instant::now();
        passes(machine, arguments, slot)?;
        has_slots(machine, files)?;
        machine.eventually("another boot", || {
            ensure!(node_status(machine, "nodeInfo.bootID")? != before, "still boot {before}");
            Ok(())
        })?;
        up::wait_until_ready(&machine.cluster, &machine.artifacts, start)?;
    }
    machine.kubectl("get configmap before-a before-b").map(drop)
}

fn refusals(machine: &Context, images: &Images, good: &str) -> Result<()> {
    println!("  a broken signature, a flipped byte, and no way back");
    fails(machine, &["rollback"], "nothing to roll back to")?;
    fails(machine, &["upgrade", "--cluster", "--image", good], "--allow-outage")?;
    let mut bytes = images.of_version(8)?;
    let bad = images.sign("bad", &bytes)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&bad, &bytes)?;
    for image in [bad.clone(), server::files(&bad)?] {
        fails(machine, &["upgrade", "--image", &image], "does not have the size and SHA-256")?;
    }
    fails(machine, &["upgrade", "--image", &bad, "--dry-run"], "does not have the size and SHA-256")?;
    bytes[middle] ^= 1;
    std::fs::write(&bad, &bytes)?;
    let manifest = format!("{bad}.manifest");
    std::fs::write(&manifest, std::fs::read_to_string(&manifest)?.replace("\"8.", "\"7."))?;
    fails(machine, &["upgrade", "--image", &bad], "no valid signature")?;
    let one_way = images.sign("bad", &images.with_digit("CORTEN_OLDEST_READER=", 9)?)?;
    fails(machine, &["upgrade", "--image", &one_way], "--no-way-back")?;
    machine.cortenctl(&["upgrade", "--image", &one_way, "--no-way-back", "--dry-run"])?;
    has_slots(machine, "corten-a.efi")
}

/// Under Secure Boot, a manifest does not make up for the signature that the firmware needs.
pub fn refuses_unsigned_image(machine: &Context) -> Result<()> {
    println!("  upgrading to an unsigned image");
    let images = Images::new(machine)?;
    images.trust()?;
    let file = machine.cluster.folder.join("unsigned.efi");
    std::fs::write(&file, std::fs::read(&machine.artifacts.uefi()?.media.uki)?)?;
    output(Command::new("sbattach").arg("--remove").arg(&file))?;
    let image = images.sign("unsigned", &std::fs::read(&file)?)?;
    fails(machine, &["upgrade", "--image", &image], "is not signed, but Secure Boot is on")?;
    has_slots(machine, "corten-a.efi")
}

/// Runs an upgrade or a rollback, which must end with this slot marked good and the watchdogs stopped.
fn passes(machine: &Context, arguments: &[&str], slot: &str) -> Result<()> {
    let said = machine.cortenctl(arguments)?;
    ensure!(said.contains(&format!("in slot {slot} is marked good")), "{arguments:?} says:\n{said}");
    let events = machine.cortenctl(&["events"])?;
    ensure!(events.contains("is marked good") && !events.contains("a watchdog may reset"), "the events:\n{events}");
    Ok(())
}

/// Returns the flags with which cortenctl's checks reach the API servers from this host.
pub fn api_servers(cluster: &Context) -> Vec<String> {
    cluster.cluster.control_planes().map(|node| format!("--api-server=127.0.0.1:{}", node.kubernetes_port)).collect()
}

fn fails(machine: &Context, arguments: &[&str], reason: &str) -> Result<()> {
    match machine.cortenctl(arguments) {
        Ok(said) => anyhow::bail!("{arguments:?} should have failed, but says:\n{said}"),
        Err(error) if format!("{error:#}").contains(reason) => Ok(()),
        Err(error) => Err(error.context(format!("expected {reason:?}"))),
    }
}

/// Compares the files of the slots with what the machine has flushed to its disk.
fn has_slots(machine: &Context, expected: &str) -> Result<()> {
    let offset = Table::image().find(ESP).context("an ESP")?.start;
    let drive = format!("{}@@{offset}", machine.cluster.disk_image(machine.node(), 0).display());
    let list = output(Command::new("mdir").args(["-i", &drive, "-b", "::/EFI/Linux"]))?.to_lowercase();
    let mut files: Vec<&str> = list.lines().filter_map(|path| path.rsplit('/').next()).collect();
    files.retain(|name| name.ends_with(".efi"));
    files.sort_unstable();
    ensure!(files.join(" ") == expected, "the slots should be {expected}:\n{list}");
    Ok(())
}
