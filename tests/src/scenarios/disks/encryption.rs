//! An encrypted disk reveals nothing, opens with a TPM, a key server or the passphrase, and otherwise stays locked.

use std::fs::{self, File};
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use disk_layout::{DATA, LUKS_HEADER_BYTES, MIB, STATE, Table};
use image::Tool;
use qemu::drivers::Qemu;
use qemu::hardware::{Boot, Controller, Disk};
use qemu::kubectl::output;
use qemu::{Hardware, up};
use serde_json::{Value, json};

use crate::context::Context;
use crate::scenarios::boot::flash::switch_off;
use crate::scenarios::boot::upgrade::images::Images;
use crate::scenarios::boot::upgrade::loader::{INSTALLED, with_newer_loader};
use crate::scenarios::config::apply::{contains, refused};

const SYSTEM: Disk = Disk { bytes: 4 << 30, ..Disk::new(Controller::Virtio) };
pub const PASSPHRASE: &str = "the passphrase of this scenario";
const MARKER: &str = "marker-that-must-stay-secret";
const CRYPTSETUP: Tool = Tool::new("cryptsetup", "cryptsetup-bin");

/// The machine has a source of its configuration at every boot, and must ignore it while it is locked.
pub fn with_tpm(context: &Context) -> Result<()> {
    image::ensure_tools(&[CRYPTSETUP])?;
    let hardware = Hardware { disks: vec![SYSTEM], tpm: true, ..Hardware::default() };
    context.on_machine("e2etpm", &hardware, |machine| {
        let cluster = &machine.cluster;
        let node = machine.node();
        set_keys(machine, json!({"tpm": true, "recoveryPassphrase": PASSPHRASE}))?;
        println!("  the power fails during the first format");
        machine.driver().prepare(cluster, &machine.artifacts)?;
        machine.driver().power_on(cluster, node, &machine.artifacts)?;
        let is_over = |console: &str| console.contains("as DATA, encrypted") || console.contains("maintenance mode");
        machine.eventually("the format", || is_over(&machine.console()).then_some(()).context("it has not begun"))?;
        ensure!(!machine.console().contains("maintenance mode"), "the disk was not formatted");
        machine.driver().power_off(cluster, node)?;
        machine.boot_again()?;
        store_marker(machine)?;
        let health = machine.cortenctl(&["health", "--wait", "120s"])?;
        contains(&health, "Secure Boot is off, so the TPM")?;
        let patch = json!({"machine": {"systemDiskEncryption": {"tpm": false}}}).to_string();
        refused(machine.cortenctl(&["patch", "--patch", &patch]), "reset the machine")?;
        machine.driver().power_off(cluster, node)?;
        examine_disk(machine, "corten-tpm2")?;

        println!("  with another TPM, the machine needs the passphrase");
        Qemu::replace_tpm(cluster, node)?;
        boot_locked(machine, "cleared or replaced")?;
        refused(unlock(machine, "another passphrase"), "does not open")?;
        contains(&unlock(machine, PASSPHRASE)?, "sealed again")?;
        up::wait_until_ready(cluster, &machine.artifacts, Instant::now())?;
        opened_by(machine, "the passphrase")?;

        println!("  after a power cut, that TPM opens the disk");
        machine.driver().power_off(cluster, node)?;
        machine.boot_again()?;
        opened_by(machine, "the TPM's key")
    })
}

/// Under Secure Boot, the TPM opens the disk for the owner's next image and loader, and again for the previous ones.
pub fn across_an_upgrade(context: &Context) -> Result<()> {
    let hardware = Hardware { boot: Boot::Disk, secure_boot: true, tpm: true, ..Hardware::default() };
    context.on_machine("e2esealed", &hardware, |machine| {
        set_keys(machine, json!({"tpm": true, "recoveryPassphrase": PASSPHRASE}))?;
        up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;
        store_marker(machine)?;
        let images = Images::new(machine)?;
        images.trust()?;
        let image = images.sign_for_secure_boot("newer", &with_newer_loader(machine, images.of_version(9)?)?)?;
        for (command, slot) in [(&["upgrade", "--image", &image][..], "b"), (&["rollback"], "a")] {
            contains(&machine.cortenctl(command)?, &format!("in slot {slot} {INSTALLED}"))?;
            opened_by(machine, "the TPM's key")?;
        }
        Ok(())
    })
}

pub fn with_key_server(context: &Context) -> Result<()> {
    image::ensure_tools(&[CRYPTSETUP, Tool::new("tang-show-keys", "tang-common")])?;
    let hardware = Hardware { disks: vec![SYSTEM], maintenance: true, ..Hardware::default() };
    context.on_machine("e2etang", &hardware, |machine| {
        let cluster = &machine.cluster;
        let node = machine.node();
        let is_up = Arc::new(AtomicBool::new(true));
        let (url, thumbprint) = serve_tang(&cluster.folder.join("tang"), is_up.clone())?;
        let keys = |pin: &str| json!({"keyServer": {"url": url, "thumbprint": pin}, "recoveryPassphrase": PASSPHRASE});
        up::boot(cluster, &machine.artifacts, Instant::now())?;
        println!("  a missing TPM and a false server are refused");
        for (keys, reason) in [(json!({"tpm": true}), "has no TPM"), (keys(&"A".repeat(43)), "keyServer.thumbprint")] {
            set_keys(machine, keys)?;
            refused(apply_config(machine), reason)?;
            contains(&insecurely(machine, &["disks"])?, "blank")?;
        }
        set_keys(machine, keys(&thumbprint))?;
        apply_config(machine)?;
        up::wait_until_ready(cluster, &machine.artifacts, Instant::now())?;
        store_marker(machine)?;
        switch_off(machine)?;
        examine_disk(machine, "corten-tang")?;

        println!("  the machine waits for its key server");
        is_up.store(false, Ordering::Relaxed);
        boot_locked(machine, &format!("the key server {url}: client error"))?;
        is_up.store(true, Ordering::Relaxed);
        up::wait_until_ready(cluster, &machine.artifacts, Instant::now())?;
        opened_by(machine, "the key server's key")?;
        ensure!(!machine.console().contains(", checked"), "the shutdown has left a file system unclean");
        ensure!(!machine.cortenctl(&["dmesg"])?.contains("Starting recovery"), "the shutdown has left DATA unclean");

        println!("  a reset destroys the keys");
        machine.cortenctl(&["-n", &node.machine_endpoint(), "reset", "--destroy-cluster"])?;
        up::wait_for_maintenance(cluster, &machine.artifacts, Instant::now())?;
        machine.driver().power_off(cluster, node)?;
        ensure!(headers(machine)?.concat().iter().all(|byte| *byte == 0), "a header has survived");
        Ok(())
    })
}

/// Starts tangd for each connection while `is_up`, as its systemd socket would. Returns its URL and thumbprint.
fn serve_tang(keys: &Path, is_up: Arc<AtomicBool>) -> Result<(String, String)> {
    fs::create_dir(keys)?;
    output(Command::new("/usr/libexec/tangd-keygen").arg(keys))?;
    let mut files = fs::read_dir(keys)?.flatten().map(|entry| entry.path());
    let signer = files.find(|file| fs::read_to_string(file).is_ok_and(|key| key.contains("\"ES512\"")));
    let thumbprint = signer.as_deref().and_then(Path::file_stem).context("tangd-keygen has made no signing key")?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("http://10.0.2.2:{}", listener.local_addr()?.port());
    let keys = keys.to_owned();
    std::thread::spawn(move || -> Result<()> {
        for connection in listener.incoming().flatten().filter(|_| is_up.load(Ordering::Relaxed)) {
            let input = OwnedFd::from(connection.try_clone()?);
            let output = OwnedFd::from(connection);
            Command::new("/usr/libexec/tangd").arg(&keys).stdin(input).stdout(output).stderr(Stdio::null()).status()?;
        }
        Ok(())
    });
    Ok((url, thumbprint.display().to_string()))
}

fn config(machine: &Context) -> Result<Value> {
    Ok(serde_json::from_slice(&fs::read(machine.cluster.machine_config(machine.node()))?)?)
}

fn set_keys(machine: &Context, keys: Value) -> Result<()> {
    let mut config = config(machine)?;
    config["machine"]["systemDiskEncryption"] = keys;
    Ok(fs::write(machine.cluster.machine_config(machine.node()), format!("{config:#}"))?)
}

fn insecurely(machine: &Context, arguments: &[&str]) -> Result<String> {
    machine.cortenctl(&[&["--insecure", "-n", &machine.node().machine_endpoint()], arguments].concat())
}

fn apply_config(machine: &Context) -> Result<String> {
    insecurely(machine, &["apply-config", "-f", &machine.cluster.machine_config(machine.node()).display().to_string()])
}

pub fn unlock(machine: &Context, passphrase: &str) -> Result<String> {
    let file = machine.cluster.folder.join("given");
    fs::write(&file, format!("{passphrase}\n"))?;
    let console = machine.console();
    let file = file.display().to_string();
    let (_, rest) = console.rsplit_once("--fingerprint ").context("the console shows no fingerprint")?;
    let unlock = |pin| {
        machine.cortenctl_on(machine.node(), &["unlock", "--fingerprint", pin, "--reseal", "--passphrase-file", &file])
    };
    refused(unlock("00"), "another fingerprint")?;
    unlock(rest.split_whitespace().next().unwrap_or_default())
}

/// The store encrypts the value of a Secret anyway, but not its name.
fn store_marker(machine: &Context) -> Result<()> {
    machine.kubectl(&format!("create secret generic {MARKER} --from-literal=key={MARKER}")).map(drop)
}

fn opened_by(machine: &Context, key: &str) -> Result<()> {
    contains(&machine.cortenctl(&["boot-report"])?, &format!("with {key}"))?;
    machine.kubectl(&format!("get secret {MARKER}")).map(drop)
}

pub fn boot_locked(machine: &Context, reason: &str) -> Result<()> {
    machine.driver().power_on(&machine.cluster, machine.node(), &machine.artifacts)?;
    machine.eventually("a locked machine", || contains(&insecurely(machine, &["version"])?, reason))?;
    refused(apply_config(machine), "is locked")?;
    refused(insecurely(machine, &["install", "--disk", "/dev/vda", "--wipe"]), "is locked")?;
    contains(&insecurely(machine, &["disks"])?, "encrypted data")
}

/// Reads the LUKS2 headers of STATE and DATA from the disk image.
fn headers(machine: &Context) -> Result<Vec<Vec<u8>>> {
    let mut disk = File::open(machine.cluster.disk_image(machine.node(), 0))?;
    let table = Table::read(&mut disk, 512, SYSTEM.bytes)?.context("the disk has no partition table")?;
    let read = |kind| {
        let mut header = vec![0; LUKS_HEADER_BYTES as usize];
        disk.read_exact_at(&mut header, table.find(kind).context("a partition is missing")?.start)?;
        Ok(header)
    };
    [STATE, DATA].into_iter().map(read).collect()
}

fn examine_disk(machine: &Context, token: &str) -> Result<()> {
    println!("  the disk shows no secret, and cryptsetup accepts the passphrase");
    let config = config(machine)?;
    let ca_key = config["cluster"]["ca"]["key"].as_str().and_then(|key| key.get(..100)).context("no cluster.ca.key")?;
    // The token is in the clear, which shows that the search works.
    let found = search(machine, &[token, MARKER, PASSPHRASE, ca_key, "lost+found"])?;
    ensure!(found == [token], "expected only {token} on the disk, found {found:?}");
    let volume = machine.cluster.folder.join("header");
    let key_file = machine.cluster.folder.join("passphrase");
    fs::write(&key_file, PASSPHRASE)?;
    for header in headers(machine)? {
        fs::write(&volume, header)?;
        let cryptsetup = |arguments: &[&str]| output(Command::new("/sbin/cryptsetup").args(arguments).arg(&volume));
        contains(&cryptsetup(&["luksDump"])?, token)?;
        cryptsetup(&["open", "--test-passphrase", "--key-file", &key_file.display().to_string()])?;
    }
    Ok(())
}

/// Returns the texts that occur in the disk image.
fn search<'a>(machine: &Context, texts: &[&'a str]) -> Result<Vec<&'a str>> {
    let disk = File::open(machine.cluster.disk_image(machine.node(), 0))?;
    let mut found = Vec::new();
    let mut chunk = vec![0; MIB as usize];
    let blank = vec![0; MIB as usize];
    for offset in (0..SYSTEM.bytes).step_by(MIB as usize) {
        disk.read_exact_at(&mut chunk, offset)?;
        if chunk != blank {
            let occurs = |text: &[u8]| chunk.windows(text.len()).any(|bytes| bytes[0] == text[0] && bytes == text);
            found.extend(texts.iter().copied().filter(|text| occurs(text.as_bytes())));
        }
    }
    Ok(texts.iter().copied().filter(|text| found.contains(text)).collect())
}
