//! Decides what a running machine does with a new configuration, given the requested mode and the fields that change.
//! This module does no I/O.

use machine_api::v1::ApplyMode;
use machine_config::{Change, Effect};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    /// Store the configuration and put it into effect.
    Apply,
    /// Put the configuration into effect without storing it, and revert it unless it is confirmed in time.
    Try,
    /// Store the configuration for the next boot.
    Stage,
    /// Store the configuration and reboot.
    Reboot,
}

impl Action {
    /// Returns true if the configuration takes effect without a reboot.
    pub(crate) fn is_live(self) -> bool {
        matches!(self, Self::Apply | Self::Try)
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ModeError {
    #[error("changing {0} needs a reboot: use --mode reboot or --mode staged")]
    NeedsReboot(String),
    #[error("until the machine has joined, a configuration takes effect at once: omit --mode")]
    NotJoined,
}

pub(super) fn decide(mode: ApplyMode, changes: &[Change]) -> Result<Action, ModeError> {
    let fields_needing_reboot = fields(changes, Effect::Reboot);
    match (mode, fields_needing_reboot) {
        (ApplyMode::Reboot, _) => Ok(Action::Reboot),
        (ApplyMode::Staged, _) | (ApplyMode::Auto, Some(_)) => Ok(Action::Stage),
        (ApplyMode::NoReboot | ApplyMode::Try, Some(fields)) => Err(ModeError::NeedsReboot(fields)),
        // A network change could make the machine unreachable, so it has to be confirmed.
        (ApplyMode::Auto, None) if fields(changes, Effect::Network).is_some() => Ok(Action::Try),
        (ApplyMode::Auto | ApplyMode::NoReboot, None) => Ok(Action::Apply),
        (ApplyMode::Try, None) => Ok(Action::Try),
    }
}

/// Returns the comma-separated paths of the changes that have this effect, or `None` if there are none.
pub(crate) fn fields(changes: &[Change], effect: Effect) -> Option<String> {
    let paths: Vec<&str> = changes.iter().filter(|c| c.effect == effect).map(|c| c.path.as_str()).collect();
    if paths.is_empty() { None } else { Some(paths.join(", ")) }
}

#[cfg(test)]
mod tests {
    use machine_config::Document;

    use super::*;

    #[test]
    fn the_action_depends_on_the_mode_and_the_changed_fields() {
        let old = Document::read("c", &crate::tests::document().0).unwrap();
        let modes = [ApplyMode::Auto, ApplyMode::NoReboot, ApplyMode::Try, ApplyMode::Staged, ApplyMode::Reboot];
        // Returns the decision for each of `modes`, in the same order.
        let decisions = |patch| {
            let changes = machine_config::changes(&old, &old.clone().patch("p", patch).unwrap());
            modes.map(|mode| decide(mode, &changes))
        };
        // `certSANs` can change while the machine runs.
        let live = [Action::Apply, Action::Apply, Action::Try, Action::Stage, Action::Reboot].map(Ok);
        assert_eq!(decisions("machine: {certSANs: [a]}"), live);
        // With a network change, the mode `Auto` asks for confirmation.
        let tried = [Action::Try, Action::Apply, Action::Try, Action::Stage, Action::Reboot].map(Ok);
        assert_eq!(decisions("machine: {certSANs: [a], network: {nameservers: [192.0.2.1]}}"), tried);
        // A new host name needs a reboot, but only the mode `Reboot` causes one.
        let refused = || Err(ModeError::NeedsReboot("machine.network.hostname".into()));
        let later = [Ok(Action::Stage), refused(), refused(), Ok(Action::Stage), Ok(Action::Reboot)];
        assert_eq!(decisions("machine: {certSANs: [a], network: {hostname: b}}"), later);
    }
}
