//! Power cuts at random points of installations and upgrades always leave a working machine, with its data.
//!
//! `--rounds` is their number, of which a third hit installations, and `--seed` chooses the points.

use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use fuzzing::Random;
use qemu::hardware::Boot;
use qemu::kubectl::cortenctl;
use qemu::wait::Deadline;
use qemu::{Hardware, up};

use super::images::Images;
use super::{CLUSTER, hardware};
use crate::context::{Context, TIMEOUT};
use crate::runner::options;

/// Stretches of work, by the console lines that begin and end them.
const INSTALLATION: [&str; 2] = ["partitioning /dev/", qemu::bootstrap::WAITS];
const UPGRADE: [[&str; 2]; 3] = [
    ["upgrade: writing version", "reboot: stopping services"],
    ["reboot: stopping services", "is a member of cluster"],
    ["is a member of cluster", "is marked good"],
];

pub fn run(context: &Context) -> Result<()> {
    let cuts = options().rounds.unwrap_or(30) as u64;
    let mut random = Random(options().seed.unwrap_or(1));
    // Build the media once for all machines.
    let artifacts = context.artifacts.for_hardware(&hardware())?;
    let context = Context { cluster: context.cluster.clone(), artifacts };
    context.on_machine(CLUSTER, &hardware(), |machine| upgrades(machine, cuts - cuts / 3, &mut random))?;
    installations(&context, cuts / 3, &mut random)
}

fn upgrades(machine: &Context, cuts: u64, random: &mut Random) -> Result<()> {
    up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;
    let images = Images::new(machine)?;
    images.trust()?;
    let mut lengths = Vec::new();
    // The first upgrade is measured, and the last proves that the cuts have left the ESP usable.
    for round in 0..cuts + 2 {
        // Versions rise and fall, and the bytes at the end make each image a new one.
        let mut image = images.of_version((round * 7 % 10) as u8)?;
        image.extend(round.to_le_bytes());
        let image = images.sign("next", &image)?;
        machine.kubectl(&format!("create configmap round-{round}"))?;
        let from = machine.console().len();
        let mut command = cortenctl(&machine.cluster, &machine.artifacts.cortenctl());
        let mut upgrade = command.args(["upgrade", "--image", &image]).stdout(Stdio::null()).spawn()?;
        let outcome = if round == 0 || round > cuts {
            UPGRADE
                .iter()
                .map(|stretch| measure(machine, from, stretch))
                .collect::<Result<_>>()
                .map(|all| lengths = all)
        } else {
            let index = round as usize % UPGRADE.len();
            cut(machine, from, &UPGRADE[index], lengths[index], random)
        };
        upgrade.kill()?;
        upgrade.wait()?;
        outcome?;
        recover(machine)?;
        let names: Vec<String> = (0..=round).map(|earlier| format!("round-{earlier}")).collect();
        machine.kubectl(&format!("get configmap {}", names.join(" ")))?;
    }
    Ok(())
}

/// Each machine boots from a CD with a configuration that names its blank disk.
fn installations(context: &Context, cuts: u64, random: &mut Random) -> Result<()> {
    let mut length = None;
    for _ in (0..=cuts).filter(|_| cuts > 0) {
        context.on_machine(CLUSTER, &Hardware { boot: Boot::Cd, ..hardware() }, |machine| {
            machine.driver().prepare(&machine.cluster, &machine.artifacts)?;
            machine.driver().power_on(&machine.cluster, machine.node(), &machine.artifacts)?;
            match length {
                None => measure(machine, 0, &INSTALLATION).map(|measured| length = Some(measured)),
                Some(length) => cut(machine, 0, &INSTALLATION, length, random).and_then(|()| recover(machine)),
            }
        })?;
    }
    Ok(())
}

/// Waits for a line on the console after the byte `from`.
fn wait_for(machine: &Context, from: usize, line: &str) -> Result<()> {
    let is_there = || machine.console().get(from..).is_some_and(|new| new.contains(line));
    Deadline::after(TIMEOUT).until(line, || Ok(is_there().then_some(())))
}

fn measure(machine: &Context, from: usize, [first, last]: &[&str; 2]) -> Result<Duration> {
    wait_for(machine, from, first)?;
    let start = Instant::now();
    wait_for(machine, from, last).map(|()| start.elapsed())
}

fn cut(machine: &Context, from: usize, [first, _]: &[&str; 2], length: Duration, random: &mut Random) -> Result<()> {
    let delay = length.mul_f64(random.below(1000) as f64 / 1000.0);
    println!("  cutting the power {:.1} s after {first:?}", delay.as_secs_f64());
    wait_for(machine, from, first)?;
    let point = Deadline::after(delay);
    Deadline::after(TIMEOUT).until("the moment of the cut", || Ok(point.passed().then_some(())))?;
    machine.driver().power_off(&machine.cluster, machine.node())
}

/// Waits until the machine is healthy, and any trial has ended.
fn recover(machine: &Context) -> Result<()> {
    if !machine.driver().is_on(&machine.cluster, machine.node()) {
        up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;
    }
    let healthy = machine.eventually("a healthy machine", || {
        let health = machine.cortenctl(&["health"])?;
        ensure!(!health.contains("is on trial") && !health.contains("is ending"), "{health}");
        Ok(())
    });
    healthy.map(drop)
}
