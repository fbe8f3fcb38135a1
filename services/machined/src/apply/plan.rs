//! Decides what to do with a new configuration on a running machine. Pure.

use apimachinery::tree::items;
use machine_api::v1::ApplyMode;
use machine_config::{Change, Config, ENCRYPTION_PATH, Effect, Role};
use serde_json::Value;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    /// Store it and put it into effect.
    Apply,
    /// Put it into effect without storing it.
    Try,
    /// Store it for the next boot.
    Stage,
    /// Store it and reboot.
    Reboot,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("{0} cannot change on a member of a cluster: reset the machine first (for CAs, see cortenctl rotate-ca)")]
    Never(String),
    #[error("{ENCRYPTION_PATH} counts only when the disk is formatted: reset the machine to change it")]
    Formatted,
    #[error("changing {0} needs a reboot: use --mode reboot or --mode staged")]
    NeedsReboot(String),
    #[error("until the machine has joined, a configuration takes effect at once: omit --mode")]
    NotJoined,
}

pub(super) fn decide(mode: ApplyMode, changes: &[Change]) -> Result<Action, Refusal> {
    check_encryption(changes)?;
    if let Some(fields) = fields(changes, Effect::Never) {
        return Err(Refusal::Never(fields));
    }
    match (mode, fields(changes, Effect::Reboot)) {
        (ApplyMode::Reboot, _) => Ok(Action::Reboot),
        (ApplyMode::Staged, _) | (ApplyMode::Auto, Some(_)) => Ok(Action::Stage),
        (ApplyMode::NoReboot | ApplyMode::Try, Some(fields)) => Err(Refusal::NeedsReboot(fields)),
        (ApplyMode::Auto | ApplyMode::NoReboot, None) => Ok(Action::Apply),
        (ApplyMode::Try, None) => Ok(Action::Try),
    }
}

/// Returns the API server's `encryptionConfiguration`, if the machine has one.
pub(crate) fn encryption(config: &Config) -> Option<&Value> {
    let Role::ControlPlane(own) = &config.role else { return None };
    own.api_server.encryption_configuration.as_ref()
}

/// Lists the keys and KMS plugins with which the API server reads stored objects, each by name with its secret.
pub(crate) fn encryption_keys(config: &Config) -> Vec<(&str, &Value)> {
    let resources = encryption(config).into_iter().flat_map(|document| items(document, &["resources"]));
    let providers = resources.flat_map(|resource| items(resource, &["providers"]));
    let settings = providers.filter_map(Value::as_object).flat_map(|provider| provider.values());
    let keys = settings.flat_map(|settings| items(settings, &["keys"]).iter().chain([settings]));
    keys.filter_map(|key| Some((key["name"].as_str()?, &key["secret"]))).collect()
}

/// Judges a change on a worker that cannot join. Only one that has been a member has data that ties it to a cluster.
pub(super) fn check_correction(mode: ApplyMode, changes: &[Change], has_joined: bool) -> Result<(), Refusal> {
    check_encryption(changes)?;
    match fields(changes, Effect::Never) {
        Some(fields) if has_joined => Err(Refusal::Never(fields)),
        _ if matches!(mode, ApplyMode::Auto | ApplyMode::NoReboot) => Ok(()),
        _ => Err(Refusal::NotJoined),
    }
}

fn check_encryption(changes: &[Change]) -> Result<(), Refusal> {
    if changes.iter().any(|change| change.path.starts_with(ENCRYPTION_PATH)) { Err(Refusal::Formatted) } else { Ok(()) }
}

/// Joins the paths of the changes with this effect; `None` if there are none.
pub(crate) fn fields(changes: &[Change], effect: Effect) -> Option<String> {
    let paths: Vec<&str> = changes.iter().filter(|c| c.effect == effect).map(|c| c.path.as_str()).collect();
    (!paths.is_empty()).then(|| paths.join(", "))
}

#[cfg(test)]
mod tests {
    use machine_config::Document;

    use super::*;

    #[test]
    fn only_a_former_member_is_tied_to_its_cluster() {
        let old = Document::read("c", &crate::tests::document().0).unwrap();
        let (token, authority) = ("machine: {token: null}", "cluster: {ca: {crt: other}}");
        for (patch, mode, has_joined, expected) in [
            (token, ApplyMode::Auto, true, Ok(())),
            (authority, ApplyMode::NoReboot, false, Ok(())),
            (authority, ApplyMode::Auto, true, Err(Refusal::Never("cluster.ca.crt".into()))),
            ("machine: {systemDiskEncryption: {tpm: true}}", ApplyMode::Auto, false, Err(Refusal::Formatted)),
            (token, ApplyMode::Try, false, Err(Refusal::NotJoined)),
            (token, ApplyMode::Staged, true, Err(Refusal::NotJoined)),
        ] {
            let changes = machine_config::changes(&old, &old.clone().patch("p", patch).unwrap());
            assert_eq!(check_correction(mode, &changes, has_joined), expected, "{patch} {mode:?} {has_joined}");
        }
    }

    #[test]
    fn only_mode_reboot_reboots() {
        let old = Document::read("c", &crate::tests::document().0).unwrap();
        let modes = [ApplyMode::Auto, ApplyMode::NoReboot, ApplyMode::Try, ApplyMode::Staged, ApplyMode::Reboot];
        let decisions = |patch| {
            let changes = machine_config::changes(&old, &old.clone().patch("p", patch).unwrap());
            modes.map(|mode| decide(mode, &changes))
        };
        let live = [Action::Apply, Action::Apply, Action::Try, Action::Stage, Action::Reboot].map(Ok);
        assert_eq!(decisions("machine: {certSANs: [a], network: {nameservers: [192.0.2.1]}}"), live);
        let refused = || Err(Refusal::NeedsReboot("machine.network.hostname".into()));
        let later = [Ok(Action::Stage), refused(), refused(), Ok(Action::Stage), Ok(Action::Reboot)];
        assert_eq!(decisions("machine: {certSANs: [a], network: {hostname: b}}"), later);
        let never = modes.map(|_| Err(Refusal::Never("cluster.network.dnsDomain".into())));
        assert_eq!(decisions("{machine: {network: {hostname: b}}, cluster: {network: {dnsDomain: c}}}"), never);
    }
}
