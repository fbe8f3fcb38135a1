//! The trial boot of a slot: it is marked good once the machine is healthy, or else the machine reboots, which starts
//! the other slot. PID 1 has armed the watchdogs that enforce this if machined cannot.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use init_api::Request;
use init_api::trial::{HARDWARE_WATCHDOG, MARKER, SOFTWARE_WATCHDOG};
use linux::watchdog::Watchdog;
use machine_api::v1::UpgradeState;

use crate::disks::slots;
use crate::host::files;
use crate::machine::{Machine, Phase, TrialBoot};
use crate::upgrade::record::{Attempt, Outcome, Record};
use crate::upgrade::{self, Error};

pub(crate) const INTERVAL: Duration = Duration::from_secs(2);
/// Time for pods and services to stop, before the software watchdog cuts a shutdown short.
const SHUTDOWN: Duration = Duration::from_secs(200);
/// The number of consecutive healthy rounds that pass a trial. A service that keeps crashing can look healthy in one.
pub(crate) const ROUNDS: u32 = 3;

/// Keeps the trial's deadline and its watchdogs, from the moment that machined starts.
pub(crate) async fn guard(machine: Arc<Machine>) {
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
    let armed = [Some(Watchdog::arm(&machine.paths.at(SOFTWARE_WATCHDOG))), hardware.map(Ok)];
    for watchdog in armed.into_iter().flatten() {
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

async fn feed(machine: &Machine, hardware: &mut Option<Watchdog>) -> Infallible {
    loop {
        // Its driver may load late, and many machines have none.
        *hardware = hardware.take().or_else(|| Watchdog::arm(&machine.paths.at(HARDWARE_WATCHDOG)).ok());
        if let Some(Err(error)) = hardware.as_ref().map(Watchdog::feed) {
            tracing::warn!("{error}");
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Records the reason why the machine is not yet a member of its cluster. After that, [`evaluate`] knows better.
async fn note_phases(machine: &Machine) -> Infallible {
    let mut phases = machine.phase.subscribe();
    loop {
        let phase = phases.borrow_and_update().clone();
        match phase {
            Phase::Booting => note(machine, "machined is waiting for its configuration, the network or the time").await,
            Phase::Maintenance(reason) => note(machine, &format!("maintenance mode: {reason}")).await,
            Phase::Locked(reason) | Phase::Joining(reason) => note(machine, &reason).await,
            Phase::Running => {}
        }
        // The machine holds the sender.
        let _ = phases.changed().await;
    }
}

async fn reboot_after(machine: &Machine, length: Duration) -> Infallible {
    tokio::time::sleep(length.saturating_sub(linux::clock::since_boot())).await;
    // A disk that hangs may be the reason why the trial has failed, and must not prevent the reboot.
    let (_, state) = tokio::time::timeout(INTERVAL, upgrade::state(machine)).await.unwrap_or_default();
    machine.console_warn(&format!("upgrade: rebooting after {} s; {state}", length.as_secs()));
    // The watchdog keeps running after its handle is dropped.
    if let Err(error) =
        Watchdog::arm(&machine.paths.at(SOFTWARE_WATCHDOG)).and_then(|watchdog| watchdog.set_timeout(SHUTDOWN))
    {
        tracing::warn!("{error}");
    }
    if let Err(error) = machine.init.call(Request::Reboot).await {
        machine.console_warn(&format!("upgrade: waiting for the watchdog: {error}"));
    }
    std::future::pending().await
}

/// Passes the trial once the machine is healthy. In the boot after a trial, records and reports its outcome.
///
/// `check` takes the keys of the health checks that failed before the upgrade, and describes the other failures.
pub(crate) async fn evaluate<F: Future<Output = Vec<String>>>(machine: Arc<Machine>, check: impl Fn(Vec<String>) -> F) {
    let attempt = Record::latest(&machine.paths).await.attempt;
    if *machine.trial.borrow() == TrialBoot::None {
        let settled = match attempt.and_then(|attempt| leftover(&attempt, &upgrade::boot_id(&machine))) {
            None => Ok(()),
            Some(Leftover::Armed) => upgrade::disarm(&machine).await,
            Some(Leftover::Ended) => {
                // A power cut may have left two good slots.
                let kept = slots::keep_running(&machine).await.map_err(Error::from);
                let closed = close(&machine, None).await;
                report(&machine).await;
                kept.and(closed)
            }
        };
        return settled.unwrap_or_else(|error| machine.console_warn(&format!("upgrade: {error}")));
    }
    let known_failures = attempt.map(|attempt| attempt.known_failures).unwrap_or_default();
    let mut healthy = 0;
    let loader = loop {
        let blockers = check(known_failures.clone()).await;
        healthy = if blockers.is_empty() { healthy + 1 } else { 0 };
        // Services that stop for a shutdown are not the reason for it.
        if machine.paths.at(init_api::ENDING).exists() {
            return;
        }
        match healthy {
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

/// An open attempt that machined finds in a boot that is no trial.
#[derive(Debug, PartialEq, Eq)]
enum Leftover {
    /// machined ended between arming the trial and asking for the reboot.
    Armed,
    Ended,
}

fn leftover(attempt: &Attempt, boot_id: &str) -> Option<Leftover> {
    (attempt.outcome == Outcome::Open)
        .then(|| if attempt.boot_id == boot_id { Leftover::Armed } else { Leftover::Ended })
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

/// Records the outcome of the attempt.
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
    fn a_trial_that_outlives_machined_in_its_own_boot_is_cancelled() {
        for (outcome, boot_id, expected) in [
            (Outcome::Open, "armed", Some(Leftover::Armed)),
            (Outcome::Open, "later", Some(Leftover::Ended)),
            (Outcome::Passed, "later", None),
        ] {
            let (version, known_failures, reason) = Default::default();
            let attempt = Attempt {
                slot: slots::Slot::B,
                version,
                boot_id: "armed".into(),
                known_failures,
                reason,
                outcome,
                loader: None,
            };
            assert_eq!(leftover(&attempt, boot_id), expected);
        }
    }
}
