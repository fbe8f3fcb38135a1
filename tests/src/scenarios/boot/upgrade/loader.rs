//! Under Secure Boot, an upgrade brings its boot loader. One that is torn or does not start costs nothing.

use std::fs;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use disk_layout::{ESP, Table};
use qemu::hardware::Boot;
use qemu::kubectl::output;
use qemu::{Hardware, up};

use super::images::{Images, find, section};
use crate::context::Context;
use crate::scenarios::config::apply::contains;

pub const INSTALLED: &str = "is marked good; its boot loader is installed";

pub fn run(context: &Context) -> Result<()> {
    let hardware = Hardware { boot: Boot::Disk, secure_boot: true, ..Hardware::default() };
    context.on_machine("e2eloader", &hardware, |machine| {
        up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;
        let images = Images::new(machine)?;
        images.trust()?;
        let upgrade = |image: &[u8]| {
            machine.cortenctl(&["upgrade", "--no-drain", "--image", &images.sign_for_secure_boot("next", image)?])
        };
        println!("  a newer loader starts the trial, and is installed");
        let newer = with_newer_loader(machine, images.of_version(8)?)?;
        contains(&upgrade(&newer)?, INSTALLED)?;
        machine.driver().power_off(&machine.cluster, machine.node())?;
        let file = machine.cluster.folder.join("installed.efi").display().to_string();
        let on_esp = format!("::{}", machine.artifacts.image.board.arch.efi.loader);
        let has_newer = || {
            mcopy(machine, &on_esp, &file)?;
            ensure!(fs::read(&file)? == loader_of(&newer)?, "the disk has another loader");
            Ok(())
        };
        has_newer()?;

        println!("  the machine starts with a loader as a power cut leaves it");
        fs::write(&file, [&[0, 0], &loader_of(&newer)?[2..]].concat())?;
        mcopy(machine, &file, &on_esp)?;
        machine.boot_again()?;

        println!("  that one is repaired, and stays when the firmware refuses the next");
        let mut refused = images.of_version(9)?;
        change_loader(&mut refused)?;
        contains(&upgrade(&refused)?, "in slot a is marked good; the previous boot loader stays")?;
        has_newer()
    })
}

/// Gives the image a loader of another version, signed for Secure Boot.
pub fn with_newer_loader(machine: &Context, mut image: Vec<u8>) -> Result<Vec<u8>> {
    change_loader(&mut image)?;
    let file = machine.cluster.folder.join("loader.efi");
    fs::write(&file, loader_of(&image)?)?;
    output(Command::new("sbattach").arg("--remove").arg(&file))?;
    machine.artifacts.image.secure_boot.as_ref().context("the image is not signed")?.sign(&file)?;
    let signed = fs::read(&file)?;
    ensure!(signed.len() == loader_of(&image)?.len(), "the new signature has another size");
    let start = section(&image, pe::LOADER)?;
    image[start..][..signed.len()].copy_from_slice(&signed);
    Ok(image)
}

/// Raises the version of the image's loader, which breaks its signature.
fn change_loader(image: &mut [u8]) -> Result<()> {
    let field = b"VERSION=\"";
    let at = find(image, field, section(image, pe::LOADER)?)?;
    image[at + field.len()] = b'9';
    Ok(())
}

fn loader_of(image: &[u8]) -> Result<&[u8]> {
    pe::Program::parse(image)?.section(pe::LOADER).context("the image has no loader")
}

/// Copies a file to or from the ESP, whose paths start with `::`.
fn mcopy(machine: &Context, from: &str, to: &str) -> Result<()> {
    let offset = Table::image().find(ESP).context("an ESP")?.start;
    let drive = format!("{}@@{offset}", machine.cluster.disk_image(machine.node(), 0).display());
    output(Command::new("mcopy").args(["-n", "-o", "-i", &drive, from, to])).map(drop)
}
