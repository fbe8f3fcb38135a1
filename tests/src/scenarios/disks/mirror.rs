//! A mirrored system disk loses no acknowledged write while a current disk survives, and never starts from stale or
//! diverged data by itself. Only the board for physical servers has the RAID driver.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use disk_layout::MIB;
use disk_layout::mirror::{SUPERBLOCK_BYTES, SUPERBLOCK_OFFSET, Superblock};
use qemu::drivers::Qemu;
use qemu::hardware::{Boot, Controller, Disk};
use qemu::kubectl::{cortenctl, output};
use qemu::wait::Deadline;
use qemu::{Hardware, Size, up};
use serde_json::json;

use super::volumes::in_pod;
use crate::context::{Context, TIMEOUT};
use crate::scenarios::boot::flash::switch_off;
use crate::scenarios::boot::upgrade::images::Images;
use crate::scenarios::config::apply::{contains, refused};
use crate::scenarios::operations::inspect;

/// A SCSI disk can be pulled without the machine's consent.
const DISK: Disk = Disk { bytes: 4 << 30, ..Disk::new(Controller::VirtioScsi) };
const ALERT_TARGET: Duration = Duration::from_secs(10);
/// The longest boot from a healthy mirror, as a multiple of that from a single disk.
const BOOT_TARGET: f64 = 1.1;
const IN_SYNC: &str = "both disks are in sync";
/// The line with which a trial boot begins.
const TRIAL: &str = "the software watchdog resets the machine in";

fn metal(disks: usize) -> Hardware {
    Hardware { board: "metal-x86_64".to_owned(), disks: vec![DISK; disks], ..Hardware::default() }
}

/// The mirror begins on the disks 0 and 1. Disk 2 replaces disk 0.
pub fn run(context: &Context) -> Result<()> {
    let hardware = Hardware { boot: Boot::Cd, maintenance: true, ..metal(3) };
    context.on_machine("e2emirror", &hardware, |machine| {
        let mut writes = Writes::default();
        install(machine)?;
        pull(machine, 0, &mut writes)?;
        bring_stale_disk_back(machine, &writes)?;
        rebuild(&with_disks(machine, &[1, 2])?, &mut writes)?;
        upgrade(machine, &mut writes)?;
        diverge(machine, &mut writes)
    })
}

fn install(machine: &Context) -> Result<()> {
    println!("  installing, over another system's RAID");
    let foreign = File::create(machine.cluster.disk_image(machine.node(), 1))?;
    foreign.set_len(DISK.bytes)?;
    foreign.write_all_at(b"\xfc\x4e\x2b\xa9", 4096)?;
    up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;
    refused(insecurely(machine, &["install", "--serial", "disk0,disk1"]), "Linux RAID) is not blank")?;
    let from = machine.console().len();
    insecurely(machine, &["install", "--serial", "disk0,disk1", "--wipe"])?;
    console_shows(machine, from, "target is Maintenance")?;
    up::wait_for_maintenance(&machine.cluster, &machine.artifacts, Instant::now())?;
    apply_config(machine)
}

/// Configures a machine in maintenance mode, and waits for its mirror.
fn apply_config(machine: &Context) -> Result<()> {
    let config = machine.cluster.machine_config(machine.node()).display().to_string();
    insecurely(machine, &["apply-config", "-f", &config])?;
    up::wait_until_ready(&machine.cluster, &machine.artifacts, Instant::now())?;
    mirror_is(machine, IN_SYNC)
}

/// Pulls a disk under synced writes, and then cuts the power.
fn pull(machine: &Context, index: usize, writes: &mut Writes) -> Result<()> {
    println!("  pulling disk {index}");
    let alerts = || machine.cortenctl_on(machine.node(), &["alerts"]);
    machine.eventually("the list of alerts", || alerts().map(drop))?;
    writes.during(machine, || {
        Qemu::pull_disk(&machine.cluster, machine.node(), index)?;
        let delay = machine.eventually("the alert", || contains(&alerts()?, &format!("serial number disk{index}")))?;
        println!("  the alert took {:.1} s", delay.as_secs_f64());
        ensure!(delay <= ALERT_TARGET, "the alert took longer than {ALERT_TARGET:?}");
        Ok(())
    })?;
    writes.add(machine)?;
    power_off(machine)
}

fn bring_stale_disk_back(machine: &Context, writes: &Writes) -> Result<()> {
    println!("  the stale disk alone waits");
    let alone = with_disks(machine, &[0])?;
    boot_waiting(&alone, "only stale data")?;
    power_off(&alone)?;

    println!("  beside the current disk, it is left out");
    let both = with_disks(machine, &[0, 1])?;
    both.boot_again()?;
    writes.check(&both)?;
    mirror_is(&both, "serial number disk0 has failed")?;
    refused(replace(&both, &["--serial", "disk0"]), "add --wipe")?;
    refused(replace(&both, &["--serial", "disk1", "--wipe"]), "the only current copy")?;
    power_off(&both)
}

fn rebuild(machine: &Context, writes: &mut Writes) -> Result<()> {
    println!("  booting from the other disk, and cutting the power during a rebuild");
    machine.boot_again()?;
    let from = machine.console().len();
    let mut command = spawn(machine, &["disks", "replace", "--serial", "disk2"])?;
    let cut = writes.during(machine, || {
        console_shows(machine, from, "disk2 is being rebuilt")?;
        power_off(machine)
    });
    command.kill()?;
    command.wait()?;
    cut?;
    machine.boot_again()?;
    mirror_is(machine, IN_SYNC)?;
    writes.check(machine)
}

fn upgrade(machine: &Context, writes: &mut Writes) -> Result<()> {
    let images = Images::new(machine)?;
    images.trust()?;
    let older = images.sign("older", &images.with_digit("CORTEN_DATA_FORMAT=", 5)?)?;
    refused(machine.cortenctl(&["upgrade", "--image", &older]), "cannot read this machine's data")?;
    let newer = images.sign("newer", &images.of_version(9)?)?;
    cut_while_image_is_copied(&with_disks(machine, &[1, 2])?, &newer, writes)?;

    println!("  upgrading, and cutting the power during the trial of a rollback");
    contains(&machine.cortenctl(&["upgrade", "--image", &newer])?, "in slot b is marked good")?;
    let boots = inspect::rows(machine, "boots")?;
    ensure!(matches!(&boots[..], [.., ended, _] if ended["cause"] == "upgrade"), "the boots are {boots:?}");
    writes.add(machine)?;
    let from = machine.console().len();
    let mut command = spawn(machine, &["rollback"])?;
    let cut = console_shows(machine, from, TRIAL).and_then(|()| power_off(machine));
    command.kill()?;
    command.wait()?;
    cut?;

    println!("  the new disk alone starts the good slot, and can roll back");
    let alone = with_disks(machine, &[2])?;
    let trials = alone.console().matches(TRIAL).count();
    alone.boot_again()?;
    ensure!(alone.console().matches(TRIAL).count() == trials, "the image was tried again from the other disk");
    writes.check(&alone)?;
    contains(&alone.cortenctl(&["rollback"])?, "in slot a is marked good")?;
    writes.add(&alone)?;
    power_off(&alone)
}

/// Disk 2 has no loader at that moment, and must get it back without being asked.
fn cut_while_image_is_copied(machine: &Context, image: &str, writes: &mut Writes) -> Result<()> {
    println!("  cutting the power while a new image is copied to the second disk");
    let find_loader = || run_on_loader(machine, 2, "mdir");
    find_loader()?;
    let mut command = spawn(machine, &["upgrade", "--image", image])?;
    let cut = writes.during(machine, || {
        Deadline::after(TIMEOUT).until("an ESP without a loader", || Ok(find_loader().err()))?;
        power_off(machine)
    });
    command.kill()?;
    command.wait()?;
    cut?;
    ensure!(find_loader().is_err(), "the copy had finished before the cut");
    machine.boot_again()?;
    machine.eventually("a repaired ESP", find_loader)?;
    mirror_is(machine, IN_SYNC)?;
    writes.check(machine)
}

/// Runs a program of mtools on the boot loader in the image of a disk.
fn run_on_loader(machine: &Context, index: usize, program: &str) -> Result<()> {
    let esp = format!("{}@@{MIB}", machine.cluster.disk_image(machine.node(), index).display());
    output(Command::new(program).args(["-i", &esp, &format!("::/{}", arch::NATIVE.efi.loader)])).map(drop)
}

/// Disk 1 is stale by now, and disk 2 has all writes.
fn diverge(machine: &Context, writes: &mut Writes) -> Result<()> {
    println!("  accepting a stale disk");
    let stale = with_disks(machine, &[1])?;
    boot_waiting(&stale, "only stale data")?;
    accept(&stale, "disk1")?;
    stale.kubectl("create configmap only-on-the-stale-disk")?;
    power_off(&stale)?;

    println!("  without the firmware's record, diverged disks wait, and are not merged");
    fs::remove_file(machine.cluster.node_file(machine.node(), "efivars"))?;
    let both = with_disks(machine, &[1, 2])?;
    boot_waiting(&both, "have diverged")?;
    accept(&both, "disk2")?;
    replace(&both, &["--serial", "disk1", "--wipe"])?;
    // The disk that the rebuild has copied, and that the firmware has not started.
    pull(&both, 2, writes)?;
    let rebuilt = with_disks(machine, &[1])?;
    rebuilt.boot_again()?;
    writes.check(&rebuilt)?;
    rebuilt.kubectl_fails("get configmap only-on-the-stale-disk")?;

    println!("  a reset keeps the disk in its mirror");
    rebuilt.cortenctl_on(rebuilt.node(), &["reset", "--destroy-cluster"])?;
    up::wait_for_maintenance(&rebuilt.cluster, &rebuilt.artifacts, Instant::now())?;
    contains(&insecurely(&rebuilt, &["disks"])?, "Corten without data, mirror")
}

/// A flashed disk gets its mirror from the configuration. Under Secure Boot, the TPM then opens the second disk alone.
pub fn sealed(context: &Context) -> Result<()> {
    let hardware = Hardware { boot: Boot::Disk, secure_boot: true, tpm: true, ..metal(2) };
    context.on_machine("e2emirror", &hardware, |machine| {
        configure_mirror(machine)?;
        let keys = json!({"tpm": true, "recoveryPassphrase": "the passphrase of this scenario"});
        machine.patch_configs(&json!({"machine": {"systemDiskEncryption": keys}}))?;
        up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;
        mirror_is(machine, IN_SYNC)?;
        let mut writes = Writes::default();
        writes.add(machine)?;
        power_off(machine)?;
        boot_without_first_loader(machine)?;
        let alone = with_disks(machine, &[1])?;
        alone.boot_again()?;
        contains(&alone.cortenctl(&["boot-report"])?, "the TPM's key")?;
        mirror_is(&alone, "serial number disk0 has failed")?;
        writes.check(&alone)
    })
}

/// A power cut during a copy of the ESP leaves the target without a loader. The machine must boot nonetheless.
fn boot_without_first_loader(machine: &Context) -> Result<()> {
    println!("  the firmware skips an ESP without a loader");
    run_on_loader(machine, 0, "mdel")?;
    machine.boot_again()?;
    power_off(machine)
}

/// A legacy BIOS starts either disk. It has no variables to record the current one, so the disks diverge.
pub fn with_bios(context: &Context) -> Result<()> {
    let hardware = Hardware { boot: Boot::Disk, legacy_bios: true, maintenance: true, ..metal(2) };
    context.on_machine("e2emirror", &hardware, |machine| {
        configure_mirror(machine)?;
        up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;
        apply_config(machine)?;
        let mut writes = Writes::default();
        writes.add(machine)?;
        power_off(machine)?;
        for index in [1, 0] {
            println!("  booting from disk {index} alone");
            let alone = with_disks(machine, &[index])?;
            alone.boot_again()?;
            mirror_is(&alone, &format!("serial number disk{} has failed", 1 - index))?;
            writes.check(&alone)?;
            power_off(&alone)?;
        }
        boot_waiting(&with_disks(machine, &[0, 1])?, "have diverged")
    })
}

/// Measures the time from power-on to a Ready Node, in turn with a single disk and with a mirror. The fastest boots are
/// compared, because the load of the host can only add time.
pub fn boot_time(context: &Context) -> Result<()> {
    context.on_machine("e2esingle", &metal(1), |single| {
        single.on_machine("e2emirror", &metal(2), |mirrored| {
            configure_mirror(mirrored)?;
            up::boot(&single.cluster, &single.artifacts, Instant::now())?;
            switch_off(single)?;
            up::boot(&mirrored.cluster, &mirrored.artifacts, Instant::now())?;
            mirror_is(mirrored, IN_SYNC)?;
            switch_off(mirrored)?;
            let (mut single_seconds, mut mirror_seconds) = (f64::MAX, f64::MAX);
            for _ in 0..3 {
                single_seconds = single_seconds.min(time_boot(single)?);
                switch_off(single)?;
                mirror_seconds = mirror_seconds.min(time_boot(mirrored)?);
                mirror_is(mirrored, IN_SYNC)?;
                switch_off(mirrored)?;
            }
            let ratio = mirror_seconds / single_seconds;
            println!("  single disk {single_seconds:.1} s, mirror {mirror_seconds:.1} s, ratio {ratio:.2}");
            ensure!(ratio <= BOOT_TARGET, "a mirror takes more than {BOOT_TARGET} times as long to boot");
            Ok(())
        })
    })
}

/// Boots a machine, and returns the seconds that it has taken.
fn time_boot(machine: &Context) -> Result<f64> {
    let start = Instant::now();
    machine.boot_again()?;
    Ok(start.elapsed().as_secs_f64())
}

/// A machine without UEFI cannot know whether a single disk is current, so its member joins the store anew.
pub fn store_member(context: &Context) -> Result<()> {
    context.on_machines("e2emirror", Size { control_planes: 3, workers: 0 }, &metal(2), |machines| {
        configure_mirror(machines)?;
        up::boot(&machines.cluster, &machines.artifacts, Instant::now())?;
        let mut node = machines.cluster.nodes.last().context("a third machine")?.clone();
        let votes = |from: usize, node: &qemu::Node| {
            contains(machines.console_of(node).get(from..).unwrap_or_default(), "caught up with the store and votes")
        };
        for other in &machines.cluster.nodes[1..] {
            machines.eventually("a voter", || votes(0, other))?;
        }
        let mut writes = Writes::default();
        writes.add(machines)?;
        machines.driver().power_off(&machines.cluster, &node)?;
        let from = machines.console_of(&node).len();
        node.hardware.disks[0].is_detached = true;
        machines.driver().power_on(&machines.cluster, &node, &machines.artifacts)?;
        machines.eventually("a new voter", || votes(from, &node))?;
        contains(&machines.console_of(&node), "joining the store as a new member; its previous data is kept")?;
        writes.check(machines)
    })
}

/// A user volume on the disks 1 and 2 loses disk 1 to I/O errors, waits while only that disk is there, and is rebuilt
/// onto it.
pub fn user_volume(context: &Context) -> Result<()> {
    let mut hardware = metal(3);
    hardware.disks[1..].fill(Disk { bytes: 512 << 20, ..DISK });
    context.on_machine("e2emirror", &hardware, |machine| {
        let volume =
            json!({"name": "data", "diskSelector": {"serial": "disk1"}, "mirrorDiskSelector": {"serial": "disk2"}});
        machine.patch_configs(&json!({"machine": {"volumes": [volume]}}))?;
        up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;
        machine.prepare()?;
        mirror_is(machine, IN_SYNC)?;
        Qemu::break_disk(&machine.cluster, machine.node(), 1)?;
        in_pod(machine, "data", &["write", "/volume/file", "written without disk1"])?;
        mirror_is(machine, "volume data: the disk with the serial number disk1 has failed")?;
        switch_off(machine)?;

        let stale = with_disks(machine, &[0, 1])?;
        stale.boot_again()?;
        console_shows(&stale, 0, "volume data is not mounted: the mirror has only stale data")?;
        switch_off(&stale)?;

        let both = with_disks(machine, &[0, 1, 2])?;
        both.boot_again()?;
        replace(&both, &["--volume", "data", "--serial", "disk1", "--wipe"])?;
        switch_off(&both)?;
        [1, 2].into_iter().try_for_each(|index| has_no_bad_block_list(machine, index))?;
        let rebuilt = with_disks(machine, &[0, 1])?;
        rebuilt.boot_again()?;
        mirror_is(&rebuilt, "disk2 has failed")?;
        contains(&in_pod(&rebuilt, "data", &["cat", "/volume/file"])?, "written without disk1")
    })
}

/// With such a list, md would keep a disk in the array after a write error.
fn has_no_bad_block_list(machine: &Context, index: usize) -> Result<()> {
    /// The position of `bblog_offset` in `struct mdp_superblock_1`.
    const LIST_OFFSET: usize = 188;
    let mut superblock = vec![0; SUPERBLOCK_BYTES];
    // The volume's partition begins after the first MiB.
    let disk = File::open(machine.cluster.disk_image(machine.node(), index))?;
    disk.read_exact_at(&mut superblock, MIB + SUPERBLOCK_OFFSET)?;
    ensure!(Superblock::parse(&superblock).is_some_and(|half| half.is_complete()), "disk {index} is not in the array");
    ensure!(superblock[LIST_OFFSET..][..4] == [0; 4], "disk {index} has a list of bad blocks");
    Ok(())
}

fn configure_mirror(machines: &Context) -> Result<()> {
    let install = json!({"diskSelector": {"serial": "disk0"}, "mirrorDiskSelector": {"serial": "disk1"}});
    machines.patch_configs(&json!({"machine": {"install": install}}))
}

/// The ConfigMaps whose creation was acknowledged. The store syncs each of them to the disk before it answers.
#[derive(Default)]
struct Writes {
    attempts: usize,
    acknowledged: Vec<String>,
}

impl Writes {
    fn attempt(&mut self, machine: &Context) -> Result<()> {
        self.attempts += 1;
        let name = format!("write-{}", self.attempts);
        machine.kubectl(&format!("create configmap {name} --request-timeout=10s"))?;
        self.acknowledged.push(name);
        Ok(())
    }

    fn add(&mut self, machine: &Context) -> Result<()> {
        machine.eventually("an acknowledged write", || self.attempt(machine)).map(drop)
    }

    /// Writes for as long as `fault` runs. Writes may fail meanwhile.
    fn during(&mut self, machine: &Context, fault: impl FnOnce() -> Result<()>) -> Result<()> {
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    let _ = self.attempt(machine);
                }
            });
            let outcome = fault();
            is_over.store(true, Ordering::Relaxed);
            writer.join().map_err(|_| anyhow!("the writer panicked")).and(outcome)
        })
    }

    fn check(&self, machine: &Context) -> Result<()> {
        let listed = machine.kubectl("get configmaps -o name")?;
        let is_there = |name: &str| listed.lines().any(|line| line.strip_prefix("configmap/") == Some(name));
        let lost: Vec<&String> = self.acknowledged.iter().filter(|name| !is_there(name)).collect();
        ensure!(lost.is_empty(), "acknowledged writes are lost: {lost:?}");
        Ok(())
    }
}

/// Returns the machine, which must be off, with only these disks attached.
fn with_disks(machine: &Context, attached: &[usize]) -> Result<Context> {
    let mut hardware = machine.node().hardware.clone();
    for (index, disk) in hardware.disks.iter_mut().enumerate() {
        disk.is_detached = !attached.contains(&index);
    }
    let mut cluster = machine.cluster.clone();
    cluster.equip(&hardware)?;
    Ok(Context { cluster, artifacts: machine.artifacts.clone() })
}

/// Powers on a machine that must wait for this reason, and checks that its API answers meanwhile.
fn boot_waiting(machine: &Context, reason: &str) -> Result<()> {
    let from = machine.console().len();
    machine.driver().power_on(&machine.cluster, machine.node(), &machine.artifacts)?;
    console_shows(machine, from, reason)?;
    let lists_disks = || contains(&insecurely(machine, &["disks"])?, "Corten with data, mirror");
    machine.eventually("the list of disks", lists_disks).map(drop)
}

fn accept(machine: &Context, serial: &str) -> Result<()> {
    insecurely(machine, &["disks", "accept", "--serial", serial])?;
    up::wait_until_ready(&machine.cluster, &machine.artifacts, Instant::now())
}

fn replace(machine: &Context, arguments: &[&str]) -> Result<String> {
    machine.cortenctl_on(machine.node(), &[&["disks", "replace"], arguments].concat())
}

fn mirror_is(machine: &Context, state: &str) -> Result<()> {
    machine.eventually(state, || contains(&machine.health_check(machine.node(), "mirror"), state)).map(drop)
}

/// Waits for a text on the console after the byte `from`.
fn console_shows(machine: &Context, from: usize, text: &str) -> Result<()> {
    let is_shown = || {
        ensure!(machine.console().get(from..).is_some_and(|new| new.contains(text)), "it is not on the console");
        Ok(())
    };
    machine.eventually(text, is_shown).map(drop)
}

fn power_off(machine: &Context) -> Result<()> {
    machine.driver().power_off(&machine.cluster, machine.node())
}

/// Starts cortenctl in the background, for a command that a power cut interrupts.
fn spawn(machine: &Context, arguments: &[&str]) -> Result<Child> {
    let mut command = cortenctl(&machine.cluster, &machine.artifacts.cortenctl());
    command.args(["--yes", "-n", &machine.node().machine_endpoint()]).args(arguments);
    Ok(command.stdout(Stdio::null()).spawn()?)
}

fn insecurely(machine: &Context, arguments: &[&str]) -> Result<String> {
    machine.cortenctl_on(machine.node(), &[arguments, &["--insecure"]].concat())
}
