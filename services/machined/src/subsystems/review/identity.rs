//! Rejects changes to the fields that tie a machine to its cluster and to its disk, such as its CAs, its subnets and
//! its disk encryption. Changing these needs a reset.

use apimachinery::tree::items;
use machine_config::{ENCRYPTION_PATH, Effect};
use serde_json::Value;

use super::{CheckResult, refuse};
use crate::config::apply::{Proposal, plan};
use crate::identity::certificates::renewed;

pub(crate) fn unchanged(proposal: &Proposal) -> CheckResult {
    // Renewed CAs have new certificates, and would otherwise look like those of another cluster.
    let is_renewal = proposal.old.as_ref().is_some_and(|old| !renewed(old, &proposal.new.config).is_empty());
    if proposal.is_member && !is_renewal && is_foreign(&proposal.old_tree, proposal.new.document.tree()) {
        return Err(refuse(format!(
            "the configuration belongs to another cluster ({}), or is from before a rotation: the machine, a member of \
             {}, knows neither its machine.ca nor its cluster.ca; to move it, reset the machine first",
            proposal.new.config.cluster.name,
            proposal.old_tree["cluster"]["name"].as_str().unwrap_or("a cluster"),
        )));
    }
    if proposal.changes.iter().any(|change| change.path.starts_with(ENCRYPTION_PATH)) {
        let reason = "takes effect only when the disk is formatted: reset the machine to change it";
        return Err(refuse(format!("{ENCRYPTION_PATH} {reason}")));
    }
    // The remaining fields may change until the machine has data that makes it a member of a cluster.
    if !proposal.is_member {
        return Ok(Vec::new());
    }
    // `Effect::Never` selects the changes that can never take effect on a member.
    match plan::fields(&proposal.changes, Effect::Never) {
        Some(fields) if fields == "cluster.network.podSubnets" => Err(refuse(format!(
            "{fields} cannot change in this way on a member of a cluster: subnets can only be appended"
        ))),
        Some(fields) => Err(refuse(format!(
            "{fields} cannot change on a member of a cluster: reset the machine first (for CAs, see cortenctl \
             rotate-ca)"
        ))),
        None => Ok(Vec::new()),
    }
}

/// Returns true if the `old` configuration trusts neither the machine CA nor the cluster CA of the `new` configuration.
fn is_foreign(old: &Value, new: &Value) -> bool {
    let trusts_new_ca = |section: &str| {
        let is_new_ca = |authority: &Value| authority["crt"] == new[section]["ca"]["crt"];
        is_new_ca(&old[section]["ca"]) || items(&old[section], &["acceptedCAs"]).iter().any(is_new_ca)
    };
    !trusts_new_ca("machine") && !trusts_new_ca("cluster")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::subsystems::review::{assert_result, patched};

    #[test]
    fn only_a_member_is_tied_to_its_cluster() {
        // Each call of `document` generates new CAs, so this is the configuration of another cluster.
        let other = crate::tests::document().0;
        // `expected` is a part of the error message, or empty if the patch is accepted.
        for (patch, is_member, expected) in [
            ("machine: {token: null}", true, ""),
            (&other, false, ""),
            (&other, true, "belongs to another cluster"),
            ("cluster: {network: {dnsDomain: c}}", true, "cluster.network.dnsDomain cannot change"),
            ("cluster: {network: {podSubnets: [10.8.0.0/16, 10.244.0.0/16]}}", true, "subnets can only be appended"),
            ("machine: {systemDiskEncryption: {tpm: true}}", false, "when the disk is formatted"),
        ] {
            let no_earlier_patch = "{}";
            assert_result(unchanged(&Proposal { is_member, ..patched(no_earlier_patch, patch) }), expected);
        }
    }
}
