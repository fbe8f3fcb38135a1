//! Keeps a change of the firewall from locking the administrator out. Such a change must be applied on trial, and is
//! reverted unless the administrator confirms it over a connection that has passed the new rules.
//!
//! The automatic fallback, which reverts a stored change that leaves the machine unreachable, would not help here. The
//! fallback is cancelled as soon as another machine of the cluster gets through, and the firewall always admits the
//! cluster's machines.

use std::net::IpAddr;
use std::time::Instant;

use machine_config::{Config, Firewall};
use tonic::Status;

use crate::config::apply::Proposal;
use crate::config::apply::plan::Action;
use crate::machine::Machine;

/// Returns the proposed firewall if it differs from the present one. Returns `None` if the proposal removes the
/// firewall, since a removal cannot lock anybody out.
fn changed(proposal: &Proposal) -> Option<&Firewall> {
    let old = proposal.old.as_ref().and_then(|old| old.machine.network.firewall.as_ref());
    proposal.new.config.machine.network.firewall.as_ref().filter(|new| Some(*new) != old)
}

/// Rejects a change of the firewall that is not made on trial (`--mode try`). This is checked only on running machines,
/// since a machine in maintenance mode has no try mode.
pub(crate) fn require_trial(proposal: &Proposal) -> Result<(), Status> {
    if changed(proposal).is_some() && proposal.action != Action::Try {
        return Err(Status::failed_precondition(
            "machine.network.firewall is tried before it is kept: omit --mode or use --mode try, and do not change \
             fields that need a reboot at the same time",
        ));
    }
    Ok(())
}

/// Rejects rules for the machine API's port that do not admit the caller. A trial alone would not catch such rules if
/// the change is made through the dashboard, whose connections come from the cluster and are always admitted.
pub(crate) fn require_caller_admitted(proposal: &Proposal, caller: IpAddr) -> Result<(), Status> {
    let port = machine_api::PORT;
    let Some(firewall) = changed(proposal) else { return Ok(()) };
    let rules = firewall.rules.iter();
    let rules: Vec<_> =
        rules.filter(|rule| rule.protocol == "tcp" && rule.ports.iter().any(|range| range.contains(&port))).collect();
    // The check applies only if some rule covers the port.
    if rules.is_empty() || rules.iter().flat_map(|rule| &rule.from).any(|network| network.contains(&caller)) {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "machine.network.firewall.rules: no rule for port {port} allows {caller}, the source of this request (--force \
         overrides this)"
    )))
}

/// Returns true if a connection that was opened at `opened` has passed the firewall of `config`, because that
/// firewall was already in force then. Also returns true if `config` has no firewall.
pub(crate) fn has_passed(machine: &Machine, config: &Config, opened: Instant) -> bool {
    let Some(firewall) = &config.machine.network.firewall else { return true };
    machine.reports.firewall.borrow().as_ref().is_some_and(|now| now.in_force == *firewall && now.since <= opened)
}
