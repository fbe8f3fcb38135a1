//! Keeps a change of the firewall from locking its administrator out.
//!
//! The fallback of stored changes is of no use here: it is content when another machine gets in, as those always do.

use std::net::IpAddr;
use std::time::Instant;

use machine_config::{Config, Firewall};
use tonic::Status;

use crate::config::apply::Proposal;
use crate::config::apply::plan::Action;
use crate::machine::Machine;

/// Returns the proposed firewall, if it is another. Removing one locks nobody out.
fn changed(proposal: &Proposal) -> Option<&Firewall> {
    let old = proposal.old.as_ref().and_then(|old| old.machine.network.firewall.as_ref());
    proposal.new.config.machine.network.firewall.as_ref().filter(|new| Some(*new) != old)
}

/// For a running machine; the others have no trials.
pub(crate) fn require_trial(proposal: &Proposal) -> Result<(), Status> {
    if changed(proposal).is_some() && proposal.action != Action::Try {
        return Err(Status::failed_precondition(
            "machine.network.firewall is tried before it is kept: omit --mode or use --mode try, and change it apart \
             from fields that need a reboot",
        ));
    }
    Ok(())
}

/// Refuses rules for the machine API that leave the caller out. That includes the dashboard, which would pass the trial
/// as a part of the cluster.
pub(crate) fn require_way_in(proposal: &Proposal, caller: IpAddr) -> Result<(), Status> {
    let port = machine_api::PORT;
    let rules = changed(proposal).into_iter().flat_map(|firewall| &firewall.rules);
    let rules: Vec<_> =
        rules.filter(|rule| rule.protocol == "tcp" && rule.ports.iter().any(|range| range.contains(&port))).collect();
    if rules.is_empty() || rules.iter().flat_map(|rule| &rule.from).any(|network| network.contains(&caller)) {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "machine.network.firewall.rules: none for port {port} admits {caller}, from which this call comes (--force \
         overrides this)"
    )))
}

/// Returns true if a connection that was opened at that time has passed the firewall of `config`, or there is none.
pub(crate) fn has_passed(machine: &Machine, config: &Config, opened: Instant) -> bool {
    let Some(firewall) = &config.machine.network.firewall else { return true };
    machine.reports.firewall.borrow().as_ref().is_some_and(|now| now.in_force == *firewall && now.since <= opened)
}
