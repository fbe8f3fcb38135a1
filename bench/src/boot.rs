//! Measures the time from power-on until the Node is Ready, for a machine with a blank disk in QEMU without KVM.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Instant;

use anyhow::{Context as _, Result};
use qemu::hardware::Boot;
use qemu::kubectl::output;
use qemu::wait::Deadline;
use qemu::{Artifacts, DriverName, Hardware, down, up};
use tests::context::{Context, TIMEOUT};
use tests::report::report;

use crate::api::median;

const CLUSTER: &str = "bootbench";

/// In each round, boots once with the kernel loaded directly by QEMU and once through UEFI. `peer` is an optional
/// baseline: the `qemu` tool of another checkout. If it is given, results are fractions of the baseline's boot time.
pub fn run(peer: Option<&Path>, rounds: usize) -> Result<()> {
    let uefi = Hardware { boot: Boot::Disk, ..Hardware::default() };
    let artifacts = crate::program::image(&uefi)?;
    let mut results = Vec::new();
    for round in 1..=rounds {
        let direct = boot(&artifacts, &Hardware::default())?.from_power_on;
        let Times { from_power_on, from_kernel } = boot(&artifacts, &uefi)?;
        let theirs = peer.map(boot_peer).transpose()?;
        println!("round {round}: direct {direct:.1} s, UEFI {from_power_on:.1} s ({from_kernel:.1} s from the kernel)");
        if let Some(seconds) = theirs {
            println!("round {round}: peer {seconds:.1} s");
        }
        // Without a peer, dividing by 1 leaves the results in seconds.
        results.push([direct, from_kernel].map(|seconds| seconds / theirs.unwrap_or(1.0)));
    }
    let unit = if peer.is_some() { "of the peer's time (target 0.50)" } else { "s" };
    // The second argument of `median` selects a column of `results`.
    println!("direct, from power-on:          {:6.2} {unit}", median(&results, 0));
    println!("UEFI, from the kernel's start:  {:6.2} {unit}", median(&results, 1));
    Ok(())
}

/// Seconds until the node is Ready.
struct Times {
    from_power_on: f64,
    from_kernel: f64,
}

/// Boots a new cluster of one machine, prints a report about it and removes it again.
fn boot(artifacts: &Artifacts, hardware: &Hardware) -> Result<Times> {
    down::down(CLUSTER)?;
    let cluster = up::configure_with(CLUSTER, DriverName::Qemu, 1, hardware, artifacts)?;
    let console = cluster.console_log(cluster.control_plane());
    let start = Instant::now();
    let (booted, kernel_start) = thread::scope(|scope| {
        let booting = scope.spawn(|| up::boot(&cluster, artifacts, start).map(|()| start.elapsed()));
        // Init's first console line shows the kernel's uptime. Subtracting that uptime from the time at which the line
        // appears gives the time at which the kernel started.
        let kernel_start = Deadline::after(TIMEOUT).until("init's first line", || {
            let uptime = first_uptime(&String::from_utf8_lossy(&fs::read(&console).unwrap_or_default()));
            Ok(uptime.map(|uptime| start.elapsed().as_secs_f64() - uptime))
        });
        (booting.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)), kernel_start)
    });
    let context = Context { cluster, artifacts: artifacts.clone() };
    let reported = booted.and_then(|ready| report(&context, ready).map(|()| ready));
    down::down(CLUSTER)?;
    let from_power_on = reported?.as_secs_f64();
    Ok(Times { from_power_on, from_kernel: from_power_on - kernel_start? })
}

/// Reads the kernel's uptime in seconds from init's first console line, such as `[  3555 ms] init: ...`.
fn first_uptime(console: &str) -> Option<f64> {
    let (before_unit, _) = console.split_once(" ms] init: ")?;
    let number = before_unit.rsplit('[').next()?;
    let milliseconds: f64 = number.trim().parse().ok()?;
    Some(milliseconds / 1000.0)
}

/// Returns the seconds after which the peer's `up` reports Ready nodes.
fn boot_peer(program: &Path) -> Result<f64> {
    let progress = output(Command::new(program).args(["up", "--name", CLUSTER]));
    output(Command::new(program).args(["down", "--name", CLUSTER]))?;
    let seconds = |line: &str| {
        let (number, _) = line.split_once(" s  all nodes are Ready")?;
        number.trim().parse().ok()
    };
    progress?.lines().rev().find_map(seconds).context("the peer printed no time")
}
