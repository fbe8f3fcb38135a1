//! Checks changes of the cluster's pod subnets. A subnet cannot be removed, since Nodes may use it, and a new one must
//! not overlap the machine's own networks.

use ipnet::IpNet;

use super::{CheckResult, refuse};
use crate::config::apply::Proposal;
use crate::machine::Machine;

pub(crate) fn check(machine: &Machine, proposal: &Proposal) -> CheckResult {
    let own: Vec<IpNet> = machine.network.borrow().addresses.iter().filter_map(|net| net.parse().ok()).collect();
    evaluate(proposal, &own)
}

/// Checks the proposal. `own` lists the machine's addresses, with their prefix lengths.
fn evaluate(proposal: &Proposal, own: &[IpNet]) -> CheckResult {
    // Only a machine that is already a member of a cluster has subnets that must be kept.
    let old = match &proposal.old {
        Some(old) if proposal.is_member => &old.cluster.pod_subnets,
        _ => return Ok(Vec::new()),
    };
    let new = &proposal.new.config.cluster.pod_subnets;
    let gone: Vec<String> = old.iter().filter(|subnet| !new.contains(subnet)).map(ToString::to_string).collect();
    if !gone.is_empty() {
        let reason = format!("this removes {}, but subnets can only be appended: Nodes may use them", gone.join(", "));
        return Err(refuse(format!("cluster.network.podSubnets: {reason}")));
    }
    for added in new.iter().filter(|subnet| !old.contains(subnet)) {
        if let Some(net) = own.iter().find(|net| net.contains(added) || added.contains(*net)) {
            let reason = format!("{added} overlaps {}, a network of this machine", net.trunc());
            return Err(refuse(format!("cluster.network.podSubnets: {reason}")));
        }
    }
    Ok(Vec::new())
}

#[cfg(test)]
mod tests {
    use super::super::{assert_result, patched};
    use super::*;

    #[test]
    fn subnets_cannot_be_removed_or_overlap_the_machines_networks() {
        let patch = |more: &str| format!("cluster: {{network: {{podSubnets: [10.244.0.0/16, {more}]}}}}");
        let own_addresses: [IpNet; 1] = ["192.0.2.7/23".parse().unwrap()];
        // `before` and `after` are the subnets in addition to 10.244.0.0/16. An empty `expected` means success.
        for (before, after, expected) in [
            ("", "10.8.0.0/16", ""),
            ("", "192.0.0.0/16", "192.0.0.0/16 overlaps 192.0.2.0/23"),
            ("", "192.0.3.0/24", "192.0.3.0/24 overlaps 192.0.2.0/23"),
            ("10.8.0.0/16, 10.9.0.0/16", "", "removes 10.8.0.0/16, 10.9.0.0/16, but subnets can only be appended"),
        ] {
            assert_result(evaluate(&patched(&patch(before), &patch(after)), &own_addresses), expected);
        }
    }
}
