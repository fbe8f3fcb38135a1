//! Runs the *trial*, which is the first boot of an upgraded system.
//!
//! The system disk has two *slots* for system images. The new slot is marked good once the machine is healthy. If that
//! does not happen before a deadline, the machine reboots into the other slot. PID 1 has armed watchdogs that force
//! this reboot if machined fails.
//!
//! Two tasks share the work: [`guard`] enforces the deadline, and [`evaluate`] runs the health checks.

use std::sync::Arc;
use std::time::Duration;

use init_api::Request;
use init_api::trial::{HARDWARE_WATCHDOG, MARKER, SOFTWARE_WATCHDOG};
use linux::watchdog::Watchdog;
use machine_api::v1::UpgradeState;

use crate::disks::slots;
use crate::host::files;
use crate::machine::ending::{Cause, Ending};
use crate::machine::{Machine, Phase, TrialBoot};
use crate::upgrade::record::{Attempt, Outcome, Record};
use crate::upgrade::{self, Error};

/// The interval between health checks, and between feeds of the hardware watchdog.
pub(crate) const INTERVAL: Duration = Duration::from_secs(2);
/// Time for pods and services to stop, before the software watchdog cuts a shutdown short. It allows for network
/// volumes whose server is gone.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(420);
/// The number of consecutive rounds of health checks that must succeed. One round is not enough, because a service that
/// keeps crashing can look healthy for a moment.
pub(crate) const ROUNDS: u32 = 3;

/// Enforces the trial's deadline from the start of machined, and disarms the watchdogs once the trial has passed.
pub(crate) async fn guard(machine: Arc<Machine>) {
    // The marker file exists only during a trial, and holds the trial's length in seconds.
    let marker = machine.paths.at(MARKER);
    let Ok(seconds) = std::fs::read_to_string(&marker) else { return };
    let length = Duration::from_secs(seconds.parse().unwrap_or_default());
    let mut trial = machine.trial.subscribe();
    let mut hardware = None;
    tokio::select! {
        biased;
        _ = async { trial.wait_for(|trial| *trial == TrialBoot::Passed).await.map(drop) } => {}
        never = feed(&machine, &mut hardware) => match never {},
        never = note_phases(&machine) => match never {},
        never = reboot_after(&machine, length) => match never {},
    }
    // The software watchdog is already running. `arm` only opens it, to get a handle with which to disarm it.
    let mut watchdogs = vec![Watchdog::arm(&machine.paths.at(SOFTWARE_WATCHDOG))];
    if let Some(hardware) = hardware {
        watchdogs.push(Ok(hardware));
    }
    for watchdog in watchdogs {
        if let Err(error) = watchdog.and_then(Watchdog::disarm) {
            machine.console_warn(&format!("upgrade: a watchdog may reset the machine: {error}"));
        }
    }
    if let Err(error) = files::remove(&marker) {
        tracing::warn!("{error}");
    }
    machine.trial.send_replace(TrialBoot::None);
    report(&machine).await;
}

/// Opens the hardware watchdog into `hardware`, and keeps feeding it.
async fn feed(machine: &Machine, hardware: &mut Option<Watchdog>) -> ! {
    loop {
        // Keep trying and ignore errors, because the driver may load late, and many machines have no such watchdog.
        if hardware.is_none() {
            *hardware = Watchdog::arm(&machine.paths.at(HARDWARE_WATCHDOG)).ok();
        }
        if let Some(Err(error)) = hardware.as_ref().map(Watchdog::feed) {
            tracing::warn!("{error}");
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Records why the machine has not yet reached the phase `Running`. Once the machine is in that phase, [`evaluate`]
/// records what keeps the trial from passing.
async fn note_phases(machine: &Machine) -> ! {
    let mut phases = machine.phase.subscribe();
    loop {
        let phase = phases.borrow_and_update().clone();
        match phase {
            Phase::Booting => note(machine, "machined is waiting for its configuration, the network or the time").await,
            Phase::Maintenance(reason) => note(machine, &format!("maintenance mode: {reason}")).await,
            Phase::Locked(reason) | Phase::Joining(reason) => note(machine, &reason).await,
            Phase::Running => {}
        }
        // This cannot fail, because `machine` holds the sender.
        let _ = phases.changed().await;
    }
}

/// Reboots the machine when its uptime reaches `length`.
async fn reboot_after(machine: &Machine, length: Duration) -> ! {
    tokio::time::sleep(length.saturating_sub(linux::clock::since_boot())).await;
    // A disk that hangs may be the reason why the trial has failed, and must not prevent the reboot.
    let (_, state) = tokio::time::timeout(INTERVAL, upgrade::state(machine)).await.unwrap_or_default();
    machine.console_warn(&format!("upgrade: rebooting after {} s; {state}", length.as_secs()));
    // The watchdog keeps running after its handle is dropped.
    if let Err(error) =
        Watchdog::arm(&machine.paths.at(SOFTWARE_WATCHDOG)).and_then(|watchdog| watchdog.set_timeout(SHUTDOWN_TIMEOUT))
    {
        tracing::warn!("{error}");
    }
    let ending = Ending::new(Cause::Upgrade, format!("rollback after a trial of {} s", length.as_secs()));
    if let Err(error) = machine.end_boot(Request::Reboot, ending).await {
        machine.console_warn(&format!("upgrade: waiting for the watchdog: {error}"));
    }
    std::future::pending().await
}

/// During a trial, marks the running slot good once the machine is healthy. In the boot after a trial, records and
/// reports the trial's outcome if it has not been recorded yet.
///
/// `check` runs the health checks and describes each failure. Its argument lists the checks that already failed before
/// the upgrade, which it must ignore.
pub(crate) async fn evaluate<F: Future<Output = Vec<String>>>(machine: Arc<Machine>, check: impl Fn(Vec<String>) -> F) {
    let attempt = Record::latest(&machine.paths).await.attempt;
    if *machine.trial.borrow() == TrialBoot::None {
        // This boot is not a trial, but an earlier upgrade attempt may still need to be cleaned up.
        let cleanup = match attempt.and_then(|attempt| leftover(&attempt, &upgrade::boot_id(&machine))) {
            None => Ok(()),
            Some(Leftover::Armed) => upgrade::disarm(&machine).await,
            Some(Leftover::Ended) => {
                // A power cut may have left both slots marked good. Only the running slot may keep the mark.
                let kept = slots::keep_running(&machine).await.map_err(Error::from);
                let closed = close(&machine, None).await;
                report(&machine).await;
                kept.and(closed)
            }
        };
        if let Err(error) = cleanup {
            machine.console_warn(&format!("upgrade: {error}"));
        }
        return;
    }
    let known_failures = attempt.map(|attempt| attempt.known_failures).unwrap_or_default();
    let mut healthy_rounds = 0;
    let loader = loop {
        let blockers = check(known_failures.clone()).await;
        healthy_rounds = if blockers.is_empty() { healthy_rounds + 1 } else { 0 };
        // This file exists during a shutdown. Failures that the shutdown causes must not replace the recorded reason.
        if machine.paths.at(init_api::ENDING).exists() {
            return;
        }
        match healthy_rounds {
            0 => note(&machine, &blockers.join("; ")).await,
            1..ROUNDS => note(&machine, "it is healthy, but not yet for long enough").await,
            _ => match slots::mark_good(&machine).await {
                Ok(loader) => break loader,
                Err(error) => note(&machine, &format!("it cannot be marked good: {error}")).await,
            },
        }
        tokio::time::sleep(INTERVAL).await;
    };
    if let Err(error) = close(&machine, loader).await {
        machine.console_warn(&format!("upgrade: {error}"));
    }
    machine.trial.send_replace(TrialBoot::Passed);
}

/// An upgrade attempt without an outcome, found by machined in a boot that is not a trial.
#[derive(Debug, PartialEq, Eq)]
enum Leftover {
    /// machined exited after it had made the next boot a trial ("armed" it), but before it asked for the reboot.
    Armed,
    /// The machine has rebooted since the trial was armed, so the trial is over.
    Ended,
}

fn leftover(attempt: &Attempt, boot_id: &str) -> Option<Leftover> {
    match attempt.outcome {
        Outcome::Open if attempt.boot_id == boot_id => Some(Leftover::Armed),
        Outcome::Open => Some(Leftover::Ended),
        Outcome::Passed | Outcome::RolledBack => None,
    }
}

/// Records what keeps the trial from passing, for the report after a rollback.
async fn note(machine: &Machine, reason: &str) {
    let reason = reason.to_owned();
    let change = |record: &mut Record| {
        if let Some(attempt) = &mut record.attempt {
            attempt.reason = reason;
        }
    };
    if let Err(error) = Record::update(&machine.paths, change).await {
        tracing::warn!("{error}");
    }
}

/// Records the outcome of the upgrade attempt. `loader` is a note about the boot loader for the report.
async fn close(machine: &Machine, loader: Option<String>) -> Result<(), Error> {
    let started = slots::started(machine).await;
    let change = move |record: &mut Record| {
        if let Some(attempt) = &mut record.attempt {
            attempt.close(started.running, started.refused);
            attempt.loader = loader;
        }
    };
    Ok(Record::update(&machine.paths, change).await?)
}

async fn report(machine: &Machine) {
    match upgrade::state(machine).await {
        (UpgradeState::Passed, text) => machine.console_info(&format!("upgrade: {text}")),
        (UpgradeState::RolledBack, text) => machine.console_warn(&format!("upgrade: {text}")),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_open_attempt_is_still_armed_in_the_same_boot_and_has_ended_in_a_later_boot() {
        // `boot_id` is the ID of the current boot. The trial was armed in the boot with the ID "armed".
        for (outcome, boot_id, expected) in [
            (Outcome::Open, "armed", Some(Leftover::Armed)),
            (Outcome::Open, "later", Some(Leftover::Ended)),
            (Outcome::Passed, "later", None),
        ] {
            let attempt = Attempt {
                slot: slots::Slot::B,
                version: Default::default(),
                boot_id: "armed".into(),
                known_failures: Default::default(),
                reason: Default::default(),
                outcome,
                loader: None,
            };
            assert_eq!(leftover(&attempt, boot_id), expected);
        }
    }
}
