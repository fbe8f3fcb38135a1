//! Feeds the watchdog timer. It is disarmed when machined is asked to stop, but not when it crashes or hangs.
//!
//! The protocol is in the kernel's `Documentation/watchdog/watchdog-api.rst`.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use daemon::Shutdown;
use daemon::backoff::Backoff;
use linux::watchdog::Watchdog;

use crate::config::{LiveProblems, Subscription};
use crate::machine::{Machine, TrialBoot};

/// The time before a failure to arm the watchdog is reported, since its driver may still be loading.
const DRIVER_GRACE: Duration = Duration::from_secs(3);

/// Runs until `shutdown`. The caller must wait for this function to return, or the watchdog may stay armed and reset
/// the machine while it shuts down.
pub(crate) async fn run(machine: Arc<Machine>, mut updates: Subscription, shutdown: Shutdown) {
    while !shutdown.triggered() {
        let wanted = updates.begin().machine.settings.watchdog.clone();
        let problems = LiveProblems::new(None);
        let mut armed = None;
        tokio::select! {
            () = shutdown.wait() => {}
            () = updates.report_until(&problems, |new| new.machine.settings.watchdog != wanted) => {}
            never = keep_fed(&machine, wanted.as_ref(), &mut armed, &problems) => match never {},
        }
        disarm(&machine, armed);
    }
}

/// Arms and feeds the `wanted` watchdog, and retries after errors. The open device is kept in `armed`, so that the
/// caller can disarm it after cancelling this future.
///
/// `problems` holds `None` until the outcome is known, and an empty list if all is well.
async fn keep_fed(
    machine: &Machine,
    wanted: Option<&machine_config::Watchdog>,
    armed: &mut Option<Watchdog>,
    problems: &LiveProblems,
) -> Infallible {
    let Some(wanted) = wanted else {
        problems.send_replace(Some(Vec::new()));
        return std::future::pending().await;
    };
    if !machine.owns_kernel {
        let problem = "watchdog: not armed, because the machine shares its host's kernel";
        machine.console_warn(problem);
        problems.send_replace(Some(vec![problem.to_owned()]));
        return std::future::pending().await;
    }
    // During the trial boot after an upgrade, which is rolled back if it fails, the upgrade code owns the watchdogs.
    // Wait until the trial is over.
    if *machine.trial.borrow() != TrialBoot::None {
        problems.send_replace(Some(Vec::new()));
        drop(machine.trial.subscribe().wait_for(|trial| *trial == TrialBoot::None).await);
    }
    // The device appears only once its driver is loaded. The delays are short, because a crashed machined may have left
    // the timer running.
    let mut backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(4));
    let mut last_error = String::new();
    let start = Instant::now();
    loop {
        let Err(error) = feed(machine, wanted, armed, problems).await;
        disarm(machine, armed.take());
        if error.to_string() != last_error {
            last_error = error.to_string();
            machine.console_warn(&format!("watchdog: {last_error}"));
        }
        if start.elapsed() >= DRIVER_GRACE {
            problems.send_replace(Some(vec![format!("watchdog: {last_error}")]));
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

async fn feed(
    machine: &Machine,
    wanted: &machine_config::Watchdog,
    armed: &mut Option<Watchdog>,
    problems: &LiveProblems,
) -> linux::Result<Infallible> {
    let watchdog = armed.insert(Watchdog::arm(&device(machine, &wanted.device))?);
    let timeout = watchdog.set_timeout(wanted.timeout)?;
    machine.console_info(&format!("watchdog: armed {} with a timeout of {} s", wanted.device, timeout.as_secs()));
    problems.send_replace(Some(Vec::new()));
    loop {
        watchdog.feed()?;
        // Feeding four times per timeout leaves a margin for delays.
        tokio::time::sleep(timeout / 4).await;
    }
}

/// Finds the configured device. In the trial boot after an upgrade, the software watchdog is loaded first and becomes
/// `watchdog0`, which raises the number of each hardware watchdog by one.
fn device(machine: &Machine, configured: &str) -> PathBuf {
    let first = std::fs::read_to_string(machine.paths.at("/sys/class/watchdog/watchdog0/identity"));
    let number: u32 = configured.trim_start_matches("/dev/watchdog").parse().unwrap_or_default();
    let next = machine.paths.at(format!("/dev/watchdog{}", number.saturating_add(1)));
    let is_shifted = first.is_ok_and(|identity| identity.trim() == "Software Watchdog") && next.exists();
    if is_shifted { next } else { machine.paths.at(configured) }
}

fn disarm(machine: &Machine, armed: Option<Watchdog>) {
    match armed.map(Watchdog::disarm) {
        Some(Ok(())) => tracing::info!("watchdog: disarmed"),
        Some(Err(error)) => machine.console_warn(&format!("watchdog: {error}")),
        None => {}
    }
}
