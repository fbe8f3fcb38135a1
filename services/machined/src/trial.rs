//! The trial boot of a slot: it is marked good once the machine is healthy, or else the machine reboots, which starts
//! the other slot. PID 1 has armed the watchdogs that enforce this if machined cannot.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use init_api::Request;
use init_api::trial::{HARDWARE_WATCHDOG, MARKER, SOFTWARE_WATCHDOG};
use linux::watchdog::Watchdog;
use machine_api::v1::UpgradeState;
use tokio::sync::watch;

use crate::converge::Running;
use crate::disks::slots;
use crate::files;
use crate::health::{self, Check, Status};
use crate::machine::{Machine, Phase, Trial};
use crate::upgrade::record::{Outcome, Record};
use crate::upgrade::{self, Error};

const INTERVAL: Duration = Duration::from_secs(2);
/// Healthy rounds in a row that pass a trial. A service that keeps crashing can look well in one.
const ROUNDS: u32 = 3;
/// The check whose reasons each begin with the name of a service.
const SERVICES: &str = "services";

/// Keeps the trial's deadline and its watchdogs, from the moment that machined starts.
pub(crate) async fn guard(machine: Arc<Machine>) {
    let marker = machine.paths.at(MARKER);
    let Ok(seconds) = std::fs::read_to_string(&marker) else { return };
    let length = Duration::from_secs(seconds.parse().unwrap_or_default());
    let (mut trial, mut hardware) = (machine.trial.subscribe(), None);
    tokio::select! {
        biased;
        _ = async { trial.wait_for(|trial| *trial == Trial::Passed).await.map(drop) } => {}
        never = feed(&machine, &mut hardware) => match never {},
        never = note_phases(&machine) => match never {},
        never = give_up_after(&machine, length) => match never {},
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
    machine.trial.send_replace(Trial::None);
    report(&machine);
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

/// Records the reason why the machine is not yet a member of its cluster. After that, [`judge`] knows better.
async fn note_phases(machine: &Machine) -> Infallible {
    let mut phases = machine.phase.subscribe();
    loop {
        let phase = phases.borrow_and_update().clone();
        match phase {
            Phase::Booting => note(machine, "machined is waiting for its configuration, the network or the time"),
            Phase::Maintenance(reason) => note(machine, &format!("maintenance mode: {reason}")),
            Phase::Locked(reason) | Phase::Joining(reason) => note(machine, &reason),
            Phase::Running => {}
        }
        // The machine holds the sender.
        let _ = phases.changed().await;
    }
}

async fn give_up_after(machine: &Machine, length: Duration) -> Infallible {
    tokio::time::sleep(length.saturating_sub(linux::clock::since_boot())).await;
    machine.console_warn(&format!("upgrade: rebooting after {} s; {}", length.as_secs(), upgrade::state(machine).1));
    if let Err(error) = machine.init.call(Request::Reboot).await {
        machine.console_warn(&format!("upgrade: waiting for the watchdog: {error}"));
    }
    std::future::pending().await
}

/// Passes the trial once the machine is healthy. In the boot after a trial, records and reports its outcome.
pub(crate) async fn judge(machine: Arc<Machine>, running: watch::Receiver<Arc<Running>>) {
    let attempt = Record::load(&machine).attempt;
    if *machine.trial.borrow() == Trial::None {
        if attempt.is_some_and(|it| it.outcome == Outcome::Open && it.boot_id != upgrade::boot_id(&machine)) {
            // A power cut may have left two good slots.
            let kept = slots::keep_running(&machine).await.map_err(Error::from);
            if let Err(error) = kept.and(close(&machine)) {
                machine.console_warn(&format!("upgrade: {error}"));
            }
            report(&machine);
        }
        return;
    }
    let (excused, mut healthy) = (attempt.map(|attempt| attempt.excused).unwrap_or_default(), 0);
    loop {
        let current = running.borrow().clone();
        let obstacles = obstacles(&health::check(&machine, &current).await, &excused);
        healthy = if obstacles.is_empty() { healthy + 1 } else { 0 };
        // Services that stop for a shutdown are not the reason for it.
        if machine.paths.at(init_api::ENDING).exists() {
            return;
        }
        match healthy {
            0 => note(&machine, &obstacles.join("; ")),
            1..ROUNDS => note(&machine, "it is healthy, but not yet for long enough"),
            _ => match slots::keep_running(&machine).await {
                Ok(()) => break,
                Err(error) => note(&machine, &format!("it cannot be marked good: {error}")),
            },
        }
        tokio::time::sleep(INTERVAL).await;
    }
    if let Err(error) = close(&machine) {
        machine.console_warn(&format!("upgrade: {error}"));
    }
    machine.trial.send_replace(Trial::Passed);
}

/// Lists what speaks against the new system. Warnings do not, except that a service has just crashed.
fn obstacles(checks: &[Check], excused: &[String]) -> Vec<String> {
    let is_bad =
        |check: &&Check| check.status == Status::Failed || (check.status == Status::Warning && check.name == SERVICES);
    let problems = checks.iter().filter(is_bad).flat_map(problems);
    problems.filter(|(subject, _)| !excused.contains(subject)).map(|(_, text)| text).collect()
}

/// Lists the subjects that fail before an upgrade, which the new system need not mend.
pub(crate) fn excuses(checks: &[Check]) -> Vec<String> {
    let problems = checks.iter().filter(|check| check.status == Status::Failed).flat_map(problems);
    problems.map(|(subject, _)| subject).collect()
}

/// Splits a check into subjects, each with its text. Every service is a subject of its own.
fn problems(check: &Check) -> Vec<(String, String)> {
    let problem = |subject: &str, reason: &str| (subject.to_owned(), format!("{}: {reason}", check.name));
    if check.name != SERVICES {
        return vec![problem(check.name, &check.reason)];
    }
    let of_service =
        |reason: &str| problem(&format!("{SERVICES}/{}", reason.split(' ').next().unwrap_or(reason)), reason);
    check.reason.split("; ").map(of_service).collect()
}

fn note(machine: &Machine, reason: &str) {
    let noted = Record::update(machine, |record| record.attempt.iter_mut().for_each(|it| it.reason = reason.into()));
    if let Err(error) = noted {
        tracing::warn!("{error}");
    }
}

fn close(machine: &Machine) -> Result<(), Error> {
    let (running, refused) = (slots::running(machine), slots::refused(machine));
    Ok(Record::update(machine, |record| record.attempt.iter_mut().for_each(|it| it.close(running, refused)))?)
}

fn report(machine: &Machine) {
    match upgrade::state(machine) {
        (UpgradeState::Passed, text) => machine.console_info(&format!("upgrade: {text}")),
        (UpgradeState::RolledBack, text) => machine.console_warn(&format!("upgrade: {text}")),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_failures_and_crashes_hold_up_a_trial() {
        let checks = [
            ("services", Status::Warning),
            ("clock", Status::Warning),
            ("disk-space", Status::Failed),
            ("store", Status::Ok),
            ("node", Status::Failed),
        ];
        let checks = checks.map(|(name, status)| Check { name, status, reason: "why".to_owned() });
        assert_eq!(obstacles(&checks, &["disk-space".to_owned()]), ["services: why", "node: why"]);
    }

    #[test]
    fn a_failing_service_excuses_no_other() {
        let services = |reason: &str| [Check { name: SERVICES, status: Status::Failed, reason: reason.to_owned() }];
        let excused = excuses(&services("kube-proxy keeps ending"));
        let after = services("kube-proxy has not started yet; cluster-dns keeps ending");
        assert_eq!(obstacles(&after, &excused), ["services: cluster-dns keeps ending"]);
    }
}
