//! The one list of checks that a valid configuration must pass before a machine takes it, whatever the machine's state.
//!
//! A check changes nothing, so a dry run has them all. It refuses only what the proposal makes worse, or a machine
//! with one fault could not have another repaired.

mod addresses;
mod cluster;
mod encryption;
mod hardware;
mod identity;
mod links;
mod listeners;
mod service_settings;
mod writable;

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tonic::Status;

use crate::config::apply::Proposal;
use crate::config::{Checked, ConfigError};
use crate::machine::Machine;

/// Notes for the administrator, or a refusal.
type Verdict = Result<Vec<String>, Status>;
type Run = for<'a> fn(&'a Arc<Machine>, &'a Proposal) -> BoxFuture<'a, Verdict>;

struct Check {
    run: Run,
    /// The administrator may know better, as of a card that is about to be plugged in.
    can_force: bool,
    /// The fault would close the machine API, through which any other can be repaired.
    locks_out: bool,
}

const fn strict(run: Run) -> Check {
    Check { run, can_force: false, locks_out: false }
}

const fn forcible(run: Run) -> Check {
    Check { can_force: true, ..strict(run) }
}

const CHECKS: &[Check] = &[
    strict(|_, proposal| Box::pin(async { identity::unchanged(proposal) })),
    Check { locks_out: true, ..forcible(|machine, proposal| Box::pin(hardware::cards(machine, proposal))) },
    forcible(|machine, proposal| Box::pin(addresses::check(machine, proposal))),
    forcible(|machine, proposal| Box::pin(async { links::node_ips(&machine.network.borrow().addresses, proposal) })),
    forcible(|_, proposal| Box::pin(async { links::gateways(proposal) })),
    forcible(|machine, proposal| Box::pin(cluster::check(machine, proposal))),
    strict(|machine, proposal| Box::pin(hardware::firmware(machine, proposal))),
    strict(|machine, proposal| Box::pin(hardware::volumes(machine, proposal))),
    strict(|machine, proposal| Box::pin(hardware::devices(machine, proposal))),
    strict(|machine, proposal| Box::pin(service_settings::check(&machine.paths, proposal))),
    forcible(|_, proposal| Box::pin(async { listeners::check(proposal) })),
    forcible(|machine, proposal| Box::pin(async { writable::check(&machine.paths, proposal) })),
    strict(|_, proposal| Box::pin(async { encryption::not_on_trial(proposal) })),
    forcible(|machine, proposal| Box::pin(encryption::check(machine, proposal))),
];

/// Runs the checks in order, and returns their notes or the first refusal.
pub(crate) async fn run(machine: &Arc<Machine>, proposal: &Proposal, force: bool) -> Verdict {
    let mut notes = proposal.new.config.warnings.clone();
    for check in CHECKS {
        match (check.run)(machine, proposal).await {
            Ok(more) => notes.extend(more),
            Err(status) if !check.can_force => return Err(status),
            Err(status) if force => notes.push(format!("warning: {}", status.message())),
            Err(status) => return Err(refuse(format!("{} (--force overrides this)", status.message()))),
        }
    }
    Ok(notes)
}

/// Checks a first configuration from a URL or a volume. A refusal leaves the machine open to anyone, in maintenance
/// mode, so only a fault that its owner could not repair is worth one.
pub(crate) async fn unattended(machine: &Arc<Machine>, found: &Checked) -> Result<(), ConfigError> {
    let proposal = Proposal::new(None, found.clone());
    for check in CHECKS {
        if check.locks_out {
            (check.run)(machine, &proposal).await.map_err(|status| ConfigError::Refused(status.message().into()))?;
        }
    }
    Ok(())
}

fn refuse(reason: impl std::fmt::Display) -> Status {
    Status::failed_precondition(reason.to_string())
}

/// Refuses a change whose effects would outlast its trial.
fn refuse_trial(reason: &str) -> Status {
    refuse(format!("{reason}; apply that without --mode try, and apart from any change of the network"))
}

/// Proposes one patch to a control plane that has another.
#[cfg(test)]
fn patched(before: &str, patch: &str) -> Proposal {
    let old = machine_config::Document::read("c", &crate::tests::document().0).unwrap().patch("b", before).unwrap();
    let new = Checked::new(old.clone().patch("p", patch).unwrap()).unwrap();
    Proposal { is_member: true, ..Proposal::new(Some(&Checked::new(old).unwrap()), new) }
}

/// Asserts a refusal with this text, or none if it is empty.
#[cfg(test)]
#[track_caller]
fn assert_verdict(verdict: Verdict, expected: &str) {
    let found = verdict.err().map(|status| status.message().to_owned()).unwrap_or_default();
    assert!(found.contains(expected) && found.is_empty() == expected.is_empty(), "{found:?} is not {expected:?}");
}
