//! Compares a member's configuration with the one that the cluster file gives it. This module does no I/O.

use anyhow::{bail, ensure};
use machine_config::{Document, Effect, changes};
use serde_json::{Map, json};

use super::plan::Reconfiguration;
use super::target::Target;
use crate::commands::subnets;

/// The beginnings of the paths of the fields that only `rotate-ca` and `renew-ca` may change.
const SIGNERS: [&str; 7] = [
    "machine.ca.",
    "machine.acceptedCAs",
    "cluster.ca.",
    "cluster.acceptedCAs",
    "cluster.etcd.ca.",
    "cluster.etcd.acceptedCAs",
    "cluster.serviceAccount.",
];

/// What a member has reported about itself.
pub(super) struct Member {
    pub(super) hostname: String,
    pub(super) has_store: bool,
    pub(super) running: Document,
    /// The configuration of the next boot.
    pub(super) stored: Document,
}

/// Returns the patch that keeps a running cluster's subnets, unless the file sets them. They may have been chosen when
/// the cluster was created, and only its machines remember that.
pub(super) fn subnets_patch(targets: &[Target], member: &Member) -> String {
    let patched: Vec<String> = targets.iter().flat_map(|target| target.patched.clone()).collect();
    let network = &member.running.tree()["cluster"]["network"];
    let kept: Map<_, _> =
        subnets::unset(&patched).iter().map(|list| (list.field().to_owned(), network[list.field()].clone())).collect();
    json!({"cluster": {"network": kept}}).to_string()
}

/// Returns the target's configuration with what belongs to the member rather than to the file: the token with which it
/// has joined, and the absence of a host name, if it has the right one from DHCP or by default.
pub(super) fn adopt(target: &Target, member: &Member) -> anyhow::Result<Document> {
    ensure!(
        target.name() == member.hostname,
        "the machine at this address is {}: correct the file, or reset the machine to give it another name",
        member.hostname
    );
    let running = &member.running.tree()["machine"];
    let mut machine = json!({"token": running["token"]});
    if running["network"]["hostname"].is_null() {
        machine["network"] = json!({"hostname": null});
    }
    Ok(target.config.clone().patch("the running configuration", &json!({"machine": machine}).to_string())?)
}

/// Returns what it takes to give a member the `desired` configuration, or `None` if it has it.
pub(super) fn reconfiguration(desired: &Document, member: &Member) -> anyhow::Result<Option<Reconfiguration>> {
    let found = changes(&member.running, desired);
    if let Some(change) = found.iter().find(|change| SIGNERS.iter().any(|start| change.path.starts_with(*start))) {
        bail!(
            "{} differs from the secrets: finish any CA rotation, and get the current secrets with \
             `cortenctl cluster export`",
            change.path
        );
    }
    let mut notes = Vec::new();
    for change in &found {
        let remark = if change.effect == Effect::Never { " (possible only after a reset)" } else { "" };
        notes.push(format!("{change}{remark}"));
    }
    // A change that was staged, or a trial that was never confirmed, would make the machine drift later.
    if notes.is_empty() {
        notes.extend(changes(&member.stored, desired).iter().map(|change| format!("{change} (for the next boot)")));
    }
    let reboots = found.iter().any(|change| change.effect == Effect::Reboot);
    Ok((!notes.is_empty()).then_some(Reconfiguration { notes, reboots, force: false }))
}

#[cfg(test)]
mod tests {
    use machine_config::NewCluster;

    use super::super::target::Role;
    use super::*;
    use crate::commands::gen_config::{Configs, Patches, new_secrets};

    #[test]
    fn only_what_the_file_governs_counts_as_drift() {
        let endpoint = "https://192.0.2.1:6443".to_owned();
        let cluster = NewCluster { name: "demo".into(), endpoint, cert_sans: Vec::new(), install_disk: None };
        let base = Configs::generate(&cluster, &new_secrets().unwrap(), &Patches::default()).unwrap().worker;
        let base = base.patch("name", "machine: {network: {hostname: w}}").unwrap();
        // Each row has the patches that give the running and the stored configuration, and the expected result.
        let staged = "machine: {kernel: {args: [nosmt]}}";
        for (running, stored, expected) in [
            ("{}", "{}", "same"),
            ("machine: {token: abcdef.0123456789abcdef}", "{}", "same"),
            ("machine: {network: {hostname: null}}", "{}", "same"),
            ("cluster: {network: {podSubnets: [172.24.0.0/16]}}", "{}", "same"),
            ("machine: {time: {disabled: true}}", "{}", "live: machine.time.disabled: removed"),
            (staged, "{}", "reboot: machine.kernel.args: removed"),
            ("{}", staged, "live: machine.kernel.args: removed (for the next boot)"),
            ("cluster: {network: {dnsDomain: a}}", "{}", "live: cluster.network.dnsDomain: changed (possible only"),
            ("machine: {acceptedCAs: [{crt: x}]}", "{}", "machine.acceptedCAs differs from the secrets"),
        ] {
            let running = base.clone().patch("running", running).unwrap();
            let stored = running.clone().patch("stored", stored).unwrap();
            let member = Member { hostname: "w".to_owned(), has_store: false, running, stored };
            let mut target = Target::new("192.0.2.2", Role::Worker, base.clone(), Vec::new()).unwrap();
            let subnets = subnets_patch(std::slice::from_ref(&target), &member);
            target.config = base.clone().patch("subnets", &subnets).unwrap();
            let found = match reconfiguration(&adopt(&target, &member).unwrap(), &member) {
                Ok(None) => "same".to_owned(),
                Ok(Some(it)) => format!("{}: {}", if it.reboots { "reboot" } else { "live" }, it.notes.concat()),
                Err(error) => error.to_string(),
            };
            assert!(found.starts_with(expected), "{found} instead of {expected}");
            assert!(adopt(&target, &Member { hostname: "other".to_owned(), ..member }).is_err());
        }
    }
}
