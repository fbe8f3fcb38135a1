//! A machine that has booted from a CD, a stick or the network installs itself on the disk it is told to, and no other.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::{Instant, SystemTime};

use anyhow::{Context as _, Result, ensure};
use qemu::drivers::Qemu;
use qemu::hardware::{Boot, Controller, Disk};
use qemu::{Cluster, Hardware, up};
use serde_json::Value;

use super::flash::switch_off;
use crate::context::Context;
use crate::scenarios::config::apply::contains;

/// The smallest size that Corten accepts, so that a disk is refused for no other reason than its contents.
const DISK_BYTES: u64 = 3 << 30;

pub fn from_iso(context: &Context) -> Result<()> {
    let disk = |controller| Disk { bytes: DISK_BYTES, ..Disk::new(controller) };
    let disks = vec![disk(Controller::Virtio), disk(Controller::Nvme)];
    let hardware = Hardware { boot: Boot::Cd, disks, maintenance: true, ..Hardware::default() };
    context.on_machine("e2einstall", &hardware, |machine| {
        let foreign = Foreign::make(machine, 0)?;
        up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;
        shows(machine, "disk0", "xfs")?;
        shows(machine, "disk1", "blank")?;
        refusals(machine)?;
        install(machine, &["--serial", "disk1"])?;
        shows(machine, "disk1", "Corten without data, boot medium")?;
        // The generated configuration selects the first disk.
        let config = machine.cluster.machine_config(machine.node());
        let file = config.display().to_string();
        refuses(machine, &["apply-config", "-f", &file], "set machine.install.wipe")?;
        let mut document: Value = serde_json::from_slice(&fs::read(&config)?)?;
        document["machine"]["install"] = Value::Null;
        fs::write(&config, document.to_string())?;
        let wrong_card = "machine: {network: {interfaces: [{interface: eno1, dhcp: true}]}}";
        refuses(machine, &["apply-config", "-f", &file, "-p", wrong_card], "uses none of the machine's NICs")?;
        configure(machine)?;
        install_again(machine)?;
        foreign.check(machine)
    })
}

/// Starts an installed machine again, with this hardware and its medium first in the boot order.
fn boot_medium_first(machine: &Context, hardware: Hardware) -> Result<Cluster> {
    switch_off(machine)?;
    let mut cluster = machine.cluster.clone();
    cluster.equip(&Hardware { prefers_medium: true, ..hardware })?;
    fs::remove_file(cluster.console_log(machine.node()))?;
    machine.driver().power_on(&cluster, cluster.control_plane(), &machine.artifacts)?;
    Ok(cluster)
}

/// Someone without the machine's credentials chooses the second entry of the ISO's menu.
fn install_again(machine: &Context) -> Result<()> {
    let cluster = boot_medium_first(machine, machine.node().hardware.clone())?;
    machine.eventually("the ISO's menu", || contains(&machine.console(), "Install Corten again"))?;
    ["down", "ret"].iter().try_for_each(|key| Qemu::press_key(&cluster, machine.node(), key))?;
    up::wait_for_maintenance(&cluster, &machine.artifacts, Instant::now())?;
    shows(machine, "disk1", "Corten with data")?;
    let config = machine.cluster.machine_config(machine.node()).display().to_string();
    refuses(machine, &["apply-config", "-f", &config], "this boot uses no configuration")?;
    refuses(machine, &["install", "--serial", "disk1"], "Corten with data) is not blank")?;
    insecure(machine, &["install", "--serial", "disk1", "--wipe", "--no-reboot"])?;
    shows(machine, "disk1", "Corten without data")
}

/// A disk with the data of another system.
struct Foreign {
    image: PathBuf,
    modified: SystemTime,
}

impl Foreign {
    fn make(machine: &Context, index: usize) -> Result<Self> {
        let image = machine.cluster.disk_image(machine.node(), index);
        fs::write(&image, b"XFSB".repeat(1 << 20))?;
        File::options().write(true).open(&image)?.set_len(DISK_BYTES)?;
        Ok(Self { modified: fs::metadata(&image)?.modified()?, image })
    }

    /// Switches the machine off, so that it writes what it has cached.
    fn check(&self, machine: &Context) -> Result<()> {
        switch_off(machine)?;
        ensure!(fs::metadata(&self.image)?.modified()? == self.modified, "the foreign disk was written to");
        Ok(())
    }
}

/// Also covers 4096-byte sectors, `--wipe`, and the way back from a reset.
pub fn from_network(context: &Context) -> Result<()> {
    let disks = vec![Disk { sector_size: 4096, ..Disk::new(Controller::Virtio) }, Disk::new(Controller::Virtio)];
    let hardware = Hardware { boot: Boot::Network, disks, maintenance: true, ..Hardware::default() };
    context.on_machine("e2einstall", &hardware, |machine| {
        let _erased = Foreign::make(machine, 0)?;
        let foreign = Foreign::make(machine, 1)?;
        up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;
        refuses(machine, &["install", "--disk", "/dev/vda", "--wipe"], "pass corten.efi with --image")?;
        let image = machine.artifacts.uefi()?.media.pxe.join(image::UKI_NAME).display().to_string();
        install(machine, &["--disk", "/dev/vda", "--wipe", "--image", &image])?;
        shows(machine, "disk0", "Corten without data, boot medium")?;
        configure(machine)?;
        machine.cortenctl(&["-n", &machine.node().machine_endpoint(), "reset", "--destroy-cluster"])?;
        up::wait_for_maintenance(&machine.cluster, &machine.artifacts, Instant::now())?;
        shows(machine, "disk0", "Corten without data, boot medium")?;
        configure(machine)?;
        foreign.check(machine)
    })
}

/// Only the board for physical servers has USB drivers, without which it could not copy itself from the stick.
pub fn from_stick(context: &Context) -> Result<()> {
    let hardware =
        Hardware { board: "metal-x86_64".to_owned(), boot: Boot::Usb, maintenance: true, ..Hardware::default() };
    context.on_machine("e2einstall", &hardware, |machine| {
        up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;
        refuses(machine, &["install", "--serial", "stick", "--wipe"], "boot medium")?;
        install(machine, &["--serial", "disk0"])?;
        shows(machine, "disk0", "Corten without data, boot medium")?;
        configure(machine)
    })
}

/// The firmware has no other source than the URL that it gets from DHCP.
pub fn from_http(context: &Context) -> Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let boot_url = url(listener.local_addr()?, image::UKI_NAME);
    let hardware = Hardware { boot: Boot::Network, boot_url, maintenance: true, ..Hardware::default() };
    context.on_machine("e2einstall", &hardware, |machine| install_over_http(machine, listener))
}

/// Runs both scripts: one installs a blank machine, and the other takes a configured one back to maintenance mode.
pub fn from_ipxe(context: &Context) -> Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = listener.local_addr()?;
    let boot_url = url(address, "boot.ipxe");
    let hardware = Hardware { boot: Boot::Network, boot_url, ipxe: true, maintenance: true, ..Hardware::default() };
    context.on_machine("e2einstall", &hardware, |machine| {
        install_over_http(machine, listener)?;
        configure(machine)?;
        let boot_url = url(address, "maintenance.ipxe");
        let cluster = boot_medium_first(machine, Hardware { boot_url, ..machine.node().hardware.clone() })?;
        up::wait_for_maintenance(&cluster, &machine.artifacts, Instant::now())?;
        shows(machine, "disk0", "Corten with data")
    })
}

/// Names a file of the server at `address` as a machine reaches it.
fn url(address: SocketAddr, file: &str) -> Option<String> {
    Some(format!("http://10.0.2.2:{}/{file}", address.port()))
}

fn install_over_http(machine: &Context, listener: TcpListener) -> Result<()> {
    let folder = machine.artifacts.uefi()?.media.pxe.clone();
    let image = folder.join(image::UKI_NAME).display().to_string();
    std::thread::spawn(move || listener.incoming().flatten().for_each(|client| drop(serve(&client, &folder))));
    up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;
    install(machine, &["--serial", "disk0", "--image", &image])?;
    shows(machine, "disk0", "Corten without data, boot medium")
}

/// Answers the requests of a connection with files of `folder`. The firmware asks for a file's size first.
fn serve(mut client: &TcpStream, folder: &Path) -> Result<()> {
    let mut lines = BufReader::new(client).lines().map_while(Result::ok);
    while let Some(request) = lines.next() {
        lines.find(String::is_empty);
        let name = request.split(' ').nth(1).and_then(|path| Path::new(path).file_name());
        let body = fs::read(folder.join(name.context("no file is named")?))?;
        let head =
            format!("HTTP/1.1 200 OK\r\nContent-Type: application/efi\r\nContent-Length: {}\r\n\r\n", body.len());
        client.write_all(head.as_bytes())?;
        if request.starts_with("GET ") {
            client.write_all(&body)?;
        }
    }
    Ok(())
}

fn refusals(machine: &Context) -> Result<()> {
    refuses(machine, &["install", "--serial", "disk0"], "xfs) is not blank")?;
    refuses(machine, &["install", "--size", "3GiB", "--wipe"], "more than one disk")?;
    refuses(machine, &["install", "--disk", "/dev/sr0", "--wipe"], "boot medium")?;
    let not_an_image = machine.cluster.machine_credentials().display().to_string();
    refuses(machine, &["install", "--serial", "disk0", "--wipe", "--image", &not_an_image], "not an EFI program")
}

/// Installs, and waits until the machine is in maintenance mode again.
pub fn install(machine: &Context, arguments: &[&str]) -> Result<()> {
    let boots = || machine.console().matches("target is Maintenance").count();
    let before = boots();
    let progress = insecure(machine, &[&["install"], arguments].concat())?;
    ensure!(progress.contains("first in the firmware's boot order"), "install says:\n{progress}");
    machine.eventually("the next boot", || {
        ensure!(boots() > before, "still the old one");
        Ok(())
    })?;
    up::wait_for_maintenance(&machine.cluster, &machine.artifacts, Instant::now())
}

pub(super) fn configure(machine: &Context) -> Result<()> {
    insecure(machine, &["apply-config", "-f", &machine.cluster.machine_config(machine.node()).display().to_string()])?;
    up::wait_until_ready(&machine.cluster, &machine.artifacts, Instant::now())?;
    let log = machine.cortenctl(&["logs", "machined"])?;
    ensure!(log.contains("maintenance mode") && log.contains("is a member"), "the log did not move to DATA:\n{log}");
    Ok(())
}

pub(super) fn shows(machine: &Context, serial: &str, contents: &str) -> Result<()> {
    let disks: Vec<Value> = serde_json::from_str(&insecure(machine, &["disks", "-o", "json"])?)?;
    let found = disks.iter().any(|disk| disk["serial"] == serial && disk["contents"] == contents);
    ensure!(found, "{serial} should be {contents:?}: {disks:?}");
    Ok(())
}

fn refuses(machine: &Context, arguments: &[&str], reason: &str) -> Result<()> {
    let error = insecure(machine, arguments).err().with_context(|| format!("{arguments:?} was accepted"))?;
    ensure!(format!("{error:#}").contains(reason), "expected {reason:?}: {error:#}");
    Ok(())
}

fn insecure(machine: &Context, arguments: &[&str]) -> Result<String> {
    machine.cortenctl(&[&["-n", &machine.node().machine_endpoint()], arguments, &["--insecure"]].concat())
}
