//! The chain of trust: firmware verifies the loader and the image, and the kernel its root file system and modules.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use disk_layout::{ESP, Table, esp};
use qemu::drivers::Qemu;
use qemu::hardware::Boot;
use qemu::kubectl::output;
use qemu::wait::Deadline;
use qemu::{Hardware, up};
use serde_json::json;

use crate::context::Context;
use crate::scenarios::boot::flash::{root_is_verified, switch_off};
use crate::scenarios::config::apply::{contains, refused};
use crate::scenarios::disks::volumes::{gen_addon, patch};
use crate::scenarios::operations::inspect::rows;

const ARGUMENT: &str = "hugepages=2";
/// Time for the firmware or the kernel to refuse an image.
const REFUSAL_LIMIT: Duration = Duration::from_secs(120);
/// Any module that the image stores decompressed.
const MODULE: &str = "usr/lib/modules/corten/kernel/net/netfilter/nft_hash.ko";

/// The machine enrolls its keys from the ISO and installs itself, so the second boot is that of the copied loader.
pub fn run(context: &Context) -> Result<()> {
    let hardware = Hardware { boot: Boot::Cd, secure_boot: true, ..Hardware::default() };
    context.on_machine("e2esecure", &hardware, |machine| {
        println!("  enrolling the keys and installing from the ISO");
        up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;
        contains(&machine.console(), "keys successfully enrolled")?;
        let version = rows(machine, "version")?;
        ensure!(version.first().is_some_and(|row| row["secureboot"] == "on"), "version says {version:?}");
        machine.prepare()?;
        add_signed_argument(machine)?;

        println!("  booting from the disk alone");
        switch_off(machine)?;
        let mut cluster = machine.cluster.clone();
        cluster.equip(&Hardware { boot: Boot::Disk, ..hardware.clone() })?;
        let machine = &Context { cluster, artifacts: machine.artifacts.clone() };
        machine.boot_again()?;
        root_is_verified(machine)?;
        kernel_is_locked_down(machine)?;
        crate::scenarios::boot::upgrade::refuses_unsigned_image(machine)?;
        switch_off(machine)?;
        other_images_are_refused(machine)
    })
}

fn add_signed_argument(machine: &Context) -> Result<()> {
    println!("  adding a kernel argument");
    refused(patch(machine, &json!({"kernel": {"args": [ARGUMENT]}}), &["--dry-run"]), "Secure Boot is on")?;
    let addon = gen_addon(machine, &[ARGUMENT])?;
    machine.artifacts.image.secure_boot.as_ref().context("the image is not signed")?.sign(&addon)?;
    let kernel = json!({"kernel": {"args": [ARGUMENT], "signedAddon": STANDARD.encode(fs::read(addon)?)}});
    patch(machine, &kernel, &["--mode", "staged"]).map(drop)
}

fn kernel_is_locked_down(machine: &Context) -> Result<()> {
    println!("  checking arguments, lockdown and module signatures");
    let signed = fs::read(machine.artifacts.image.root_folder.join(MODULE)).context(MODULE)?;
    // Without its last byte, the marker of the signature is not found.
    let modules = [&signed[..], &signed[..signed.len() - 1]].map(|module| STANDARD.encode(module));
    let index = json!({
        "modules.dep": "signed.ko:\nunsigned.ko:\n", "modules.alias": "", "modules.softdep": "", "modules.builtin": "",
    });
    let files = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "modules"},
        "data": index, "binaryData": {"signed.ko": modules[0], "unsigned.ko": modules[1]},
    });
    machine.create_raw("/api/v1/namespaces/default/configmaps", &files.to_string())?;
    let pod =
        crate::scenarios::boot::modules::pod(json!({"configMap": {"name": "modules"}}), "/usr/lib/modules/corten");
    machine.eventually("the default service account", || machine.apply(&pod).map(drop))?;
    machine.kubectl("wait --for=condition=Ready pod/modules --timeout=180s")?;
    let exec = |words: &str| machine.kubectl(&format!("exec modules -- {words}"));
    contains(&exec("/test-web cat /proc/cmdline")?, ARGUMENT)?;
    contains(&exec("/test-web cat /security/lockdown")?, "[integrity]")?;
    exec("/host/modprobe signed")?;
    refused(exec("/host/modprobe unsigned"), "Key was rejected by service")?;
    contains(&machine.cortenctl(&["dmesg"])?, "Secure boot enabled")?;
    machine.kubectl("delete pod modules --now").map(drop)
}

fn other_images_are_refused(machine: &Context) -> Result<()> {
    let signed = fs::read(&machine.artifacts.uefi()?.media.uki)?;
    let file = machine.cluster.folder.join("image.efi");
    let copy_out = |name: &str| output(mcopy(machine)?.arg(format!("::{name}")).arg(&file));
    esp::KEYS.iter().try_for_each(|name| copy_out(name).map(drop))?;
    copy_out(esp::SLOT_A)?;
    ensure!(fs::read(&file)? == signed, "the installed image differs from the signed one");
    output(Command::new("sbattach").arg("--remove").arg(&file))?;
    for (kind, image) in [("unsigned", fs::read(&file)?), ("altered", altered(signed)?)] {
        println!("  booting an {kind} image");
        boot_until(machine, &image, "Access denied")?;
    }
    Ok(())
}

/// Without Secure Boot, dm-verity alone notices a change of the root image.
pub fn verity(context: &Context) -> Result<()> {
    context.on_machine("e2everity", &Hardware { boot: Boot::Disk, ..Hardware::default() }, |machine| {
        println!("  booting an image with a flipped bit");
        Qemu::assemble(&machine.cluster, machine.node(), &machine.artifacts)?;
        machine.driver().prepare(&machine.cluster, &machine.artifacts)?;
        let image = altered(fs::read(&machine.artifacts.uefi()?.media.uki)?)?;
        boot_until(machine, &image, "Kernel panic - not syncing: dm-verity device corrupted")
    })
}

/// Flips a bit in the creation time of the root file system, which squashfs itself would never notice.
pub fn altered(mut uki: Vec<u8>) -> Result<Vec<u8>> {
    // The name in the cpio archive, its padding, and the magic number of squashfs.
    let start = b"root.img\0\0hsqs";
    let at = uki.windows(start.len()).position(|bytes| bytes == start).context("the UKI has no root image")?;
    uki[at + start.len() + 4] ^= 1;
    Ok(uki)
}

/// Boots `image` from the first slot until the console shows `refusal`, and cuts the power.
fn boot_until(machine: &Context, image: &[u8], refusal: &str) -> Result<()> {
    let file = machine.cluster.folder.join("image.efi");
    fs::write(&file, image)?;
    output(mcopy(machine)?.arg(&file).arg(format!("::{}", esp::SLOT_A)))?;
    let count = |text: &str| machine.console().matches(text).count();
    let refusals = count(refusal);
    let boots = count("boot done");
    machine.driver().power_on(&machine.cluster, machine.node(), &machine.artifacts)?;
    Deadline::after(REFUSAL_LIMIT).until(refusal, || {
        ensure!(count("boot done") == boots, "the image has booted");
        Ok((count(refusal) > refusals).then_some(()))
    })?;
    machine.driver().power_off(&machine.cluster, machine.node())
}

/// Returns a command that copies to or from the ESP of a machine that is off, replacing the target.
fn mcopy(machine: &Context) -> Result<Command> {
    let offset = Table::image().find(ESP).context("an ESP")?.start;
    let drive = format!("{}@@{offset}", machine.cluster.disk_image(machine.node(), 0).display());
    let mut command = Command::new("mcopy");
    command.args(["-o", "-n", "-i", &drive]);
    Ok(command)
}
