//! Keeps the kernel arguments of the next boot equal to those of the stored configuration.
//!
//! The arguments are in an addon, a file on the EFI system partition that systemd-stub reads. It is written after the
//! configuration is stored, and again at each boot, in case the power failed between the two writes.

use std::sync::Arc;

use machine_config::Config;

use crate::config::{ConfigError, ValidConfig};
use crate::disks::{self, Written};
use crate::machine::Machine;

/// The name under which the outcome is reported among the stages of the boot.
const STAGE: &str = "kernel arguments";
pub(crate) const NO_ESP: &str = "machine.kernel.args has no effect: the machine does not boot from an EFI system \
                                 partition; pass the arguments in the hypervisor or the network boot script";
const AFTER_REBOOT: &str = "the kernel arguments take effect at the next boot: run cortenctl reboot";

/// Writes or removes the addon. Returns a note if the running kernel's arguments are not the stored ones.
///
/// # Errors
/// The stored configuration is invalid, or the addon cannot be made or written.
pub(crate) async fn sync(machine: &Arc<Machine>) -> Result<Option<&'static str>, ConfigError> {
    // The lock covers both the read and the write, so that concurrent calls cannot leave outdated arguments behind.
    static BUSY: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let _guard = BUSY.lock().await;
    let args = ValidConfig::new(super::read_stored(&machine.paths).await?)?.config.machine.settings.kernel.args.clone();
    // If the command line cannot be read it is empty, so the arguments count as not in effect.
    let running = machine.paths.kernel_command_line();
    Ok(note(disks::write_addon(machine, args.clone()).await?, &args.list, &running))
}

/// Runs [`sync`], and warns on the console if the running kernel does not have the configured arguments.
pub(crate) async fn at_boot(machine: Arc<Machine>, config: Arc<Config>) {
    let count = config.machine.settings.kernel.args.list.len();
    let problem = match sync(&machine).await {
        Ok(note) => note.map(str::to_owned),
        Err(error) => Some(error.to_string()),
    };
    match problem {
        Some(reason) => {
            machine.console_warn(&reason);
            machine.stages.failed(STAGE, reason);
        }
        None if count > 0 => machine.stages.done(STAGE, format!("{count} in effect")),
        None => {}
    }
}

/// Returns advice for the user if the addon has just changed, or if the command line `running` lacks a wanted argument.
fn note(written: Written, wanted: &[String], running: &str) -> Option<&'static str> {
    let is_in_effect = wanted.iter().all(|argument| running.split_whitespace().any(|word| word == argument));
    match (written, is_in_effect) {
        (Written::Changed, _) => Some(AFTER_REBOOT),
        (_, true) => None,
        (Written::Nowhere, false) => Some(NO_ESP),
        (Written::Unchanged, false) => Some(
            "the running kernel lacks arguments of machine.kernel.args: reboot; if that does not help, the machine \
             boots from another medium or the firmware rejects the addon's signature",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_that_are_not_in_effect_are_noted() {
        // The running kernel has the arguments `quiet a=1 b`. "nothing" stands for no note.
        for (written, wanted, expected_note) in [
            (Written::Unchanged, "a=1 b", "nothing"),
            (Written::Unchanged, "a", "the running kernel lacks"),
            (Written::Changed, "c", "at the next boot"),
            (Written::Changed, "", "at the next boot"),
            (Written::Nowhere, "", "nothing"),
            (Written::Nowhere, "b", "nothing"),
            (Written::Nowhere, "c", "has no effect"),
        ] {
            let list: Vec<String> = wanted.split_whitespace().map(str::to_owned).collect();
            assert!(
                note(written, &list, "quiet a=1 b\n").unwrap_or("nothing").contains(expected_note),
                "{written:?} {wanted}"
            );
        }
    }
}
