//! Keeps the boot history: the machine's last boots, each with the reason why it ended.
//!
//! A boot that is asked to end records that itself. Any other end is explained by the next boot, from the kernel's
//! crash records ([`pstore`]) and from the watchdog's driver. [`history`] weighs this evidence. The BMC
//! is slow, so its event log is added afterwards ([`bmc_log`]).

mod bmc_log;
mod history;
mod pstore;

use std::sync::Arc;
use std::time::Duration;

use daemon::Shutdown;
use daemon::fs::WriteOptions;
use jiff::Timestamp;

use self::history::Evidence;
pub(crate) use self::history::{Boot, History};
use crate::host::blocking::{STATE_READS, STATE_WRITES, SYSTEM};
use crate::host::files::{self, FileError};
use crate::host::watchdogs;
use crate::machine::ending::{Cause, Ending};
use crate::machine::{Machine, Paths};
use crate::upgrade;

const HISTORY: &str = "/var/lib/corten/boots.json";
/// How long the shutdown waits for the last write, since a disk that hangs may be the reason for the reboot.
const LAST_WRITE_TIMEOUT: Duration = Duration::from_secs(3);

/// Records this boot, and keeps its entry up to date until `shutdown`.
pub(crate) async fn run(machine: Arc<Machine>, shutdown: Shutdown) {
    tokio::select! {
        () = shutdown.wait() => {}
        never = follow(&machine) => match never {},
    }
    // The marker is missing if only machined is restarting.
    let Ok(action) = std::fs::read_to_string(machine.paths.at(init_api::ENDING)) else { return };
    let known = machine.ending.borrow().clone();
    let ending =
        known.unwrap_or_else(|| Ending::requested(format!("{} by a signal, such as Ctrl+Alt+Del", action.trim())));
    if tokio::time::timeout(LAST_WRITE_TIMEOUT, update_current(&machine, Some(ending))).await.is_err() {
        tracing::warn!("boot history: timed out recording the end of this boot");
    }
}

async fn follow(machine: &Arc<Machine>) -> ! {
    let mut endings = machine.ending.subscribe();
    let mut clock_jumps = machine.clock_jump.subscribe();
    if let Err(error) = begin(machine).await {
        machine.console_warn(&format!("boot history: {error}"));
    }
    let collect = async {
        if let Err(error) = bmc_log::collect(machine).await {
            machine.console_warn(&format!("boot history: the BMC's event log: {error}"));
        }
    };
    let track = async {
        loop {
            // Neither call can fail, because `machine` holds the senders. A jump of the clock changes the start time.
            tokio::select! {
                _ = endings.changed() => {}
                _ = clock_jumps.changed() => {}
            }
            let ending = endings.borrow_and_update().clone();
            update_current(machine, ending).await;
        }
    };
    let ((), ()) = tokio::join!(collect, track);
    std::future::pending().await
}

/// Adds this boot to the history, and says on the console why the previous one has ended.
async fn begin(machine: &Arc<Machine>) -> Result<(), FileError> {
    // On a shared kernel, the crash records and the watchdogs are those of the host.
    let (records, reset) =
        if machine.owns_kernel { SYSTEM.run_with(&machine.paths, gather).await } else { (Vec::new(), None) };
    let read_marker = |paths: &Paths| std::fs::read_to_string(paths.at(init_api::INCOMPLETE_SHUTDOWN)).ok();
    let incomplete_shutdown = STATE_READS.run_with(&machine.paths, read_marker).await;
    let evidence = Evidence { panics: pstore::panics(&records), reset, incomplete_shutdown };
    let mut current = Boot { id: create_id(&machine.paths)?, version: upgrade::version(machine), ..Boot::default() };
    set_times(&mut current);
    let add =
        move |history: &mut History| if history.begin(current, evidence) { history.previous().cloned() } else { None };
    if let Some(previous) = update(&machine.paths, add).await? {
        previous.ending.iter().for_each(|ending| announce(machine, ending));
        if previous.had_incomplete_shutdown {
            machine.console_warn(&format!("before this boot, {}", history::INCOMPLETE_SHUTDOWN));
        }
    }
    // The records are deleted only now that the history has them.
    SYSTEM.run(move || records.iter().try_for_each(|record| files::remove(&record.path))).await
}

fn announce(machine: &Machine, ending: &Ending) {
    let text = format!("the previous boot ended with the cause \"{}\": {}", ending.cause.name(), ending.detail);
    match ending.cause {
        Cause::Requested | Cause::Upgrade => machine.console_info(&text),
        Cause::Panic | Cause::Watchdog | Cause::PowerLoss | Cause::Unknown => machine.console_warn(&text),
    }
}

/// Reads the crash records and the watchdogs' reports. This call blocks the thread.
fn gather(paths: &Paths) -> (Vec<pstore::Record>, Option<Ending>) {
    let directory = paths.at(pstore::DIRECTORY);
    if let Err(error) = pstore::mount(&directory) {
        tracing::warn!("boot history: the kernel's crash records are not available: {error}");
    }
    let fired = watchdogs::list(paths).into_iter().find(|watchdog| watchdog.has_reset_machine);
    let reset = fired.map(|watchdog| Ending::new(Cause::Watchdog, format!("{} reset the machine", watchdog.identity)));
    (pstore::read(&directory), reset)
}

async fn update_current(machine: &Machine, ending: Option<Ending>) {
    let Some(id) = current_id(&machine.paths) else { return };
    let change = move |history: &mut History| {
        if let Some(boot) = history.find(&id) {
            set_times(boot);
            boot.ending = ending;
        }
    };
    if let Err(error) = update(&machine.paths, change).await {
        tracing::warn!("boot history: {error}");
    }
}

fn set_times(boot: &mut Boot) {
    let uptime = linux::clock::since_boot();
    boot.started = Some(Timestamp::now() - uptime);
    boot.uptime_seconds = uptime.as_secs();
}

/// Returns the ID that this boot has in the history.
pub(crate) fn current_id(paths: &Paths) -> Option<String> {
    std::fs::read_to_string(paths.at(init_api::BOOT_ID)).ok()
}

/// Like [`current_id`], but creates the ID if this boot has none yet.
fn create_id(paths: &Paths) -> Result<String, FileError> {
    let id = current_id(paths).unwrap_or_else(|| format!("{:032x}", rand::random::<u128>()));
    files::replace(&paths.at(init_api::BOOT_ID), id.as_bytes(), WriteOptions::PUBLIC)?;
    Ok(id)
}

/// Reads the history. A missing or damaged file counts as an empty history. This call blocks the thread.
pub(crate) fn load(paths: &Paths) -> History {
    let Ok(bytes) = std::fs::read(paths.at(HISTORY)) else { return History::default() };
    serde_json::from_slice(&bytes)
        .inspect_err(|error| tracing::warn!("ignoring {HISTORY}: {error}"))
        .unwrap_or_default()
}

/// Changes the history durably, and returns the result of `change`.
async fn update<T: Send + 'static>(
    paths: &Paths,
    change: impl FnOnce(&mut History) -> T + Send + 'static,
) -> Result<T, FileError> {
    STATE_WRITES.run_with(paths, |paths| update_blocking(paths, change)).await
}

#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
fn update_blocking<T>(paths: &Paths, change: impl FnOnce(&mut History) -> T) -> Result<T, FileError> {
    let before = load(paths);
    let mut history = before.clone();
    let result = change(&mut history);
    if history != before {
        let path = paths.at(HISTORY);
        let bytes = serde_json::to_vec(&history).map_err(|error| FileError::new(&path, error.into()))?;
        files::replace(&path, &bytes, WriteOptions::PRIVATE.durable())?;
    }
    Ok(result)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_requested_end_is_stored_and_a_restart_of_machined_is_no_boot() {
        let directory = tempfile::tempdir().unwrap();
        let machine = Arc::new(Machine::new(directory.path().to_owned()));
        let endings = || load(&machine.paths).boots.into_iter().map(|boot| boot.ending).collect::<Vec<_>>();
        let (trigger, shutdown) = Shutdown::pair();
        trigger.trigger();
        for _ in 0..2 {
            begin(&machine).await.unwrap();
            run(machine.clone(), shutdown.clone()).await;
        }
        assert_eq!(endings(), [None]);

        let ending = Ending::new(Cause::Upgrade, "to v9");
        machine.ending.send_replace(Some(ending.clone()));
        std::fs::write(machine.paths.at(init_api::ENDING), "reboot\n").unwrap();
        run(machine.clone(), shutdown).await;
        // A reboot empties /run.
        std::fs::remove_dir_all(machine.paths.at("/run")).unwrap();
        begin(&machine).await.unwrap();
        assert_eq!(endings(), [Some(ending), None]);
    }
}
